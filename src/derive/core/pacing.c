/*-------------------------------------------------------------------------
 *
 * pacing.c
 *	  Decide how long a derived table cools down after a run.
 *
 * Waiting saves work only if several changes can share it, as they share the scan of a table or of
 * a large group.  The rest of the work is the allowance, and causes no cooldown.
 * derive/change/cooldown.c measures, and lets the runs wait.
 *
 * Changes also share the fixed cost of a run.  That is worth a short wait only if the views are
 * crowded, which means that their small runs together keep the server busy.
 *
 *-------------------------------------------------------------------------
 */
#include "strategy.h"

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

/* A crowded view begins a run this often. */
#define CROWDED_INTERVAL 100000

/* The load is judged after at least this time. */
#define LOAD_PERIOD 1000000

/* Views stay crowded down to this part of the limit, because the rate of writes varies. */
#define CROWDED_DOWN_TO (2.0 / 3)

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
	{
		if (run->collects && run->is_crowded)
			return greatest(cooldown, CROWDED_INTERVAL - run->duration);
		return cooldown;
	}
	if (run->collects)
		cooldown = greatest(cooldown, run->target_lag / 2 - run->duration);
	/* A change that has just missed this run waits for this run, the cooldown and the next run. */
	return least(cooldown, greatest(run->target_lag - 2 * run->duration, 0));
}

void
rs_load_add(rs_server_load *server, rs_view_load *view, rs_load run)
{
	/* A short wait does not make a large change cheaper, so it counts like a change of one key. */
	int64_t cost = least(run.cost, run.entries * (ALLOWANCE_PER_RUN + ALLOWANCE_PER_KEY));

	if (view->since != server->since)
		*view = (rs_view_load){.since = server->since};
	view->sum.cost += cost;
	view->sum.entries += run.entries;
	server->sum.cost += cost;
	server->sum.entries += run.entries;
	server->busiest.cost = greatest(server->busiest.cost, view->sum.cost);
	server->busiest.entries = greatest(server->busiest.entries, view->sum.entries);
}

/*
 * The busiest view does not count, so that a single view never waits, even beside some quiet ones.
 *
 * Waiting lowers the cost, so a low cost must not end the waiting, or the two would alternate.  But
 * waiting does not change the number of entries.  So we ask what these would have cost without it.
 */
bool
rs_load_is_crowded(rs_server_load *server, int64_t now, int limit)
{
	int64_t elapsed = now - server->since;

	if (elapsed >= LOAD_PERIOD)
	{
		double allowed = (double) elapsed * limit / 100;
		double cost = (double) (server->sum.cost - server->busiest.cost);
		double entries = (double) (server->sum.entries - server->busiest.entries);
		double entry_cost = server->entry_cost;

		if (entries * entry_cost <= allowed * CROWDED_DOWN_TO)
			entry_cost = 0;
		/* If there is a cost, at least two views have had entries, so the divisor is not 0. */
		if (entry_cost == 0 && cost > allowed)
			entry_cost = cost / entries;
		*server = (rs_server_load){.since = now, .entry_cost = entry_cost};
	}
	return server->entry_cost > 0;
}
