/*-------------------------------------------------------------------------
 *
 * pacing.c
 *	  Decide how long a derived table cools down after a run.
 *
 * Waiting saves work only if several changes can share it, as they share the scan of a table or of
 * a large group.  The rest of the work is the allowance, and causes no cooldown.
 * backend/view/change/cooldown.c measures, and lets the runs wait.
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

/*
 * In microseconds.  A row's allowance is small, because many changes of one large group would
 * otherwise cover the cost of that group's scan.
 */
#define ALLOWANCE_PER_RUN 500
#define ALLOWANCE_PER_KEY 500
#define ALLOWANCE_PER_ROW 20

/* A cooldown is this many times as long as the cost beyond the allowance. */
#define COOLDOWN_FACTOR 9

/* This much unused time before a run counts as its cooldown, so one slow run delays nothing. */
#define LONGEST_SAVED_TIME 1000000

static int64_t
least(int64_t left, int64_t right)
{
	return left < right ? left : right;
}

static int64_t
greatest(int64_t left, int64_t right)
{
	return left > right ? left : right;
}

int64_t
rs_cooldown_after(const rs_run_cost *run)
{
	int64_t excess = run->cost - ALLOWANCE_PER_RUN - ALLOWANCE_PER_KEY * run->keys -
					 ALLOWANCE_PER_ROW * run->rows;
	int64_t cooldown = run->cooldown;

	if (excess > 0)
	{
		/* If a run has not waited for the last cooldown, the two overlap and do not add up. */
		int64_t saved = least(greatest(-run->cooldown - excess, 0), LONGEST_SAVED_TIME);

		cooldown = greatest(cooldown, COOLDOWN_FACTOR * excess - saved);
	}
	if (run->target_lag == RS_NO_TARGET_LAG)
		return cooldown;
	if (run->collects)
		cooldown = greatest(cooldown, run->target_lag / 2 - run->duration);
	/* A change that has just missed this run waits for this run, the cooldown and the next run. */
	return least(cooldown, greatest(run->target_lag - 2 * run->duration, 0));
}
