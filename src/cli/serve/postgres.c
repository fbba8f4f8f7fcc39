/*-------------------------------------------------------------------------
 *
 * postgres.c
 *	  Answers from PostgreSQL, for the commands serve, top and why.
 *
 * The views and functions of the schema ruststream decide what the role may see and do.  Both
 * editions have them.  Each question is a transaction of its own, and leaves no settings in the
 * session, which may belong to a pooler.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include "cli/serve/postgres_dead_letters.sql.h"
#include "cli/serve/postgres_overview.sql.h"
#include "cli/serve/postgres_retry.sql.h"
#include "cli/serve/postgres_subscription.sql.h"

#include <libpq-fe.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* The OID of the type text. */
#define TEXTOID 25

typedef struct postgres
{
	source base;
	PGconn *connection;
} postgres;

/* Each returns a single value, which is JSON.  $1 is a subscription, $2 a task's id. */
static const char *const statements[QUESTION_COUNT] = {
	[ASK_OVERVIEW] = rs_postgres_overview_sql,
	[ASK_SUBSCRIPTION] = rs_postgres_subscription_sql,
	[ASK_DEAD_LETTERS] = rs_postgres_dead_letters_sql,
	/* $1 is a queue here.  The user's search_path finds it, so all other names are qualified. */
	[ASK_WHY] =
		"SELECT pg_catalog.to_jsonb(w) FROM ruststream.why($1::pg_catalog.regclass, $2) AS w",
	[DO_PAUSE] = "SELECT '{}'::jsonb FROM ruststream.pause($1)",
	[DO_RESUME] = "SELECT '{}'::jsonb FROM ruststream.resume($1)",
	[DO_RUN] = "SELECT '{}'::jsonb FROM ruststream.run_now($1)",
	[DO_CANCEL] = "SELECT jsonb_build_object('cancelled', ruststream.cancel(s.queue, $2))"
				  " FROM ruststream.subscriptions AS s WHERE s.name = $1",
	[DO_RETRY] = rs_postgres_retry_sql,
	[DO_REDRIVE] =
		"SELECT jsonb_build_object('moved', ruststream.redrive(s.dead_letter, NULL, s.name, $2))"
		" FROM ruststream.subscriptions AS s WHERE s.name = $1",
};

/* Execute a statement.  Return false if it fails; the connection has the error. */
static bool
run(const postgres *me, const char *sql)
{
	PGresult *result = PQexec(me->connection, sql);
	ExecStatusType status = PQresultStatus(result);

	PQclear(result);
	return status == PGRES_COMMAND_OK || status == PGRES_TUPLES_OK;
}

/* Build the error answer for a failed statement. */
static json_t *
error_of(const postgres *me, const PGresult *result)
{
	const char *state = result != NULL ? PQresultErrorField(result, PG_DIAG_SQLSTATE) : NULL;
	const char *message =
		result != NULL ? PQresultErrorField(result, PG_DIAG_MESSAGE_PRIMARY) : NULL;
	const char *hint = result != NULL ? PQresultErrorField(result, PG_DIAG_MESSAGE_HINT) : NULL;
	json_t *error;

	/* If the error points into our statement, the missing object is one of ours. */
	if (state != NULL && PQresultErrorField(result, PG_DIAG_STATEMENT_POSITION) != NULL &&
		(strcmp(state, "3F000") == 0 || strcmp(state, "42P01") == 0 || strcmp(state, "42883") == 0))
		hint = "Install ruststream 0.3 or later in this database.";
	error = source_error(message != NULL ? message : PQerrorMessage(me->connection), hint);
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
		return json_loads(PQgetvalue(result, 0, 0), JSON_DECODE_ANY, NULL);
	(void) snprintf(message, sizeof(message), "subscription \"%s\" does not exist", name);
	return source_error(message, NULL);
}

/* Begin a transaction, on a new connection if the old one is lost.  Only actions may write. */
static bool
begin(const postgres *me, bool is_action)
{
	const char *statement = is_action ? "BEGIN" : "BEGIN READ ONLY";

	if (run(me, statement))
		return true;
	PQreset(me->connection);
	return run(me, statement);
}

static json_t *
ask(source *base, question asked, const char *name, const char *id)
{
	const postgres *me = (const postgres *) base;
	const Oid types[] = {TEXTOID, TEXTOID};
	const char *const values[] = {name, id};
	PGresult *result;
	json_t *answer;

	if (!begin(me, asked >= DO_PAUSE) ||
		(asked != ASK_WHY && !run(me, "SET LOCAL search_path = pg_catalog, pg_temp")) ||
		!run(me, "SET LOCAL statement_timeout = '10s'"))
		return error_of(me, NULL);
	result = PQexecParams(me->connection, statements[asked], 2, types, values, NULL, NULL, 0);
	answer = answer_of(me, result, name);
	PQclear(result);
	/* The table's triggers may need the role's search_path. */
	if (text_of(answer, "execute") != NULL &&
		!(run(me, "SET LOCAL search_path TO DEFAULT") && run(me, text_of(answer, "execute"))))
	{
		json_decref(answer);
		answer = error_of(me, NULL);
	}
	if (!run(me, "COMMIT"))
	{
		json_decref(answer);
		answer = error_of(me, NULL);
	}
	return answer;
}

static void
ignore_notice(void *arg, const PGresult *notice)
{
	(void) arg;
	(void) notice;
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

	if (me == NULL)
		return NULL;
	me->base.ask = ask;
	me->base.close = close_source;
	me->connection = connect_postgres(asked);
	if (PQstatus(me->connection) == CONNECTION_OK)
	{
		(void) PQsetNoticeReceiver(me->connection, ignore_notice, NULL);
		return &me->base;
	}
	(void) fail_with(asked, EXIT_NO_DATABASE, "%.*s",
					 (int) strcspn(PQerrorMessage(me->connection), "\n"),
					 PQerrorMessage(me->connection));
	close_source(&me->base);
	return NULL;
}
