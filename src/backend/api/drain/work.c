/*-------------------------------------------------------------------------
 *
 * work.c
 *	  CALL ruststream.work(..): drain all subscriptions of the caller, in round robin.
 *
 * The plain SQL edition has no background workers, so cron jobs or clients call this procedure.
 * The extension has it too, so that these calls still work after a switch to the extension.  It is
 * also useful on servers without workers.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/wait_poll.h"
#include "backend/api/drain/drain.h"
#include "backend/catalog/catalog.h"
#include "backend/delivery/delivery.h"
#include "backend/shmem/shared.h"

#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/memutils.h"

PG_FUNCTION_INFO_V1(rs_sql_work);

/* A busy subscription keeps the session for this long, before the next one has its time slice. */
#define TIME_SLICE (USECS_PER_SEC / 10)

/* Skip a subscription for this long if it cannot deliver. */
#define BROKEN_COOLDOWN (10 * USECS_PER_SEC)

typedef struct Work
{
	int32 named; /* the only subscription to serve, or 0 */
	bool serves_schedules;
	bool serves_others;
	TimestampTz deadline;
	TimestampTz next_poll; /* when a row may be due, unless a transaction publishes earlier */
	List *engines;         /* in PortalContext */
} Work;

/* Return true if this call serves one of the caller's subscriptions. */
static bool
is_served(const Work *work, const RsRow *row)
{
	bool is_schedule = rs_subscription_kind(row) == RS_FOR_SCHEDULE;
	bool serves_kind = is_schedule ? work->serves_schedules : work->serves_others;

	if (!serves_kind || rs_subscription_is_claimed(row) ||
		DatumGetBool(rs_row_get(row, RS_SUBSCRIPTION_PAUSED)) || rs_subscription_is_copied(row))
		return false;
	if (work->named != 0)
		return DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID)) == work->named;
	return rs_option_integer(row, "workers") > 0;
}

/* Listen to the subscriptions that are to be served.  Return their ids, in the current context. */
static List *
listen_to_subscriptions(const Work *work)
{
	List *rows = rs_catalog_find(rs_objects()->subscription, RS_SUBSCRIPTION_OWNER, F_OIDEQ,
								 ObjectIdGetDatum(GetUserId()));
	List *ids = NIL;
	ListCell *cell;

	foreach (cell, rows)
	{
		const RsRow *row = lfirst(cell);

		if (!is_served(work, row))
			continue;
		rs_listen(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)));
		ids = lappend_int(ids, DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID)));
	}
	return ids;
}

/* Create engines for new subscriptions, and free those of subscriptions that have stopped. */
static void
update_engines(Work *work)
{
	List *ids;
	ListCell *cell;

	MemoryContextSwitchTo(TopTransactionContext);
	ids = listen_to_subscriptions(work);
	MemoryContextSwitchTo(PortalContext);
	foreach (cell, work->engines)
	{
		RsEngine *engine = lfirst(cell);

		if (list_member_int(ids, engine->subscription_id))
		{
			ids = list_delete_int(ids, engine->subscription_id);
			continue;
		}
		work->engines = foreach_delete_current(work->engines, cell);
		rs_engine_free(engine);
		pfree(engine);
	}
	foreach (cell, ids)
	{
		RsEngine *engine = palloc(sizeof(RsEngine));

		rs_engine_init(engine, &rs_drain_session, lfirst_int(cell), PortalContext);
		engine->claims_again = true;
		work->engines = lappend(work->engines, engine);
	}
	SPI_commit();
}

/*
 * Deliver until no row is due, or until the time slice ends.  Return the time of the next time
 * slice.
 */
static TimestampTz
run_slice(RsEngine *engine)
{
	TimestampTz end = rs_steady_now() + TIME_SLICE;
	RsDelivered result;
	bool is_busy;

	if (engine->subscription != NULL)
		rs_stats_attach(engine->subscription);
	else
	{
		rs_drain_session.begin(RS_ISOLATION_READ_COMMITTED);
		MemoryContextSwitchTo(TopTransactionContext);
		rs_drain_check_subscription(engine->subscription_id);
		MemoryContextSwitchTo(PortalContext);
		rs_drain_session.commit();
	}
	do
	{
		CHECK_FOR_INTERRUPTS();
		result = rs_deliver(engine, PG_INT64_MAX);
		is_busy =
			result.progress == RS_PROGRESS_DELIVERED || result.progress == RS_PROGRESS_TRANSIENT;
	} while (is_busy && rs_steady_now() < end);
	rs_drain_prune_failures(engine);
	if (result.progress == RS_PROGRESS_QUIET)
		rs_engine_forget_subscription(engine);
	if (is_busy || result.progress == RS_PROGRESS_QUIET)
		return end;
	return rs_next_poll(engine, &result.remaining);
}

/*
 * Run a time slice.  If the subscription cannot deliver, report a warning, so that others continue.
 */
static void
try_slice(Work *work, RsEngine *engine)
{
	PG_TRY();
	{
		TimestampTz next = run_slice(engine);

		work->next_poll = Min(work->next_poll, next);
	}
	PG_CATCH();
	{
		ErrorData *error;

		if (geterrcode() == ERRCODE_QUERY_CANCELED)
			PG_RE_THROW();
		error = rs_keep_error(engine, NULL);
		rs_drain_session.rollback();
		error->elevel = WARNING;
		ThrowErrorData(error);
		FreeErrorData(error);
		rs_engine_forget_subscription(engine);
		engine->claims.skipped.all_until = rs_steady_now() + BROKEN_COOLDOWN;
	}
	PG_END_TRY();
}

static void
serve(void *arg)
{
	Work *work = arg;
	ListCell *cell;

	do
	{
		/* New and resumed subscriptions do not end the wait, so look for them once per second. */
		work->next_poll = Min(work->deadline, rs_steady_now() + USECS_PER_SEC);
		rs_listen_reset();
		update_engines(work);
		foreach (cell, work->engines)
		{
			RsEngine *engine = lfirst(cell);

			if (engine->claims.skipped.all_until <= rs_steady_now())
				try_slice(work, engine);
		}
		rs_stats_state(RS_WORKER_IDLE);
		if (work->next_poll > rs_steady_now())
			rs_wait_for_publisher(work->next_poll);
	} while (rs_steady_now() < work->deadline);
	rs_listen_reset();
}

/*
 * ruststream.work(duration, subscription, schedules): deliver for one or all subscriptions of
 * the caller until the time is over.  Each of them has at least one time slice.  Errors: 25001
 * inside a transaction block, 25006 read-only, 42501 after SET ROLE, and with a name those of
 * drain.
 */
Datum
rs_sql_work(PG_FUNCTION_ARGS)
{
	Work work = {0};

	rs_drain_check_call(fcinfo, "work");
	/* A time slice would only warn, and the caller would stay connected to a demoted server. */
	PreventCommandIfReadOnly("ruststream.work()");
	if (PG_ARGISNULL(0))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null", "duration"));
	if (GetUserId() != GetAuthenticatedUserId())
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("ruststream.work delivers only for the role that has connected"),
				errhint("Connect as role \"%s\", without SET ROLE or SET SESSION AUTHORIZATION.",
						GetUserNameFromId(GetUserId(), false)));
	work.deadline = rs_steady_now() + rs_interval_microseconds(PG_GETARG_INTERVAL_P(0), "duration",
															   0, RS_MAX_INTERVAL);
	if (!PG_ARGISNULL(1))
		work.named =
			rs_drain_find_subscription(TextDatumGetCString(rs_resolve_name(fcinfo->args[1]).value));
	work.serves_schedules = PG_ARGISNULL(2) || PG_GETARG_BOOL(2);
	work.serves_others = PG_ARGISNULL(2) || !PG_GETARG_BOOL(2);
	rs_drain_run(serve, &work, &work.engines);
	PG_RETURN_VOID();
}
