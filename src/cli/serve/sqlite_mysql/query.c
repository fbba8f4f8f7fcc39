/*-------------------------------------------------------------------------
 *
 * query.c
 *	  Query SQLite, MySQL and MariaDB, and return the rows as JSON.  Write remedies for the shell.
 *
 *-------------------------------------------------------------------------
 */
#include "core/template.h"
#include "cli/serve/sqlite_mysql/query.h"

#include <stdio.h>
#include <string.h>

/* Like the view ruststream_status, ignore workers that have not reported for this long. */
#define WORKER_SILENCE (30 * RS_SECOND)

/* The bytes that a task shows of its headers.  Only other programs write more. */
#define MAX_REASON 2048
#define MAX_DETAIL 20000

/* The plans of a question, whose arenas must be freed. */
typedef struct kept_plan
{
	rs_plan plan;
	struct kept_plan *next;
} kept_plan;

static json_t *
value_json(const rs_value *value)
{
	switch (value->kind)
	{
		case RS_INTEGER:
			return json_integer(value->integer);
		case RS_REAL:
			return json_real(value->real);
		case RS_NULL:
			return json_null();
		default:
			return bytes_json(value->text, value->length);
	}
}

/*
 * Return a row as an object.  The names of its columns are separated by commas.  "raw_id" and
 * "headers" keep their bytes for a further query or the parser, so they must not reach an answer.
 */
json_t *
sqlite_mysql_row(const char *names, const rs_value *columns)
{
	json_t *row = json_object();

	while (*names != '\0')
	{
		char key[32];
		int length = (int) strcspn(names, ",");

		assert(length < (int) sizeof(key));
		(void) snprintf(key, sizeof(key), "%.*s", length, names);
		if (columns->kind != RS_NULL && (is_equal(key, "raw_id") || is_equal(key, "headers")))
			json_object_set_new(row, key, json_stringn_nocheck(columns->text, columns->length));
		else
			json_object_set_new(row, key, value_json(columns));
		columns++;
		names += length + (names[length] != '\0');
	}
	return row;
}

bool
sqlite_mysql_begin(sqlite_mysql *me)
{
	/* A locked table must not block the page.  MySQL raises this timeout to a second. */
	static const char no_wait[] = "SET SESSION lock_wait_timeout = 0";
	ruststream *db = me->db;

	me->arena = (rs_arena){0};
	me->plans = NULL;
	me->results = json_array();
	me->error = NULL;
	/* The connection may have been lost since the last question. */
	if (db->session == NULL || !rs_check_version(db->session))
	{
		if (!rs_connect(db) || !rs_check_version(db->session))
			return false;
	}
	if (!db->driver->now(db->session, &me->now))
		return false;
	if (db->driver->dialect == RS_DIALECT_MYSQL)
		return rs_query(db->session, NULL, no_wait, NULL, 0);
	return true;
}

json_t *
sqlite_mysql_end(sqlite_mysql *me, json_t *answer)
{
	if (me->arena.is_exhausted && me->error == NULL)
		me->error = source_error("out of memory", NULL);
	for (kept_plan *each = me->plans; each != NULL; each = each->next)
		rs_arena_free(&each->plan.arena);
	rs_arena_free(&me->arena);
	json_decref(me->results);
	if (me->error == NULL)
		return answer;
	json_decref(answer);
	return me->error;
}

json_t *
sqlite_mysql_fail(sqlite_mysql *me)
{
	const char *hint = ruststream_hint(me->db);

	if (me->error != NULL)
		return NULL;
	me->error = source_error(ruststream_message(me->db), hint[0] != '\0' ? hint : NULL);
	json_object_set_new(me->error, "not_found",
						json_boolean(ruststream_error(me->db) == RUSTSTREAM_NOT_FOUND));
	return NULL;
}

/* Keep a value until the end of the question.  Return it, or NULL if memory is exhausted. */
static json_t *
keep(sqlite_mysql *me, json_t *value)
{
	if (json_array_append_new(me->results, value) != 0)
		return NULL;
	return value;
}

static json_t *
execute(sqlite_mysql *me, const char *names, rs_sql sql, const rs_value *values, int count)
{
	const char *own[RS_MAX_COLUMNS + 1] = {0};
	rs_rows rows = {.arena = &me->arena, .names = names == NULL ? own : NULL};
	json_t *result;

	if (me->error != NULL || !rs_check_memory(me->db->session, &me->arena) ||
		!rs_execute_sql(me->db->session, &rows, sql, values, count))
		return sqlite_mysql_fail(me);
	result = json_array();
	for (int i = 0; i < rows.count; i++)
	{
		json_t *row = names != NULL ? sqlite_mysql_row(names, rows.row[i]) : json_object();

		for (int column = 0; own[column] != NULL; column++)
			json_object_set_new(row, own[column], value_json(&rows.row[i][column]));
		json_array_append_new(result, row);
	}
	return keep(me, result);
}

json_t *
sqlite_mysql_query(sqlite_mysql *me, const char *names, const char *text, const char *first,
				   const char *second)
{
	const rs_value values[] = {rs_text(first), rs_text(second)};

	return execute(me, names, (rs_sql){.text = text}, values, (first != NULL) + (second != NULL));
}

/* Render a template.  Return NULL if memory is exhausted. */
static const char *
render(sqlite_mysql *me, const rs_plan *plan, const char *template, rs_statement *statement)
{
	const char *const pieces[] = {template, NULL};
	rs_dialect dialect = me->db->driver->dialect;
	char *text;

	*statement = rs_template_render(dialect, &plan->table, pieces, NULL, 0);
	text = rs_alloc(&me->arena, statement->length + 1);
	if (text != NULL)
		(void) rs_template_render(dialect, &plan->table, pieces, text, statement->length + 1);
	return text;
}

const char *
sqlite_mysql_render(sqlite_mysql *me, const rs_plan *plan, const char *template)
{
	rs_statement statement;

	return render(me, plan, template, &statement);
}

json_t *
sqlite_mysql_find(sqlite_mysql *me, const rs_plan *plan, const char *names, const char *template,
				  rs_value id)
{
	rs_time_text now = me->db->driver->format_time(me->now, false);
	const rs_value values[RS_PARAM_COUNT] = {[RS_PARAM_ID] = id,
											 [RS_PARAM_NOW] = rs_text(now.text),
											 [RS_PARAM_GROUP] = rs_text(plan->group),
											 [RS_PARAM_DEAD_GROUP] =
												 rs_text(plan->subscription.dead_letter)};
	rs_value bound[RS_MAX_PARAMETERS];
	rs_statement statement;
	const char *text = render(me, plan, template, &statement);
	rs_sql sql = {.text = text, .uses_session_offset = statement.uses_session_offset};

	for (int i = 0; i < statement.parameter_count; i++)
		bound[i] = values[statement.parameters[i]];
	return execute(me, names, sql, bound, statement.parameter_count);
}

/* Return an empty plan that lasts until the end of the question.  NULL: out of memory. */
static rs_plan *
new_plan(sqlite_mysql *me)
{
	kept_plan *kept = rs_alloc(&me->arena, sizeof(kept_plan));

	if (!rs_check_memory(me->db->session, &me->arena))
		return NULL;
	kept->next = me->plans;
	me->plans = kept;
	return &kept->plan;
}

rs_plan *
sqlite_mysql_queue(sqlite_mysql *me, const char *name)
{
	rs_plan *plan = new_plan(me);

	if (plan == NULL || !rs_load_queue(me->db->session, plan, name))
		return NULL;
	if (!rs_bind_queue(me->db->session, plan))
		return NULL;
	return plan;
}

rs_plan *
sqlite_mysql_subscription(sqlite_mysql *me, const char *name)
{
	rs_plan *plan = new_plan(me);

	if (plan == NULL || !rs_load_subscription(me->db->session, plan, name))
		return NULL;
	if (!rs_bind_subscription(me->db->session, plan))
		return NULL;
	return plan;
}

json_t *
sqlite_mysql_workers(sqlite_mysql *me, const char *queue)
{
	rs_time_text since = me->db->driver->format_time(me->now - WORKER_SILENCE, false);

	return sqlite_mysql_query(
		me, "worker,subscription,state,explanation,id,hex_id",
		"SELECT w.id, w.subscription, w.state, w.explanation, w.task, HEX(w.task)"
		" FROM ruststream_worker AS w JOIN ruststream_subscription AS s"
		" ON s.name = w.subscription WHERE s.queue = ? AND w.seen_at >= ?",
		queue, since.text);
}

/* The detail of an SQL handler's failure is its call stack (rs_note_failed_statement). */
#define IS_STATEMENT "detail LIKE 'statement % of the handler: %'"
#define FAILURES                                                                                   \
	"SELECT 1, at, id, attempt, `sqlstate`, message, hint, worker, duration_ms / 1e3,"             \
	" CASE WHEN " IS_STATEMENT " THEN NULL ELSE detail END,"                                       \
	" CASE WHEN " IS_STATEMENT " THEN detail END"                                                  \
	" FROM ruststream_failure"
#define FAILURE_KEYS "count,at,id,attempt,sqlstate,message,hint,worker,duration,detail,context"

json_t *
sqlite_mysql_failures(sqlite_mysql *me, const char *name, const char *id)
{
	const char *text = FAILURES " WHERE subscription = ? ORDER BY number DESC LIMIT 1000";

	if (id != NULL)
		text = FAILURES " WHERE subscription = ? AND id = ? ORDER BY number DESC LIMIT 50";
	return sqlite_mysql_query(me, FAILURE_KEYS, text, name, id);
}

json_t *
sqlite_mysql_last_failure(sqlite_mysql *me, const char *queue, const char *id)
{
	static const char text[] =
		FAILURES " WHERE subscription IN (SELECT name FROM ruststream_subscription WHERE queue = ?)"
				 " AND id = ? ORDER BY number DESC LIMIT 1";

	return sqlite_mysql_query(me, FAILURE_KEYS, text, queue, id);
}

/* The column has the number of the next attempt, unless a delivery with a row lock has ended the
 * task. */
static json_t *
finished_attempts(const rs_plan *plan, const json_t *task, const json_t *failure)
{
	const char *state = text_of(task, "state");
	bool was_settled =
		is_equal(state, "completed") || is_equal(state, "discarded") || is_equal(state, "dead");
	const char *reason = text_of(task, "reason");
	bool was_replaced = is_equal(state, "discarded") && reason != NULL &&
						strstr(reason, "replaced by task ") == reason;
	long long attempt;

	if (text_of(task, "attempt") == NULL)
		return json_null();
	/* The move to a dead-letter group has reset the column, so only the last failure can tell. */
	if (is_equal(state, "dead") && text_of(task, "ended") == NULL)
		return json_integer(json_integer_value(json_object_get(failure, "attempt")));
	attempt = strtoll(text_of(task, "attempt"), NULL, 10);
	if (was_settled && !was_replaced && rs_table_form(&plan->table) == RS_FORM_ROW_LOCK)
		return json_integer(attempt);
	return json_integer(MAX(attempt, 1) - 1);
}

/* Parse headers, even if they are not UTF-8.  Return NULL if they are NULL or not JSON. */
static json_t *
parse_headers(const char *text)
{
	char *copy = text != NULL ? strdup(text) : NULL;
	json_t *headers;

	if (copy == NULL)
		return NULL;
	rs_make_utf8(copy);
	headers = json_loads(copy, JSON_DECODE_INT_AS_REAL | JSON_ALLOW_NUL, NULL);
	free(copy);
	return headers;
}

/* Return the whole characters of a text that fit into so many bytes.  NULL gives NULL. */
static json_t *
start_of(const char *text, size_t bytes)
{
	size_t length;

	if (text == NULL)
		return NULL;
	length = strnlen(text, bytes);
	while (length > 0 && ((unsigned char) text[length] & 0xC0) == 0x80)
		length--;
	return bytes_json(text, length);
}

void
sqlite_mysql_describe(const rs_plan *plan, json_t *task, const json_t *failure)
{
	json_t *headers = parse_headers(text_of(task, "headers"));
	const char *state = text_of(task, "state");
	const char *reason = text_of(headers, "ruststream-reason");

	/* A task that was reopened by hand still has the reason of its earlier end. */
	if (is_equal(state, "completed"))
		reason = NULL;
	else if (reason == NULL && !is_equal(state, "cancelled"))
		reason = text_of(failure, "message");
	json_object_set_new(task, "reason", start_of(reason, MAX_REASON));
	json_object_set_new(task, "detail",
						start_of(text_of(headers, "ruststream-detail"), MAX_DETAIL));
	json_object_set_new(task, "origin",
						start_of(text_of(headers, "ruststream-origin-group"), MAX_REASON));
	json_object_set_new(task, "attempts", finished_attempts(plan, task, failure));
	/* A row of a dead-letter group has no processed_at. */
	if (text_of(task, "ended") == NULL && is_equal(state, "dead"))
		json_object_set_new(task, "ended",
							json_string(text_of(headers, "ruststream-dead-lettered-at")));
	json_object_del(task, "headers");
	json_decref(headers);
}

static const char *
url_without_password(sqlite_mysql *me)
{
	const char *url = me->url;
	const char *colon = strchr(url + strcspn(url, "/"), ':');
	const char *at;

	if (colon == NULL || me->db->driver->dialect == RS_DIALECT_SQLITE)
		return url;
	at = strrchr(colon, '@');
	if (at == NULL)
		return url;
	url = rs_print(&me->arena, "%.*s%s", (int) (colon - url), url, at);
	return url != NULL ? url : "";
}

const char *
sqlite_mysql_command(sqlite_mysql *me, const char *verb, const char *name, const char *second)
{
	return rs_shell_command(&me->arena, verb, url_without_password(me), name, second);
}
