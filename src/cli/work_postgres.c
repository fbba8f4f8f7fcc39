/*-------------------------------------------------------------------------
 *
 * work_postgres.c
 *	  ruststream work postgres://..: a worker for the extension or the plain SQL edition.
 *
 * If the handler is an SQL function, the worker only keeps calling ruststream.work or drain.  If
 * it is a program or a URL, the worker calls claim, extend, settle, release and wait.
 *
 * An error that does not concern a single task closes the session, because a failed CALL may leave
 * settings and locks behind.  work.c then starts the worker again.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/handler/handler.h"

#include <jansson.h>
#include <libpq-fe.h>
#include <poll.h>
#include <unistd.h>

/* Keep each CALL short, because a worker can stop cleanly only between calls. */
#define CALL_TIME (RS_SECOND / 4)
#define MAX_CALL_DELIVERIES 1024
/* The most tries to settle a task, a second apart.  If all fail, the task is delivered again. */
#define SETTLE_TRIES 30

/* SQLSTATEs. */
#define READ_ONLY "25006"
#define UNTRANSLATABLE "22P05"
#define INVALID_TRANSACTION_STATE "25000"
#define SERIALIZATION_FAILURE "40001"
#define DEADLOCK "40P01"
#define LOCK_NOT_AVAILABLE "55P03"
#define UNDEFINED_TABLE "42P01"
#define QUERY_CANCELED "57014"

#define PARAMETERS(...) ((const char *const[]){__VA_ARGS__, NULL})

static const rs_listener notices = {.callback = show_notice};

typedef struct task
{
	ruststream_delivery delivery;
	rs_answer answer;
	char lease[64];    /* the lease's token; empty in the row lock form */
	bool is_whole_row; /* it has no payload, so the handler gets the row */
} task;

typedef struct worker
{
	work_thread *thread;
	PGconn *connection;
	PGresult *result; /* of the last statement */
	rs_error error;   /* of the last statement that failed */
	bool drains;
	bool has_left_rows;  /* a CALL of drain has reported that only rows in their backoff remain */
	const char *program; /* a command or a URL; NULL: the subscription's function */
	int64_t batch_size;  /* 0: one task at a time */
	const char *http_headers;
	int64_t timeout;     /* 0: none */
	void *connections;   /* the HTTP connections, if the handler is a URL */
	json_t *problems[2]; /* sets of warnings: of this CALL of work, and of the previous one */
	rs_log_limit *log_limit;
	rs_delay_cycle delays; /* of a drain without max_attempts */

	/* The subscription's settings; times are in microseconds. */
	PGresult *settings;
	int64_t loaded_at;
	const char *queue;
	rs_outcome on_error; /* as on a queue with retry_after, which a URL needs */
	rs_outcome on_decode_error;
	int64_t max_attempts;
	int64_t lease;
	int64_t max_retry_delay;

	/* The current claim. */
	rs_arena arena;
	task *tasks;
	int count;
	int64_t claimed_at;
	int64_t extended_at;
} worker;

/* ------------------------------------------------------------- statements */

static bool
has_state(const worker *me, const char *state)
{
	return strcmp(me->error.state, state) == 0;
}

/* Store the error of the last statement or of the connection, and return false. */
static bool
store_error(worker *me)
{
	const char *message = PQresultErrorField(me->result, PG_DIAG_MESSAGE_PRIMARY);
	const char *state = PQresultErrorField(me->result, PG_DIAG_SQLSTATE);
	/* A server that a failover has made read-only is as useless as an unreachable one. */
	bool is_lost = PQstatus(me->connection) != CONNECTION_OK ||
				   (state != NULL && strcmp(state, READ_ONLY) == 0);

	if (message == NULL)
		message = PQerrorMessage(me->connection);
	rs_error_set(&me->error, is_lost ? RUSTSTREAM_UNAVAILABLE : RUSTSTREAM_DATABASE, state,
				 PQresultErrorField(me->result, PG_DIAG_MESSAGE_HINT), "%.*s",
				 (int) strcspn(message, "\n"), message);
	return false;
}

/* Wait for a result.  An interrupt cancels the statement, unless the worker has claimed tasks. */
static PGresult *
await_result(const worker *me)
{
	struct pollfd server = {.fd = PQsocket(me->connection), .events = POLLIN};
	bool may_cancel = me->count == 0;

	while (PQisBusy(me->connection))
	{
		if (poll(&server, 1, RS_CANCEL_INTERVAL_MS) > 0 && !PQconsumeInput(me->connection))
			break;
		if (may_cancel && stage == STAGE_INTERRUPTED)
		{
			PGcancel *cancel = PQgetCancel(me->connection);
			char ignored[256];

			(void) PQcancel(cancel, ignored, sizeof(ignored));
			PQfreeCancel(cancel);
			may_cancel = false;
		}
	}
	return PQgetResult(me->connection);
}

/* Execute sql, which may be several statements if parameters is NULL.  Return false on error. */
static bool
run(worker *me, const char *sql, const char *const *parameters)
{
	int count = 0;
	bool is_sent;
	PGresult *next;

	while (parameters != NULL && parameters[count] != NULL)
		count++;
	if (option_flag(me->thread->asked, "trace"))
		dprintf(STDOUT_FILENO, "%s\n", sql);
	PQclear(me->result);
	me->result = NULL;
	if (count == 0)
		is_sent = PQsendQuery(me->connection, sql);
	else
		is_sent = PQsendQueryParams(me->connection, sql, count, NULL, parameters, NULL, NULL, 0);
	if (!is_sent)
		return store_error(me);
	while ((next = await_result(me)) != NULL)
	{
		PQclear(me->result);
		me->result = next;
	}
	if (PQresultStatus(me->result) != PGRES_FATAL_ERROR)
		return true;
	return store_error(me);
}

/* Return the last result, which the caller must clear. */
static PGresult *
keep_result(worker *me)
{
	PGresult *result = me->result;

	me->result = NULL;
	return result;
}

/*
 * Print a notice.  arg is the worker, or NULL.  In the plain SQL edition, each CALL of work warns
 * of each broken subscription, so skip such a warning if the previous CALL gave it too.
 */
static void
print_notice(void *arg, const PGresult *notice)
{
	worker *me = arg;
	const char *message = PQresultErrorField(notice, PG_DIAG_MESSAGE_PRIMARY);
	const char *state = PQresultErrorField(notice, PG_DIAG_SQLSTATE);

	if (me != NULL && state != NULL && strcmp(state, RS_STATE_ROWS_LEFT) == 0)
		me->has_left_rows = true;
	if (me != NULL && state != NULL && strcmp(state, RS_STATE_CANNOT_DELIVER) == 0)
	{
		(void) json_object_set_new_nocheck(me->problems[0], message, json_true());
		if (json_object_get(me->problems[1], message) != NULL)
			return;
	}
	show_notice(NULL, message);
}

PGconn *
connect_postgres(const request *asked)
{
	/*
	 * Later values override earlier ones.  libpq ignores NULL values.  The TCP settings detect an
	 * unreachable server within a minute.
	 */
	PGconn *connection =
		PQconnectdbParams(PARAMETERS("keepalives_idle", "keepalives_interval", "keepalives_count",
									 "tcp_user_timeout", "fallback_application_name",
									 "connect_timeout", "password", "dbname", "client_encoding"),
						  PARAMETERS("30", "10", "3", "60000", "ruststream", "10",
									 getenv("RUSTSTREAM_PASSWORD"), asked->url, "UTF8"),
						  1);

	(void) PQsetNoticeReceiver(connection, print_notice, NULL);
	return connection;
}

static bool
open_session(worker *me)
{
	me->connection = connect_postgres(me->thread->asked);
	if (PQstatus(me->connection) != CONNECTION_OK)
		return store_error(me);
	(void) PQsetNoticeReceiver(me->connection, print_notice, me);
	if (run(me, "SELECT FROM ruststream.subscriptions LIMIT 0", NULL))
		return true;
	if (has_state(me, UNDEFINED_TABLE))
		rs_error_set(&me->error, RUSTSTREAM_NOT_INSTALLED, "", NOT_INSTALLED_HINT, NOT_INSTALLED);
	return false;
}

/* The columns of the query in load(). */
enum
{
	HANDLER,
	QUEUE,
	MAX_ATTEMPTS,
	ON_DECODE_ERROR,
	LEASE,
	RETRY_AFTER_COLUMN,
	MAX_RETRY_DELAY,
	ON_ERROR
};

static int64_t
time_setting(const worker *me, int column)
{
	return (int64_t) (strtod(PQgetvalue(me->settings, 0, column), NULL) * (double) RS_SECOND);
}

/* Read the settings of a subscription, and check that it has exactly one handler. */
static bool
load(worker *me, const char *name)
{
	bool is_claimed;

	if (!run(me,
			 "SELECT handler, queue, max_attempts, coalesce(on_decode_error,"
			 " CASE WHEN dead_letter IS NULL"
			 " AND NOT queue_settings OPERATOR(pg_catalog.?) 'outcome_column'"
			 " THEN 'retry_after' ELSE 'dead_letter' END),"
			 " extract(epoch FROM lease), retry_after_column,"
			 " extract(epoch FROM max_retry_delay), coalesce(on_error, 'retry_after')"
			 " FROM ruststream.subscriptions WHERE name OPERATOR(pg_catalog.=) " LISTED_NAME,
			 PARAMETERS(name)))
		return false;
	if (PQntuples(me->result) == 0)
		return rs_error_set(&me->error, RUSTSTREAM_NOT_FOUND, "",
							"Connect as its owner, or create it with ruststream.subscribe.",
							"there is no subscription \"%s\"", name);
	/* A view has no handler either, but it has no queue from which to claim. */
	is_claimed = PQgetisnull(me->result, 0, HANDLER) && !PQgetisnull(me->result, 0, QUEUE);
	if (is_claimed == (me->program == NULL))
		return rs_error_set(
			&me->error, RUSTSTREAM_REFUSED, "",
			"Use --exec or --url for subscriptions with handler => NULL, and for no others.",
			"subscription \"%s\" %s", name,
			me->program == NULL ? "has no handler" : "already has a handler");
	if (rs_is_http(me->program) && PQgetisnull(me->result, 0, RETRY_AFTER_COLUMN))
		return rs_error_set(&me->error, RUSTSTREAM_REFUSED, "",
							"Attach the queue with a retry_after_column.", RS_HTTP_NEEDS_DELAY);
	PQclear(me->settings);
	me->settings = keep_result(me);
	me->loaded_at = rs_monotonic();
	me->queue = PQgetvalue(me->settings, 0, QUEUE);
	me->max_attempts = atoll(PQgetvalue(me->settings, 0, MAX_ATTEMPTS));
	(void) rs_outcome_find(PQgetvalue(me->settings, 0, ON_DECODE_ERROR), &me->on_decode_error);
	(void) rs_outcome_find(PQgetvalue(me->settings, 0, ON_ERROR), &me->on_error);
	me->lease = time_setting(me, LEASE);
	me->max_retry_delay = time_setting(me, MAX_RETRY_DELAY);
	if (!rs_http_check_headers(me->http_headers, true, &me->error))
		return false;
	return me->program == NULL || rs_program_check(me->program, &me->error);
}

/* -------------------------------------------------------------- functions */

/* Drain a subscription in short calls, until nothing is due or the worker is stopped. */
static bool
drain(worker *me, const char *name)
{
	int64_t counted = -1;
	int limit = 1;

	/* Each further CALL would try the rows in their backoff again, and wait for them again. */
	me->has_left_rows = false;
	while (stage == STAGE_RUNNING && !me->has_left_rows)
	{
		int64_t started = rs_monotonic();
		char number[16];

		if (!run(me,
				 "SELECT pg_catalog.sum(deliveries OPERATOR(pg_catalog.-) retried"
				 " OPERATOR(pg_catalog.-) delayed)"
				 " FROM ruststream.stat_subscription"
				 " WHERE subscription OPERATOR(pg_catalog.=) " LISTED_NAME,
				 PARAMETERS(name)))
			return false;
		/*
		 * If the last CALL counted no progress, finish with an unlimited drain.  Rows may remain
		 * because the server keeps no counters, or because each CALL begins with the same rows,
		 * which keep coming back.
		 */
		if (atoll(PQgetvalue(me->result, 0, 0)) == counted)
			return run(me, "CALL ruststream.drain($1)", PARAMETERS(name));
		counted = atoll(PQgetvalue(me->result, 0, 0));
		(void) snprintf(number, sizeof(number), "%d", limit);
		if (!run(me, "CALL ruststream.drain($1, $2)", PARAMETERS(name, number)))
			return false;
		if (rs_monotonic() - started > CALL_TIME)
			limit = (limit + 1) / 2;
		else if (limit < MAX_CALL_DELIVERIES)
			limit *= 2;
	}
	return true;
}

/*
 * Wait until a schedule exists, because work would poll ten times as often in the plain SQL
 * edition.  Also return on a demoted server, so that the error of work ends the session.
 */
static bool
await_schedule(worker *me)
{
	while (stage == STAGE_RUNNING)
	{
		if (!run(me,
				 "SELECT WHERE pg_catalog.current_setting('transaction_read_only')::boolean"
				 " OR EXISTS (SELECT FROM ruststream_internal.visible_subscription"
				 " WHERE kind OPERATOR(pg_catalog.=) 'schedule')",
				 NULL))
			return false;
		if (PQntuples(me->result) > 0)
			break;
		me->thread->problem[0] = '\0';
		(void) sleep(1);
	}
	return true;
}

/*
 * Deliver for one subscription, or if name is NULL for all queues or all schedules.  Repeated calls
 * of drain would not do, because each one tries the failing rows again, whatever their backoff.
 */
static bool
serve_functions(worker *me, const char *name)
{
	const char *call;

	if (name != NULL)
		call = "CALL ruststream.work('1 s', $1)";
	else if (me->thread->serves_schedules)
		call = "CALL ruststream.work('1 s', schedules => true)";
	else
		call = "CALL ruststream.work('1 s', schedules => false)";
	if (me->thread->serves_schedules && !await_schedule(me))
		return false;
	while (stage == STAGE_RUNNING)
	{
		json_decref(me->problems[1]);
		me->problems[1] = me->problems[0];
		me->problems[0] = json_object();
		if (!run(me, call, PARAMETERS(name)))
			return false;
		me->thread->problem[0] = '\0';
	}
	return true;
}

static bool
drain_all(worker *me)
{
	PGresult *names;
	bool is_done = true;

	/* In the plain SQL edition, the owner's members deliver too, and drain refuses other roles. */
	if (!run(me,
			 "SET LOCAL jit = off;" /* compiling these views can take seconds */
			 " SELECT s.name FROM ruststream.subscriptions AS s"
			 " JOIN ruststream.status AS t ON t.subscription OPERATOR(pg_catalog.=) s.name"
			 " WHERE (s.handler IS NOT NULL OR s.queue IS NULL)"
			 " AND (s.owner OPERATOR(pg_catalog.=) CURRENT_USER"
			 " OR pg_catalog.to_regclass('ruststream_internal.memo') IS NOT NULL)"
			 " AND t.state OPERATOR(pg_catalog.<>) 'paused' ORDER BY s.name",
			 NULL))
		return false;
	names = keep_result(me);
	for (int i = 0; i < PQntuples(names) && is_done; i++)
		is_done = drain(me, PQgetvalue(names, i, 0));
	PQclear(names);
	return is_done;
}

/* ------------------------------------------------------ programs and URLs */

static bool
is_leased(const task *one)
{
	return one->lease[0] != '\0';
}

/* Begin a transaction, which may stay open as long as a program runs. */
static bool
begin(worker *me)
{
	return run(me,
			   "BEGIN ISOLATION LEVEL READ COMMITTED;"
			   " SET LOCAL idle_in_transaction_session_timeout = 0",
			   NULL);
}

/* Claim tasks.  The transaction stays open only if it holds row locks. */
static bool
claim(worker *me)
{
	char limit[24];

	(void) snprintf(limit, sizeof(limit), "%d", (int) MAX(me->batch_size, 1));
	me->count = 0;
	if (!begin(me) ||
		!run(me,
			 "SELECT id, attempt, coalesce(payload, \"row\"), coalesce(headers, '{}'),"
			 " lease, payload IS NULL FROM ruststream.claim($1, $2)",
			 PARAMETERS(me->thread->name, limit)))
		return false;
	me->claimed_at = me->extended_at = rs_monotonic();
	me->count = PQntuples(me->result);
	rs_arena_reset(&me->arena);
	me->tasks = rs_alloc(&me->arena, (size_t) me->count * sizeof(task));
	for (int i = 0; me->tasks != NULL && i < me->count; i++)
	{
		task *one = &me->tasks[i];

		one->delivery = (ruststream_delivery){
			.subscription = me->thread->name,
			.queue = me->queue,
			.id = rs_copy(&me->arena, PQgetvalue(me->result, i, 0)),
			.attempt = atoll(PQgetvalue(me->result, i, 1)),
			.payload = rs_copy(&me->arena, PQgetvalue(me->result, i, 2)),
			.payload_length = (size_t) PQgetlength(me->result, i, 2),
			.headers = rs_copy(&me->arena, PQgetvalue(me->result, i, 3)),
		};
		(void) snprintf(one->lease, sizeof(one->lease), "%s", PQgetvalue(me->result, i, 4));
		one->is_whole_row = PQgetvalue(me->result, i, 5)[0] == 't';
	}
	if (me->tasks == NULL || me->arena.is_exhausted)
		return rs_out_of_memory(&me->error);
	if (me->count == 0 || is_leased(&me->tasks[0]))
		return run(me, "COMMIT", NULL);
	if (!rs_is_http(me->program))
		return true;
	return rs_error_set(&me->error, RUSTSTREAM_REFUSED, "", "Use a queue with form => 'lease'.",
						RS_HTTP_NEEDS_NO_TRANSACTION);
}

/*
 * Execute a statement for a claimed task in its own transaction or savepoint, so that an error
 * does not affect other tasks.  If the session is lost or read-only, reconnect for a leased task.
 */
static bool
run_for_task(worker *me, const task *one, const char *sql, const char *const *parameters)
{
	const char *commit = "RELEASE task";
	const char *rollback = "ROLLBACK TO task; RELEASE task";
	bool is_done;
	PGresult *result;

	if (is_leased(one))
	{
		commit = "COMMIT";
		rollback = "ROLLBACK";
		if (PQstatus(me->connection) != CONNECTION_OK)
			PQreset(me->connection);
		is_done = begin(me);
	}
	else
		is_done = run(me, "SAVEPOINT task", NULL);
	if (is_done)
		is_done = run(me, sql, parameters);
	result = keep_result(me);
	if (is_done)
		is_done = run(me, commit, NULL);
	else if (is_leased(one) && has_state(me, READ_ONLY))
		PQreset(me->connection);
	else if (PQstatus(me->connection) == CONNECTION_OK)
		(void) run(me, rollback, NULL);
	PQclear(me->result);
	me->result = result;
	return is_done;
}

/* Extend the leases of tasks[first] and later tasks if needed.  settle() reports lost leases. */
static void
extend_leases(worker *me, int first)
{
	assert(first < me->count);
	/* Extend four times per lease period, so that one or two failures do no harm. */
	if (!is_leased(&me->tasks[first]) || rs_monotonic() - me->extended_at < me->lease / 4)
		return;
	for (task *one = &me->tasks[first]; one < &me->tasks[me->count]; one++)
	{
		/* Do not wait long for a locked row, because this thread also watches the handler. */
		if (run_for_task(me, one,
						 "SELECT ruststream.extend($1, $2, $3)"
						 " FROM pg_catalog.set_config('lock_timeout', '1s', true)",
						 PARAMETERS(me->thread->name, one->delivery.id, one->lease)))
			(void) snprintf(one->lease, sizeof(one->lease), "%s", PQgetvalue(me->result, 0, 0));
		else if (me->error.code == RUSTSTREAM_UNAVAILABLE)
			break;
	}
	me->extended_at = rs_monotonic();
}

/* Return true if a program has run too long.  HTTP requests have timeouts of their own. */
static bool
is_timed_out(const worker *me)
{
	return me->timeout > 0 && !rs_is_http(me->program) &&
		   rs_monotonic() - me->claimed_at >= me->timeout;
}

/* Extend the leases while a handler runs.  Return true if the handler must be cancelled. */
static bool
watch_handler(void *arg)
{
	extend_leases(arg, 0);
	return stage == STAGE_INTERRUPTED || is_timed_out(arg);
}

/* Return the word that ruststream.settle takes for an answer. */
static const char *
action_of(const worker *me, const rs_answer *answer)
{
	if (answer->undecodable)
		return rs_outcome_word(me->on_decode_error);
	if (answer->failed && !(answer->is_busy && rs_outcome_ends(me->on_error)))
		return "failed";
	return rs_outcome_word(answer->outcome);
}

/* Return true if a failed settlement may succeed later.  Only a lease outlives its connection. */
static bool
is_transient(const worker *me, const task *one)
{
	if (me->error.code == RUSTSTREAM_UNAVAILABLE)
		return is_leased(one);
	return has_state(me, SERIALIZATION_FAILURE) || has_state(me, DEADLOCK) ||
		   has_state(me, LOCK_NOT_AVAILABLE) || has_state(me, QUERY_CANCELED);
}

/* Write a task's answer.  Retry after a lost connection, so the handler need not run again. */
static bool
write_answer(worker *me, task *one)
{
	rs_answer *answer = &one->answer;
	const char *action = action_of(me, answer);
	char delay[32];

	(void) snprintf(delay, sizeof(delay), "%lld us", (long long) answer->delay);
	rs_make_utf8(answer->reason);
	for (int tries = 1;; tries++)
	{
		if (run_for_task(
				me, one,
				"SELECT ruststream.settle($1, $2, ROW($3, CASE WHEN $4 THEN $5::interval END,"
				" CASE WHEN $6 OPERATOR(pg_catalog.<>) '' THEN $6 END)::ruststream.outcome,"
				" CASE WHEN $7 OPERATOR(pg_catalog.<>) '' THEN $7 END)",
				PARAMETERS(me->thread->name, one->delivery.id, action,
						   answer->has_delay ? "t" : "f", delay, answer->reason, one->lease)))
			return true;
		/* The database's encoding may lack a character of the reason. */
		if (has_state(me, UNTRANSLATABLE) && rs_make_ascii(answer->reason))
			continue;
		if (tries >= SETTLE_TRIES || stage == STAGE_INTERRUPTED || !is_transient(me, one))
			return false;
		if (tries > 1)
			(void) sleep(1);
	}
}

static void
report(const worker *me, const task *one, const char *what, const char *why)
{
	char text[2048];

	(void) snprintf(text, sizeof(text), "subscription \"%s\": row %s %s (attempt %lld): %s",
					me->thread->name, one->delivery.id, what, (long long) one->delivery.attempt,
					why);
	show_notice(NULL, text);
}

/* Settle a task.  Return false if the session cannot continue. */
static bool
settle(worker *me, task *one)
{
	bool is_settled = write_answer(me, one);

	/* If the server refuses the settlement (say, because of a foreign key), fail this task. */
	if (!is_settled && me->error.code == RUSTSTREAM_DATABASE && !has_state(me, RS_STATE_LEASE_LOST))
	{
		one->answer = (rs_answer){.failed = true};
		memcpy(one->answer.reason, me->error.message, sizeof(one->answer.reason));
		is_settled = write_answer(me, one);
	}
	/* max_attempts ends all repetitions except snoozes. */
	if (me->drains && (me->max_attempts == 0 || one->answer.outcome == RS_OUTCOME_SNOOZE ||
					   (!one->answer.failed && rs_outcome_ends(one->answer.outcome))))
		rs_delay_cycle_count(&me->delays, one->delivery.id,
							 one->answer.failed ? RS_OUTCOME_RETRY_AFTER : one->answer.outcome);
	me->thread->delivered++;
	me->thread->failed += !is_settled || one->answer.failed;
	if (!is_settled && rs_may_log(me->log_limit, &notices))
		report(me, one, "could not be settled", me->error.message);
	else if (is_settled && one->answer.failed && rs_may_log(me->log_limit, &notices))
		report(me, one, "failed", one->answer.reason);
	return is_settled || (is_leased(one) && me->error.code == RUSTSTREAM_DATABASE);
}

/* Hand back an interrupted task.  With row locks, the caller's rollback does it. */
static void
release(worker *me, const task *one)
{
	if (is_leased(one) && !run_for_task(me, one, "SELECT ruststream.release($1, $2, $3)",
										PARAMETERS(me->thread->name, one->delivery.id, one->lease)))
		report(me, one, "could not be released", me->error.message);
	else
		report(me, one, "was released", "the worker stops");
}

/* Return false if the type json surely refuses a text.  Asking the server would log an error. */
static bool
may_be_json(const char *text)
{
	json_error_t error;
	json_t *value = json_loads(text, JSON_DECODE_ANY, &error);

	if (value != NULL)
	{
		json_decref(value);
		return true;
	}
	/* Unlike jansson, the type accepts any escape with \u, any number, and deeper nesting. */
	return strstr(text, "\\u") != NULL || json_error_code(&error) == json_error_numeric_overflow ||
		   json_error_code(&error) == json_error_stack_overflow;
}

/*
 * Return true if a claimed value is a string that stands for JSON which jsonb cannot hold, such as
 * \u0000.  The server decides that, so me->error has the reason.
 */
static bool
is_refused_json(worker *me, const task *one, const char *value)
{
	json_t *string;
	const char *text;
	bool result = false;

	if (value[0] != '"')
		return false;
	string = json_loads(value, JSON_DECODE_ANY, NULL);
	text = json_string_value(string);
	if (text != NULL && may_be_json(text) &&
		run_for_task(me, one, "SELECT $1::pg_catalog.json", PARAMETERS(text)))
		result = !run_for_task(me, one, "SELECT $1::pg_catalog.jsonb", PARAMETERS(text));
	json_decref(string);
	return result;
}

/* Return true if the handler would get the task as stored.  Otherwise make it undecodable. */
static bool
decode(worker *me, task *one)
{
	const char *reason = NULL;

	if (one->is_whole_row && *(const char *) one->delivery.payload == '"')
		reason = "a column of the row";
	else if (is_refused_json(me, one, one->delivery.payload) ||
			 is_refused_json(me, one, one->delivery.headers))
		reason = me->error.message;
	one->answer = (rs_answer){.failed = reason != NULL, .undecodable = reason != NULL};
	if (reason != NULL)
		(void) snprintf(one->answer.reason, sizeof(one->answer.reason),
						"jsonb cannot hold the task: %.200s", reason);
	return reason == NULL;
}

/* Call the handler, and give each task its answer.  Return false if the session cannot continue. */
static bool
call_handler(worker *me)
{
	rs_call call = {
		.program = me->program,
		.http_headers = me->http_headers,
		.tasks = rs_alloc(&me->arena, (size_t) me->count * sizeof(void *)),
		.answers = rs_alloc(&me->arena, (size_t) me->count * sizeof(void *)),
		.is_batch = me->batch_size > 0,
		.has_json = true,
		.timeout = me->timeout / RS_MILLISECOND,
		.max_delay = me->max_retry_delay,
		.keeps_place = me->on_error == RS_OUTCOME_RETRY,
		.max_attempts = me->max_attempts,
		.is_cancelled = watch_handler,
		.arg = me,
	};
	rs_error error;

	if (me->arena.is_exhausted)
		return rs_out_of_memory(&me->error);
	for (int i = 0; i < me->count; i++)
	{
		bool is_decoded = decode(me, &me->tasks[i]);

		/* Do not blame a task for a lost connection. */
		if (PQstatus(me->connection) != CONNECTION_OK)
			return false;
		if (!is_decoded)
			continue;
		call.tasks[call.count] = &me->tasks[i].delivery;
		call.answers[call.count++] = &me->tasks[i].answer;
	}
	if (call.count == 0)
		return true;
	set_running_tasks(me->thread, call.tasks, call.count);
	if (rs_is_http(me->program))
		rs_http_send(&call, &me->connections);
	else if (!rs_program_run(&call, &error))
	{
		if (is_timed_out(me))
			rs_error_set(&error, RUSTSTREAM_DATABASE, "", NULL,
						 "the handler was cancelled after its timeout of %lld ms",
						 (long long) call.timeout);
		for (int i = 0; i < call.count; i++)
		{
			call.answers[i]->failed = true;
			call.answers[i]->is_cancelled = stage == STAGE_INTERRUPTED;
			memcpy(call.answers[i]->reason, error.message, sizeof(call.answers[i]->reason));
		}
	}
	set_running_tasks(me->thread, NULL, 0);
	return true;
}

/* Run the handler for the claimed tasks, and settle them. */
static bool
deliver(worker *me)
{
	bool must_undo = false; /* only the row lock form uses it */

	assert(me->count > 0);
	if (!call_handler(me))
		return false;
	for (int i = 0; i < me->count; i++)
	{
		task *one = &me->tasks[i];

		extend_leases(me, i);
		must_undo |= one->answer.is_cancelled;
		if (one->answer.is_cancelled)
			release(me, one);
		else if (!settle(me, one))
			return false;
	}
	if (is_leased(&me->tasks[0]))
		return true;
	if (must_undo)
		return run(me, "ROLLBACK", NULL);
	return run(me, "COMMIT", NULL);
}

/* Wait until the worker stops, or until a claim may return a task or an error. */
static bool
await_task(worker *me, const char *name)
{
	do
	{
		rs_log_omitted(me->log_limit, &notices);
		if (!run(me, "CALL ruststream.wait(ARRAY[$1], '1 s')", PARAMETERS(name)))
			return false;
		me->thread->problem[0] = '\0';
	} while (stage == STAGE_RUNNING && strcmp(PQgetvalue(me->result, 0, 0), "{}") == 0);
	return true;
}

static bool
serve_program(worker *me, const char *name)
{
	me->log_limit = rs_log_limit_open(me->thread->asked->url, name);
	if (me->log_limit == NULL)
		return rs_out_of_memory(&me->error);
	while (stage == STAGE_RUNNING && !rs_delay_cycle_found(&me->delays))
	{
		bool is_done;

		rs_log_omitted(me->log_limit, &notices);
		if (rs_monotonic() - me->loaded_at > RS_SECOND && !load(me, name))
			return false;
		if (!claim(me))
			return false;
		me->thread->is_serving = true;
		if (me->count > 0)
			is_done = deliver(me);
		else if (me->drains)
			break;
		else
			is_done = await_task(me, name);
		if (!is_done)
			return false;
		me->thread->problem[0] = '\0';
	}
	return true;
}

/* --------------------------------------------------------------- a worker */

void
check_postgres_url(const request *asked)
{
	PQconninfoOption *parsed = PQconninfoParse(asked->url, NULL);
	bool is_valid = parsed != NULL;

	/* Check the URL here, because libpq's error messages could show all or part of a password. */
	for (const PQconninfoOption *one = parsed; is_valid && one->keyword != NULL; one++)
	{
		if (strcmp(one->keyword, "host") == 0 && one->val != NULL &&
			strchr("/@", one->val[0]) == NULL)
			is_valid = strchr(one->val, '@') == NULL;
	}
	PQconninfoFree(parsed);
	if (!is_valid)
		complain(
			asked,
			"invalid database URL: check its parameters, and write special characters as %%XX");
}

static void
read_options(worker *me, const request *asked)
{
	check_postgres_url(asked);
	me->program = option_program(asked);
	me->http_headers = option_value(asked, "http-headers");
	me->batch_size = option_number(asked, "batch-size", 1, 10000, 0);
	me->timeout = option_duration(asked, "timeout", 1, 0) * RS_MILLISECOND;
	if (me->program != NULL && asked->word_count == 0)
		complain(asked, "--exec and --url need the name of a subscription");
	if (me->program == NULL && (me->batch_size > 0 || me->timeout > 0))
		complain(asked, "--batch-size and --timeout need --exec or --url");
}

/* Deliver for a subscription, or for all if name is NULL, as the options say. */
static bool
serve(worker *me, const char *name)
{
	if (me->program != NULL)
	{
		assert(name != NULL); /* read_options requires it */
		return serve_program(me, name);
	}
	if (!me->drains)
		return serve_functions(me, name);
	if (name != NULL)
		return drain(me, name);
	return drain_all(me);
}

int
work_postgres(work_thread *thread, bool only_checks)
{
	worker me = {.thread = thread, .drains = option_flag(thread->asked, "drain")};
	const char *name = thread->asked->word_count > 0 ? thread->name : NULL;
	int result = EXIT_DONE;
	bool is_done;

	read_options(&me, thread->asked);
	is_done = open_session(&me);
	if (is_done && name != NULL)
		is_done = load(&me, name);
	if (is_done && !only_checks)
		is_done = serve(&me, name);
	thread->is_serving = false;
	if (!is_done && !(stage == STAGE_INTERRUPTED && has_state(&me, QUERY_CANCELED)))
	{
		/* Replace the server's hint, because this command always claims at READ COMMITTED. */
		if (me.program != NULL && has_state(&me, INVALID_TRANSACTION_STATE))
			strcpy(me.error.hint, "Use leases, or attach the queue without an isolation.");
		result = exit_code(me.error.code);
		if (is_new_problem(thread, me.error.message))
			print_error(thread->asked, result, me.error.message, me.error.hint, me.error.state);
	}
	rs_http_close(me.connections);
	rs_log_limit_close(me.log_limit, &notices);
	json_decref(me.problems[0]);
	json_decref(me.problems[1]);
	rs_arena_free(&me.arena);
	PQclear(me.settings);
	PQclear(me.result);
	PQfinish(me.connection);
	return result;
}
