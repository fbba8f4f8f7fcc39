/*-------------------------------------------------------------------------
 *
 * tables.c
 *	  Answers from SQLite, MySQL and MariaDB, for "ruststream serve" and "ruststream top".
 *
 * The library reads and changes its tables.  What a page needs beyond that is asked by the queries
 * below, which all these engines understand.  Nothing there can cancel a handler, because it runs
 * in a worker that may be on another machine.
 *
 *-------------------------------------------------------------------------
 */
#include "client/client.h"
#include "serve/serve.h"
#include "core/template.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

typedef struct tables
{
	source base;
	ruststream *db;
} tables;

/* ---------------------------------------------------------------- rows as JSON */

static json_t *
value_json(const rs_value *value)
{
	json_t *text;

	switch (value->kind)
	{
		case RS_INTEGER:
			return json_integer(value->integer);
		case RS_REAL:
			return json_real(value->real);
		case RS_NULL:
			return json_null();
		default:
			text = json_stringn(value->text, value->length);
			return text != NULL ? text : json_sprintf("(%zu bytes)", value->length);
	}
}

/* Return a row as an object.  The names of its columns are separated by commas. */
static json_t *
row_json(const char *names, const rs_value *columns)
{
	json_t *row = json_object();

	while (*names != '\0')
	{
		char key[32];
		int length = (int) strcspn(names, ",");

		(void) snprintf(key, sizeof(key), "%.*s", length, names);
		json_object_set_new(row, key, value_json(columns++));
		names += length + (names[length] != '\0');
	}
	return row;
}

/* Execute a query whose columns have these names.  Return its rows, or NULL if it has failed. */
static json_t *
query(const tables *me, const char *names, const char *text, const rs_value *values, int count)
{
	rs_arena arena = {0};
	rs_rows rows = {.arena = &arena};
	json_t *result = rs_query(me->db->session, &rows, text, values, count) ? json_array() : NULL;

	for (int i = 0; result != NULL && i < rows.count; i++)
		json_array_append_new(result, row_json(names, rows.row[i]));
	rs_arena_free(&arena);
	return result;
}

static json_t *
error_answer(const tables *me)
{
	const char *hint = ruststream_hint(me->db);

	return source_error(ruststream_message(me->db), hint[0] != '\0' ? hint : NULL);
}

/* ------------------------------------------------------------------- overview */

/* Return the seconds since a time of the database, or null. */
static json_t *
seconds_since(const tables *me, const char *text)
{
	rs_session *session = me->db->session;
	int64_t time;
	int64_t now;

	if (text == NULL || !rs_time_parse(text, strlen(text), &time) ||
		!session->driver->now(session, &now))
		return json_null();
	return json_real((double) (now - time) / 1000000);
}

static json_t *
count_json(int64_t count)
{
	return count >= 0 ? json_integer(count) : json_null();
}

static void
add_status(void *arg, const ruststream_status *row)
{
	json_array_append_new(
		arg, json_pack("{s:s, s:s, s:s, s:I, s:I, s:I, s:I, s:o, s:o, s:b, s:s?, s:I, s:I, s:s?}",
					   "subscription", row->subscription, "queue", row->queue, "state", row->state,
					   "workers", (json_int_t) row->workers, "workers_wanted",
					   (json_int_t) row->workers_wanted, "ready", (json_int_t) row->ready,
					   "waiting", (json_int_t) row->waiting, "in_work", count_json(row->in_work),
					   "dead", count_json(row->dead), "capped", row->capped, "since", row->oldest,
					   "delivered", (json_int_t) row->delivered, "failed", (json_int_t) row->failed,
					   "last_error", row->last_error));
}

#define COUNTERS "subscription,acked,retried,delayed,discarded,dead_lettered,lease_lost,transient"

static json_t *
answer_overview(tables *me)
{
	json_t *rows = json_array();
	json_t *counters;
	json_t *row;
	json_t *counter;
	size_t i;
	size_t j;

	if (ruststream_look(me->db, NULL, add_status, rows) != RUSTSTREAM_OK)
	{
		json_decref(rows);
		return error_answer(me);
	}
	counters = query(me, COUNTERS,
					 "SELECT subscription, acked, retried, `delayed`, discarded, "
					 "dead_lettered, lease_lost, transient FROM ruststream_counter",
					 NULL, 0);
	json_array_foreach(rows, i, row)
	{
		const char *name = json_string_value(json_object_get(row, "subscription"));

		json_object_set_new(row, "oldest",
							seconds_since(me, json_string_value(json_object_get(row, "since"))));
		json_array_foreach(counters, j, counter)
		{
			if (strcmp(json_string_value(json_object_get(counter, "subscription")), name) == 0)
				json_object_update(row, counter);
		}
	}
	json_decref(counters);
	return json_pack("{s:s, s:s, s:o}", "database", me->db->url.database, "server",
					 rs_dialect_word(me->db->url.dialect), "subscriptions", rows);
}

/* --------------------------------------------------------------- a subscription */

#define SETTINGS                                                                                   \
	"name,queue,handler,program,group_name,transactional,workers,batch_size,max_attempts,"         \
	"dead_letter,on_error,on_decode_error,decode,backoff,retry_delay,max_retry_delay,lease,"       \
	"timeout,poll_interval,coalesce,schedule,catch_up"

static const char settings_query[] =
	"SELECT name, queue, handler, program, group_name, transactional, workers, batch_size, "
	"max_attempts, dead_letter, on_error, on_decode_error, decode, backoff, "
	"retry_delay_ms / 1e3, max_retry_delay_ms / 1e3, lease_ms / 1e3, timeout_ms / 1e3, "
	"poll_interval_ms / 1e3, NULLIF(`coalesce`, 0), schedule, NULLIF(catch_up, 0) FROM "
	"ruststream_subscription WHERE name = ?";

static const char failures_query[] =
	"SELECT COUNT(*), MAX(at), MAX(id), `sqlstate`, message, MAX(hint) FROM ruststream_failure "
	"WHERE subscription = ? GROUP BY `sqlstate`, message ORDER BY MAX(number) DESC";

/* The tasks that are leased now, and the dead letters.  Inner limits bound the time. */
#define TASK_COLUMNS                                                                               \
	"{id}, [attempt:{attempt}][!attempt:NULL], [payload:{payload}][!payload:NULL], "               \
	"[headers:{headers}][!headers:NULL]"
#define OF_QUEUE(condition)                                                                        \
	"SELECT " TASK_COLUMNS " FROM (SELECT * FROM {table} WHERE " condition                         \
	"[processed_at: AND {processed_at} IS NULL] LIMIT 10000) AS found ORDER BY {id} DESC LIMIT 50"

static const char *const running_template[] = {
	OF_QUEUE("{locked_until} > :now[group: AND {group} = :group]"), NULL};
static const char *const dead_group_template[] = {OF_QUEUE("{group} = :dead_group"), NULL};
static const char *const dead_table_template[] = {
	"SELECT " TASK_COLUMNS " FROM {dest} ORDER BY {id} DESC LIMIT 50", NULL};

/*
 * Execute a template about the tasks of a subscription.  Returns its rows.  A table of dead letters
 * may lack columns of the queue.
 */
static json_t *
find_tasks(const tables *me, rs_plan *plan, const char *const *template)
{
	rs_table table = plan->table;
	char text[4096];
	rs_binding with = rs_binding_of(me->db->session, plan);
	rs_value bound[RS_MAX_PARAMETERS];
	rs_statement statement;

	for (int role = 0; role < RS_ROLE_COUNT && template == dead_table_template; role++)
	{
		bool is_there = false;

		for (int i = 0; i < plan->destination.column_count && table.column[role] != NULL; i++)
			is_there |= strcmp(plan->destination.columns[i], table.column[role]) == 0;
		if (!is_there)
			table.column[role] = NULL;
	}
	statement = rs_template_render(me->db->url.dialect, &table, &plan->destination, template, text,
								   sizeof(text));
	if (statement.length >= sizeof(text) || !rs_bind_now(&with))
		return NULL;
	for (int i = 0; i < statement.parameter_count; i++)
		bound[i] = with.value[statement.parameters[i]];
	return query(me, "id,attempt,payload,headers", text, bound, statement.parameter_count);
}

/* Load a subscription with its table.  Return false if it cannot work; the handle has the error. */
static bool
bind(tables *me, const char *name, rs_plan *plan)
{
	return name != NULL && rs_load_subscription(me->db->session, plan, name) &&
		   rs_bind_subscription(me->db->session, plan);
}

static json_t *
answer_subscription(tables *me, const char *name)
{
	rs_plan plan = {0};
	rs_value value = rs_text(name);
	json_t *settings = query(me, SETTINGS, settings_query, &value, 1);
	json_t *failures = query(me, "count,at,id,sqlstate,message,hint", failures_query, &value, 1);
	json_t *running = NULL;
	json_t *answer;

	if (json_array_size(settings) == 0)
		answer = source_error("there is no such subscription", NULL);
	else
	{
		if (bind(me, name, &plan) && plan.table.column[RS_ROLE_LOCKED_UNTIL] != NULL)
			running = find_tasks(me, &plan, running_template);
		answer = json_pack("{s:O, s:O?, s:o}", "settings", json_array_get(settings, 0), "failures",
						   failures, "running", running != NULL ? running : json_array());
	}
	json_decref(settings);
	json_decref(failures);
	rs_arena_free(&plan.arena);
	return answer;
}

/* Add what a dead letter's headers say about it. */
static void
add_origin(json_t *letter)
{
	json_t *headers = json_loads(json_string_value(json_object_get(letter, "headers")), 0, NULL);

	json_object_set(letter, "reason", json_object_get(headers, "ruststream-reason"));
	json_object_set(letter, "sqlstate", json_object_get(headers, "ruststream-sqlstate"));
	json_object_set(letter, "at", json_object_get(headers, "ruststream-dead-lettered-at"));
	json_object_set_new(letter, "headers", headers != NULL ? headers : json_null());
}

static json_t *
answer_dead_letters(tables *me, const char *name)
{
	rs_plan plan = {0};
	json_t *letters = NULL;
	json_t *letter;
	size_t i;

	if (bind(me, name, &plan))
		letters = plan.subscription.dead_letter == NULL
					  ? json_array()
					  : find_tasks(me, &plan,
								   plan.policy.dead_letter_is_table ? dead_table_template
																	: dead_group_template);
	json_array_foreach(letters, i, letter) add_origin(letter);
	rs_arena_free(&plan.arena);
	return letters != NULL ? json_pack("{s:o}", "dead_letters", letters) : error_answer(me);
}

/* ------------------------------------------------------------------- the source */

static json_t *
ask(source *base, const char *question, bool is_action, const char *name, const char *id)
{
	tables *me = (tables *) base;
	ruststream_code code;

	if (!rs_enter(me->db, 0))
		return error_answer(me);
	if (!is_action)
		return strcmp(question, "overview") == 0       ? answer_overview(me)
			   : strcmp(question, "subscription") == 0 ? answer_subscription(me, name)
			   : strcmp(question, "dead_letters") == 0 ? answer_dead_letters(me, name)
													   : NULL;
	if (strcmp(question, "pause") == 0)
		code = ruststream_pause(me->db, name);
	else if (strcmp(question, "resume") == 0)
		code = ruststream_resume(me->db, name);
	else if (strcmp(question, "retry") == 0)
		code = ruststream_redrive(me->db, name, id, NULL);
	else
		return NULL;
	return code == RUSTSTREAM_OK ? json_object() : error_answer(me);
}

static void
close_source(source *base)
{
	ruststream_close(((tables *) base)->db);
	free(base);
}

source *
source_open_tables(const request *asked)
{
	tables *me = calloc(1, sizeof(tables));

	if (me == NULL)
		return NULL;
	me->base.ask = ask;
	me->base.close = close_source;
	if (ruststream_open(asked->url, &me->db) == RUSTSTREAM_OK)
		return &me->base;
	(void) show_error(asked, me->db);
	close_source(&me->base);
	return NULL;
}
