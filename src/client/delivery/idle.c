/*-------------------------------------------------------------------------
 *
 * idle.c
 *	  Decide how long a worker waits after a step that has delivered nothing.
 *
 * SQLite reports commits, which end the wait (wait.c).  On MySQL a worker has to poll, and a whole
 * step would fetch several kilobytes.  So an idle worker polls with two small queries instead:
 *
 * - It reads the first unfinished row of each priority, which has that priority's earliest time.
 * - It compares a hash of its settings.
 *
 * If a row is due, the hash has changed, or a query fails, the worker takes an ordinary step.  A
 * poll never concludes that a due row cannot be claimed, and remembers nothing about the rows.  So
 * it hides no task, whatever the ids, keys and locks are.  Polls also leave the worker's periodic
 * checks due, so these run before the next claim.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"
#include "client/driver/priority_walk.h"

/* A task often follows another one.  So at first, pauses are a fraction of the idle time. */
#define PAUSE_DIVISOR 10
#define SHORTEST_PAUSE (100 * RS_MILLISECOND)

/* Polls replace steps for this many poll intervals, but no longer than LONGEST_QUIET. */
#define QUIET_POLLS 60
#define LONGEST_QUIET (60 * RS_SECOND)

/* Frequent polls compare the settings only this often, which notices a change within a second. */
#define COMPARISON_INTERVAL (RS_RELOAD_INTERVAL / 2)

/* -------------------------------------------------------------- due times */

/* Return false if the value is NULL, or is no time. */
static bool
read_time(const rs_value *value, int64_t *time)
{
	return value->kind != RS_NULL && rs_time_parse(value->text, value->length, time);
}

/* Lower *wait to the time until the result of RS_OP_NEXT_DUE. */
static bool
find_next_due(rs_binding *with, rs_arena *arena, int64_t *wait)
{
	rs_rows next = {.arena = arena};
	int64_t due;

	if (!rs_run(with, RS_OP_NEXT_DUE, &next))
		return false;
	if (next.count > 0 && read_time(&next.row[0][0], &due))
		*wait = MIN(*wait, due - with->now);
	return true;
}

/* Lower *wait to the time until the result of RS_OP_NEXT_EXPIRY. */
static bool
find_next_expiry(rs_binding *with, rs_arena *arena, int64_t *wait)
{
	rs_rows next = {.arena = arena};

	if (!rs_run(with, RS_OP_NEXT_EXPIRY, &next))
		return false;
	if (next.count > 0 && next.row[0][0].kind == RS_INTEGER)
		*wait = MIN(*wait, next.row[0][0].integer);
	return true;
}

/*
 * Lower *wait to the time until a row of one priority comes due.  "due" is its earliest time.
 * See look_ahead for step_began.
 */
static bool
look_at_priority(rs_binding *with, rs_arena *arena, int64_t due, int64_t step_began, int64_t *wait)
{
	int64_t elapsed;

	if (!rs_bind_now(with))
		return false;
	elapsed = rs_monotonic() - step_began;
	if (step_began == 0 || due > with->now - elapsed)
	{
		*wait = MIN(*wait, due - with->now);
		return true;
	}
	return rs_bind_until(with, -elapsed) && find_next_due(with, arena, wait) &&
		   find_next_expiry(with, arena, wait);
}

/*
 * MySQL: return the time until a row comes due, or INT64_MAX.  Return at most 0 if a row is due
 * already, or after a failure, which the next step reports.
 *
 * If a step has just found nothing, pass the monotonic time at which it began, and otherwise 0.
 * Rows that were due by then cannot be claimed, so only the ends of their leases count.
 */
static int64_t
look_ahead(ruststream_worker *worker, int64_t step_began)
{
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);
	rs_priority_walk walk = {0};
	int64_t wait = INT64_MAX;

	rs_arena_reset(&worker->arena);
	while (wait > 0)
	{
		if (!rs_next_priority(&with, &walk))
			wait = 0;
		else if (walk.is_over)
			break;
		else
		{
			with.value[RS_PARAM_PRIORITY] = walk.priority;
			if (!look_at_priority(&with, &worker->arena, walk.due, step_began, &wait))
				wait = 0;
		}
	}
	rs_end_walk(&walk);
	return wait;
}

static bool
must_poll(const ruststream_worker *worker)
{
	return worker->handle->driver->has_new_commits == NULL;
}

/* Return the time until the next known row is due, or INT64_MAX, after a step without a row. */
static int64_t
time_until_due(ruststream_worker *worker, int64_t step_began)
{
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);
	int64_t wait = INT64_MAX;

	if (worker->plan.is_paused)
		return INT64_MAX;
	if (must_poll(worker))
	{
		wait = look_ahead(worker, step_began);
		/* Pause in any case, because rows that cannot be claimed may keep arriving. */
		return wait > 0 ? wait : SHORTEST_PAUSE;
	}
	rs_arena_reset(&worker->arena);
	if (!find_next_due(&with, &worker->arena, &wait))
		(void) rs_roll_back(with.session);
	/* Wait at least a millisecond, the precision of stored times, to avoid a busy loop. */
	return MAX(wait, RS_MILLISECOND);
}

/* ----------------------------------------------------------------- pauses */

/* Return true if the worker has recently delivered a task, or has got new settings. */
static bool
is_active(const ruststream_worker *worker)
{
	return rs_monotonic() - worker->active_at < rs_attentive_time();
}

/* Return the time until the next poll or step of a worker that is not broken. */
static int64_t
choose_pause(const ruststream_worker *worker, int64_t until_due)
{
	int64_t now = rs_monotonic();
	int64_t pause = rs_microseconds(worker->plan.subscription.poll_interval);

	if (must_poll(worker) && is_active(worker))
		pause = MIN(pause, MAX((now - worker->active_at) / PAUSE_DIVISOR, SHORTEST_PAUSE));
	/* A server may be metered, so a new pass of pruning waits for the next poll. */
	if (!must_poll(worker) || worker->pruning.due_at == 0)
		pause = MIN(pause, rs_prune_due(worker) - now);
	pause = MIN(pause, rs_skipped_until(&worker->skipped) - now);
	return MIN(pause, until_due);
}

/*
 * Return the time until the next step, after one that has delivered nothing.  That step began at
 * the given monotonic time.  The wait ends in time for the next heartbeat.
 */
int64_t
rs_idle_time(ruststream_worker *worker, rs_progress progress, int64_t step_began)
{
	int64_t time = rs_microseconds(worker->plan.subscription.poll_interval);

	/* A worker that has started broken has no settings yet. */
	if (time == 0)
		return RS_RELOAD_INTERVAL;
	if (progress != RS_PROGRESS_BROKEN)
		time = choose_pause(worker, time_until_due(worker, step_began));
#ifdef RUSTSTREAM_FAILPOINTS
	/* The step before a heartbeat would keep a test from noticing a missed due time. */
	if (getenv("RUSTSTREAM_SKIPS_HEARTBEATS") != NULL)
		return time;
#endif
	return MIN(time, RS_HEARTBEAT_INTERVAL);
}

/* ------------------------------------------------------------------ polls */

/* Return false if the worker must load its subscription again, for example after a failure. */
static bool
has_same_settings(ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;
	int64_t before = worker->settings_hash;

	/* The rollback has a short time limit, so it soon reveals a connection that was dropped. */
	if (!rs_roll_back(session) || !rs_hash_settings(session, worker->name, &worker->settings_hash))
		return false;
	return worker->settings_hash == before;
}

/* Return the monotonic time from which the worker needs a step, whatever its polls would find. */
static int64_t
next_forced_step(const ruststream_worker *worker)
{
	int64_t interval = rs_microseconds(worker->plan.subscription.poll_interval);
	int64_t checks = rs_monotonic() + QUIET_POLLS * MIN(interval, LONGEST_QUIET / QUIET_POLLS);
	int64_t prunes = rs_prune_due(worker);
	int64_t skips = rs_skipped_until(&worker->skipped);

#ifdef RUSTSTREAM_FAILPOINTS
	/* The periodic step would keep a test from noticing that polls have missed something. */
	if (getenv("RUSTSTREAM_ONLY_POLLS") != NULL)
		checks = INT64_MAX;
#endif
	return MIN(checks, MIN(prunes, skips));
}

/*
 * Replace a connection that a proxy or a restart has ended during a long rest.  Otherwise a worker
 * that stops could not remove its heartbeat, and would seem to run until the end of that rest.
 */
static void
reconnect_if_lost(ruststream_worker *worker)
{
	if (rs_roll_back(worker->handle->session))
		return;
	worker->is_loaded = false;
	(void) rs_connect(worker->handle);
}

/* Poll until the worker needs another step, or must stop. */
static void
poll_quietly(ruststream_worker *worker, int64_t step_began)
{
	int64_t until_due = time_until_due(worker, step_began);
	int64_t quiet_until = next_forced_step(worker);
	int64_t next_comparison = rs_monotonic() + COMPARISON_INTERVAL;

	for (;;)
	{
		int64_t pause = choose_pause(worker, until_due);
		int64_t now;

		if (pause > RS_HEARTBEAT_INTERVAL && !rs_announce_rest(worker, pause))
			pause = RS_HEARTBEAT_INTERVAL;
		rs_wait(worker, pause - rs_cool_down(worker));
		if (pause > RS_HEARTBEAT_INTERVAL && atomic_load(&worker->stops))
			reconnect_if_lost(worker);
		now = rs_monotonic();
		if (atomic_load(&worker->stops) || now >= quiet_until)
			return;
		if (now >= next_comparison)
		{
			next_comparison = now + COMPARISON_INTERVAL;
			if (!has_same_settings(worker))
			{
				worker->next_reload = 0;
				return;
			}
		}

		/* An inspection is as expensive as a step, but the view must show the last deliveries. */
		rs_report_without_inspection(worker, RUSTSTREAM_FOREVER);
		if (is_active(worker))
			rs_report_if_due(worker, RUSTSTREAM_FOREVER);
		if (worker->plan.is_paused)
			continue;
		now = rs_monotonic();
		until_due = look_ahead(worker, 0);
		if (until_due <= 0)
			return;
		/* An old snapshot slows down a poll as much as a search. */
		rs_note_search_time(worker, rs_monotonic() - now);
	}
}

/* Wait for the next step.  The arguments are those of rs_idle_time. */
void
rs_idle(ruststream_worker *worker, rs_progress progress, int64_t step_began)
{
	int64_t time;

	if (must_poll(worker) && progress != RS_PROGRESS_BROKEN && !worker->drains)
	{
		poll_quietly(worker, step_began);
		return;
	}
	time = rs_idle_time(worker, progress, step_began);
	rs_wait(worker, time - rs_cool_down(worker));
}
