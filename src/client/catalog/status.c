/*-------------------------------------------------------------------------
 *
 * status.c
 *	  Report the state of each subscription, and count its rows.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

/* Counting stops here. */
#define COUNT_LIMIT 10000

/* A subscription is behind if a task has been ready for this long. */
#define BEHIND (300 * RS_SECOND)

/* Without a worker, it is unserved after this time, as on PostgreSQL. */
#define UNSERVED (60 * RS_SECOND)

/* Return how long the oldest ready task has been due, or 0 if that is unknown. */
static int64_t
longest_wait(const rs_plan *plan, const ruststream_status *status, int64_t now)
{
	int64_t oldest;

	if (status->oldest == NULL || rs_has_constant_time(plan) ||
		!rs_time_parse(status->oldest, strlen(status->oldest), &oldest))
		return 0;
	return now - oldest;
}

/* Change the state "no_workers" to "unserved" if a task waits, and no drain delivers either. */
static bool
check_served(rs_session *session, const rs_plan *plan, ruststream_status *status, int64_t now)
{
	if (strcmp(status->state, "no_workers") != 0 || longest_wait(plan, status, now) <= UNSERVED)
		return true;
	if (!rs_query(session, NULL,
				  "SELECT 1 FROM ruststream_counter WHERE subscription = ? AND counted_at > ?",
				  RS_VALUES(rs_text(status->subscription), rs_integer(now - UNSERVED))))
		return false;
	if (session->found > 0)
		return true;
	status->state = "unserved";
	status->explanation =
		"a task has been due for a minute, but no worker runs (start ruststream work)";
	return true;
}

/* Change the state "running" to "behind" if the oldest ready task has waited too long. */
static void
check_age(const rs_plan *plan, ruststream_status *status, int64_t now)
{
	if (strcmp(status->state, "running") != 0 || longest_wait(plan, status, now) <= BEHIND)
		return;
	/* Without leases, running tasks count as ready. */
	if (plan->form != RS_FORM_LEASE &&
		status->ready <= status->workers * MAX(plan->subscription.batch_size, 1))
		return;
	status->state = "behind";
	status->explanation =
		"a task has been due for more than five minutes (ruststream why has the cause)";
}

/* Add the dead tasks of one destination. */
static bool
count_dead(rs_binding *with, rs_operation operation, ruststream_status *status)
{
	if (!rs_run(with, operation, NULL))
		return false;
	status->dead = MIN(MAX(status->dead, 0) + with->session->number, COUNT_LIMIT);
	status->capped |= status->dead == COUNT_LIMIT;
	return true;
}

static bool
count_rows(rs_session *session, rs_plan *plan, ruststream_status *status)
{
	rs_rows depth = {.arena = &plan->arena};
	rs_binding with = rs_binding_of(session, plan);

	with.value[RS_PARAM_LIMIT] = rs_integer(COUNT_LIMIT);
	if (!rs_run(&with, RS_OP_DEPTH, &depth))
		return false;
	status->ready = depth.row[0][0].integer;
	status->waiting = depth.row[0][1].integer;
	status->oldest = depth.row[0][2].text;
	if (plan->form == RS_FORM_LEASE)
		status->running = depth.row[0][3].integer;
	status->capped = status->ready + status->waiting + depth.row[0][3].integer >= COUNT_LIMIT;
	check_age(plan, status, with.now);
	if (!check_served(session, plan, status, with.now))
		return false;
	if (plan->queue.outcome_column != NULL && !count_dead(&with, RS_OP_COUNT_DEAD, status))
		return false;
	if (plan->subscription.dead_letter != NULL)
		return count_dead(&with, RS_OP_DEPTH_DEAD_GROUP, status);
	return true;
}

/* Report a row that never becomes due because its time is unreadable.  Only SQLite can have one. */
static bool
find_unreadable_time(rs_session *session, rs_plan *plan, ruststream_status *status)
{
	rs_rows found = {.arena = &plan->arena};
	rs_binding with = rs_binding_of(session, plan);

	if (!rs_run(&with, RS_OP_UNREADABLE, &found))
		return false;
	if (found.count == 0 || strcmp(status->state, "broken") == 0)
		return true;
	if (strcmp(status->state, "paused") != 0)
		status->state = "failing";
	status->explanation = rs_print(&plan->arena,
								   "row %s never runs, because its time in \"%s\" is unreadable"
								   " (write a text such as 2030-01-31 12:00:00+01:00)",
								   found.row[0][0].text, plan->queue.retry_after_column);
	return true;
}

/* Say why ended tasks do not expire, unless there is a more urgent explanation. */
static bool
explain_history(rs_session *session, rs_plan *plan, ruststream_status *status)
{
	if (status->explanation != NULL)
		return true;
	return rs_explain_cascade(session, plan, &plan->arena, &status->explanation);
}

/* Report one subscription.  If it is broken, this becomes its state, not an error of the call. */
static bool
report_status(rs_session *session, const rs_value *row, ruststream_status_callback callback,
			  void *arg)
{
	ruststream_status status = {.subscription = row[0].text,
								.queue = row[1].text,
								.state = row[2].text,
								.workers = row[3].integer,
								.workers_wanted = row[4].integer,
								.delivered = row[5].integer,
								.failed = row[6].integer,
								.last_error = row[7].text,
								.last_error_at = row[8].text,
								.explanation = row[9].text,
								.ready = -1,
								.waiting = -1,
								.running = -1,
								.dead = -1};
	rs_plan plan = {0};
	bool done;

	if (!rs_load_subscription(session, &plan, status.subscription) ||
		!rs_bind_subscription(session, &plan) || !count_rows(session, &plan, &status) ||
		!find_unreadable_time(session, &plan, &status) || !explain_history(session, &plan, &status))
	{
		status.state = "broken";
		status.explanation = rs_print(&plan.arena, "%s", session->error->message);
	}
	done = rs_check_memory(session, &plan.arena);
	if (done)
		callback(arg, &status);
	rs_arena_free(&plan.arena);
	return done;
}

ruststream_code
ruststream_each_status(ruststream *handle, const char *name, ruststream_status_callback callback,
					   void *arg)
{
	static const char query[] =
		"SELECT subscription, queue, state, workers, workers_wanted, delivered, failed, last_error,"
		" last_error_at, explanation FROM ruststream_status"
		" WHERE ? IS NULL OR subscription = ? ORDER BY 1";
	rs_arena arena = {0};
	rs_rows rows = {.arena = &arena};
	bool done = rs_enter(handle, RS_NEEDS_ALL) &&
				rs_query(handle->session, &rows, query, RS_VALUES(rs_text(name), rs_text(name)));

	if (done && name != NULL)
		done = rs_check_found(handle->session, "subscription", name);
	for (int i = 0; done && i < rows.count; i++)
		done = report_status(handle->session, rows.row[i], callback, arg);
	return rs_leave(handle, &arena, done);
}
