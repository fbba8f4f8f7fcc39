/*-------------------------------------------------------------------------
 *
 * work.c
 *	  CALL ruststream.work(..): drain all subscriptions of the caller, in round robin.
 *
 * The plain SQL edition has no background workers, so cron jobs or clients call this procedure.
 * The extension has it too, so that these calls still work after a switch to the extension.  It is
 * also useful on servers without workers.
 *
 * rs_work_slice runs a single time slice, for a worker outside the server that polls for due
 * subscriptions itself, and then calls ruststream_internal.serve (slice.c).
 *
 * Twin: src/sql/plain/api/drain/work.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/wait_poll.h"
#include "backend/api/drain/drain.h"
#include "backend/catalog/catalog.h"
#include "backend/delivery/delivery.h"
#include "backend/shmem/shared.h"

#include "common/pg_prng.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/memutils.h"

RS_FUNCTION_INFO(rs_sql_work);

/* Skip a subscription for this long if it cannot deliver. */
#define BROKEN_COOLDOWN (10 * USECS_PER_SEC)

/* The longest waits that serve asks for: if no row is due, and if it cannot deliver. */
#define IDLE_WAIT_MSEC 100
#define BROKEN_WAIT_MSEC 1000

/* After a slow search among throttled keys, serve waits this many times as long as it took. */
#define THROTTLED_REST 5

#define ERRCODE_CANNOT_DELIVER                                                                     \
	MAKE_SQLSTATE('0', '1', 'R', '0', '2') /* RS_STATE_CANNOT_DELIVER                              \
											*/

typedef struct Work
{
	int32 named; /* the only subscription to serve, or 0 */
	bool serves_schedules;
	bool serves_others;
	const char *polled_name; /* serve: the name that its caller has passed; NULL in work */
	bool has_delivered;
	bool is_throttled; /* the last claim has passed a key because of rate_limit_per_key */
	TimestampTz deadline;
	TimestampTz next_poll; /* when a row may be due, unless a transaction publishes earlier */
	List *engines;         /* in PortalContext */
} Work;

bool
rs_has_active_handler(const RsRow *row)
{
	return !rs_subscription_is_claimed(row) && !rs_subscription_is_copied(row) &&
		   !DatumGetBool(rs_row_get(row, RS_SUBSCRIPTION_PAUSED));
}

/* Return true if this call serves one of the caller's subscriptions. */
static bool
is_served(const Work *work, const RsRow *row)
{
	bool is_schedule = rs_subscription_kind(row) == RS_FOR_SCHEDULE;
	bool serves_kind = is_schedule ? work->serves_schedules : work->serves_others;

	if (!serves_kind || !rs_has_active_handler(row))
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
		int position = list_length(work->engines);

		/* Vary the order, because the first subscription may use up the timer of each call. */
		if (rs_drain_half_time() != DT_NOEND)
			position = (int) pg_prng_uint64_range(&pg_global_prng_state, 0, position);
		rs_engine_init(engine, &rs_drain_session, lfirst_int(cell), PortalContext);
		engine->claims_again = true;
		work->engines = list_insert_nth(work->engines, position, engine);
	}
	SPI_commit();
}

/* Return false after half of statement_timeout, because too little time is left then. */
static bool
may_claim(void)
{
	return GetCurrentTimestamp() < rs_drain_half_time();
}

/*
 * Deliver until no row is due, or until the time slice ends.  Return the time of the next time
 * slice.
 */
static TimestampTz
run_slice(Work *work, RsEngine *engine)
{
	TimestampTz end = rs_steady_now() + RS_DRAIN_SLICE;
	RsDelivered result;
	bool is_busy;

	rs_drain_begin_slice(engine);
	do
	{
		CHECK_FOR_INTERRUPTS();
		result = rs_drain_deliver(engine, PG_INT64_MAX);
		work->has_delivered |= result.progress == RS_PROGRESS_DELIVERED;
		is_busy =
			result.progress == RS_PROGRESS_DELIVERED || result.progress == RS_PROGRESS_TRANSIENT;
	} while (is_busy && rs_steady_now() < end && may_claim());
	rs_drain_prune_failures(engine);
	work->is_throttled = result.remaining.key_free_at != 0;
	if (result.progress == RS_PROGRESS_QUIET)
		rs_engine_forget_subscription(engine);
	if (is_busy)
		return rs_steady_now();
	if (result.progress == RS_PROGRESS_QUIET)
		return end;
	/* While all claims pause, as after a full disk, the subscription is not loaded again. */
	if (engine->subscription == NULL)
		return Max(end, engine->claims.skipped.all_until);
	return rs_next_poll(engine, &result.remaining);
}

/* Report why serve cannot deliver.  A poller tries each second, so warn only once per minute. */
static void
warn_poller(RsEngine *engine, const char *name, const ErrorData *error)
{
	if (rs_steady_now() < engine->next_warning)
		return;
	engine->next_warning = rs_steady_now() + USECS_PER_MINUTE;
	ereport(WARNING, errcode(ERRCODE_CANNOT_DELIVER),
			errmsg("subscription \"%s\" cannot deliver: %s", name, error->message),
			error->detail != NULL ? errdetail_internal("%s", error->detail) : 0,
			error->hint != NULL ? errhint("%s", error->hint) : 0);
}

/*
 * Run a time slice.  If the subscription cannot deliver, report a warning, so that others continue,
 * and return false.
 */
static bool
try_slice(Work *work, RsEngine *engine)
{
	volatile bool can_deliver = true;

	PG_TRY();
	{
		TimestampTz next = run_slice(work, engine);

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
		if (work->polled_name != NULL)
			warn_poller(engine, work->polled_name, error);
		else
			ThrowErrorData(error);
		FreeErrorData(error);
		rs_engine_forget_subscription(engine);
		can_deliver = false;
	}
	PG_END_TRY();
	return can_deliver;
}

static void
serve_all(void *arg)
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

			if (!may_claim())
				break;
			if (engine->claims.skipped.all_until <= rs_steady_now() && !try_slice(work, engine))
				engine->claims.skipped.all_until = rs_steady_now() + BROKEN_COOLDOWN;
		}
		/* The last subscription may have been paused or deleted after its deliveries. */
		rs_drain_flush_statistics();
		rs_stats_state(RS_WORKER_IDLE);
		if (work->next_poll > rs_steady_now())
			rs_wait_for_publisher(work->next_poll);
	} while (rs_steady_now() < work->deadline);
	rs_listen_reset();
}

/*
 * ruststream.work(duration, subscription, schedules): deliver for one or all subscriptions of
 * the caller until the time is over.  Each of them has at least one time slice, unless half of
 * statement_timeout passes first.  Errors: 25001 inside a transaction block, 25006 read-only, 42501
 * after SET ROLE, and with a name those of drain.
 */
Datum
rs_sql_work(PG_FUNCTION_ARGS)
{
	Work work = {0};
	TimestampTz half_time = rs_drain_half_time();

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
	if (half_time != DT_NOEND)
		work.deadline = Min(work.deadline, rs_steady_time(half_time));
	if (!PG_ARGISNULL(1))
	{
		work.named =
			rs_drain_find_subscription(TextDatumGetCString(rs_resolve_name(fcinfo->args[1]).value));
		rs_drain_check_subscription(work.named);
	}
	work.serves_schedules = PG_ARGISNULL(2) || PG_GETARG_BOOL(2);
	work.serves_others = PG_ARGISNULL(2) || !PG_GETARG_BOOL(2);
	rs_drain_run(serve_all, &work, &work.engines, /* keeps_currval */ false);
	PG_RETURN_VOID();
}

/*
 * Return the engine with which serve delivers for a subscription.  It lasts as long as the session,
 * because it knows the rows to skip, counts their transient failures, and has the prepared plans.
 */
static RsEngine *
lasting_engine(int32 id)
{
	static List *engines = NIL;
	MemoryContext save;
	RsEngine *engine;
	ListCell *cell;

	foreach (cell, engines)
	{
		engine = lfirst(cell);
		if (engine->subscription_id == id)
			return engine;
	}
	/* Before the list grows, free the engines of deleted subscriptions. */
	foreach (cell, engines)
	{
		engine = lfirst(cell);
		if (rs_subscription_row_by_id(engine->subscription_id) != NULL)
			continue;
		engines = foreach_delete_current(engines, cell);
		rs_engine_free(engine);
		pfree(engine);
	}
	save = MemoryContextSwitchTo(TopMemoryContext);
	engine = palloc(sizeof(RsEngine));
	rs_engine_init(engine, &rs_drain_session, id, TopMemoryContext);
	engine->claims_again = true;
	engines = lappend(engines, engine);
	MemoryContextSwitchTo(save);
	return engine;
}

static void
serve_one(void *arg)
{
	Work *work = arg;
	TimestampTz began = rs_steady_now();

	if (!try_slice(work, linitial(work->engines)))
		work->next_poll = TimestampTzPlusMilliseconds(rs_steady_now(), BROKEN_WAIT_MSEC);
	/* A poller takes a wait for an empty time slice, and asks less often after many of them. */
	else if (work->has_delivered)
		work->next_poll = rs_steady_now();
	else
	{
		TimestampTz now = rs_steady_now();
		int64 wait = IDLE_WAIT_MSEC * INT64CONST(1000);

		if (work->is_throttled)
			wait = Max(wait, Min((now - began) * THROTTLED_REST, USECS_PER_SEC));
		work->next_poll = Min(work->next_poll, now + wait);
	}
}

int32
rs_work_slice(int32 id, const char *name, NullableDatum stop_key)
{
	Work work = {.named = id,
				 .serves_schedules = true,
				 .serves_others = true,
				 .polled_name = name,
				 .next_poll = DT_NOEND};
	const RsRow *row = rs_subscription_row_by_id(id);
	RsEngine *engine;
	int32 wait_ms;

	/* The subscription may have been paused since the caller's poll. */
	if (row == NULL || !is_served(&work, row))
		return IDLE_WAIT_MSEC;
	engine = lasting_engine(id);
	engine->stop_key = stop_key;
	work.engines = list_make1(engine);
	rs_drain_run(serve_one, &work, &work.engines, /* keeps_currval */ false);
	wait_ms = (int32) TimestampDifferenceMilliseconds(rs_steady_now(), work.next_poll);
	/* A throttled key always looks due, so a longer wait would delay the tasks of all keys. */
	return work.is_throttled ? -wait_ms : wait_ms;
}
