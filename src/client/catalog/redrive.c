/*-------------------------------------------------------------------------
 *
 * redrive.c
 *	  Move dead letters back into their queue.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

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

/*
 * Bind one due time for all rows, so that they keep their order by id.  If new tasks get NULL,
 * which only SQLite allows, leave it NULL, because the rows would otherwise wait behind them all.
 */
static bool
bind_due_time(rs_binding *with)
{
	const rs_value *column =
		rs_find_column(&with->plan->columns, with->plan->queue.retry_after_column);

	if (column == NULL ||
		(column[RS_COLUMN_IS_NULLABLE].integer != 0 && column[RS_COLUMN_DEFAULT].kind == RS_NULL))
		return true;
	return rs_bind_until(with, 0);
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
	if (!bind_due_time(&with) ||
		!rs_run(&with,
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
				rs_check_dead_columns(handle->session, &work.plan) &&
				rs_transact(handle->session, RS_TRIES, move_back, &work);

	if (done && moved != NULL)
		*moved = work.moved;
	return rs_leave(handle, &work.plan.arena, done);
}
