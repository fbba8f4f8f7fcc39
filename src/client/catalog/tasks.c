/*-------------------------------------------------------------------------
 *
 * tasks.c
 *	  Insert a row, move dead letters back, and count the rows of each subscription.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#include <jansson.h>

/* Counting stops here. */
#define COUNT_LIMIT 10000

/* ------------------------------------------------------------- publishing */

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

/* Check that the table has a column for each given value. */
static bool
check_roles(rs_session *session, const rs_table *table, const ruststream_task *task)
{
	const bool is_given[RS_ROLE_COUNT] = {
		[RS_ROLE_GROUP] = task->group_name != NULL,
		[RS_ROLE_PRIORITY] = task->has_priority,
		[RS_ROLE_RETRY_AFTER] = task->delay > 0,
		[RS_ROLE_PARTITION_KEY] = task->partition_key != NULL,
		[RS_ROLE_HEADERS] = task->headers != NULL,
		[RS_ROLE_PAYLOAD] = task->payload != NULL,
	};

	for (rs_role role = 0; role < RS_ROLE_COUNT; role++)
	{
		if (is_given[role] && table->column[role] == NULL)
			return rs_refuse(session, "Attach the queue with this column, or omit the value.",
							 "queue \"%s\" has no column for %s", table->name, rs_role_word(role));
	}
	if (table->column[RS_ROLE_GROUP] != NULL && task->group_name == NULL)
		return rs_refuse(session, "Name the group that gets the row.",
						 "queue \"%s\" has groups, but no group is given", table->name);
	return true;
}

static bool
publish(rs_session *session, rs_plan *plan, const ruststream_task *task, rs_rows *id)
{
	rs_binding with = rs_binding_of(session, plan);

	if (task->table == NULL)
		return rs_raise(session, RUSTSTREAM_MISUSE, "", NULL, "the task has no table name");
	if (!rs_load_queue(session, plan, task->table) || !rs_bind_queue(session, plan) ||
		!check_roles(session, &plan->table, task) ||
		(task->headers != NULL && !check_headers(session, task->headers)))
		return false;
	with.value[RS_PARAM_GROUP] = rs_text(task->group_name);
	with.value[RS_PARAM_PARTITION_KEY] = rs_text(task->partition_key);
	with.value[RS_PARAM_HEADERS] = rs_text(task->headers != NULL ? task->headers : "{}");
	if (task->has_priority)
		with.value[RS_PARAM_PRIORITY] = rs_integer(task->priority);
	if (task->payload != NULL)
		with.value[RS_PARAM_PAYLOAD] =
			(rs_value){.kind = plan->payload_is_bytes ? RS_BYTES : RS_TEXT,
					   .text = task->payload,
					   .length = task->payload_length};
	/* Reserve the memory for the id, because the call must not fail after the row is inserted. */
	(void) rs_alloc(id->arena, 1);
	return rs_check_memory(session, id->arena) &&
		   (task->delay <= 0 || rs_bind_until(&with, rs_microseconds(task->delay))) &&
		   rs_run(&with, RS_OP_PUBLISH, id);
}

ruststream_code
ruststream_publish(ruststream *handle, const ruststream_task *task, char *id, size_t size)
{
	rs_plan plan = {0};
	rs_arena arena = {0};
	rs_rows returned = {.arena = &arena};
	bool done =
		rs_enter(handle, RS_NEEDS_TABLES) && publish(handle->session, &plan, task, &returned);

	if (id != NULL)
		(void) snprintf(id, size, "%s",
						done && returned.count > 0 ? rs_text_of_id(&arena, returned.row[0]) : "");
	rs_arena_free(&plan.arena);
	return rs_leave(handle, &arena, done);
}

/* -------------------------------------------------------------- redriving */

/* Do not copy the columns of a delivery's state, so that a row returns as if it were new. */
static void
omit_state_columns(rs_plan *plan)
{
	const char **columns = (const char **) (uintptr_t) plan->destination.columns;
	int count = 0;

	for (int i = 0; i < plan->destination.column_count; i++)
	{
		bool is_state = false;

		for (rs_role role = 0; role < RS_ROLE_COUNT; role++)
			is_state |= rs_role_is_written(role) && plan->table.column[role] != NULL &&
						strcmp(plan->table.column[role], columns[i]) == 0;
		if (!is_state)
			columns[count++] = columns[i];
	}
	plan->destination.column_count = count;
}

typedef struct redriving
{
	rs_plan plan;
	const char *id; /* NULL: all dead letters */
	int64_t moved;
} redriving;

static bool
move_back(rs_session *session, void *arg)
{
	redriving *work = arg;
	const ruststream_subscription *subscription = &work->plan.subscription;
	rs_binding with = rs_binding_of(session, &work->plan);

	if (subscription->dead_letter == NULL)
		return rs_refuse(session, NULL, "subscription \"%s\" has no dead_letter setting",
						 subscription->name);
	omit_state_columns(&work->plan);
	with.value[RS_PARAM_ID] = rs_text(work->id);
	with.value[RS_PARAM_ORIGIN] = rs_text(subscription->queue);
	if (!rs_run(&with,
				work->plan.policy.dead_letter_is_table ? RS_OP_GIVE_BACK_TABLE
													   : RS_OP_GIVE_BACK_GROUP,
				NULL))
		return false;
	work->moved = session->found;
	return true;
}

ruststream_code
ruststream_redrive(ruststream *handle, const char *subscription, const char *id, int64_t *moved)
{
	redriving work = {.id = id};
	bool done = rs_enter(handle, RS_NEEDS_ALL) &&
				rs_load_subscription(handle->session, &work.plan, subscription) &&
				rs_bind_subscription(handle->session, &work.plan) &&
				rs_transact(handle->session, RS_TRIES, move_back, &work);

	if (done && moved != NULL)
		*moved = work.moved;
	return rs_leave(handle, &work.plan.arena, done);
}

/* --------------------------------------------------------------- counting */

static bool
count_rows(rs_session *session, rs_plan *plan, ruststream_status *status)
{
	rs_rows depth = {.arena = &plan->arena};
	rs_binding with = rs_binding_of(session, plan);

	with.value[RS_PARAM_LIMIT] = rs_integer(COUNT_LIMIT);
	if (!rs_run(&with, RS_OP_DEPTH, &depth))
		return false;
	status->ready = depth.row[0][0].integer;
	status->waiting = depth.row[0][1].integer;
	status->oldest = depth.row[0][2].text;
	status->running = plan->form == RS_FORM_LEASE ? depth.row[0][3].integer : -1;
	status->capped = status->ready + status->waiting + depth.row[0][3].integer >= COUNT_LIMIT;
	if (plan->subscription.dead_letter == NULL)
		return true;
	if (!rs_run(&with,
				plan->policy.dead_letter_is_table ? RS_OP_DEPTH_DEAD_TABLE : RS_OP_DEPTH_DEAD_GROUP,
				NULL))
		return false;
	status->dead = session->number;
	status->capped |= status->dead >= COUNT_LIMIT;
	return true;
}

/* Report one subscription.  If it is broken, this becomes its state, not an error of the call. */
static bool
report_status(rs_session *session, const rs_value *row, ruststream_status_callback callback,
			  void *arg)
{
	ruststream_status status = {.subscription = row[0].text,
								.queue = row[1].text,
								.state = row[2].text,
								.workers = row[3].integer,
								.workers_wanted = row[4].integer,
								.delivered = row[5].integer,
								.failed = row[6].integer,
								.last_error = row[7].text,
								.last_error_at = row[8].text,
								.running = -1,
								.dead = -1};
	rs_plan plan = {0};
	bool done;

	if (!rs_load_subscription(session, &plan, status.subscription) ||
		!rs_bind_subscription(session, &plan) || !count_rows(session, &plan, &status))
		status.state = rs_print(&plan.arena, "broken: %s", session->error->message);
	done = rs_check_memory(session, &plan.arena);
	if (done)
		callback(arg, &status);
	rs_arena_free(&plan.arena);
	return done;
}

ruststream_code
ruststream_look(ruststream *handle, const char *name, ruststream_status_callback callback,
				void *arg)
{
	static const char query[] =
		"SELECT subscription, queue, state, workers, workers_wanted, delivered, failed, last_error,"
		" last_error_at FROM ruststream_status WHERE ? IS NULL OR subscription = ? ORDER BY 1";
	rs_arena arena = {0};
	rs_rows rows = {.arena = &arena};
	bool done = rs_enter(handle, RS_NEEDS_ALL) &&
				rs_query(handle->session, &rows, query, RS_VALUES(rs_text(name), rs_text(name))) &&
				(name == NULL || rs_check_found(handle->session, "subscription", name));

	for (int i = 0; done && i < rows.count; i++)
		done = report_status(handle->session, rows.row[i], callback, arg);
	return rs_leave(handle, &arena, done);
}
