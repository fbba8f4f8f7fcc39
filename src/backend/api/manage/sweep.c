/*-------------------------------------------------------------------------
 *
 * sweep.c
 *	  Find many rows of a table, and move or delete them in the caller's
 *	  transaction.  redrive.c and purge.c use this.
 *
 * A cursor finds the rows and locks them, but skips rows that other sessions have
 * locked.  The rows are processed in chunks, so memory does not grow with their
 * number, and the table is read only once.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/sweep.h"
#include "backend/delivery/delivery.h"

#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/memutils.h"

/* The number of rows in one chunk. */
#define CHUNK_SIZE 1000

/* Read the rows of the current chunk. */
static int
read_chunk(const RsSweep *sweep, RsFound *found)
{
	SPITupleTable *table = SPI_tuptable;
	int count = (int) SPI_processed;
	bool isnull = false;

	for (int i = 0; i < count; i++)
	{
		if (OidIsValid(sweep->id_type))
			found[i].id = rs_fetch(i, 1, sweep->id_type, &isnull);
		if (isnull)
			ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
					errmsg("a row of table %s has no id", rs_relation_label(sweep->table)),
					errhint("Set its id, and make the column NOT NULL."));
		if (table->tupdesc->natts == 1)
			continue;
		found[i].origin = SPI_getvalue(table->vals[i], table->tupdesc, 2);
		found[i].tid = rs_fetch(i, 3, TIDOID, &isnull);
		found[i].table = rs_fetch(i, 4, OIDOID, &isnull);
	}
	SPI_freetuptable(table);
	return count;
}

int64
rs_sweep(RsSweep *sweep)
{
	MemoryContext chunk =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream chunk", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save_context = CurrentMemoryContext;
	Oid role = rs_role_for_table(sweep->table, sweep->other);
	RsIdentity caller;
	Portal portal;
	int64 done = 0;

	if (rs_must_confine(role))
		rs_fire_deferred_constraints();
	rs_become_confined(role, &caller);
	portal = rs_open_cursor(sweep->finder, sweep->find, &sweep->values);
	for (;;)
	{
		RsFound *found;
		int count;

		CHECK_FOR_INTERRUPTS();
		SPI_cursor_fetch(portal, true, CHUNK_SIZE);
		/* SPI has switched to its own memory context. */
		MemoryContextSwitchTo(chunk);
		found = palloc0(sizeof(RsFound) * CHUNK_SIZE);
		count = read_chunk(sweep, found);
		if (count > 0)
			done += sweep->work(sweep->arg, found, count);
		MemoryContextSwitchTo(save_context);
		MemoryContextReset(chunk);
		if (count == 0)
			break;
	}

	SPI_cursor_close(portal);
	rs_become_again(&caller);
	MemoryContextDelete(chunk);
	return done;
}

Datum
rs_found_ids(Oid type, const RsFound *found, int count)
{
	Datum *ids = palloc(sizeof(Datum) * count);

	for (int i = 0; i < count; i++)
		ids[i] = found[i].id;
	return rs_array(type, ids, count);
}

/*
 * Raise an error if not all rows of a chunk were processed.  They are locked, so only triggers or
 * policies of the table can be the reason.
 */
void
rs_check_swept(int64 done, int count, const char *what, Oid relid)
{
	if (done != count)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("only " INT64_FORMAT " of %d rows of table %s could be %s", done, count,
					   rs_relation_label(relid), what),
				errhint("Check whether a trigger or a row-level security policy keeps you from "
						"changing them."));
}
