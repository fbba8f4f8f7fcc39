/*-------------------------------------------------------------------------
 *
 * purge.c
 *	  purge: delete processed rows from a queue that keeps them.
 *
 * This never delays a delivery, because claims do not read processed rows.  It skips
 * rows that another session has locked.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view_methods.h"
#include "backend/api/manage/sweep.h"
#include "backend/catalog/own_statement.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"

PG_FUNCTION_INFO_V1(rs_sql_purge);

typedef struct Purge
{
	const RsQueue *queue;
	RsPlans *plans;
} Purge;

static int64
purge_chunk(void *arg, RsFound *found, int count)
{
	Purge *purge = arg;
	RsValues values;
	int64 done;

	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_IDS, rs_found_ids(purge->queue->type[RS_ROLE_ID], found, count));
	done = rs_execute(purge->plans, RS_OP_PURGE, &values);
	rs_check_swept(done, count, "deleted", purge->queue->relid);
	return done;
}

/* Citus cannot skip locked rows in several shards, so this statement waits for them. */
static int64
purge_distributed(const RsQueue *queue, Datum until)
{
	RsOwnStatement statement = {
		.text = psprintf("DELETE FROM %s WHERE %s OPERATOR(pg_catalog.<=) $1",
						 rs_relation_label(queue->relid),
						 quote_identifier(queue->table.column[RS_ROLE_PROCESSED_AT])),
		.table = queue->relid};
	Oid role = rs_role_for_table(queue->relid, InvalidOid);
	Oid type = TIMESTAMPTZOID;
	RsIdentity caller;
	int64 done;

	SPI_connect();
	rs_become_confined(role, &caller);
	rs_modify(&statement, 1, &type, &until);
	done = (int64) SPI_processed;
	rs_become_again(&caller);
	SPI_finish();
	return done;
}

/*
 * ruststream.purge(queue regclass, older_than interval) returns bigint: delete the rows that were
 * processed longer ago than the interval, and return their number.  Errors: 42704 not a queue,
 * 42501 not its owner, 55000 it keeps no processed rows, 42809 a derived table, 22023 a negative
 * age.
 */
Datum
rs_sql_purge(PG_FUNCTION_ARGS)
{
	Oid relid = PG_GETARG_OID(0);
	int64 age = rs_interval_microseconds(PG_GETARG_INTERVAL_P(1), "older_than", 0, RS_MAX_INTERVAL);
	RsQueue queue = {0};
	Purge purge = {.queue = &queue};
	RsSweep work = {
		.table = relid, .find = RS_OP_FIND_PROCESSED, .work = purge_chunk, .arg = &purge};
	int64 done;

	rs_queue_load(relid, &queue);
	if (!rs_owns_table(relid))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("must be owner of table %s", rs_relation_label(relid)));
	if (queue.table.column[RS_ROLE_PROCESSED_AT] == NULL)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("queue %s keeps no processed rows", rs_relation_label(relid)),
				errdetail("It has no processed_at column, so processed rows are deleted."),
				errhint("Add such a column, and attach the table with processed_at_column."));
	if (rs_views->is_target(relid))
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("derived table %s cannot be purged", rs_relation_label(relid)),
				errhint("Remove the rows from its view instead."));

	if (queue.is_distributed)
		PG_RETURN_INT64(
			purge_distributed(&queue, TimestampTzGetDatum(GetCurrentTimestamp() - age)));
	rs_values_init(&work.values);
	rs_value_set(&work.values, RS_PARAM_UNTIL, TimestampTzGetDatum(GetCurrentTimestamp() - age));
	SPI_connect();
	purge.plans = rs_plans_create(&queue, CurrentMemoryContext);
	work.finder = purge.plans;
	work.id_type = queue.type[RS_ROLE_ID];
	done = rs_sweep(&work);
	rs_plans_free(purge.plans);
	SPI_finish();
	PG_RETURN_INT64(done);
}
