/*-------------------------------------------------------------------------
 *
 * strategy.c
 *	  Choose how a run of derive or on_change handles its keys.
 *
 * Each strategy gives the right result.  They differ in their total cost, and in how long the next
 * change has to wait.  derive/change/consume.c measures, and carries out the choice.
 *
 *-------------------------------------------------------------------------
 */
#include "strategy.h"

/*
 * New changes wait while a run computes the whole view.  If that takes longer than this many
 * microseconds, their delay matters more than the saved work.  rs_backlog_is_too_slow then limits
 * the cost of the batches.
 */
#define LONGEST_WHOLE_TIME 1500000

/* The time of the whole view is only an estimate, so it may use only this part of a timeout. */
#define SAFE_PART_OF_TIMEOUT 0.5

/*
 * A key costs more than a row of the whole view, because it needs its own index searches.  So if
 * more than this part of the target has changed, all rows are cheaper than the keys.
 */
#define MOST_OF_TARGET 0.5

/* Shortcuts may take this many times as long as the whole view. */
#define SHORTCUT_FACTOR 3

/* But they always get this many microseconds, because their first use includes the planning. */
#define SHORTEST_LIMIT 250000

/*
 * Batches are judged only after they have used this part of that limit.  So one slow batch cannot
 * cause a refresh that costs far more than all work before it.
 */
#define SAMPLE_OF_LIMIT 0.1

/* If shortcuts keep being too slow, one of this many runs still tries them. */
#define LONGEST_PROBE_INTERVAL 64

int64_t
rs_shortcut_limit(double whole_time)
{
	int64_t limit = (int64_t) (SHORTCUT_FACTOR * whole_time);

	return limit > SHORTEST_LIMIT ? limit : SHORTEST_LIMIT;
}

bool
rs_backlog_is_too_slow(const rs_backlog *backlog)
{
	double limit = (double) rs_shortcut_limit(backlog->whole_time);

	return (double) backlog->lookup_time >= SAMPLE_OF_LIMIT * limit &&
		   backlog->key_time * (double) backlog->keys > limit;
}

/* Return true if a run should try its shortcuts: after 0, 1, 4, 16, 64, 128, .. slow runs. */
static bool
tries_shortcuts(int64_t slow_runs)
{
	return slow_runs == 1 || slow_runs == 4 || slow_runs == 16 ||
		   slow_runs % LONGEST_PROBE_INTERVAL == 0;
}

static bool
needs_fallback(const rs_run_measurements *run)
{
	/* The whole view would meet the same lock, and a user who cancels wants no more work. */
	if (!run->has_target || run->shortcut == RS_SHORTCUT_INTERRUPTED)
		return false;
	/* If the view itself fails, only smaller writes can save the other keys. */
	if (run->fallback_has_failed && run->may_split)
		return false;
	return run->shortcut != RS_SHORTCUT_OK || !tries_shortcuts(run->slow_runs);
}

static bool
has_many_keys(const rs_run_measurements *run)
{
	return run->keys > run->short_run_keys;
}

/* Return true if the whole view is known to take less time than this number of keys. */
static bool
whole_is_cheaper(const rs_run_measurements *run, int64_t keys)
{
	return run->whole_time > 0 && run->whole_time < run->key_time * (double) keys;
}

static bool
whole_is_short(const rs_run_measurements *run)
{
	if (run->timeout > 0 && run->whole_time >= SAFE_PART_OF_TIMEOUT * (double) run->timeout)
		return false;
	return run->whole_time <= LONGEST_WHOLE_TIME;
}

static bool
is_most_of_target(const rs_run_measurements *run, int64_t keys)
{
	return (double) keys > MOST_OF_TARGET * run->target_rows;
}

/* This run must do all the work, so only the total cost counts. */
static rs_strategy
choose_for_one_run(const rs_run_measurements *run)
{
	if (!run->has_target)
		return RS_STRATEGY_KEYS;
	if (run->wants_all)
		return RS_STRATEGY_WHOLE;
	if (has_many_keys(run) &&
		(whole_is_cheaper(run, run->keys) || is_most_of_target(run, run->keys)))
		return RS_STRATEGY_WHOLE;
	return RS_STRATEGY_KEYS;
}

rs_strategy
rs_choose_strategy(const rs_run_measurements *run)
{
	if (needs_fallback(run))
		return RS_STRATEGY_FALLBACK;
	if (!run->may_split)
		return choose_for_one_run(run);
	if (run->has_target && has_many_keys(run))
	{
		/* Both ways to handle all keys also save the work for those that wait. */
		int64_t backlog = run->keys + run->waiting_keys;

		if (whole_is_cheaper(run, backlog) && whole_is_short(run))
			return RS_STRATEGY_WHOLE;
		/* Small changes must not wait for a refresh, so it would save nothing for them. */
		if (run->has_large_change && is_most_of_target(run, backlog))
			return RS_STRATEGY_RANGES;
	}
	if (run->wants_all)
		return RS_STRATEGY_RANGES;
	return has_many_keys(run) ? RS_STRATEGY_BATCHES : RS_STRATEGY_KEYS;
}
