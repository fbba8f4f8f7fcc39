/*-------------------------------------------------------------------------
 *
 * wait_for.c
 *	  ruststream.wait_for: wait until a subscription of on_change has handled all
 *	  changes that were committed before.
 *
 * The call takes a snapshot at its beginning.  Each change has the id of its transaction, so the
 * snapshot shows which changes were committed before, even if transactions did not commit in the
 * order in which they began.  A change whose transaction id lies in the future was restored from
 * another server.  It also counts as an earlier change.
 *
 * The call searches the queue for earlier changes until none is left.  Each search starts at the
 * row that the previous search found, because no awaited change with a smaller id is left.
 * Each search ends at the largest id that existed at the beginning (or after the backfill, if one
 * was unfinished), so later changes do not make it slower.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/distrust.h"
#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "catalog/pg_type_d.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"

PG_FUNCTION_INFO_V1(rs_sql_wait_for);

typedef struct Wait
{
	Oid queue;      /* the change queue */
	Datum snapshot; /* the snapshot of the beginning */
	bool has_last;  /* last is set */
	int64 last;     /* the largest id at the beginning, or after the backfill */
	int64 found;    /* all changes before this id are handled */
} Wait;

/*
 * Run a query on the queue as its owner.  The query returns a bigint.  Return false if there is no
 * row, or a NULL.
 */
static bool
ask(const Wait *wait, const char *format, int count, Oid *types, Datum *values, int64 *result)
{
	MemoryContext save_context = MemoryContextSwitchTo(CurTransactionContext);
	RsOwnStatement query = {.table = wait->queue};
	RsIdentity caller;
	bool isnull = true;

	LockRelationOid(wait->queue, AccessShareLock);
	if (!OidIsValid(rs_relation_owner(wait->queue)))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("the change queue of the subscription was dropped"),
				errhint("Call ruststream.on_change again."));
	query.text = psprintf(format, rs_relation_label(wait->queue));
	rs_become(rs_relation_owner(wait->queue), &caller);
	rs_distrust_caller(NULL);
	PushActiveSnapshot(GetTransactionSnapshot());
	rs_select(&query, count, types, values);
	if (SPI_processed > 0)
		*result =
			DatumGetInt64(SPI_getbinval(SPI_tuptable->vals[0], SPI_tuptable->tupdesc, 1, &isnull));
	PopActiveSnapshot();
	rs_become_again(&caller);
	SPI_freetuptable(SPI_tuptable);
	MemoryContextSwitchTo(save_context);
	return !isnull;
}

/* Return true if all changes from before the call are handled. */
static bool
is_handled(Wait *wait)
{
	Oid types[] = {INT8OID, INT8OID, PG_SNAPSHOTOID};
	Datum values[] = {Int64GetDatum(wait->found), 0, wait->snapshot};
	int64 ignored;

	/* A row without a key is a backfill task: it has more existing rows to record. */
	if (ask(wait, "SELECT id::pg_catalog.int8 FROM %s WHERE key IS NULL LIMIT 1", 0, NULL, NULL,
			&ignored))
		return false;
	if (!wait->has_last && !ask(wait, "SELECT pg_catalog.max(id)::pg_catalog.int8 FROM %s", 0, NULL,
								NULL, &wait->last))
		return true;
	wait->has_last = true;
	values[1] = Int64GetDatum(wait->last);
	return !ask(wait,
				"SELECT q.id::pg_catalog.int8 FROM %s AS q"
				" WHERE id OPERATOR(pg_catalog.>=) $1 AND id OPERATOR(pg_catalog.<=) $2"
				" AND (pg_catalog.pg_visible_in_snapshot(transaction_id, $3)"
				" OR transaction_id OPERATOR(pg_catalog.>=)"
				" pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()))"
				" ORDER BY q.id LIMIT 1",
				lengthof(values), types, values, &wait->found);
}

/* Raise the error of a timeout.  Show the subscription's state if the caller may see it. */
static void
fail(const char *subscription, int64 timeout)
{
	Oid type = TEXTOID;
	Datum name = CStringGetTextDatum(subscription);
	const char *state = NULL;
	const char *explanation = NULL;

	PushActiveSnapshot(GetTransactionSnapshot());
	if (SPI_execute_with_args("SELECT state, explanation FROM ruststream.status"
							  " WHERE subscription OPERATOR(pg_catalog.=) $1",
							  1, &type, &name, NULL, true, 1) == SPI_OK_SELECT &&
		SPI_processed > 0)
	{
		state = SPI_getvalue(SPI_tuptable->vals[0], SPI_tuptable->tupdesc, 1);
		explanation = SPI_getvalue(SPI_tuptable->vals[0], SPI_tuptable->tupdesc, 2);
	}
	ereport(
		ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
		errmsg("subscription \"%s\" has not handled all changes within %s", subscription,
			   rs_interval_text(timeout)),
		explanation != NULL ? errdetail("Its state is \"%s\": %s.", state, explanation)
		: state != NULL     ? errdetail("Its state is \"%s\".", state)
							: 0,
		errhint(
			"Look for the reason in ruststream.status and ruststream.failure, or wait longer."));
}

/* Begin to wait: find the queue, and take the snapshot. */
static void
begin(Wait *wait, const char *subscription)
{
	RsRow *row = rs_subscription_row(subscription);

	if (row == NULL)
		(void) rs_subscription_id(subscription, false); /* raises the error */
	if (rs_row_isnull(row, RS_SUBSCRIPTION_SOURCE))
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("subscription \"%s\" does not follow the changes of a table", subscription),
				errhint("Name a subscription that ruststream.on_change has created."));
	wait->queue = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE));
	wait->snapshot = OidFunctionCall0(F_PG_CURRENT_SNAPSHOT);
}

/*
 * ruststream.wait_for(subscription, timeout): return when all changes that were committed before
 * have been handled.  Errors: 25001 inside a transaction block, 42704 no such subscription, 42809
 * the subscription does not follow a table, 42P01 its queue was dropped, 55000 the timeout has
 * passed.
 */
Datum
rs_sql_wait_for(PG_FUNCTION_ARGS)
{
	Wait wait = {.found = PG_INT64_MIN};
	TimestampTz deadline;
	char *subscription;
	int64 timeout;

	if (rs_call_is_atomic(fcinfo))
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("ruststream.wait_for cannot be called inside a transaction block"),
				errdetail("Changes are handled after their commit."),
				errhint("COMMIT first, then CALL it outside a transaction block."));
	if (PG_ARGISNULL(0) || PG_ARGISNULL(1))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null",
					   PG_ARGISNULL(0) ? "subscription" : "timeout"));
	timeout = rs_interval_microseconds(PG_GETARG_INTERVAL_P(1), "timeout", 0, RS_MAX_INTERVAL);
	deadline = rs_steady_now() + timeout;

	SPI_connect_ext(SPI_OPT_NONATOMIC);
	subscription = text_to_cstring(PG_GETARG_TEXT_PP(0));
	begin(&wait, subscription);
	for (;;)
	{
		bool handled;

		/* Prepare before looking for changes, so that no settlement in between is missed. */
		rs_wait_for_settlement_begin();
		handled = is_handled(&wait);
		if (!handled && rs_steady_now() >= deadline)
			fail(subscription, timeout);
		/* Hold no snapshot while we wait. */
		SPI_commit();
		if (handled)
			break;
		rs_wait_for_settlement(deadline);
	}
	rs_wait_for_settlement_end();
	SPI_finish();
	PG_RETURN_VOID();
}
