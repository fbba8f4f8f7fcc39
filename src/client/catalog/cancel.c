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

/* The columns of the locked row. */
enum
{
	TASK_ID,
	TASK_IS_LEASED
};

/* Selects the workers that have listed a task, by its id and its queue. */
#define RUNS_TASK                                                                                  \
	" WHERE task = ? AND subscription IN"                                                          \
	" (SELECT name FROM ruststream_subscription WHERE queue = ? AND batch_size IS NULL)"

typedef struct cancelling
{
	rs_plan plan;
	rs_value id;
	const char *id_text; /* as workers write it */
	char reason[1024];
	bool is_cancelled;
} cancelling;

/*
 * Interrupt a handler whose row cannot show the request.  Workers list their tasks after a second.
 * Spare batches, because their other rows would lose an attempt.
 *
 * Afterwards, session->found is the number of such handlers.  The UPDATE cannot tell, because MySQL
 * does not count a worker that was already asked.
 */
static bool
interrupt_listed(rs_session *session, const cancelling *work)
{
	rs_value task = rs_text(work->id_text);
	rs_value queue = rs_text(work->plan.table.name);

	return rs_query(session, NULL, "UPDATE ruststream_worker SET state = 'cancelling'" RUNS_TASK,
					RS_VALUES(task, queue)) &&
		   rs_query(session, NULL, "SELECT 1 FROM ruststream_worker" RUNS_TASK,
					RS_VALUES(task, queue));
}

/* End the locked row.  A null removes the header with which a dead task has ended. */
static bool
write_end(rs_binding *with, char *reason)
{
	do
	{
		json_t *headers =
			json_pack("{ss?, sn, sn}", "ruststream-reason", reason[0] != '\0' ? reason : NULL,
					  "ruststream-sqlstate", "ruststream-detail");

		if (!rs_bind_headers(with, &with->plan->arena, headers))
			return false;
		if (rs_run_one(with, RS_OP_CANCEL, 1, NULL))
			return true;
	} while (rs_simplify_reason(with->session, reason));
	return false;
}

/*
 * MySQL's tokens are whole seconds, so two claims within one second write the same token.  Keep a
 * leased row locked until the next second, or its delivery could settle a new task with its id.
 */
static bool
wait_for_new_tokens(rs_session *session, const rs_value *task)
{
	int64_t now;
	int64_t end;

	if (session->driver->dialect != RS_DIALECT_MYSQL || task[TASK_IS_LEASED].integer == 0)
		return true;
	if (!session->driver->now(session, &now))
		return false;
	end = rs_monotonic() + RS_SECOND - now % RS_SECOND;
	/* A signal can end a sleep early. */
	while ((now = rs_monotonic()) <= end)
		(void) poll(NULL, 0, (int) ((end - now) / RS_MILLISECOND) + 1);
	return true;
}

/* Read the group of the locked row.  It is NULL if the queue has no groups. */
static bool
read_group(rs_session *session, cancelling *work, rs_value *group)
{
	rs_rows found = {.arena = &work->plan.arena};
	const char *query;

	*group = RS_VALUE_NULL;
	if (work->plan.queue.group_column == NULL)
		return true;
	query = rs_render(session->driver->dialect, &work->plan,
					  "SELECT {group} FROM {table} WHERE {id} = ?");
	if (!rs_check_memory(session, found.arena) || !rs_query(session, &found, query, &work->id, 1))
		return false;
	if (found.count > 0)
		*group = rs_text(found.row[0][0].text);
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

/* Lock the row and end it, in the open transaction. */
static bool
end_task(rs_session *session, void *arg)
{
	cancelling *work = arg;
	rs_binding with = rs_binding_of(session, &work->plan);
	rs_rows task = {.arena = &work->plan.arena};
	rs_value group;

	with.value[RS_PARAM_ID] = work->id;
	if (!rs_run_one(&with, RS_OP_CANCEL, 0, &task))
		return false;
	work->is_cancelled = task.count > 0;
	if (!work->is_cancelled)
		return true;
	if (!wait_for_new_tokens(session, task.row[0]))
		return false;
	if (!read_group(session, work, &group) || !write_end(&with, work->reason))
		return false;
	if (!rs_run_one(&with, RS_OP_CANCEL, 0, NULL))
		return false;
	if (session->found > 0)
		return rs_raise(session, RUSTSTREAM_DATABASE, "55000",
						"Change the trigger of the queue that keeps the row.",
						"the cancellation of row %s was undone", work->id_text);
	if (!clear_scores(session, &work->plan, group))
		return false;
	/* With row locks, no handler runs any more. */
	if (rs_table_keeps_ended(&work->plan.table) || work->plan.form == RS_FORM_ROW_LOCK)
		return true;
	return interrupt_listed(session, work);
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
static const char *
why_only_interrupt(const rs_plan *plan)
{
	if (strcmp(plan->table.name, rs_schedule_queue.table) == 0)
		return "the schedule remains";
	if (rs_table_keeps_ended(&plan->table) && plan->queue.outcome_column == NULL)
		return "the task remains, because the queue was attached without --outcome";
	return NULL;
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
	/* The cancelled delivery could not tell its task from a new one with the same id. */
	if (plan->form == RS_FORM_ADVISORY_LOCK && plan->queue.attempt_column == NULL &&
		why_only_interrupt(plan) == NULL)
		return rs_refuse(
			session, "Add an integer column, and attach the queue with --attempt.",
			"cannot cancel in queue \"%s\", which has a lock key but no attempt column", table);
	if (!rs_bind_task(&with, id))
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
	if (why_only_interrupt(plan) == NULL)
		return announce_and_end(session, work);
	if (!interrupt_listed(session, work))
		return false;
	rs_notice(&handle->notices, "%s; %s",
			  session->found > 0 ? "the handler is interrupted" : "no handler can be interrupted",
			  why_only_interrupt(plan));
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
		*cancelled = done && work.is_cancelled;
	return rs_leave(handle, &work.plan.arena, done);
}
