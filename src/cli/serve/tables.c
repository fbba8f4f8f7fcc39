/*-------------------------------------------------------------------------
 *
 * tables.c
 *	  Answers from SQLite, MySQL and MariaDB, for the commands serve and why.
 *
 * This file calls the client library if it has a suitable function.  Otherwise it uses queries
 * that all three engines understand.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/tables.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* ------------------------------------------------------------------- overview */

/* Return the seconds since a time of the database, or null. */
static json_t *
seconds_since(const tables *me, const char *text)
{
	int64_t time;

	if (text == NULL || !rs_time_parse(text, strlen(text), &time))
		return json_null();
	return json_real((double) (me->now - time) / RS_SECOND);
}

/* The texts that come from rows may not be UTF-8.  They then become null. */
static void
add_status(void *arg, const ruststream_status *row)
{
	json_array_append_new(
		arg,
		json_pack("{s:s, s:s, s:s, s:o?, s:I, s:I, s:o, s:o, s:o, s:o, s:b, s:o?, s:I, s:I, s:o?}",
				  "subscription", row->subscription, "queue", row->queue, "state", row->state,
				  "explanation", json_string(row->explanation), "workers",
				  (json_int_t) row->workers, "workers_wanted", (json_int_t) row->workers_wanted,
				  "ready", count_json(row->ready), "waiting", count_json(row->waiting), "running",
				  count_json(row->running), "dead", count_json(row->dead), "capped", row->capped,
				  "since", json_string(row->oldest), "delivered", (json_int_t) row->delivered,
				  "failed", (json_int_t) row->failed, "last_error", json_string(row->last_error)));
}

#define COUNTERS "subscription,acked,retried,delayed,discarded,dead_lettered,lease_lost,transient"

static json_t *
answer_overview(tables *me)
{
	json_t *rows = json_array();
	const json_t *counters =
		tables_query(me, COUNTERS,
					 "SELECT subscription, acked, retried, `delayed`, discarded, "
					 "dead_lettered, lease_lost, transient FROM ruststream_counter",
					 NULL, NULL);
	json_t *row;
	size_t i;

	if (ruststream_each_status(me->db, NULL, add_status, rows) != RUSTSTREAM_OK)
		(void) tables_fail(me);
	json_array_foreach(rows, i, row)
	{
		json_object_set_new(row, "oldest", seconds_since(me, text_of(row, "since")));
		json_object_update(row,
						   find_member(counters, "subscription", text_of(row, "subscription")));
	}
	return json_pack("{s:s, s:s, s:o}", "database", me->db->url.database, "server",
					 me->db->driver->dialect == RS_DIALECT_SQLITE ? "SQLite" : "MySQL or MariaDB",
					 "subscriptions", rows);
}

/* --------------------------------------------------------------- a subscription */

#define SETTINGS                                                                                   \
	"name,queue,handler,program,group_name,transactional,workers,batch_size,max_attempts,"         \
	"dead_letter,on_error,on_decode_error,decode,backoff,retry_delay,max_retry_delay,lease,"       \
	"timeout,poll_interval,coalescing,schedule,catch_up"

/* Do not show a handler's URL, which may contain a password or a token. */
static const char settings_query[] =
	"SELECT name, queue, handler, CASE WHEN program LIKE 'http://%' OR program LIKE 'https://%' "
	"THEN 'an HTTP URL' ELSE program END, group_name, "
	"COALESCE(transactional, CASE WHEN program IS NULL THEN 'on' ELSE 'off' END), workers, "
	"batch_size, "
	"max_attempts, dead_letter, on_error, on_decode_error, decode, backoff, "
	"retry_delay_ms / 1e3, max_retry_delay_ms / 1e3, lease_ms / 1e3, timeout_ms / 1e3, "
	"poll_interval_ms / 1e3, NULLIF(coalescing, 0), schedule, NULLIF(catch_up, 0) FROM "
	"ruststream_subscription WHERE name = ?";

static const char schedule_query[] =
	"SELECT s.schedule, 'UTC', CASE WHEN NOT s.paused THEN r.due END"
	" FROM ruststream_subscription AS s JOIN ruststream_schedule AS r ON r.id = s.name"
	" WHERE s.name = ? AND s.schedule IS NOT NULL";

static const char failures_query[] =
	"SELECT 0, at, id, `sqlstate`, message, hint FROM ruststream_failure "
	"WHERE subscription = ? ORDER BY number DESC LIMIT 1000";

/*
 * The id is cast to text, because JavaScript rounds large numbers.  The inner LIMIT keeps the query
 * fast on a large table.
 */
#define TASK "id,attempt,payload,headers"
#define TASKS(from)                                                                                \
	"SELECT CAST({id} AS CHAR), [attempt:{attempt}][!attempt:NULL],"                               \
	" [payload:SUBSTR({payload}, 1, 20000)][!payload:NULL], [headers:{headers}][!headers:NULL]"    \
	" FROM (SELECT * FROM " from " LIMIT 10000) AS found ORDER BY {id} DESC LIMIT 50"
#define UNFINISHED "[processed_at: AND {processed_at} IS NULL]"

/* Leases may have no index, so look for them at the front of the queue. */
static const char leased_template[] =
	"SELECT CAST({id} AS CHAR) FROM (SELECT {id}, {locked_until} FROM {table}{index}"
	" WHERE TRUE[group: AND {group} = :group]" UNFINISHED
	" ORDER BY[priority: {priority},][retry_after: {due},] {id} LIMIT 10000) AS front"
	" WHERE {locked_until} > {locked_until:now} LIMIT 50";

/* Return true if two messages differ only in numbers. */
static bool
is_same_error(const char *a, const char *b)
{
	for (;; a++, b++)
	{
		a += strspn(a, "0123456789");
		b += strspn(b, "0123456789");
		if (*a != *b || *a == '\0')
			return *a == *b;
	}
}

/* Group failures by message, and return the newest of each group with the group's count. */
static json_t *
group_failures(const json_t *failures)
{
	json_t *groups = json_array();
	json_t *failure;
	size_t i;

	json_array_foreach(failures, i, failure)
	{
		json_t *count;
		size_t j = 0;

		while (j < json_array_size(groups) &&
			   !is_same_error(text_of(json_array_get(groups, j), "message"),
							  text_of(failure, "message")))
			j++;
		if (j == json_array_size(groups))
			json_array_append(groups, failure);
		count = json_object_get(json_array_get(groups, j), "count");
		json_integer_set(count, json_integer_value(count) + 1);
	}
	return groups;
}

/* Return the tasks that workers have reported (these can be cancelled), and other leased tasks. */
static json_t *
find_running(tables *me, const char *name)
{
	json_t *running = json_array();
	const json_t *rows;
	json_t *row;
	const rs_plan *plan = tables_subscription(me, name);
	size_t i;

	if (plan == NULL)
		return running;
	rows = tables_workers(me, plan->subscription.queue);
	json_array_foreach(rows, i, row)
	{
		json_object_set_new(row, "can_cancel", json_true());
		if (text_of(row, "id") != NULL && is_equal(text_of(row, "subscription"), name))
			json_array_append(running, row);
	}
	if (plan->form != RS_FORM_LEASE)
		return running;
	rows = tables_find(me, plan, "id", leased_template, NULL);
	json_array_foreach(rows, i, row)
	{
		if (find_member(running, "id", text_of(row, "id")) == NULL)
			json_array_append(running, row);
	}
	return running;
}

static json_t *
answer_subscription(tables *me, const char *name)
{
	json_t *settings = first_row(tables_query(me, SETTINGS, settings_query, name, NULL));
	json_t *schedule =
		first_row(tables_query(me, "schedule,time_zone,next_time", schedule_query, name, NULL));
	const json_t *failures =
		tables_query(me, "count,at,id,sqlstate,message,hint", failures_query, name, NULL);

	if (settings == NULL)
		return source_error("there is no such subscription", NULL);
	return json_pack("{s:O, s:[s, s, s, s, s], s:O?, s:o, s:o}", "settings", settings, "times",
					 "retry_delay", "max_retry_delay", "lease", "timeout", "poll_interval",
					 "schedule", schedule, "failures", group_failures(failures), "running",
					 find_running(me, name));
}

static json_t *
answer_dead_letters(tables *me, const char *name)
{
	const rs_plan *plan = tables_subscription(me, name);
	json_t *letters;

	if (plan == NULL)
		return tables_fail(me);
	if (plan->subscription.dead_letter == NULL)
		return json_pack("{s:[]}", "dead_letters");
	if (plan->policy.dead_letter_is_table)
	{
		rs_plan dead = tables_dead_plan(plan);

		letters = tables_find(me, &dead, TASK, TASKS("{dest}"), NULL);
	}
	else
		letters = tables_find(me, plan, TASK,
							  TASKS("{table} WHERE {group} = :dead_group" UNFINISHED), NULL);
	for (size_t i = 0; i < json_array_size(letters); i++)
		tables_add_origin(me, plan->subscription.queue, text_of(json_array_get(letters, i), "id"),
						  json_array_get(letters, i));
	return json_pack("{s:O}", "dead_letters", letters);
}

/* -------------------------------------------------------------------- actions */

static json_t *
result_of(tables *me, ruststream_code code)
{
	if (code != RUSTSTREAM_OK)
		return tables_fail(me);
	return json_object();
}

/* Return an error if the last statement has found no row. */
static json_t *
require_row(const tables *me, const char *message)
{
	if (me->db->session->found == 0)
		return source_error(message, NULL);
	return json_object();
}

/* Ask a worker to cancel its task.  The worker sees the request at its next report. */
static json_t *
cancel(tables *me, const char *name, const char *id)
{
	(void) tables_query(me, "",
						"UPDATE ruststream_worker SET state = 'cancelling'"
						" WHERE subscription = ? AND task = ?",
						name, id);
	return require_row(me, "no worker reports that it runs this task");
}

/*
 * Run a schedule now.  Its next time is computed from run_at, so move run_at back to now.
 * Otherwise this run would replace the next regular run.
 */
static json_t *
run_now(tables *me, const rs_plan *plan)
{
	static const char template[] =
		"UPDATE ruststream_schedule"
		" SET due = :now, run_at = CASE WHEN run_at > :now THEN :now ELSE run_at END"
		" WHERE id = :id AND due > :now"
		" AND id IN (SELECT s.name FROM ruststream_subscription AS s WHERE NOT s.paused)";

	if (plan == NULL)
		return tables_fail(me);
	if (plan->subscription.schedule == NULL)
		return source_error("this subscription has no schedule", NULL);
	me->now -= me->now % RS_SECOND;
	(void) tables_find(me, plan, "", template, plan->subscription.name);
	return require_row(me, "the schedule is paused, or its run is already due");
}

static json_t *
redrive(tables *me, const char *name, const char *id)
{
	int64_t moved;

	if (tables_subscription(me, name) == NULL ||
		ruststream_redrive(me->db, tables_subscription(me, name)->queue.table, id, NULL, &moved) !=
			RUSTSTREAM_OK)
		return tables_fail(me);
	return moved > 0
			   ? json_object()
			   : source_error("no dead letter was moved",
							  "Redrive it on the page of the subscription that it came from.");
}

static json_t *
retry(tables *me, const char *name, const char *id)
{
	const rs_plan *plan = tables_subscription(me, name);

	if (plan == NULL)
		return tables_fail(me);
	if (plan->subscription.schedule != NULL)
		return run_now(me, plan);
	if (plan->table.column[RS_ROLE_RETRY_AFTER] != NULL)
		(void) tables_find(me, plan, "",
						   "UPDATE {table} SET {retry_after} = {retry_after:now}"
						   " WHERE {id} = :id AND {due} > {due:now}",
						   id);
	return json_object();
}

/* ------------------------------------------------------------------- the source */

static json_t *
answer(tables *me, question asked, const char *name, const char *id)
{
	switch (asked)
	{
		case ASK_OVERVIEW:
			return answer_overview(me);
		case ASK_SUBSCRIPTION:
			return answer_subscription(me, name);
		case ASK_DEAD_LETTERS:
			return answer_dead_letters(me, name);
		case ASK_WHY:
			return tables_why(me, name, id);
		case DO_PAUSE:
			return result_of(me, ruststream_pause(me->db, name));
		case DO_RESUME:
			return result_of(me, ruststream_resume(me->db, name));
		case DO_CANCEL:
			return cancel(me, name, id);
		case DO_RETRY:
			return retry(me, name, id);
		case DO_REDRIVE:
			return redrive(me, name, id);
		case DO_RUN:
			return run_now(me, tables_subscription(me, name));
		default:
			return source_error("only PostgreSQL supports this request", NULL);
	}
}

static json_t *
ask(source *base, question asked, const char *name, const char *id)
{
	tables *me = (tables *) base;

	/* After a failover, an action needs a new connection, which tables_begin then opens. */
	if (asked >= DO_PAUSE && me->db->session != NULL)
		(void) rs_require_primary(&me->db->session);
	if (!tables_begin(me))
		return tables_end(me, tables_fail(me));
	return tables_end(me, answer(me, asked, name, id));
}

static void
close_source(source *base)
{
	tables *me = (tables *) base;

	ruststream_close(me->db);
	for (int i = 0; i < 2; i++)
	{
		if (me->files[i] >= 0)
			(void) close(me->files[i]);
	}
	free(me);
}

source *
source_open_tables(const request *asked)
{
	tables *me = malloc(sizeof(tables));

	if (me == NULL)
		return NULL;
	*me = (tables){.base = {ask, close_source}, .url = asked->url, .files = {-1, -1}};
	if (rs_open(asked->url, true, &me->db) == RUSTSTREAM_OK)
		return &me->base;
	(void) show_error(asked, me->db);
	close_source(&me->base);
	return NULL;
}
