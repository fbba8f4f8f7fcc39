/*-------------------------------------------------------------------------
 *
 * source.c
 *	  Answers from SQLite, MySQL and MariaDB, for the commands serve and why.
 *
 * This file calls the client library if it has a suitable function.  Otherwise it uses queries
 * that all three engines understand.
 *
 *	query.c		queries that return JSON
 *	rows.c		which rows are a subscription's tasks, and their ids
 *	tasks.c		lists of tasks
 *	search.c	the search for a text
 *	actions.c	everything that writes
 *	why.c		why a task waits, with the help of locks.c and remedy.c
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/actions.h"
#include "cli/serve/sqlite_mysql/query.h"
#include "cli/serve/sqlite_mysql/rows.h"
#include "cli/serve/sqlite_mysql/tasks.h"
#include "cli/serve/sqlite_mysql/why.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* ------------------------------------------------------------------- overview */

/* Return the seconds since a time of the database, or null. */
static json_t *
seconds_since(const sqlite_mysql *me, const char *text)
{
	int64_t time;

	if (text == NULL || !rs_time_parse(text, strlen(text), &time))
		return json_null();
	return json_real((double) (me->now - time) / RS_SECOND);
}

/* Return true if a state needs no operator's attention.  On PostgreSQL, the view says that. */
static bool
is_healthy(const char *state)
{
	static const char *const healthy[] = {"ok", "degraded", "behind", "paused", "no_workers"};

	for (size_t i = 0; i < sizeof(healthy) / sizeof(healthy[0]); i++)
	{
		if (is_equal(state, healthy[i]))
			return true;
	}
	return false;
}

static void
add_status(void *arg, const ruststream_status *row)
{
	json_array_append_new(
		json_object_get(arg, row->subscription != NULL ? "subscriptions" : "unsubscribed"),
		json_pack(
			"{s:s?, s:s, s:s, s:b, s:o?, s:I, s:I, s:o, s:o, s:o, s:o, s:b, s:o?, s:I, s:I, s:o?}",
			"subscription", row->subscription, "queue", row->queue, "state", row->state, "healthy",
			is_healthy(row->state), "explanation", text_json(row->explanation), "workers",
			(json_int_t) row->workers, "workers_wanted", (json_int_t) row->workers_wanted, "ready",
			count_json(row->ready), "waiting", count_json(row->waiting), "running",
			count_json(row->running), "dead", count_json(row->dead), "capped", row->capped, "since",
			text_json(row->oldest), "delivered", (json_int_t) row->delivered, "failed",
			(json_int_t) row->failed, "last_error", text_json(row->last_error)));
}

#define COUNTERS "subscription,acked,retried,delayed,discarded,dead_lettered,lease_lost,transient"

/* Return the number of failures that each subscription has recorded in the last hour. */
static const json_t *
count_recent_failures(sqlite_mysql *me)
{
	const char *query = "SELECT subscription, COUNT(*) FROM ruststream_failure"
						" WHERE at > UTC_TIMESTAMP() - INTERVAL 1 HOUR GROUP BY subscription";

	if (me->db->driver->dialect == RS_DIALECT_SQLITE)
		query = "SELECT subscription, COUNT(*) FROM ruststream_failure"
				" WHERE julianday(at) > julianday('now', '-1 hour') GROUP BY subscription";
	return sqlite_mysql_query(me, "subscription,failed_in_hour", query, NULL, NULL);
}

static json_t *
answer_overview(sqlite_mysql *me)
{
	json_t *overview =
		json_pack("{s:s, s:s, s:[], s:[]}", "database", me->db->url.database, "server",
				  me->db->driver->dialect == RS_DIALECT_SQLITE ? "SQLite" : "MySQL or MariaDB",
				  "subscriptions", "unsubscribed");
	const json_t *counters =
		sqlite_mysql_query(me, COUNTERS,
						   "SELECT subscription, acked, retried, `delayed`, discarded, "
						   "dead_lettered, lease_lost, transient FROM ruststream_counter",
						   NULL, NULL);
	const json_t *settings = sqlite_mysql_query(
		me, "subscription,max_wait,schedule,next_time",
		"SELECT s.name, s.max_wait_ms / 1e3, s.schedule, CASE WHEN NOT s.paused THEN r.due END"
		" FROM ruststream_subscription AS s LEFT JOIN ruststream_schedule AS r ON r.id = s.name",
		NULL, NULL);
	const json_t *failures = count_recent_failures(me);
	json_t *row;
	size_t i;

	if (ruststream_each_status(me->db, NULL, add_status, overview) != RUSTSTREAM_OK)
		(void) sqlite_mysql_fail(me);
	json_array_foreach(json_object_get(overview, "unsubscribed"), i, row)
	{
		json_object_set_new(row, "oldest", seconds_since(me, text_of(row, "since")));
	}
	json_array_foreach(json_object_get(overview, "subscriptions"), i, row)
	{
		const char *name = text_of(row, "subscription");

		json_object_set_new(row, "oldest", seconds_since(me, text_of(row, "since")));
		json_object_update_missing(row, find_member(counters, "subscription", name));
		json_object_update_missing(row, find_member(settings, "subscription", name));
		json_object_update_missing(row, find_member(failures, "subscription", name));
	}
	return overview;
}

/* --------------------------------------------------------------- a subscription */

#define SETTINGS                                                                                   \
	"name,queue,handler,program,group_name,transactional,workers,batch_size,max_attempts,"         \
	"dead_letter,on_error,on_decode_error,decode,backoff,retry_delay,max_retry_delay,lease,"       \
	"timeout,max_wait,poll_interval,coalescing,schedule,catch_up,concurrency,deliveries_per_"      \
	"commit"

/* Do not show a handler's URL, which may contain a password or a token. */
static const char settings_query[] =
	"SELECT name, queue, handler, CASE WHEN program LIKE 'http://%' OR program LIKE 'https://%' "
	"THEN 'an HTTP URL' ELSE program END, group_name, "
	"COALESCE(transactional, CASE WHEN program IS NULL THEN 'on' ELSE 'off' END), workers, "
	"batch_size, "
	"max_attempts, dead_letter, on_error, on_decode_error, decode, backoff, "
	"retry_delay_ms / 1e3, max_retry_delay_ms / 1e3, lease_ms / 1e3, timeout_ms / 1e3, "
	"max_wait_ms / 1e3, "
	"poll_interval_ms / 1e3, NULLIF(coalescing, 0), schedule, NULLIF(catch_up, 0), concurrency, "
	"deliveries_per_commit FROM ruststream_subscription WHERE name = ?";

static const char schedule_query[] =
	"SELECT s.schedule, 'UTC', CASE WHEN NOT s.paused THEN r.due END"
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
	json_t *schedule = first_row(
		sqlite_mysql_query(me, "schedule,time_zone,next_time", schedule_query, name, NULL));
	const char *queue = text_of(settings, "queue");
	const rs_plan *plan;

	if (queue == NULL)
		return source_error("there is no such subscription", NULL);
	/* A broken queue has no plan, but its settings and failures still matter. */
	plan = sqlite_mysql_queue(me, queue);
	return json_pack("{s:O, s:[s, s, s, s, s, s], s:O?, s:O, s:o, s:b, s:b, s:b}", "settings",
					 settings, "times", "retry_delay", "max_retry_delay", "lease", "timeout",
					 "max_wait", "poll_interval", "schedule", schedule, "failures",
					 sqlite_mysql_failures(me, name, NULL), "running",
					 find_running(me, name, queue), "has_tasks", schedule == NULL, "keeps_ended",
					 plan != NULL && plan->table.column[RS_ROLE_PROCESSED_AT] != NULL,
					 "has_outcome", plan != NULL && plan->table.column[RS_ROLE_OUTCOME] != NULL);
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
			return answer_overview(me);
		case ASK_SUBSCRIPTION:
			return answer_subscription(me, name);
		case ASK_TASKS:
			return sqlite_mysql_tasks(me, name, id);
		case ASK_FAILURES:
			return answer_failures(me, name, id);
		case ASK_WHY:
			return sqlite_mysql_why(me, name, id);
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
