/*-------------------------------------------------------------------------
 *
 * publish.c
 *	  Insert tasks into a queue.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/publish.h"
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
 * signature may need.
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

/* Bind a value that is not UTF-8 as bytes, or refuse it if its column is meant for text. */
static bool
bind_binary(rs_binding *with, rs_role role, rs_parameter parameter)
{
	rs_value *value = &with->value[parameter];
	const rs_value *column;
	const char *type;

	if (value->kind != RS_TEXT || rs_is_utf8(value->text, value->length))
		return true;
	column = rs_find_column(&with->plan->columns, with->plan->table.column[role]);
	type = column[RS_COLUMN_TYPE].text;
	value->kind = RS_BYTES;
	/* On SQLite, a column need not have a type. */
	if (rs_type_stores_bytes(with->session->driver->dialect, type) || type[0] == '\0' ||
		strcmp(type, "any") == 0)
		return true;
	return rs_raise(with->session, RUSTSTREAM_REFUSED, RS_INVALID_TEXT,
					"Save the file as UTF-8, or use a column of type BLOB for binary data.",
					"the value for column \"%s\" is not UTF-8", column[RS_COLUMN_NAME].text);
}

static bool
bind_due_time(rs_binding *with, const ruststream_task *task)
{
	if (task->run_at == 0)
		return rs_bind_due(with, rs_microseconds(task->delay));
	return rs_bind_now(with) && rs_bind_due(with, rs_microseconds(task->run_at) - with->now);
}

/*
 * Load the task's queue into the binding's plan, and bind the task's values.  This also accepts an
 * earlier version of our tables, so an application works before the upgrade.
 */
static bool
bind_task(rs_binding *with, const ruststream_task *task)
{
	rs_session *session = with->session;
	rs_plan *plan = with->plan;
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
	with->value[RS_PARAM_GROUP] = rs_text(task->group_name);
	with->value[RS_PARAM_PARTITION_KEY] = rs_text(task->partition_key);
	with->value[RS_PARAM_UNIQUE_KEY] = rs_text(task->unique_key);
	with->value[RS_PARAM_HEADERS] = rs_text(task->headers != NULL ? task->headers : "{}");
	with->value[RS_PARAM_PRIORITY] = rs_integer(task->has_priority ? task->priority : 0);
	if (task->payload != NULL)
		with->value[RS_PARAM_PAYLOAD] =
			(rs_value){.kind = plan->payload_is_bytes ? RS_BYTES : RS_TEXT,
					   .text = task->payload,
					   .length = task->payload_length};
	if (!trim_json(session, &with->value[RS_PARAM_PAYLOAD]))
		return false;
	if (!bind_binary(with, RS_ROLE_PAYLOAD, RS_PARAM_PAYLOAD) ||
		!bind_binary(with, RS_ROLE_GROUP, RS_PARAM_GROUP) ||
		!bind_binary(with, RS_ROLE_PARTITION_KEY, RS_PARAM_PARTITION_KEY) ||
		!bind_binary(with, RS_ROLE_UNIQUE_KEY, RS_PARAM_UNIQUE_KEY))
		return false;
	return plan->table.column[RS_ROLE_RETRY_AFTER] == NULL || bind_due_time(with, task);
}

static bool
publish(rs_session *session, rs_plan *plan, const ruststream_task *task, rs_rows *id)
{
	rs_binding with = rs_binding_of(session, plan);

	if (!bind_task(&with, task))
		return false;
	/* Reserve the memory for the id, because the call must not fail after the row is inserted. */
	(void) rs_alloc(id->arena, 1);
	if (!rs_check_memory(session, id->arena))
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

/* ------------------------------------------------------------- many tasks */

typedef struct many_tasks
{
	rs_binding with;
	ruststream_task task;
	rs_payload_source *source;
} many_tasks;

static void
bind_payload(rs_binding *with, const rs_value *payload)
{
	with->value[RS_PARAM_PAYLOAD].text = payload->text;
	with->value[RS_PARAM_PAYLOAD].length = payload->length;
}

/* Return the list of values at the end of MySQL's INSERT.  All parameters are in that list. */
static const char *
find_value_list(const rs_command *insert)
{
	static const char keyword[] = " VALUES ";
	const char *at = insert->text + insert->statement.positions[0];

	while (strncmp(at, keyword, strlen(keyword)) != 0)
		at--;
	return at + strlen(keyword);
}

/* MySQL: insert several rows with one statement, which repeats its list of values. */
static bool
insert_together(rs_binding *with, const rs_value *payloads, int count)
{
	rs_value unused[RS_MAX_PARAMETERS];
	const rs_command *insert = rs_bind(with, RS_OP_PUBLISH, 0, unused);
	rs_arena arena = {0};
	const char *list;
	rs_value *values;
	char *text;
	int width;
	bool done;

	if (insert == NULL)
		return false;
	list = find_value_list(insert);
	width = insert->statement.parameter_count;
	values = rs_alloc(&arena, sizeof(rs_value) * (size_t) (count * width + RS_MAX_PARAMETERS));
	text = rs_alloc(&arena, insert->statement.length + (size_t) count * (strlen(list) + 1));
	done = rs_check_memory(with->session, &arena);
	if (done)
	{
		rs_sql sql = {.text = text,
					  .stays_prepared = true,
					  .uses_session_offset = insert->statement.uses_session_offset};
		char *end = stpcpy(text, insert->text);

		for (int i = 1; i < count; i++)
			end = stpcpy(stpcpy(end, ","), list);
		for (int i = 0; i < count; i++)
		{
			bind_payload(with, &payloads[i]);
			(void) rs_bind(with, RS_OP_PUBLISH, 0, &values[i * width]);
		}
		done = rs_execute_sql(with->session, NULL, sql, values, count * width);
	}
	rs_arena_free(&arena);
	return done;
}

/* Insert the rows of a chunk from number "first" to before "end", each with its own statement. */
static bool
insert_singly(many_tasks *all, const rs_value *payloads, int first, int end)
{
	rs_session *session = all->with.session;

	for (int i = first; i < end; i++)
	{
		bind_payload(&all->with, &payloads[i]);
		if (rs_run(&all->with, RS_OP_PUBLISH, NULL))
			continue;
		all->task.payload = payloads[i].text;
		all->task.payload_length = payloads[i].length;
		rs_name_mysql_limit(session, &all->task);
		all->source->is_blamed = session->error->kind == RS_FAILED;
		all->source->blamed = i;
		return false;
	}
	return true;
}

static bool
insert_chunks(rs_session *session, void *arg)
{
	many_tasks *all = arg;
	bool has_round_trips = session->driver->dialect == RS_DIALECT_MYSQL;
	const rs_value *payloads;
	int count;

	/* Without a strict SQL mode, MySQL refuses a missing value only in an INSERT of one row. */
	for (int first = 1; (count = all->source->next(all->source->arg, &payloads)) > 0; first = 0)
	{
		if (!insert_singly(all, payloads, 0, first))
			return false;
		if (has_round_trips && count > first)
		{
			if (insert_together(&all->with, payloads + first, count - first))
				continue;
			/* An ordinary error undoes only its statement.  Single rows then show the cause. */
			if (session->error->kind != RS_FAILED || !session->driver->check_failure(session) ||
				session->driver->left_open(session) == NULL)
				return false;
		}
		if (!insert_singly(all, payloads, first, count))
			return false;
	}
	return true;
}

ruststream_code
rs_publish_many(ruststream *handle, const ruststream_task *task, rs_payload_source *source)
{
	rs_plan plan = {0};
	many_tasks all = {.task = *task, .source = source};
	bool done = rs_enter(handle, RS_NEEDS_NO_HANDLER);

	assert(task->unique_key == NULL);
	all.task.payload = "";
	all.task.payload_length = 0;
	all.with = rs_binding_of(handle->session, &plan);
	/* The source cannot begin again, so try only once. */
	done = done && bind_task(&all.with, &all.task) &&
		   rs_transact(handle->session, 1, insert_chunks, &all);
	return rs_leave(handle, &plan.arena, done);
}

/* ------------------------------------------------------------------ times */

int64_t
ruststream_parse_time(const char *text)
{
	int64_t time;

	if (!rs_time_parse(text, strlen(text), &time) || time <= 0)
		return 0;
	/* Round up, so that no task runs early. */
	return (time + RS_MILLISECOND - 1) / RS_MILLISECOND;
}
