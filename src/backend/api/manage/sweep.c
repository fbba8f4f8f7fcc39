/*-------------------------------------------------------------------------
 *
 * sweep.c
 *	  Find many rows of a table, and move or delete them in the caller's
 *	  transaction.  redrive.c and purge.c use this.
 *
 * One query finds the rows and locks them, but skips rows that other sessions have
 * locked.  The rows are processed in chunks, so memory does not grow with their
 * number, and the table is read only once.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/sweep.h"
#include "backend/delivery/delivery.h"

#include "catalog/pg_type_d.h"
#include "utils/memutils.h"

/* The number of rows in one chunk. */
#define CHUNK_SIZE 1000

/* Receives the rows of the query, and processes them while that query is running. */
typedef struct Chunk
{
	DestReceiver receiver;
	const RsSweep *sweep;
	ErrorContextCallback *callers_errors;
	MemoryContext context; /* holds the values of the rows */
	RsFound *found;
	int count;
	int64 done; /* the processed rows of all chunks */
} Chunk;

static void
begin_chunks(DestReceiver *receiver, int operation, TupleDesc columns)
{
	((Chunk *) receiver)->found = palloc(sizeof(RsFound) * CHUNK_SIZE);
}

static void
process_chunk(DestReceiver *receiver)
{
	Chunk *chunk = (Chunk *) receiver;
	ErrorContextCallback *save_errors = error_context_stack;

	if (chunk->count == 0)
		return;
	/* The running query occupies its connection to SPI, and is not the cause of any error here. */
	SPI_connect();
	error_context_stack = chunk->callers_errors;
	chunk->done += chunk->sweep->work(chunk->sweep->arg, chunk->found, chunk->count);
	error_context_stack = save_errors;
	SPI_finish();
	MemoryContextReset(chunk->context);
	chunk->count = 0;
}

static RsFound
read_row(const RsSweep *sweep, HeapTuple row, TupleDesc columns)
{
	RsFound found = {0};
	bool isnull = false;

	if (OidIsValid(sweep->id_type))
		found.id = rs_copy_column(row, columns, 1, sweep->id_type, &isnull);
	if (isnull)
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("a row of table %s has no id", rs_relation_label(sweep->table)),
				errhint("Set its id, and make the column NOT NULL."));
	if (columns->natts == 1)
		return found;
	found.origin = SPI_getvalue(row, columns, 2);
	found.tid = rs_copy_column(row, columns, 3, TIDOID, &isnull);
	found.table = rs_copy_column(row, columns, 4, OIDOID, &isnull);
	return found;
}

static bool
add_row(TupleTableSlot *slot, DestReceiver *receiver)
{
	Chunk *chunk = (Chunk *) receiver;
	MemoryContext save_context = MemoryContextSwitchTo(chunk->context);

	chunk->found[chunk->count++] =
		read_row(chunk->sweep, ExecCopySlotHeapTuple(slot), slot->tts_tupleDescriptor);
	MemoryContextSwitchTo(save_context);
	if (chunk->count == CHUNK_SIZE)
		process_chunk(receiver);
	return true;
}

int64
rs_sweep(RsSweep *sweep)
{
	Chunk chunk = {
		.receiver = {.rStartup = begin_chunks, .receiveSlot = add_row, .rShutdown = process_chunk},
		.sweep = sweep,
		.callers_errors = error_context_stack};
	Oid role = rs_role_for_table(sweep->table, sweep->other);
	RsIdentity caller;

	chunk.context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream chunk", ALLOCSET_DEFAULT_SIZES);
	if (rs_must_confine(role))
		rs_fire_deferred_constraints();
	rs_become_confined(role, &caller);
	rs_query_into(sweep->finder, sweep->find, &sweep->values, &chunk.receiver);
	rs_become_again(&caller);
	MemoryContextDelete(chunk.context);
	return chunk.done;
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
