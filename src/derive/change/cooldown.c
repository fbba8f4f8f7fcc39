/*-------------------------------------------------------------------------
 *
 * cooldown.c
 *	  Measure the runs of a derived table, and let expensive ones wait.
 *
 * core/pacing.c has the rule.  A subscription has three cooldowns, so that a cheap change does not
 * wait because of an expensive refresh:
 *
 * - The live cooldown delays consuming the log.  It follows those runs, and the batches of the live
 *	 lane.  These batches do not wait, because their changes already have.
 * - The bulk cooldown delays and follows each batch of the bulk lane, and each refresh as a whole.
 *	 So it does for the retry of a failed key, because retry delays do not limit the sum of many.
 * - The split cooldown delays and follows the halves of failed batches.  Most of their keys are
 *	 usually right, so they must not wait for the cooldown of other work.
 *
 * Work that a user has requested or awaits has no cooldown before or after it.  But a change
 * shortens the retry delay of a refresh or of a run with "consistent", so these cool down after a
 * failure, even if they were requested.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"

#include "utils/timestamp.h"

/*
 * A cheap run often exceeds its allowance a little, which must not cost a new version of the
 * progress.  Up to this cost in microseconds, only its process remembers the saved time
 * that it has used.  It remembers only the live cooldown, so cheap halves cause no cooldown, which
 * suits their mostly right keys.  But retries can go on forever, so always store the bulk cooldown.
 */
#define UNSTORED_COST 5000

static bool
is_paced(const RsRun *run)
{
	return OidIsValid(run->compiled->target) && run->compiled->target_lag != 0 &&
		   run->host != NULL && !run->host->is_awaited;
}

void
rs_cooldown_prepare(RsRun *run)
{
	RsRunProgress *progress = &run->progress;

	if (!is_paced(run))
		return;
	run->began_at = GetCurrentTimestamp();
	/* Each new worker compiles, and so does each after DDL.  That can cost more than the run. */
	run->cpu_before = rs_cpu_time() - run->compiled->compile_time;
	/* If the clock has been set back, the cooldowns could last far too long. */
	if (progress->paced_at > run->began_at)
	{
		progress->paced_at = 0;
		progress->live_cooldown = progress->bulk_cooldown = progress->split_cooldown = 0;
		progress->is_changed = true;
	}
	progress->live_cooldown =
		Max(progress->live_cooldown, Min(run->compiled->live_cooldown, run->began_at));
}

bool
rs_cooldown_is_over(RsRun *run, TimestampTz end)
{
	return !is_paced(run) || rs_is_due(run, end) || rs_is_awaited(run->compiled->subscription->id);
}

bool
rs_cooldown_delays_bulk(RsRun *run)
{
	const RsRunProgress *progress = &run->progress;
	TimestampTz end = progress->bulk_cooldown;

	/* The last key waits for the cooldowns of all batches, so target_lag must limit their sum. */
	if (run->compiled->target_lag != RS_NO_TARGET_LAG)
		end = Min(end, progress->added_since + run->compiled->target_lag / 4);
	return !progress->added_by_request && !rs_cooldown_is_over(run, end);
}

bool
rs_cooldown_delays_split(RsRun *run)
{
	TimestampTz end = run->progress.split_cooldown;

	/* Here too, target_lag limits the sum.  The log is consumed only after half of it. */
	if (run->compiled->target_lag != RS_NO_TARGET_LAG)
		end = Min(end, run->progress.consumed_at + run->compiled->target_lag / 4);
	return !rs_cooldown_is_over(run, end);
}

/* Apply the rule to the end of one of the cooldowns in run->progress. */
static void
charge(RsRun *run, rs_run_cost cost, TimestampTz *end)
{
	TimestampTz now = GetCurrentTimestamp();
	int64 cooldown;

	cost.cooldown = *end - now;
	cost.target_lag = run->compiled->target_lag;
	cooldown = rs_cooldown_after(&cost);
	if (cooldown == cost.cooldown || rs_is_awaited(run->compiled->subscription->id))
		return;
	*end = now + cooldown;
	run->progress.paced_at = now;
	run->progress.is_changed |= end == &run->progress.bulk_cooldown || cooldown > 0 ||
								cost.cooldown > 0 || cost.cost > UNSTORED_COST;
}

void
rs_cooldown_after_live(RsRun *run)
{
	RsRunProgress *progress = &run->progress;
	rs_run_cost cost = {
		.keys = run->due_keys, .rows = run->changed_rows, .collects = run->changes != NIL};

	if (!is_paced(run) || run->is_requested)
		return;
	cost.cost = rs_cpu_time() - run->cpu_before;
	/* For the lag of a change, the run that consumes it and the batches that follow are one. */
	if (run->has_consumed)
		progress->consumed_at = run->began_at;
	cost.duration = Max(GetCurrentTimestamp() - progress->consumed_at, 0);
	cost.is_crowded = rs_derive_stats_is_crowded(rs_load_limit);
	/* A view with a target_lag keeps its own pace, so it must not make the others wait. */
	if (run->compiled->target_lag == RS_NO_TARGET_LAG)
		run->result.paced_entries = run->entries;
	charge(run, cost, &progress->live_cooldown);
	run->compiled->live_cooldown = progress->live_cooldown;
}

/* Charge the whole run, with the allowance for this number of keys. */
static void
charge_run(RsRun *run, int64 keys, TimestampTz *end)
{
	rs_run_cost cost = {.keys = keys, .rows = run->changed_rows};

	if (!is_paced(run))
		return;
	cost.cost = rs_cpu_time() - run->cpu_before;
	cost.duration = Max(GetCurrentTimestamp() - run->began_at, 0);
	charge(run, cost, end);
}

void
rs_cooldown_after_bulk(RsRun *run)
{
	charge_run(run, run->due_keys, &run->progress.bulk_cooldown);
}

/* A key is in many halves, but gets its allowance only in the one that writes it. */
void
rs_cooldown_after_split(RsRun *run)
{
	charge_run(run, run->result.keys, &run->progress.split_cooldown);
}

/* The elapsed time counts here, because a refresh may keep a foreign server busy instead of us. */
void
rs_cooldown_after_refresh(RsRun *run)
{
	const RsRefresh *refresh = &run->progress.refresh;
	rs_run_cost cost = {
		.cost = refresh->duration, .duration = refresh->duration, .keys = refresh->keys};

	if (is_paced(run) && refresh->cools_down)
		charge(run, cost, &run->progress.bulk_cooldown);
}
