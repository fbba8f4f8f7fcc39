/*-------------------------------------------------------------------------
 *
 * poller.c
 *	  ruststream work postgres://.. for SQL handlers: find the due subscriptions for the pool.
 *
 * The poller has a session of its own, which runs no handler.  So it can poll, send heartbeats and
 * announce a shutdown while all sessions of the pool are busy.  With --drain, it polls only once.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/postgres/pool.h"

/* The time between polls, unless poll_interval is shorter or the polls are expensive. */
#define POLL_TIME (100 * RS_MILLISECOND)
/* Wait this many times as long as a poll takes.  That includes the time in the network. */
#define POLL_COST_FACTOR 20

/* In these queries, $1 is a JSON array of the names on the command line. */
#define NAMES "SELECT pg_catalog.json_array_elements_text($1)"

static const char poll_sql[] = "SELECT name, workers, is_due, has_timeout, poll_interval_ms"
							   " FROM ruststream_internal.due_handlers("
							   "(SELECT pg_catalog.array_agg(n) FROM (" NAMES ") AS a (n)))";

/* A drain also serves workers => 0.  It keeps a name that cannot deliver, to report the cause. */
static const char drain_sql[] =
	"SELECT n, coalesce(h.workers, 1), true, h.has_timeout, 0 FROM (" NAMES
	" UNION SELECT name FROM ruststream_internal.visible_subscription"
	" WHERE pg_catalog.json_array_length($1) OPERATOR(pg_catalog.=) 0"
	" AND is_own AND NOT is_claimed AND NOT paused) AS a (n)"
	" LEFT JOIN ruststream_internal.due_handlers(ARRAY[n]) AS h ON true ORDER BY n";

typedef struct poller
{
	worker worker;
	char *names;
	char stop_key[24];
	int listed;        /* the number of subscriptions in the last poll */
	int64_t poll_cost; /* the duration of the last poll */
	int64_t poll_at;
	int64_t heartbeat_at;
	bool has_reported;
	int code; /* the exit code, if the last poll has failed */
} poller;

/* Return the names on the command line as JSON, which the caller frees.  NULL: out of memory. */
static char *
names_as_json(const request *asked)
{
	json_t *names = json_array();
	char *text = NULL;

	for (int i = 0; i < asked->word_count; i++)
		(void) json_array_append_new(names, json_string(asked->words[i]));
	if (json_array_size(names) == (size_t) asked->word_count)
		text = json_dumps(names, JSON_COMPACT);
	json_decref(names);
	return text;
}

/* Report the named subscriptions that cannot be served.  Return false if all of them are gone. */
static bool
check_names(worker *me)
{
	const request *asked = me->thread->asked;
	int missing = 0;

	for (int i = 0; i < asked->word_count; i++)
	{
		if (!load_settings(me, asked->words[i]) &&
			report_error(me, me->thread->problem) == EXIT_NOT_FOUND)
			missing++;
	}
	return missing == 0 || missing < asked->word_count;
}

/* Set the time of the next poll.  One slow poll, such as a session's first, does not delay it. */
static void
plan_poll(poller *me, const PGresult *due, int64_t cost)
{
	int64_t wait = MAX(MIN(cost, me->poll_cost) * POLL_COST_FACTOR, POLL_TIME);

	for (int row = 0; row < PQntuples(due); row++)
		wait = MIN(wait, atoll(PQgetvalue(due, row, DUE_POLL_INTERVAL_MS)) * RS_MILLISECOND);
	me->poll_cost = cost;
	me->poll_at = rs_monotonic() + MIN(wait, RS_SECOND);
}

/* Connect if needed, and pass the due subscriptions to the pool.  Return false on error. */
static bool
try_to_poll(poller *me)
{
	worker *session = &me->worker;
	const statement statements[] = {{"BEGIN ISOLATION LEVEL READ COMMITTED", NULL},
									{session->drains ? drain_sql : poll_sql, PARAMETERS(me->names)},
									{"COMMIT", NULL},
									{NULL, NULL}};
	int64_t began = rs_monotonic();
	int listed_before = me->listed;

	if (session->connection == NULL && !open_session(session))
		return false;
	if (!run_pipeline(session, statements))
		return false;
	if (!update_pool(session->result))
		return rs_out_of_memory(&session->error);
	plan_poll(me, session->result, rs_monotonic() - began);
	me->listed = PQntuples(session->result);
	return me->listed >= listed_before || check_names(session);
}

/* Report the last error, and plan a poll in a new session.  Running handlers continue. */
static void
start_again(poller *me)
{
	me->code = report_error(&me->worker, me->worker.thread->problem);
	me->poll_at = rs_monotonic() + RETRY_TIME;
	close_session(&me->worker);
	renew_sessions();
}

static void
poll_subscriptions(poller *me)
{
	if (!try_to_poll(me))
	{
		start_again(me);
		return;
	}
	me->code = EXIT_DONE;
	me->worker.thread->problem[0] = '\0';
}

/* Return true if there will be further polls. */
static bool
keeps_polling(const poller *me)
{
	return stage == STAGE_RUNNING && !me->worker.drains && me->code != EXIT_NOT_FOUND;
}

/* Poll and send heartbeats, until the work has finished or is interrupted. */
static void
supervise_pool(poller *me)
{
	me->heartbeat_at = rs_monotonic() + FIRST_HEARTBEAT_SECONDS * RS_SECOND;
	poll_subscriptions(me);
	while (stage != STAGE_INTERRUPTED && (keeps_polling(me) || is_pool_busy()))
	{
		int64_t until = rs_monotonic() + RS_CANCEL_INTERVAL_MS * RS_MILLISECOND;
		bool needs_poll = await_pool(keeps_polling(me) ? MIN(until, me->poll_at) : until);

		if (keeps_polling(me) && (needs_poll || rs_monotonic() >= me->poll_at))
			poll_subscriptions(me);
		if (me->worker.connection != NULL && rs_monotonic() >= me->heartbeat_at)
		{
			send_heartbeat(&me->worker, describe_pool(/* signs_off */ false));
			/* A drain polls no more, so its sessions must continue. */
			if (me->worker.is_unanswered && keeps_polling(me))
				start_again(me);
			else if (me->worker.is_unanswered)
				(void) report_error(&me->worker, me->worker.thread->problem);
			me->heartbeat_at = rs_monotonic() + HEARTBEAT_SECONDS * RS_SECOND;
			me->has_reported = true;
		}
	}
}

/*
 * Take the lock that tells the sessions that their cancel is a shutdown, which costs no attempt.
 * The transaction stays open, because a pooler would give a session's lock to other clients.
 */
static void
announce_shutdown(poller *me)
{
	worker *session = &me->worker;
	const statement statements[] = {
		{"BEGIN", NULL},
		{"SET LOCAL idle_in_transaction_session_timeout = 0", NULL},
		{"SELECT pg_catalog.pg_advisory_xact_lock($1)", PARAMETERS(me->stop_key)},
		{NULL, NULL}};

	if (session->connection != NULL && run_pipeline(session, statements))
		return;
	/* The session may have been lost since the last poll. */
	close_session(session);
	/* Without the lock, the cancels would cost attempts.  The main thread limits this wait. */
	session->is_patient = true;
	if (!open_session(session) || !run_pipeline(session, statements))
		me->code = report_error(session, session->thread->problem);
}

int
run_poller(work_thread *thread)
{
	poller me = {.worker = {.thread = thread, .drains = option_flag(thread->asked, "drain")},
				 .names = names_as_json(thread->asked),
				 .listed = thread->asked->word_count};
	int code;

	(void) snprintf(me.stop_key, sizeof(me.stop_key), "%lld",
					(long long) rs_random() << 31 ^ rs_random());
	if (me.names == NULL)
		return show_error(thread->asked, NULL);
	if (open_pool(&me.worker, me.stop_key))
		supervise_pool(&me);
	else
		me.code = fail_with(thread->asked, EXIT_FAILED, "cannot start a thread");

	me.worker.defers_cancel = true;
	if (is_pool_busy())
		announce_shutdown(&me);
	code = close_pool();
	me.worker.is_patient = false;
	if (PQtransactionStatus(me.worker.connection) == PQTRANS_INTRANS)
		(void) run_sql(&me.worker, "COMMIT", NULL);
	if (me.has_reported && me.worker.connection != NULL)
		send_heartbeat(&me.worker, describe_pool(/* signs_off */ true));
	close_session(&me.worker);
	PQclear(me.worker.settings);
	free(me.names);
	return me.code != EXIT_DONE ? me.code : code;
}
