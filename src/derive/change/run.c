/*-------------------------------------------------------------------------
 *
 * run.c
 *	  Lock a subscription, and choose what its next run does.
 *
 * A subscription can have several kinds of work at once: entries in the log, waiting keys in four
 * lanes, and a refresh.  A run does the first kind that has something to do, and the next run
 * continues the round from there.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"
#include "derive/change/run.h"
#include "backend/deadlock.h"

#include "access/xact.h"
#include "storage/proc.h"
#include "utils/guc.h"

/* The first four are a batch from that lane, and can be cast to RsLane. */
typedef enum Work
{
	LIVE = RS_LANE_LIVE,
	SPLIT = RS_LANE_SPLIT,
	BULK = RS_LANE_BULK,
	FAILED = RS_LANE_FAILED,
	CONSUME,
	RANGE
} Work;

/* New changes wait for at most one run of other work, and no work starves. */
static const Work round_robin[] = {CONSUME, LIVE, SPLIT,  CONSUME, LIVE, BULK,
								   CONSUME, LIVE, FAILED, CONSUME, LIVE, RANGE};

bool rs_is_running = false;

/*
 * Write the next range of a refresh, or return false if none is due.
 *
 * Here and in try_batch, partial aggregates must match the snapshot of the write, so the run
 * consumes the log first.  A run without a host does not use them.
 */
static bool
try_range(RsRun *run)
{
	if (!rs_refresh_is_due(run))
		return false;
	if (run->compiled->has_partials && run->host != NULL)
		rs_catch_up(run);
	run->is_bulk = true;
	/* Consuming the log may have written all keys. */
	if (FullTransactionIdIsValid(run->progress.refresh.origin_xid))
		rs_refresh_range(run);
	/* The whole view has ended the refresh before its last range. */
	if (run->has_written_all && !run->is_requested)
		rs_cooldown_after_bulk(run);
	return true;
}

static bool
try_batch(RsRun *run, RsLane lane)
{
	List *items;

	if (lane == RS_LANE_BULK && rs_cooldown_delays_bulk(run))
		return false;
	if (lane == RS_LANE_SPLIT && rs_cooldown_delays_split(run))
		return false;
	if (lane == RS_LANE_FAILED && !rs_cooldown_is_over(run, run->progress.bulk_cooldown))
		return false;
	items = rs_waiting_pick(run, lane, RS_LIMITED(run->compiled->pace.batch_keys));
	if (items == NIL)
		return false;
	/* Show the removal of these keys to the rest of the run. */
	rs_scope_renew(&run->scope);
	if (run->compiled->has_partials && run->host != NULL)
		rs_catch_up(run);
	run->is_bulk = lane == RS_LANE_BULK;
	run->due_keys += list_length(items);
	rs_backlog_write(run, items);
	if (lane == RS_LANE_LIVE)
		rs_cooldown_after_live(run);
	else if (lane == RS_LANE_BULK && !run->progress.added_by_request)
		rs_cooldown_after_bulk(run);
	/* A failed fallback has its own delay, and one that succeeds leaves no keys. */
	if (lane == RS_LANE_FAILED && !run->has_tried_fallback)
		rs_cooldown_after_bulk(run);
	if (lane == RS_LANE_SPLIT && !run->has_tried_fallback)
		rs_cooldown_after_split(run);
	return true;
}

static bool
try_work(RsRun *run, Work work)
{
	if (work == CONSUME)
		return rs_consume_log(run);
	/* A batch or a range would show readers a part of a change. */
	if (run->compiled->is_consistent)
		return false;
	if (work == RANGE)
		return try_range(run);
	return run->progress.has_waiting && try_batch(run, (RsLane) work);
}

/* Try each kind of work at most once.  Return false if none has anything to do. */
static bool
do_next_work(RsRun *run)
{
	RsCompiled *compiled = run->compiled;
	bool was_tried[RANGE + 1] = {false};

	for (int i = 0; i < (int) lengthof(round_robin); i++)
	{
		int turn = (compiled->turn + i) % lengthof(round_robin);

		if (was_tried[round_robin[turn]])
			continue;
		was_tried[round_robin[turn]] = true;
		if (try_work(run, round_robin[turn]))
		{
			compiled->turn = turn + 1;
			return true;
		}
	}
	return false;
}

static bool
differs_much(double left, double right)
{
	return left > 2 * right || right > 2 * left;
}

/*
 * Store the progress.  The pace varies with each write, so only a large difference counts as a
 * change.  A small run then usually leaves no dead version of the row.
 */
static void
save_progress(RsRun *run)
{
	RsCompiled *compiled = run->compiled;
	RsRunProgress *progress = &run->progress;

	progress->is_changed |= run->handled > 0 ||
							differs_much(progress->pace.batch_keys, compiled->pace.batch_keys) ||
							differs_much(progress->pace.page_time, compiled->pace.page_time);
	progress->pace = compiled->pace;
	progress->handled += run->handled;
	/* Look at the set only if it may have become empty. */
	if (progress->has_waiting && (!run->result.has_run || progress->handled >= progress->added))
		rs_waiting_note_empty(run);
	rs_progress_write(compiled->subscription->id, progress);
}

/* In the first run after compiling, continue with the pace that earlier runs have stored. */
static void
begin_pace(RsRun *run)
{
	RsCompiled *compiled = run->compiled;

	if (compiled->pace.batch_keys > 0)
		return;
	compiled->pace = run->progress.pace;
	if (compiled->pace.batch_keys <= 0)
		compiled->pace.batch_keys = compiled->methods->first_batch;
}

/*
 * If a run and an application wait for each other, the run should give up before the deadlock
 * detector can abort the application's transaction.
 */
void
rs_limit_lock_waits(void)
{
	char milliseconds[16];

	snprintf(milliseconds, sizeof(milliseconds), "%d", Max(rs_usual_deadlock_timeout() / 10, 1));
	rs_use_setting("lock_timeout", milliseconds);
}

void
rs_count_wait(int32 subscription)
{
	RsRunProgress progress;
	RsScope scope;

	/* Skip the count if another run has begun, or if the subscription is gone. */
	if (!rs_lock_run(subscription, RS_LOCK_RUN, false) ||
		rs_subscription_row_by_id(subscription) == NULL)
		return;
	rs_scope_begin(&scope);
	rs_progress_read(subscription, scope.snapshot, &progress);
	progress.waits++;
	progress.is_changed = true;
	rs_progress_write(subscription, &progress);
	rs_scope_end(&scope);
}

/* Do the next work, and add it to the metrics of a derived table. */
static void
do_measured_work(RsRun *run)
{
	RsDeriveStats *volatile stats = NULL;

	if (OidIsValid(run->compiled->target))
		stats = rs_derive_stats_of(run->compiled->subscription->id);
	rs_derive_stats_begin(stats);
	PG_TRY();
	{
		run->result.has_run = do_next_work(run);
	}
	PG_CATCH();
	{
		/* A run that fails has used the server too. */
		rs_derive_stats_end(stats, &(RsDeriveWork){.runs = 1});
		PG_RE_THROW();
	}
	PG_END_TRY();
	run->work.runs = run->result.has_run ? 1 : 0;
	run->work.changes = run->changed_rows;
	rs_derive_stats_end(stats, &run->work);
}

static void
lock_and_work(RsRun *run)
{
	int32 id = run->compiled->subscription->id;

	if (run->compiled->is_pending)
		return;
	/* Wait for no other run, unless this one is a part of the caller's transaction. */
	if (!rs_lock_run(id, RS_LOCK_RUN, run->host == NULL))
	{
		run->result.was_blocked = true;
		return;
	}
	rs_require_current(run);
	/* This snapshot shows the commit of the previous run. */
	rs_scope_renew(&run->scope);
	rs_progress_read(id, run->scope.snapshot, &run->progress);
	begin_pace(run);
	rs_cooldown_prepare(run);
	do_measured_work(run);
	if (run->result.has_run)
		run->compiled->compile_time = 0;
	rs_note_clock(run);
	save_progress(run);
	run->result.is_last = run->has_consumed && !run->progress.has_waiting &&
						  !FullTransactionIdIsValid(run->progress.refresh.origin_xid) &&
						  run->progress.retry_at == 0;
}

static const char *
subject_of(const RsCompiled *compiled)
{
	if (OidIsValid(compiled->target))
		return rs_relation_label(compiled->target);
	return compiled->subscription->name;
}

RsRunResult
rs_run_once(RsCompiled *compiled, const RsRunHost *host)
{
	RsRun run = {.compiled = compiled, .host = host, .result.horizon = compiled->horizon};
	int commit_level;

	rs_enter_as_owner(compiled->subscription->owner);
	rs_scope_begin(&run.scope);
	/* A session that has called us keeps the text of its own statement. */
	rs_scope_name(&run.scope, subject_of(compiled), host != NULL && host->is_worker);
	rs_use_settings(compiled->settings);
	if (host != NULL)
		rs_limit_lock_waits();
	rs_is_running = true;
	PG_TRY();
	{
		lock_and_work(&run);
	}
	PG_FINALLY();
	{
		rs_is_running = false;
	}
	PG_END_TRY();
	rs_scope_end(&run.scope);
	/* Leaving undoes all settings, but the function may have asked for a stronger commit. */
	commit_level = synchronous_commit;
	rs_leave_owner();
	rs_raise_commit_level(commit_level);
	return run.result;
}
