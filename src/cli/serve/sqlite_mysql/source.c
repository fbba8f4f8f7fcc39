/*-------------------------------------------------------------------------
 *
 * source.c
 *	  Answers from SQLite, MySQL and MariaDB, for the commands serve and why.
 *
 * This file calls the client library if it has a suitable function.  Otherwise it uses queries
 * that all three engines understand.
 *
 *	query.c		queries that return JSON
 *	overview.c	the status of all subscriptions
 *	rows.c		which rows are a subscription's tasks, and their ids
 *	tasks.c		lists of tasks
 *	search.c	the search for a text
 *	actions.c	everything that writes
 *	why.c		why a task waits, with the help of locks.c and remedy.c
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/actions.h"
#include "cli/serve/sqlite_mysql/overview.h"
#include "cli/serve/sqlite_mysql/query.h"
#include "cli/serve/sqlite_mysql/rows.h"
#include "cli/serve/sqlite_mysql/tasks.h"
#include "cli/serve/sqlite_mysql/why.h"

#include "options.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* --------------------------------------------------------------- a subscription */

/* The last column replaces the stored value of transactional by the one that is in effect. */
#define SETTINGS "name,queue,handler,program,schedule,catch_up" RS_CONSOLE_NAMES ",transactional"

/* Do not show a handler's URL, which may contain a password or a token. */
static const char settings_query[] =
	"SELECT name, queue, handler, CASE WHEN program LIKE 'http://%' OR program LIKE 'https://%'"
	" THEN 'an HTTP URL' ELSE program END, schedule, NULLIF(catch_up, 0)" RS_CONSOLE_COLUMNS
	", COALESCE(transactional, CASE WHEN program IS NULL THEN 'on' ELSE 'off' END)"
	" FROM ruststream_subscription WHERE name = ?";

static const char schedule_query[] =
	"SELECT s.schedule, 'UTC', CASE WHEN NOT s.paused THEN r.due END,"
	" r.attempt > 1 AND r.locked_until IS NULL,"
	/* A claim has already counted the attempt that is running. */
	" CASE WHEN r.attempt > 1 + (r.locked_until IS NOT NULL) THEN r.run_at"
	" ELSE " RS_FAILED_TIME " END"
	" FROM ruststream_subscription AS s JOIN ruststream_schedule AS r ON r.id = s.name"
	" WHERE s.name = ? AND s.schedule IS NOT NULL";

/* Return the runs that workers have reported. */
static json_t *
find_running(sqlite_mysql *me, const char *name, const char *queue)
{
	const json_t *workers = sqlite_mysql_workers(me, queue);
	json_t *running = json_array();
	json_t *row;
	size_t i;

	json_array_foreach(workers, i, row)
	{
		json_object_set_new(row, "can_cancel", json_true());
		if (text_of(row, "id") != NULL && is_equal(text_of(row, "subscription"), name))
			json_array_append(running, row);
	}
	return running;
}

static json_t *
answer_subscription(sqlite_mysql *me, const char *name)
{
	json_t *settings = first_row(sqlite_mysql_query(me, SETTINGS, settings_query, name, NULL));
	json_t *schedule = first_row(sqlite_mysql_query(
		me, "schedule,time_zone,next_time,is_retry,failed_run", schedule_query, name, NULL));
	const char *queue = text_of(settings, "queue");
	const rs_plan *plan;

	if (queue == NULL)
		return source_error("there is no such subscription", NULL);
	/* A broken queue has no plan, but its settings and failures still matter. */
	plan = sqlite_mysql_queue(me, queue);
	return json_pack("{s:O, s:o, s:O?, s:O, s:o, s:b, s:b, s:b}", "settings", settings, "times",
					 json_loads("[" RS_CONSOLE_TIMES "]", 0, NULL), "schedule", schedule,
					 "failures", sqlite_mysql_failures(me, name, NULL), "running",
					 find_running(me, name, queue), "has_tasks", schedule == NULL, "keeps_ended",
					 plan != NULL && plan->table.column[RS_ROLE_PROCESSED_AT] != NULL,
					 "has_outcome", plan != NULL && plan->table.column[RS_ROLE_OUTCOME] != NULL);
}

/* Answer ASK_WHY.  Without an id, the name may be that of a schedule, unless a queue has it. */
static json_t *
answer_why(sqlite_mysql *me, const char *name, const char *id)
{
	static const char query[] =
		"SELECT name FROM ruststream_subscription WHERE name = ? AND schedule IS NOT NULL"
		" AND name NOT IN (SELECT q.name FROM ruststream_queue AS q)";

	if (id == NULL && first_row(sqlite_mysql_query(me, "name", query, name, NULL)) != NULL)
		return sqlite_mysql_why(me, "ruststream_schedule", name);
	return sqlite_mysql_why(me, name, id);
}

static json_t *
answer_failures(sqlite_mysql *me, const char *name, const char *id)
{
	const rs_plan *plan = sqlite_mysql_subscription(me, name);

	/* A broken subscription has no plan, but its failures still matter. */
	if (plan != NULL)
		id = sqlite_mysql_recorded_id(me, plan, id);
	return json_pack("{s:O}", "failures", sqlite_mysql_failures(me, name, id));
}

/* ------------------------------------------------------------------- the source */

static json_t *
answer(sqlite_mysql *me, question asked, const char *name, const char *id)
{
	switch (asked)
	{
		case ASK_OVERVIEW:
			return sqlite_mysql_overview(me);
		case ASK_SUBSCRIPTION:
			return answer_subscription(me, name);
		case ASK_TASKS:
			return sqlite_mysql_tasks(me, name, id);
		case ASK_FAILURES:
			return answer_failures(me, name, id);
		case ASK_WHY:
			return answer_why(me, name, id);
		default:
			if (asked >= DO_PAUSE)
				return sqlite_mysql_act(me, asked, name, id);
			return source_error(ONLY_POSTGRES, NULL);
	}
}

static json_t *
ask(source *base, question asked, const char *name, const char *id)
{
	sqlite_mysql *me = (sqlite_mysql *) base;

	/* After a failover, an action needs a new connection, which sqlite_mysql_begin then opens. */
	if (asked >= DO_PAUSE && me->db->session != NULL)
		(void) rs_require_primary(&me->db->session);
	if (!sqlite_mysql_begin(me))
		return sqlite_mysql_end(me, sqlite_mysql_fail(me));
	return sqlite_mysql_end(me, answer(me, asked, name, id));
}

static void
close_source(source *base)
{
	sqlite_mysql *me = (sqlite_mysql *) base;

	ruststream_close(me->db);
	for (int i = 0; i < 2; i++)
	{
		if (me->files[i] >= 0)
			(void) close(me->files[i]);
	}
	free(me);
}

source *
source_open_sqlite_mysql(const request *asked)
{
	sqlite_mysql *me = malloc(sizeof(sqlite_mysql));

	if (me == NULL)
		return NULL;
	*me = (sqlite_mysql){.base = {ask, close_source}, .url = asked->url, .files = {-1, -1}};
	if (open_with_current_url(asked, true, &me->db) == RUSTSTREAM_OK)
		return &me->base;
	(void) show_error(asked, me->db);
	close_source(&me->base);
	return NULL;
}
