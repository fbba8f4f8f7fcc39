/*-------------------------------------------------------------------------
 *
 * pace.c
 *	  Decide when an idle worker polls, and wake it at NOTIFY ruststream.
 *
 * Nothing in the plain SQL edition wakes a worker, so it polls.  The longer it is idle, the longer
 * it pauses, so that a metered server sends little and can sleep.  Each poll returns a limit for
 * the next pause, which covers poll_interval and all due times that the server knows.  With the
 * extension, a worker neither rests nor listens.
 *
 * All kinds of handlers use the same cycle: begin_poll, the poll itself, plan_poll, await_poll.
 *
 * Twin: src/python/pg_ruststream/worker/pace.py
 *
 *-------------------------------------------------------------------------
 */
#include "cli/postgres/session.h"

#include <poll.h>

/* Return true if the worker may rest.  After an error, the caller's next statement reports it. */
bool
may_rest(worker *me)
{
	static const char sql[] =
		"SELECT pg_catalog.to_regproc('ruststream_internal.poll_claims') IS NOT NULL,"
		" pg_catalog.pg_backend_pid()";
	static atomic_bool has_told;
	pace *self = &me->pace;

	if (me->drains || self->knows_session || !run_sql(me, sql, NULL))
		return self->rests;
	self->knows_session = true;
	self->rests = PQgetvalue(me->result, 0, 0)[0] == 't';
	/* A pooler invents the process id of its handshake.  It would give our LISTEN to others. */
	self->may_listen =
		self->rests && atoi(PQgetvalue(me->result, 0, 1)) == PQbackendPID(me->connection);
	if (self->rests && !self->may_listen && !atomic_exchange(&has_told, true))
		show_notice(NULL, "not listening for NOTIFY ruststream, because the connection goes "
						  "through a pooler");
	return self->rests;
}

/* Begin or stop to listen, if the session allows that.  Return false on error. */
static bool
set_listening(worker *me, bool listens)
{
	if (!may_rest(me) || !me->pace.may_listen || me->pace.is_listening == listens)
		return true;
	me->pace.is_listening = listens;
	return run_sql(me, listens ? "LISTEN ruststream" : "UNLISTEN ruststream", NULL);
}

/*
 * Read the notifications of a session that runs no statement.  Return false if the server has
 * closed the session, as it may during a rest.
 */
bool
read_idle_session(worker *me)
{
	struct pollfd server = {.fd = PQsocket(me->connection), .events = POLLIN};
	PGnotify *one;

	do
	{
		while ((one = PQnotifies(me->connection)) != NULL)
		{
			me->pace.is_notified = true;
			PQfreemem(one);
		}
	} while (poll(&server, 1, 0) > 0 && PQconsumeInput(me->connection));
	return PQstatus(me->connection) == CONNECTION_OK;
}

/* Connect if needed, and listen, so that no task can slip in behind the poll.  False on error. */
bool
begin_poll(worker *me)
{
	pace *self = &me->pace;
	bool is_open = self->rests ? read_idle_session(me) : me->connection != NULL;

	self->began_at = rs_monotonic();
	self->was_notified = self->is_notified;
	self->is_notified = false;
	return (is_open || open_session(me)) && set_listening(me, true);
}

/*
 * Set the time of the next poll.  "pause" is that of a busy worker, "limit" comes from the server,
 * and "idle" is the time since the last task.  has_found is true if the poll has found new work.
 */
void
plan_poll(pace *self, int64_t pause, int64_t limit, int64_t idle, bool has_found)
{
	if (!self->rests)
		idle = 0;
	if (idle > rs_attentive_time())
		pause = limit;
	else
		pause = MIN(MIN(MAX(pause, idle / 10), RS_SECOND), limit);
	self->poll_at = rs_monotonic() + pause;
	/* The notifications for other queues must not cause more than ten polls per second. */
	if (self->was_notified && !has_found)
		self->ignores_until = self->began_at + POLL_TIME;
}

static int64_t
next_poll(const pace *self)
{
	return self->is_notified ? MIN(self->poll_at, self->ignores_until) : self->poll_at;
}

/*
 * Sleep until the next poll, but at most until the given time, or until the server or the file
 * "other" has input.  "other" may be -1.  Return true if it is time to poll.
 *
 * If the server closes the session, only the next poll connects again, so that the server can
 * sleep.
 */
bool
await_poll(worker *me, int other, int64_t until)
{
	bool watches = me->pace.rests && read_idle_session(me);
	struct pollfd files[] = {{.fd = watches ? PQsocket(me->connection) : -1, .events = POLLIN},
							 {.fd = other, .events = POLLIN}};
	int64_t wait = MAX(MIN(until, next_poll(&me->pace)) - rs_monotonic(), 0);

	if (poll(files, 2, (int) ((wait + RS_MILLISECOND - 1) / RS_MILLISECOND)) > 0 && watches)
		(void) read_idle_session(me);
	return rs_monotonic() >= next_poll(&me->pace);
}

/*
 * Poll for the tasks of a program or a URL, if may_rest is true.  Set *is_due if a claim may return
 * a task or an error.  Return false on error.
 */
bool
poll_claims(worker *me, int64_t idle, bool *is_due)
{
	if (!begin_poll(me) ||
		!run_sql(me, "CALL ruststream_internal.poll_claims(ARRAY[$1], NULL, NULL, NULL)",
				 PARAMETERS(me->thread->name)))
		return false;
	*is_due = strcmp(PQgetvalue(me->result, 0, 0), "{}") != 0;
	plan_poll(&me->pace, POLL_TIME, atoll(PQgetvalue(me->result, 0, 1)) * RS_MILLISECOND, idle,
			  *is_due);
	return true;
}

/*
 * Wait until the worker stops, or until a claim may return a task or an error.  Return false on
 * error.  may_rest must be true.
 *
 * Only one of a subscription's idle workers polls, and the others wait for its turn.  Each worker
 * that becomes idle ends the rest, because its last task may have left a retry.
 */
bool
rest_until_due(worker *me)
{
	idle_workers *all = me->thread->idle;
	int64_t idle_since = 0;
	bool is_done = true;
	bool is_due = false;

	all->since = rs_monotonic();
	if (pthread_mutex_trylock(&all->turn) != 0)
	{
		/* Notifications that no client reads would pile up in the server. */
		if (!set_listening(me, false))
			return false;
		me->thread->shares_polls = true;
		pthread_mutex_lock(&all->turn);
	}
	me->thread->shares_polls = true;
	while (is_done && !is_due && stage == STAGE_RUNNING)
	{
		rs_log_omitted(me->log_limit, &notices);
		if (idle_since == all->since &&
			!await_poll(me, -1, rs_monotonic() + RS_CANCEL_INTERVAL_MS * RS_MILLISECOND))
			continue;
		idle_since = all->since;
		is_done = poll_claims(me, rs_monotonic() - idle_since, &is_due);
		if (is_done)
			me->thread->problem[0] = '\0';
		if (is_done && !is_due)
		{
			all->polls_at = me->pace.poll_at;
			note_poll();
		}
	}
	/* More tasks may follow, so the next worker begins with short pauses. */
	all->since = rs_monotonic();
	all->polls_at = 0;
	me->thread->shares_polls = false;
	pthread_mutex_unlock(&all->turn);
	return is_done;
}
