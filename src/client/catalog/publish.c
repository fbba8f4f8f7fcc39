/*-------------------------------------------------------------------------
 *
 * publish.c
 *	  Insert a task into a queue.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"
#include "client/catalog/check_size.h"

#include <jansson.h>

/* Check that headers are a JSON object of strings. */
static bool
check_headers(rs_session *session, const char *headers)
{
	json_error_t problem;
	json_t *parsed = json_loads(headers, JSON_REJECT_DUPLICATES, &problem);
	const char *name;
	json_t *value;
	bool all_strings = json_is_object(parsed);

	json_object_foreach(parsed, name, value) all_strings = all_strings && json_is_string(value);
	json_decref(parsed);
	if (all_strings)
		return true;
	return rs_refuse(session, "Headers must be a JSON object of strings.",
					 "the headers are invalid: %.200s",
					 parsed == NULL ? problem.text : "not every value is a string");
}

/* Return true if the INSERT can leave out a column for which the caller has given no value. */
static bool
can_omit(const rs_value *column, rs_role role)
{
	if (column[RS_COLUMN_DEFAULT].kind != RS_NULL || column[RS_COLUMN_IS_GENERATED].integer != 0)
		return true;
	return column[RS_COLUMN_IS_NULLABLE].integer != 0 && role != RS_ROLE_GROUP &&
		   role != RS_ROLE_HEADERS;
}

/*
 * Check that the table has a column for each given value.  Remove the roles of omitted values from
 * the plan, so that their columns get their defaults.
 */
static bool
choose_columns(rs_session *session, rs_plan *plan, const ruststream_task *task)
{
	rs_table *table = &plan->table;
	const bool is_given[RS_ROLE_COUNT] = {
		[RS_ROLE_GROUP] = task->group_name != NULL,
		[RS_ROLE_PRIORITY] = task->has_priority,
		[RS_ROLE_RETRY_AFTER] = task->delay > 0 || task->run_at != 0,
		[RS_ROLE_UNIQUE_KEY] = task->unique_key != NULL,
		[RS_ROLE_PARTITION_KEY] = task->partition_key != NULL,
		[RS_ROLE_HEADERS] = task->headers != NULL,
		[RS_ROLE_PAYLOAD] = task->payload != NULL,
	};

	for (rs_role role = 0; role < RS_ROLE_COUNT; role++)
	{
		const rs_value *column = rs_find_column(&plan->columns, table->column[role]);

		if (is_given[role] && column == NULL)
			return rs_refuse(session, "Attach the queue with this column, or omit the value.",
							 "queue \"%s\" has no column for %s", table->name, rs_role_word(role));
		if (!is_given[role] && role != RS_ROLE_ID && column != NULL && can_omit(column, role))
			table->column[role] = NULL;
	}
	if (table->column[RS_ROLE_GROUP] != NULL && task->group_name == NULL)
		return rs_refuse(session, "Name the group that gets the row.",
						 "queue \"%s\" has groups, but no group is given", table->name);
	return true;
}

static bool
refuse_duplicate(const rs_binding *with)
{
	return rs_raise(with->session, RUSTSTREAM_DUPLICATE, "", NULL,
					"queue \"%s\" already has a task with the unique key \"%.200s\"",
					with->plan->table.name, with->value[RS_PARAM_UNIQUE_KEY].text);
}

/*
 * Insert a row unless its unique key is taken.  Look first, because the INSERT could wait for a
 * worker's lock.  If another publisher is faster, the INSERT does nothing on SQLite.  On MySQL it
 * fails, which undoes only the statement.  Look again then, because other constraints fail alike.
 */
static bool
insert_once(rs_binding *with, rs_rows *id)
{
	rs_session *session = with->session;

	if (!rs_run_one(with, RS_OP_FIND_UNIQUE_KEY, 0, NULL))
		return false;
	if (session->found > 0)
		return refuse_duplicate(with);
	if (rs_run(with, RS_OP_PUBLISH, id))
		return session->found > 0 || refuse_duplicate(with);
	if (session->driver->dialect == RS_DIALECT_MYSQL &&
		strcmp(session->error->state, "23000") == 0 &&
		rs_run_one(with, RS_OP_FIND_UNIQUE_KEY, 1, NULL) && session->found > 0)
		return refuse_duplicate(with);
	return false;
}

/* Return true if a text in UTF-16 begins like an object or an array of JSON. */
static bool
begins_like_json(const char *text, size_t length)
{
	for (size_t i = 0; i < length; i++)
	{
		if (text[i] != '\0' && strchr("\xFF\xFE" RS_SPACES, text[i]) == NULL)
			return text[i] == '{' || text[i] == '[';
	}
	return false;
}

/*
 * Trim JSON with a byte order mark for a column of text, because parsers refuse that mark.  In any
 * other payload, each byte is data.  That includes the newline after JSON, which a program or a
 * signature may need, and binary data, which SQLite accepts as text.
 */
static bool
trim_json(rs_session *session, rs_value *payload)
{
	const char *text = payload->text;
	size_t length = payload->length;
	size_t ignored;

	if (payload->kind != RS_TEXT)
		return true;
	if (!rs_trim(&text, &length, "the payload", session->error))
		return !begins_like_json(text, length);
	/* Of the bytes that rs_trim skips, only the mark begins with this one. */
	if (text > payload->text && payload->text[0] == '\xEF' && rs_is_json(text, length, &ignored))
	{
		payload->text = text;
		payload->length = length;
	}
	return true;
}

static bool
bind_due_time(rs_binding *with, const ruststream_task *task)
{
	if (task->run_at == 0)
		return rs_bind_due(with, rs_microseconds(task->delay));
	return rs_bind_now(with) && rs_bind_due(with, rs_microseconds(task->run_at) - with->now);
}

/* This also accepts an earlier version of our tables, so an application works before the upgrade.
 */
static bool
publish(rs_session *session, rs_plan *plan, const ruststream_task *task, rs_rows *id)
{
	rs_binding with = rs_binding_of(session, plan);
	int version = 0;

	if (!rs_check_installed(session, &version))
		return false;
	if (task->table == NULL)
		return rs_raise(session, RUSTSTREAM_MISUSE, "", NULL, "the task has no table name");
	if (task->delay != 0 && task->run_at != 0)
		return rs_raise(session, RUSTSTREAM_MISUSE, "", "Omit one of them.",
						"delay and run_at cannot be combined");
	if (!rs_check_task_size(session, task))
		return false;
	if (!rs_load_queue_of_version(session, plan, task->table, version) ||
		!rs_bind_queue(session, plan))
		return false;
	if (!choose_columns(session, plan, task))
		return false;
	if (task->headers != NULL && !check_headers(session, task->headers))
		return false;
	with.value[RS_PARAM_GROUP] = rs_text(task->group_name);
	with.value[RS_PARAM_PARTITION_KEY] = rs_text(task->partition_key);
	with.value[RS_PARAM_UNIQUE_KEY] = rs_text(task->unique_key);
	with.value[RS_PARAM_HEADERS] = rs_text(task->headers != NULL ? task->headers : "{}");
	with.value[RS_PARAM_PRIORITY] = rs_integer(task->has_priority ? task->priority : 0);
	if (task->payload != NULL)
		with.value[RS_PARAM_PAYLOAD] =
			(rs_value){.kind = plan->payload_is_bytes ? RS_BYTES : RS_TEXT,
					   .text = task->payload,
					   .length = task->payload_length};
	if (!trim_json(session, &with.value[RS_PARAM_PAYLOAD]))
		return false;
	/* Reserve the memory for the id, because the call must not fail after the row is inserted. */
	(void) rs_alloc(id->arena, 1);
	if (!rs_check_memory(session, id->arena))
		return false;
	if (plan->table.column[RS_ROLE_RETRY_AFTER] != NULL && !bind_due_time(&with, task))
		return false;
	if (task->unique_key != NULL ? insert_once(&with, id) : rs_run(&with, RS_OP_PUBLISH, id))
		return true;
	rs_name_mysql_limit(session, task);
	return false;
}

ruststream_code
ruststream_publish(ruststream *handle, const ruststream_task *task, char *id, size_t size)
{
	rs_plan plan = {0};
	rs_arena arena = {0};
	rs_rows returned = {.arena = &arena};
	const char *text = "";
	bool done = rs_enter(handle, 0) && publish(handle->session, &plan, task, &returned);

	if (done && returned.count > 0)
		text = rs_text_of_id(&arena, returned.row[0]);
	if (id != NULL)
		(void) snprintf(id, size, "%s", text);
	rs_arena_free(&plan.arena);
	return rs_leave(handle, &arena, done);
}

int64_t
ruststream_parse_time(const char *text)
{
	int64_t time;

	if (!rs_time_parse(text, strlen(text), &time) || time <= 0)
		return 0;
	/* Round up, so that no task runs early. */
	return (time + RS_MILLISECOND - 1) / RS_MILLISECOND;
}
