/*-------------------------------------------------------------------------
 *
 * cleared.c
 *	  Recognize an attempt whose lease was cleared, or set into the past, while its handler ran.
 *
 * The row is then due although nobody has settled the attempt, so the task would start again
 * immediately, and for ever.  The worker therefore puts its token back, and settles the attempt as
 * a failure.  The row must be unchanged otherwise, because each orderly end of a lease leaves a
 * trace: it finishes the row, changes its attempt, moves its due time, or records a failure.
 *
 * If another claim was faster, or the handler has also delayed the row, the worker can only record
 * the failure.  That record stops the task at its first claim above max_attempts (give_up.c).
 *
 * Twin: src/sql/plain/delivery/settle/cleared.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/settle/settle.h"

#include "catalog/pg_type_d.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/snapmgr.h"

/* Return the time at which the delivery's token was written, unless the setting has changed. */
static TimestampTz
written_at(const RsDelivery *delivery)
{
	return Min(delivery->lease.token - delivery->engine->subscription->lease,
			   GetCurrentTimestamp());
}

/* Older failures with the same attempt are from before a redrive. */
bool
rs_has_recorded_end(const RsDelivery *delivery)
{
	const RsSubscription *subscription = delivery->engine->subscription;
	Oid types[] = {INT4OID, TEXTOID, INT8OID, TIMESTAMPTZOID, TIMESTAMPTZOID};
	Datum values[] = {Int32GetDatum(subscription->id), CStringGetTextDatum(delivery->row.id_text),
					  Int64GetDatum(delivery->row.attempt),
					  TimestampTzGetDatum(written_at(delivery)),
					  TimestampTzGetDatum(delivery->lease.token)};
	uint64 found;

	PushActiveSnapshot(GetTransactionSnapshot());
	found = rs_catalog_execute("SELECT FROM ruststream_internal.failures_of($1, $2) "
							   "WHERE attempt = $3 AND at >= $4 OR worker IS NULL AND at >= $5",
							   lengthof(types), types, values, NULL);
	PopActiveSnapshot();
	return found > 0;
}

bool
rs_is_newest_failure(const RsDelivery *delivery)
{
	Oid types[] = {INT4OID, TEXTOID, INT8OID};
	Datum values[] = {Int32GetDatum(delivery->engine->subscription->id),
					  CStringGetTextDatum(delivery->row.id_text),
					  Int64GetDatum(delivery->row.attempt)};
	uint64 found;

	PushActiveSnapshot(GetTransactionSnapshot());
	found =
		rs_catalog_execute("SELECT WHERE $3 = (SELECT attempt "
						   "FROM ruststream_internal.failures_of($1, $2) ORDER BY id DESC LIMIT 1)",
						   lengthof(types), types, values, NULL);
	PopActiveSnapshot();
	return found > 0;
}

bool
rs_may_have_cleared_lease(const RsDelivery *delivery)
{
	const RsQueue *queue = &delivery->engine->subscription->queue;

	/* A run of derive clears the lease of each row that it changes. */
	if (delivery->row.attempt < 1 || rs_is_target(queue->relid))
		return false;
	/* Without attempts, only a live token shows that no other claim can have had the row. */
	if (queue->attnum[RS_ROLE_ATTEMPT] == 0 && delivery->lease.token <= GetCurrentTimestamp())
		return false;
	return !rs_has_recorded_end(delivery);
}

ErrorData *
rs_cleared_lease_error(const RsDelivery *delivery)
{
	RsEngine *engine = delivery->engine;
	const ErrorData *earlier = delivery->error;
	ErrorData *error =
		rs_make_error(engine, RS_ERRCODE_LEASE_LOST, RS_LEASE_CLEARED, NULL, RS_LEASE_CLEARED_HINT);

	if (earlier == NULL)
		return error;
	/* Our workers outside the server name this cause themselves. */
	if (earlier->sqlerrcode != RS_ERRCODE_LEASE_LOST &&
		strstr(earlier->message, RS_LEASE_CLEARED) == NULL)
		rs_add_detail(engine, error, psprintf("It had failed before: %s", earlier->message));
	if (delivery->answer.detail != NULL)
		rs_add_detail(engine, error, delivery->answer.detail);
	return error;
}

bool
rs_restore_lease(const RsDelivery *delivery, bool knows_attempt)
{
	/* Only the due time shows a cancel to a caller that does not know its attempt. */
	TimestampTz due_by = knows_attempt ? GetCurrentTimestamp() : written_at(delivery);
	RsValues values;

	if (!rs_may_have_cleared_lease(delivery))
		return false;
	rs_delivery_values(delivery->engine, delivery, &values);
	rs_value_set(&values, RS_PARAM_UNTIL, TimestampTzGetDatum(due_by));
	return rs_execute(delivery->engine->plans, RS_OP_RESTORE_LEASE, &values) > 0;
}

bool
rs_commit_restored_lease(const RsDelivery *delivery, ErrorData **error)
{
	RsEngine *engine = delivery->engine;
	const RsQueue *queue = &engine->subscription->queue;
	volatile bool is_restored = false;

	*error = NULL;
	/*
	 * The rollback has undone a transactional handler's own change.  And without an attempt, the
	 * row may be a new task with the same id.  In both cases, this worker only skips the row.
	 */
	if (!delivery->lease.is_leased || engine->subscription->policy.transactional ||
		queue->attnum[RS_ROLE_ATTEMPT] == 0)
		return false;
	PG_TRY();
	{
		/* The transaction is a step of the delivery only if it changes the row. */
		rs_engine_begin_untraced(engine, RS_ISOLATION_READ_COMMITTED);
		LockRelationOid(queue->relid, RowExclusiveLock);
		if (rs_leaves_lock_again(engine) && rs_restore_lease(delivery, /* knows_attempt */ true))
		{
			rs_trace_step(engine, RS_STEP_BEGIN, "");
			rs_engine_commit(engine, /* is_claim */ false);
			is_restored = true;
		}
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(engine->claim_context);
		*error = CopyErrorData();
		FlushErrorState();
	}
	PG_END_TRY();
	if (!is_restored)
		engine->session->rollback();
	MemoryContextSwitchTo(engine->delivery_context);
	return is_restored;
}
