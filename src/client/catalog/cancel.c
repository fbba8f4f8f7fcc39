/*-------------------------------------------------------------------------
 *
 * cancel.c
 *	  End a task that waits, runs or is dead.
 *
 * The row alone decides a race with a delivery.  Cancel locks the row, and ends it if it is still a
 * task.  A handler's writes commit only together with a settlement that has found the row unended
 * (check_empty_settlement in delivery/settle.c).  So at most one of them succeeds.
 *
 * The interrupt only saves time.  A worker's watch checks each second whether its row is cancelled,
 * or whether a session holds RS_CANCEL_LOCK for it, and then rolls back.  That session is already
 * in the queue of the row's lock, so no claim can overtake it.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

#include <jansson.h>
#include <poll.h>

/* The columns of a locked row. */
enum
{
	TASK_ID,
	TASK_IS_LEASED,
	TASK_GROUP /* NULL if the queue has no groups */
};

/* Selects the workers that have listed one of the tasks :ids of the queue :key. */
#define RUNS_TASK                                                                                  \
	" WHERE task IN (:ids) AND subscription IN"                                                    \
	" (SELECT name FROM ruststream_subscription WHERE queue = :key AND batch_size IS NULL)"

typedef struct cancelling
{
	rs_plan plan;
	rs_value id;
	const char *id_text; /* as workers write it */
	char reason[1024];
	int64_t cancelled;
} cancelling;

/*
 * Interrupt handlers whose rows cannot show the request.  Workers list their tasks after a second.
 * Spare batches, because their other rows would lose an attempt.
 *
 * Afterwards, session->found is the number of such handlers.  The UPDATE cannot tell, because MySQL
 * does not count a worker that was already asked.
 */
bool
rs_interrupt_tasks(rs_binding *with, rs_ids ids)
{
	rs_arena *arena = &with->plan->arena;
	rs_ids texts = {rs_alloc(arena, sizeof(rs_value) * (size_t) ids.count), ids.count};

	for (int i = 0; texts.id != NULL && i < ids.count; i++)
		texts.id[i] = rs_text(rs_text_of_id(arena, &ids.id[i]));
	with->value[RS_PARAM_KEY] = rs_text(with->plan->table.name);
	return rs_check_memory(with->session, arena) &&
		   rs_run_template(with, "UPDATE ruststream_worker SET state = 'cancelling'" RUNS_TASK,
						   texts, NULL) &&
		   rs_run_template(with, "SELECT 1 FROM ruststream_worker" RUNS_TASK, texts, NULL);
}

/* End the locked rows.  A null removes the header with which a dead task has ended. */
static bool
write_end(rs_binding *with, rs_ids ids, char *reason)
{
	do
	{
		json_t *headers =
			json_pack("{ss?, sn, sn}", "ruststream-reason", reason[0] != '\0' ? reason : NULL,
					  "ruststream-sqlstate", "ruststream-detail");

		if (!rs_bind_headers(with, &with->plan->arena, headers))
			return false;
		if (rs_run_in_parts(with, RS_OP_CANCEL, 1, ids, NULL))
			return true;
	} while (rs_simplify_reason(with->session, reason));
	return false;
}

/*
 * MySQL's tokens are whole seconds, so two claims within one second write the same token.  Keep a
 * leased row locked until the next second, or its delivery could settle a new task with its id.
 */
static bool
wait_for_new_tokens(rs_session *session, const rs_rows *tasks)
{
	bool is_leased = false;
	int64_t now;
	int64_t end;

	for (int i = 0; i < tasks->count; i++)
		is_leased |= tasks->row[i][TASK_IS_LEASED].integer != 0;
	if (session->driver->dialect != RS_DIALECT_MYSQL || !is_leased)
		return true;
	if (!session->driver->now(session, &now))
		return false;
	end = rs_monotonic() + RS_SECOND - now % RS_SECOND;
	/* A signal can end a sleep early. */
	while ((now = rs_monotonic()) <= end)
		(void) poll(NULL, 0, (int) ((end - now) / RS_MILLISECOND) + 1);
	return true;
}

/*
 * Clear the score of each subscription of a cancelled task's group that has no unfinished task
 * left.  No completion could lower that score, so the subscription would stay "failing".
 */
static bool
clear_scores(rs_session *session, rs_plan *plan, rs_value group)
{
	static const char with_score[] =
		"SELECT name, COALESCE(group_name, name) FROM ruststream_subscription"
		" JOIN ruststream_counter ON subscription = name WHERE queue = ?"
		" AND (score > 0 OR counts_all <> 0)"
		" AND (? = 0 OR COALESCE(group_name, name) = ? OR dead_letter = ?)";
	const char *unfinished = rs_render(session->driver->dialect, plan,
									   "SELECT 1 FROM {table} WHERE 1 = 1[group: AND {group} = ?]"
									   "[processed_at: AND {processed_at} IS NULL] LIMIT 1");
	bool has_groups = plan->queue.group_column != NULL;
	rs_rows found = {.arena = &plan->arena};

	if (!rs_check_memory(session, &plan->arena) ||
		!rs_query(session, &found, with_score,
				  RS_VALUES(rs_text(plan->table.name), rs_integer(has_groups), group, group)))
		return false;
	for (int i = 0; i < found.count; i++)
	{
		rs_value own_group = rs_text(found.row[i][1].text);
		rs_health cleared = {0};

		if (!rs_query(session, NULL, unfinished, &own_group, has_groups ? 1 : 0))
			return false;
		if (session->found > 0)
			continue;
		if (!session->driver->now(session, &cleared.progress_at) ||
			!rs_write_health(session, found.row[i][0].text, cleared))
			return false;
	}
	return true;
}

/* Call clear_scores once for each group of the cancelled tasks. */
static bool
clear_scores_of_groups(rs_session *session, rs_plan *plan, const rs_rows *tasks)
{
	for (int i = 0; i < tasks->count; i++)
	{
		const rs_value *group = &tasks->row[i][TASK_GROUP];
		int first = 0;

		while (first < i && !rs_value_equal(&tasks->row[first][TASK_GROUP], group))
			first++;
		if (first == i && !clear_scores(session, plan, rs_text(group->text)))
			return false;
	}
	return true;
}

/*
 * Lock those of the rows that are tasks, and end them, in the open transaction.  The caller has
 * called rs_check_cancel.  The reason becomes simpler if the headers cannot store it.
 */
bool
rs_cancel_tasks(rs_binding *with, rs_ids ids, char *reason, int64_t *cancelled)
{
	rs_session *session = with->session;
	rs_plan *plan = with->plan;
	rs_rows tasks = {.arena = &plan->arena};
	rs_rows kept = {.arena = &plan->arena};

	if (!rs_run_in_parts(with, RS_OP_CANCEL, 0, ids, &tasks))
		return false;
	*cancelled = tasks.count;
	if (tasks.count == 0)
		return true;
	if (!rs_check_cascade(session, plan))
		return false;
	ids = rs_ids_of(&tasks);
	if (!rs_check_memory(session, &plan->arena) || !wait_for_new_tokens(session, &tasks) ||
		!write_end(with, ids, reason) || !rs_run_in_parts(with, RS_OP_CANCEL, 0, ids, &kept))
		return false;
	if (kept.count > 0)
		return rs_raise(session, RUSTSTREAM_DATABASE, "55000",
						"Change the trigger of the queue that keeps the row.",
						"the cancellation of row %s was undone",
						rs_text_of_id(&plan->arena, &kept.row[0][TASK_ID]));
	if (!clear_scores_of_groups(session, plan, &tasks))
		return false;
	/* With row locks, no handler runs any more. */
	if (rs_table_keeps_ended(&plan->table) || plan->form == RS_FORM_ROW_LOCK)
		return true;
	return rs_interrupt_tasks(with, ids);
}

static bool
end_task(rs_session *session, void *arg)
{
	cancelling *work = arg;
	rs_binding with = rs_binding_of(session, &work->plan);

	return rs_cancel_tasks(&with, (rs_ids){&work->id, 1}, work->reason, &work->cancelled);
}

/* Call end_task, and meanwhile ask a worker that has locked the row to release it. */
static bool
announce_and_end(rs_session *session, cancelling *work)
{
	const rs_driver *driver = session->driver;
	const char *key =
		rs_print(&work->plan.arena, RS_CANCEL_LOCK, work->plan.table.name, work->id_text);
	bool has_key = false;
	bool done;

	if (!rs_check_memory(session, &work->plan.arena))
		return false;
	/* If the key is taken, another session makes the same request. */
	if (driver->dialect == RS_DIALECT_MYSQL && !driver->lock_key(session, key, &has_key))
		return false;
	if (session->forbids_commit || driver->left_open(session) != NULL)
		done = end_task(session, work);
	else
	{
		done = rs_transact(session, RS_TRIES, end_task, work);
		if (done)
			(void) rs_sweep_marks(session, work->plan.table.name, work->id_text);
	}
	if (has_key)
		driver->unlock_key(session, key);
	return done;
}

/* Return the reason why the rows of a queue cannot be cancelled, or NULL. */
const char *
rs_why_only_interrupt(const rs_plan *plan)
{
	if (strcmp(plan->table.name, rs_schedule_queue.table) == 0)
		return "the schedule remains";
	if (rs_table_keeps_ended(&plan->table) && plan->queue.outcome_column == NULL)
		return "the task remains, because the queue was attached without --outcome";
	return NULL;
}

/* Refuse a bound queue in which a cancelled delivery could not tell its task from a new one. */
bool
rs_check_cancel(rs_session *session, const rs_plan *plan)
{
	if (plan->form != RS_FORM_ADVISORY_LOCK || plan->queue.attempt_column != NULL ||
		rs_why_only_interrupt(plan) != NULL)
		return true;
	return rs_refuse(session, "Add an integer column, and attach the queue with --attempt.",
					 "cannot cancel in queue \"%s\", which has a lock key but no attempt column",
					 plan->table.name);
}

static bool
cancel(ruststream *handle, cancelling *work, const char *table, const char *id)
{
	rs_session *session = handle->session;
	rs_plan *plan = &work->plan;
	rs_binding with = rs_binding_of(session, plan);

	if (table == NULL || id == NULL)
		return rs_raise(session, RUSTSTREAM_MISUSE, "", NULL, "cancel needs a table and an id");
	if (!rs_load_queue(session, plan, table) || !rs_bind_queue(session, plan))
		return false;
	if (!rs_check_cancel(session, plan) || !rs_bind_task(&with, id))
		return false;
	work->id = with.value[RS_PARAM_ID];
	if (work->id.kind == RS_NULL)
		return true;
	work->id_text = rs_text_of_id(&plan->arena, &work->id);
	if (!rs_check_memory(session, &plan->arena))
		return false;
	/* The handler's writes would commit together with the cancel. */
	if (session->own_task != NULL && strcmp(session->own_task->queue, plan->table.name) == 0 &&
		strcmp(session->own_task->id, work->id_text) == 0)
		return rs_refuse(session, "Return RUSTSTREAM_DISCARD instead.",
						 "a transactional handler cannot cancel its own task");
	if (rs_why_only_interrupt(plan) == NULL)
		return announce_and_end(session, work);
	if (!rs_interrupt_tasks(&with, (rs_ids){&work->id, 1}))
		return false;
	rs_notice(&handle->notices, "%s; %s",
			  session->found > 0 ? "the handler is interrupted" : "no handler can be interrupted",
			  rs_why_only_interrupt(plan));
	return true;
}

ruststream_code
ruststream_cancel(ruststream *handle, const char *table, const char *id, const char *reason,
				  bool *cancelled)
{
	cancelling work = {0};
	bool done;

	if (reason != NULL)
		(void) snprintf(work.reason, sizeof(work.reason), "%s", reason);
	rs_make_utf8(work.reason);
	done = rs_enter(handle, RS_NEEDS_TABLES) && cancel(handle, &work, table, id);
	if (cancelled != NULL)
		*cancelled = done && work.cancelled > 0;
	return rs_leave(handle, &work.plan.arena, done);
}
