/*-------------------------------------------------------------------------
 *
 * postgres.c
 *	  Answers from PostgreSQL, for the commands serve and why.
 *
 * The views and functions of the schema ruststream decide what the role may see and do.  Both
 * editions have them.  Lists of tasks and actions must also pass postgres_access.sql.  Each
 * question is a transaction of its own, and leaves no settings in the session, which may belong to
 * a pooler.
 *
 * A server can stop answering without closing the connection, for example in a failover.  So each
 * statement has a time limit on this side, too.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include "cli/serve/pattern.h"
#include "cli/serve/postgres_access.sql.h"
#include "cli/serve/postgres_choose.sql.h"
#include "cli/serve/postgres_dead_letters.sql.h"
#include "cli/serve/postgres_overview.sql.h"
#include "cli/serve/postgres_rows.sql.h"
#include "cli/serve/postgres_subscription.sql.h"
#include "cli/serve/postgres_tasks.sql.h"
#include "cli/serve/postgres_verify.sql.h"
#include "cli/serve/postgres_view.sql.h"
#include "cli/serve/postgres_views.sql.h"
#include "cli/serve/postgres_why.sql.h"

#include <libpq-fe.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

/* The OID of the type text. */
#define TEXTOID 25

/* The statement_timeout of a question, in seconds. */
#define STATEMENT_SECONDS 10
#define VERIFY_SECONDS 3600

#define MAX_NOTICES 5
#define MAX_ERROR 1024

typedef struct postgres
{
	source base;
	const request *asked;
	PGconn *connection;
	bool is_unavailable; /* the last query needed a missing library, or one that refuses to work */
	bool is_no_id;       /* a type refused a text of the last query */
	bool is_late;        /* the last query reached statement_timeout or lock_timeout */
	int timeout;         /* connect_timeout, in seconds; 0: none */
	bool is_silent;      /* the server did not answer in time */
	int seconds;         /* the statement_timeout of the current question */
	json_t *notices;     /* those of the current question; NULL: they are ignored */
	json_t *rows;        /* receives the values of a query in single-row mode */
} postgres;

/*
 * Each returns a single value, which is JSON.  $1 is a subscription or view, $2 a task's id, and $3
 * the OID of the queue that query_with_access has checked.
 */
static const char *const statements[QUESTION_COUNT] = {
	[ASK_OVERVIEW] = rs_postgres_overview_sql,
	[ASK_SUBSCRIPTION] = rs_postgres_subscription_sql,
	[ASK_FAILURES] =
		"SELECT jsonb_build_object('failures', ARRAY("
		"SELECT to_jsonb(f) || jsonb_build_object('duration', extract(epoch FROM f.duration))"
		" FROM ruststream.failure AS f"
		" WHERE f.subscription = $1 AND f.id = $2 ORDER BY f.at DESC LIMIT 50))",
	[ASK_VIEW] = rs_postgres_view_sql,
	[ASK_WHY] = rs_postgres_why_sql,
	[DO_PAUSE] = "SELECT '{}'::jsonb FROM ruststream.pause($1)",
	[DO_RESUME] = "SELECT '{}'::jsonb FROM ruststream.resume($1)",
	[DO_RUN] = "SELECT CASE WHEN $2 IS NULL THEN (SELECT '{}'::jsonb FROM ruststream.run_now($1))"
			   " ELSE jsonb_build_object('result', ruststream.run_now($1, $2::timestamptz)) END",
	[DO_REFRESH] = "SELECT '{}'::jsonb FROM ruststream.refresh($1)",
	[DO_VERIFY] = rs_postgres_verify_sql,
	/* The runs of derive and on_change have no queue. */
	[DO_INTERRUPT] =
		"SELECT jsonb_build_object('changed', count(*) FILTER (WHERE CASE WHEN $3 IS NULL"
		" THEN pg_cancel_backend(d.pid)"
		" ELSE ruststream.cancel($3::oid, d.id, '" CANCEL_REASON "') END))"
		" FROM ruststream.running_delivery AS d, ruststream.subscriptions AS s"
		" WHERE d.subscription = $1 AND d.id = $2 AND s.name = $1 AND s.kind <> 'queue'",
};

/*
 * These change tasks, and return their number as "changed".  $1 is a group, $2 an array of ids, and
 * $3 the queue.  They run with the role's search_path, so all names are qualified.
 */
#define CHANGED "SELECT pg_catalog.jsonb_build_object('changed', "
#define QUEUE "$3::pg_catalog.oid"
#define IDS "$2::pg_catalog.text[]"
static const char redrive_sql[] =
	CHANGED "ruststream_internal.redrive_many(" QUEUE ", " IDS ", $1, is_retry => false))";
static const char retry_sql[] =
	CHANGED "ruststream_internal.redrive_many(" QUEUE ", " IDS ", $1, is_retry => true))";
static const char cancel_many_sql[] =
	CHANGED "ruststream_internal.cancel_many(" QUEUE ", " IDS ", '" CANCEL_REASON "'))";
static const char cancel_each_sql[] =
	CHANGED "pg_catalog.count(*) FILTER (WHERE ruststream.cancel(" QUEUE ", id, '" CANCEL_REASON
			"'))) FROM pg_catalog.unnest(" IDS ") AS id";

/*
 * Return the result of the statement that was sent, which may take the given seconds.  If the
 * server is silent for connect_timeout longer, shut the connection down, so that the statement
 * fails.
 */
static PGresult *
await_result(postgres *me, int seconds)
{
	struct pollfd server = {.fd = PQsocket(me->connection), .events = POLLIN};
	PGresult *result = NULL;
	int limit_ms = -1;

	if (me->timeout > 0)
		limit_ms = (me->timeout + seconds) * 1000;
	for (;;)
	{
		PGresult *next;

		while (PQisBusy(me->connection))
		{
			if (poll(&server, 1, limit_ms) == 0)
				me->is_silent = shutdown(server.fd, SHUT_RDWR) == 0;
			if (!PQconsumeInput(me->connection))
				break;
		}
		if ((next = PQgetResult(me->connection)) == NULL)
			return result;
		if (PQresultStatus(next) == PGRES_SINGLE_TUPLE)
			json_array_append_new(
				me->rows, json_loads(PQgetvalue(next, 0, 0), JSON_DECODE_INT_AS_REAL, NULL));
		PQclear(result);
		result = next;
	}
}

static bool
has_succeeded(const PGresult *result)
{
	return PQresultStatus(result) == PGRES_COMMAND_OK || PQresultStatus(result) == PGRES_TUPLES_OK;
}

/* Execute a statement.  Return false if it fails; the connection has the error. */
static bool
run(postgres *me, const char *sql, int seconds)
{
	PGresult *result;
	bool is_done;

	if (!PQsendQuery(me->connection, sql))
		return false;
	result = await_result(me, seconds);
	is_done = has_succeeded(result);
	PQclear(result);
	return is_done;
}

/* Write the first line of the connection's error.  The others can quote a whole statement. */
static const char *
connection_error(const postgres *me, char line[MAX_ERROR])
{
	const char *text = PQerrorMessage(me->connection);

	(void) snprintf(line, MAX_ERROR, "%.*s", (int) strcspn(text, "\n"), text);
	return line;
}

/* Build the error answer for a failed statement.  If result is NULL, use the connection's error. */
static json_t *
error_of(const postgres *me, const PGresult *result)
{
	const char *state = PQresultErrorField(result, PG_DIAG_SQLSTATE);
	const char *message = PQresultErrorField(result, PG_DIAG_MESSAGE_PRIMARY);
	const char *hint = PQresultErrorField(result, PG_DIAG_MESSAGE_HINT);
	char line[MAX_ERROR];
	json_t *error;

	if (me->is_silent)
		return source_error("the database does not answer", NULL);
	if (message == NULL)
		message = connection_error(me, line);
	error = source_error(message, hint);
	json_object_set_new(error, "not_found",
						json_boolean(is_equal(state, "42704") || is_equal(state, "42P01")));
	return error;
}

static json_t *
answer_of(const postgres *me, const PGresult *result, const char *name)
{
	char message[256];

	if (PQresultStatus(result) != PGRES_TUPLES_OK)
		return error_of(me, result);
	if (PQntuples(result) == 1)
		return parse_server_json(PQgetvalue(result, 0, 0));
	(void) snprintf(message, sizeof(message), "subscription \"%s\" does not exist", name);
	return source_error(message, NULL);
}

/* Return true if the server has reported that it is read-only, as an old primary is. */
static bool
is_read_only(const postgres *me)
{
	return is_equal(PQparameterStatus(me->connection, "in_hot_standby"), "on") ||
		   is_equal(PQparameterStatus(me->connection, "default_transaction_read_only"), "on");
}

/* Keep the newest notices, because those of verify come after any of the view's functions. */
static void
keep_notice(void *arg, const PGresult *notice)
{
	const postgres *me = arg;

	if (me->notices == NULL)
		return;
	if (json_array_size(me->notices) == MAX_NOTICES)
		json_array_remove(me->notices, 0);
	json_array_append_new(me->notices,
						  json_string(PQresultErrorField(notice, PG_DIAG_MESSAGE_PRIMARY)));
}

static bool
is_write(question asked)
{
	return asked >= DO_PAUSE && asked != DO_VERIFY;
}

/*
 * Begin a transaction.  Only actions may write.  Use a new connection if the old one is lost, or if
 * an action cannot write in it.
 */
static bool
begin(postgres *me, question asked)
{
	bool writes = is_write(asked);
	char sql[192];

	(void) snprintf(sql, sizeof(sql),
					"BEGIN%s; SET LOCAL jit = off; SET LOCAL statement_timeout = '%ds'",
					writes ? "" : " READ ONLY", me->seconds);
	/* A REFRESH locks its view for long, and all other questions would wait behind this one. */
	if (asked == ASK_VIEW)
		strcat(sql, "; SET LOCAL lock_timeout = '1s'");
	/* why finds a table through the user's search_path. */
	if (asked != ASK_WHY)
		strcat(sql, "; SET LOCAL search_path = pg_catalog, pg_temp");
	if (run(me, sql, 0) && !(writes && is_read_only(me)))
		return true;
	/* PQreset would use the old credentials again. */
	PQfinish(me->connection);
	me->connection = connect_postgres(me->asked);
	(void) PQsetNoticeReceiver(me->connection, keep_notice, me);
	me->is_silent = false;
	return run(me, sql, 0);
}

/* Run a query with three parameters, and return its value or an error answer. */
static json_t *
query(postgres *me, const char *sql, const char *const values[])
{
	const Oid types[] = {TEXTOID, TEXTOID, TEXTOID};
	PGresult *result = NULL;
	const char *state;
	json_t *answer;

	if (PQsendQueryParams(me->connection, sql, 3, types, values, NULL, NULL, 0))
		result = await_result(me, me->seconds);
	state = PQresultErrorField(result, PG_DIAG_SQLSTATE);
	me->is_unavailable = is_equal(state, "55000") || is_equal(state, "58P01");
	me->is_no_id = is_equal(state, "22P02") || is_equal(state, "22003");
	me->is_late = is_equal(state, "57014") || is_equal(state, "55P03");
	answer = answer_of(me, result, values[0]);
	PQclear(result);
	return answer;
}

/* Do the same for a query that reads the result of postgres_rows.sql. */
static json_t *
query_described(postgres *me, const char *sql, const char *const values[])
{
	json_t *whole = json_sprintf("WITH described AS MATERIALIZED (%s) SELECT * FROM (%s) AS answer",
								 rs_postgres_rows_sql, sql);
	json_t *answer = query(me, json_string_value(whole), values);

	json_decref(whole);
	return answer;
}

/* Return true if the query "has_more" of postgres_tasks.sql says so, or cannot finish. */
static bool
has_more(postgres *me, const char *sql)
{
	const char *const none[3] = {NULL};
	json_t *answer;
	bool result;

	if (sql == NULL)
		return false;
	answer = query(me, sql, none);
	result = !json_is_false(answer);
	json_decref(answer);
	return result;
}

/* Run the queries of postgres_tasks.sql.  Single-row mode keeps the rows that precede a timeout. */
static json_t *
run_list(postgres *me, const json_t *queries)
{
	const json_t *choice = json_object_get(queries, "choice");
	size_t limit = (size_t) json_integer_value(json_object_get(choice, "limit"));
	char settings[192];
	PGresult *result;
	const char *state;
	bool is_late;
	bool is_no_id;
	json_t *answer;

	(void) snprintf(
		settings, sizeof(settings),
		"SET LOCAL statement_timeout = '%ds'; SET LOCAL max_parallel_workers_per_gather = 0;"
		" SET LOCAL enable_seqscan = off",
		LIST_SECONDS);
	/* A sort returns nothing until it has read the whole table. */
	if (text_of(choice, "text") != NULL)
		strcat(settings, "; SET LOCAL enable_sort = off");
	if (!run(me, settings, 0) ||
		!PQsendQueryParams(me->connection, text_of(queries, "list"), 0, NULL, NULL, NULL, NULL, 0))
		return error_of(me, NULL);
	(void) PQsetSingleRowMode(me->connection);
	me->rows = json_array();
	result = await_result(me, LIST_SECONDS);

	state = PQresultErrorField(result, PG_DIAG_SQLSTATE);
	is_late = is_equal(state, "57014");
	/* The page tries each search text as an id, which the column's type may refuse. */
	is_no_id = text_of(choice, "id") != NULL && state != NULL && strncmp(state, "22", 2) == 0;
	if (has_succeeded(result) || is_late || is_no_id)
		answer = json_pack("{s:O, s:b}", "tasks", me->rows, "timed_out", is_late);
	else
		answer = error_of(me, result);
	/* A full page does not claim to be the last one, so it needs no second query. */
	if (has_succeeded(result) && json_array_size(me->rows) < limit)
		json_object_set_new(answer, "capped",
							json_boolean(has_more(me, text_of(queries, "has_more"))));
	json_decref(me->rows);
	me->rows = NULL;
	PQclear(result);
	return answer;
}

/* Add a member to a choice, with the pattern for the first characters of its text. */
static void
add_pattern(const postgres *me, json_t *choice, const char *name, size_t count)
{
	const char *encoding = PQparameterStatus(me->connection, "server_encoding");
	char *pattern = search_pattern(text_of(choice, "text"), count,
								   is_equal(encoding, "UTF8") || is_equal(encoding, "SQL_ASCII"));

	json_object_set_new(choice, name, json_string(pattern));
	free(pattern);
}

/* Answer ASK_TASKS. */
static json_t *
list_tasks(postgres *me, const char *const values[])
{
	json_t *choice = json_loads(values[1], 0, NULL);
	char *text;
	json_t *queries;
	json_t *answer;

	if (text_of(choice, "text") != NULL)
	{
		add_pattern(me, choice, "pattern", SIZE_MAX);
		add_pattern(me, choice, "pattern_start", 3);
	}
	text = json_dumps(choice, JSON_COMPACT);
	json_decref(choice);
	queries = query_described(me, rs_postgres_tasks_sql,
							  (const char *const[]){values[0], text, values[2]});
	free(text);
	if (text_of(queries, "list") == NULL)
		return queries;
	answer = run_list(me, queries);
	json_decref(queries);
	return answer;
}

/* Run a statement that changes tasks.  A table's triggers may need the role's search_path. */
static json_t *
change(postgres *me, const char *sql, const char *const values[])
{
	if (!run(me, "SET LOCAL search_path TO DEFAULT", 0))
		return error_of(me, NULL);
	return query(me, sql, values);
}

/* Run such a statement for the tasks that the query of postgres_choose.sql finds. */
static json_t *
change_chosen(postgres *me, const char *sql, const json_t *plan, const char *queue)
{
	const char *values[] = {text_of(plan, "group"), NULL, queue};
	json_t *chosen;
	json_t *answer;

	if (!run(me, "SET LOCAL search_path = pg_catalog, pg_temp", 0))
		return error_of(me, NULL);
	chosen = query(me, text_of(plan, "query"), values);
	if ((values[1] = text_of(chosen, "ids")) == NULL)
		return chosen;
	answer = change(me, sql, values);
	json_decref(chosen);
	return answer;
}

/*
 * One statement cancels the tasks that do not run, except on Citus.  The remaining ones need a call
 * each, which interrupts their handler or waits for it.  If those calls take too long, the running
 * tasks stay unchanged, and the others are still cancelled.
 */
static json_t *
cancel(postgres *me, const json_t *plan, const char *queue)
{
	json_int_t count;
	json_t *answer;
	json_t *changed;

	if (json_is_true(json_object_get(plan, "is_distributed")))
		return change_chosen(me, cancel_each_sql, plan, queue);
	answer = change_chosen(me, cancel_many_sql, plan, queue);
	if (text_of(answer, "error") != NULL)
		return answer;
	count = json_integer_value(json_object_get(answer, "changed"));
	json_decref(answer);

	if (!run(me, "SAVEPOINT running", 0))
		return error_of(me, NULL);
	answer = change_chosen(me, cancel_each_sql, plan, queue);
	if ((changed = json_object_get(answer, "changed")) != NULL)
		json_integer_set(changed, json_integer_value(changed) + count);
	else if (me->is_late && run(me, "ROLLBACK TO running", STATEMENT_SECONDS))
	{
		json_decref(answer);
		answer = json_pack("{s:I}", "changed", count);
	}
	return answer;
}

/* Do an action on tasks. */
static json_t *
act(postgres *me, question asked, const char *const values[])
{
	json_t *plan = query_described(me, rs_postgres_choose_sql, values);
	json_t *answer;

	if (text_of(plan, "query") == NULL)
		return plan;
	if (asked == DO_REDRIVE_ALL)
		answer =
			change(me, redrive_sql, (const char *const[]){text_of(plan, "group"), NULL, values[2]});
	else if (asked == DO_CANCEL)
		answer = cancel(me, plan, values[2]);
	else
		answer = change_chosen(me, asked == DO_RETRY ? retry_sql : redrive_sql, plan, values[2]);
	json_decref(plan);
	return answer;
}

/* Answer ASK_WHY.  No task can have an id that the column's type refuses. */
static json_t *
why(postgres *me, const char *const values[])
{
	json_t *answer = query(me, statements[ASK_WHY], values);

	if (!me->is_no_id || values[1] == NULL)
		return answer;
	json_decref(answer);
	return json_pack("{s:o, s:s, s:n}", "explanation",
					 json_sprintf("There is no task %s. That is not a valid id or key.", values[1]),
					 "cause", "gone", "remedy");
}

/*
 * Run verify, and add its notices to the answer, because they say what it could not judge.  If this
 * program ends, the server must not continue for an hour.
 */
static json_t *
verify(postgres *me, const char *const values[])
{
	json_t *answer;

	if (!run(me,
			 "SET LOCAL client_min_messages = notice;"
			 "SET LOCAL client_connection_check_interval = '1s'",
			 0))
		return error_of(me, NULL);
	me->notices = json_array();
	answer = query(me, statements[DO_VERIFY], values);
	json_object_set_new(answer, "notices", me->notices);
	me->notices = NULL;
	return answer;
}

/* Return the overview of a database that has views. */
static json_t *
overview_with_derive(postgres *me, const char *const values[])
{
	json_t *views = query(me, rs_postgres_views_sql, values);
	json_t *overview;

	/* Without the views' library, still show the queues.  Each view's state has the cause. */
	if (me->is_unavailable)
	{
		json_decref(views);
		if (!run(me, "ROLLBACK", STATEMENT_SECONDS) || !begin(me, ASK_OVERVIEW))
			return error_of(me, NULL);
		return query(me, statements[ASK_OVERVIEW], values);
	}
	if (text_of(views, "error") != NULL)
		return views;
	overview = query(me, statements[ASK_OVERVIEW], values);
	if (text_of(overview, "error") == NULL)
		json_object_update(overview, views);
	json_decref(views);
	return overview;
}

/*
 * Run the query of a list or an action, if this session may use the subscription.  The query gets
 * the checked queue, because another role could take the subscription's name in between.
 */
static json_t *
query_with_access(postgres *me, question asked, const char *const values[])
{
	json_t *access = query(me, rs_postgres_access_sql, values);
	const char *const checked[] = {values[0], values[1], text_of(access, "queue")};
	json_t *answer;

	if (!json_is_true(json_object_get(access, "allowed")))
		return access;
	if (asked == DO_VERIFY)
		answer = verify(me, checked);
	else if (asked == ASK_TASKS)
		answer = list_tasks(me, checked);
	else if (asked == ASK_DEAD_LETTERS)
		answer = query_described(me, rs_postgres_dead_letters_sql, checked);
	else if (takes_ids(asked) || asked == DO_REDRIVE_ALL)
		answer = act(me, asked, checked);
	else
		answer = query(me, statements[asked], checked);
	json_decref(access);
	return answer;
}

static json_t *
not_installed(const char *message, const char *hint)
{
	json_t *error = source_error(message, hint);

	json_object_set_new(error, "not_installed", json_true());
	return error;
}

/*
 * Run the statement of a question, or name the extension or the update that it lacks.  Check that
 * each time, because extensions can be created, updated and dropped while this program runs.
 */
static json_t *
query_if_installed(postgres *me, question asked, const char *const values[])
{
	static const char sql[] =
		"SELECT pg_catalog.jsonb_build_object("
		"'queues', pg_catalog.to_regclass('ruststream.subscriptions') IS NOT NULL,"
		" 'views', pg_catalog.to_regclass('ruststream.sources') IS NOT NULL,"
		" 'version', " SCHEMA_VERSION ", 'installer', " SCHEMA_INSTALLER ")";
	json_t *installed = query(me, sql, values);
	bool has_queues = json_is_true(json_object_get(installed, "queues"));
	bool has_derive = json_is_true(json_object_get(installed, "views"));
	const char *installer = text_of(installed, "installer");
	const char *version = text_of(installed, "version");
	rs_error error;
	bool is_served = version == NULL || check_version(version, installer, &error);

	if (text_of(installed, "error") != NULL)
		return installed;
	json_decref(installed);
	if (!is_served)
		return not_installed(error.message, error.hint);
	if (!has_derive && (asked == ASK_VIEW || asked == DO_REFRESH || asked == DO_VERIFY))
		return not_installed(NO_DERIVE, NO_DERIVE_HINT);
	if (!has_queues)
		return not_installed(NOT_INSTALLED, NOT_INSTALLED_HINT);

	if (asked == ASK_OVERVIEW && has_derive)
		return overview_with_derive(me, values);
	if (asked == ASK_TASKS || asked == ASK_DEAD_LETTERS || asked >= DO_PAUSE)
		return query_with_access(me, asked, values);
	if (asked == ASK_WHY)
		return why(me, values);
	assert(statements[asked] != NULL);
	return query(me, statements[asked], values);
}

static json_t *
ask_in_transaction(postgres *me, question asked, const char *const values[])
{
	json_t *answer;

	me->seconds = asked == DO_VERIFY ? VERIFY_SECONDS : STATEMENT_SECONDS;
	if (!begin(me, asked))
		return error_of(me, NULL);
	answer = query_if_installed(me, asked, values);
	if (text_of(answer, "error") != NULL)
		(void) run(me, "ROLLBACK", STATEMENT_SECONDS);
	else if (!run(me, "COMMIT", STATEMENT_SECONDS))
	{
		json_decref(answer);
		answer = error_of(me, NULL);
		/* If the session has survived, the server has refused the commit. */
		if (is_write(asked) && PQstatus(me->connection) != CONNECTION_OK)
			json_object_set_new(answer, "in_doubt", json_true());
	}
	return answer;
}

static json_t *
ask(source *base, question asked, const char *name, const char *id)
{
	postgres *me = (postgres *) base;
	const char *const values[] = {name, id, NULL};
	json_t *answer = ask_in_transaction(me, asked, values);

	/* The overview may have waited for the locks of DROP EXTENSION, and then missed its views. */
	if (asked == ASK_OVERVIEW && json_is_true(json_object_get(answer, "not_found")))
	{
		json_decref(answer);
		answer = ask_in_transaction(me, asked, values);
	}
	return answer;
}

/* Return the connection's connect_timeout, in seconds.  A value above an hour counts as an hour. */
static int
connect_timeout(PGconn *connection)
{
	PQconninfoOption *options = PQconninfo(connection);
	int result = 0;

	for (const PQconninfoOption *one = options; one != NULL && one->keyword != NULL; one++)
	{
		if (is_equal(one->keyword, "connect_timeout") && one->val != NULL)
			result = atoi(one->val);
	}
	PQconninfoFree(options);
	return MIN(result, 3600);
}

static void
close_source(source *base)
{
	PQfinish(((postgres *) base)->connection);
	free(base);
}

source *
source_open_postgres(const request *asked)
{
	postgres *me = calloc(1, sizeof(postgres));
	char line[MAX_ERROR];

	if (me == NULL)
		return NULL;
	me->asked = asked;
	me->base.ask = ask;
	me->base.close = close_source;
	me->connection = connect_postgres(asked);
	if (PQstatus(me->connection) == CONNECTION_OK)
	{
		me->timeout = connect_timeout(me->connection);
		(void) PQsetNoticeReceiver(me->connection, keep_notice, me);
		return &me->base;
	}
	print_error(asked, EXIT_NO_DATABASE, connection_error(me, line),
				connection_hint(me->connection), "");
	close_source(&me->base);
	return NULL;
}
