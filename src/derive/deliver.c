/*-------------------------------------------------------------------------
 *
 * deliver.c
 *	  Do one run of a subscription of on_change or derive, in a worker or a drain.
 *
 * change/run.h has the run itself.  This file adds the transaction, the timeout, the protection
 * from a function that ends its process, and the counters.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/derive.h"
#include "backend/catalog/citus_commit.h"
#include "derive/change/change.h"
#include "derive/change/run.h"
#include "backend/deadlock.h"
#include "backend/delivery/delivery.h"
#include "derive/define/define.h"
#include "backend/shmem/shmem.h"

typedef struct Write
{
	void (*write)(void *arg);
	void *arg;
} Write;

/* Check deferred constraints inside the write, so that a key is blamed for them. */
static void
write_and_check(void *arg)
{
	((Write *) arg)->write(((Write *) arg)->arg);
	rs_begin_code(RS_CODE_HANDLER);
	rs_fire_deferred_constraints();
	rs_end_code();
}

/*
 * Do a write under the timeout, and show it as a delivery.
 *
 * If an earlier attempt at it has ended its process, raise an error instead.  The run then divides
 * its keys until each is alone, and the fatal key waits like any other that fails.  With
 * "consistent" nothing is divided, so the whole run fails once, and waits in the same way.
 */
static void
watch(const RsRun *run, const char *first_key, int64 keys, void (*write)(void *), void *arg)
{
	const RsSubscription *subscription = run->compiled->subscription;
	RsDelivery shown = {
		.claimed_at = GetCurrentTimestamp(), .row.id_text = (char *) first_key, .row.attempt = 1};
	bool was_fatal;

	rs_wake_neighbour();
	rs_stats_state(RS_WORKER_DELIVERING);
	rs_signals_watch_exit(/* is_task */ false);
	rs_stats_delivery_begin(&shown, keys);
	if (keys > 1)
		was_fatal = rs_batch_has_crashed(subscription->id);
	else
		was_fatal = rs_crashes_of_row() > 0;
	if (keys == 1 || run->compiled->is_consistent)
		rs_crashes_reset(subscription->id, first_key);
	if (was_fatal)
		ereport(ERROR, errcode(ERRCODE_CRASH_SHUTDOWN),
				errmsg("the function has crashed its worker"),
				errdetail("The server's log has the cause of the crash."));
	rs_run_handler(subscription, write_and_check, &(Write){write, arg});
	rs_stats_ran(shown.claimed_at);
}

static void
fail(const RsRun *run, char *id, int attempt, const ErrorData *error)
{
	RsDelivery failed = {.row.id_text = id, .row.attempt = attempt};

	/* A crash has happened in an earlier process. */
	failed.ran.is_here = error->sqlerrcode != ERRCODE_CRASH_SHUTDOWN;
	rs_failure_record(run->compiled->subscription, &failed, error);
}

/* Count each written key and each failure as one delivery, as for the rows of a queue. */
static void
count_run(RsEngine *engine, const RsRunResult *result)
{
	for (int64 i = 0; i < result->keys + result->failures; i++)
	{
		rs_stats_count(RS_COUNT_DELIVERIES);
		rs_stats_count(i < result->keys ? RS_COUNT_ACKED : RS_COUNT_FAILED);
		if (rs_was_two_phase())
			rs_stats_count(RS_COUNT_TWO_PHASE);
	}
	engine->has_recorded_failures |= result->failures > 0;
}

/* Try the pending tables in place of a run, because a server without workers has no supervisor. */
static RsProgress
reconcile_for_drain(RsEngine *engine)
{
	NullableDatum id = {Int32GetDatum(engine->subscription_id)};

	/* The supervisor may be finishing a row right now.  If we skipped it, we would return early. */
	(void) rs_derive_call_as_extension("lock_pending", 1, &id);
	rs_reconcile_at_commit(engine->subscription_id);
	rs_engine_commit(engine, false);
	if (engine->generation != rs_catalog_generation())
		return RS_PROGRESS_TRANSIENT;
	return RS_PROGRESS_NOTHING;
}

static void
tune(const RsEngine *engine)
{
	engine->session->begin(RS_ISOLATION_READ_COMMITTED);
	MemoryContextSwitchTo(engine->delivery_context);
	rs_tune(engine->compiled);
	engine->session->commit();
	MemoryContextSwitchTo(engine->delivery_context);
}

void
rs_prepare_runs(RsEngine *engine)
{
	int nest_level = NewGUCNestLevel();
	int64 cpu_before = rs_cpu_time();

	rs_limit_lock_waits();
	engine->compiled = rs_compile(engine->subscription, engine->generation);
	engine->compiled->compile_time = rs_cpu_time() - cpu_before;
	AtEOXact_GUC(false, nest_level);
}

RsProgress
rs_run(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	RsRunHost host = {watch, fail, rs_is_session_cancel, engine->is_drain,
					  engine->session->is_process};
	TimestampTz began = rs_steady_now();
	int64 cpu_before = rs_cpu_time();
	RsRunResult result;
	bool needs_tuning;

	/* A run limits its waits for locks instead, to fractions of the usual deadlock_timeout. */
	rs_deadlock_restore_timeout();
	if (engine->is_drain && engine->compiled->is_pending)
		return reconcile_for_drain(engine);
	result = rs_run_once(engine->compiled, &host);
	needs_tuning = result.has_run && rs_needs_tuning(engine->compiled, rs_steady_now() - began);
	rs_engine_commit(engine, false);
	/* Only now are the consumed entries gone for good, so that searches may skip them. */
	engine->compiled->horizon = result.horizon;
	claim->remaining.next_due = result.next_due;
	if (!result.has_run)
	{
		if (result.cools_down)
			rs_sub_cool_down(rs_steady_time(result.next_due));
		claim->remaining.was_blocked = result.was_blocked;
		return RS_PROGRESS_NOTHING;
	}
	/* A switch to deltas asks for a refresh. */
	claim->remaining.is_empty = result.is_last && !needs_tuning;
	count_run(engine, &result);
	/* The load includes the commit, which is a large part of a small run. */
	if (result.paced_entries > 0)
		rs_derive_stats_add_load(rs_derive_stats_of(engine->subscription_id),
								 (rs_load){rs_cpu_time() - cpu_before, result.paced_entries});
	claim->done = Min(result.keys + result.failures, INT_MAX);
	if (needs_tuning)
		tune(engine);
	return RS_PROGRESS_DELIVERED;
}

RsDelivered
rs_recover_run(RsClaim *claim)
{
	RsEngine *engine = claim->engine;

	/*
	 * The run handles the errors of keys itself, so this error is about the whole run.  The
	 * subscription may be outdated, so load it again.
	 */
	rs_engine_forget_subscription(engine);
	if (claim->error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE)
	{
		engine->session->begin(RS_ISOLATION_READ_COMMITTED);
		rs_count_wait(engine->subscription_id);
		engine->session->commit();
		claim->remaining.was_blocked = true;
		return (RsDelivered){.progress = RS_PROGRESS_NOTHING};
	}
	if (!rs_is_transient(claim->error))
	{
		rs_stats_delivery_end();
		ReThrowError(claim->error);
	}
	return (RsDelivered){.progress = RS_PROGRESS_TRANSIENT};
}
