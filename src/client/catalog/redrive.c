/*-------------------------------------------------------------------------
 *
 * redrive.c
 *	  Make dead tasks due again.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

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
	return rs_bind_due(with, 0);
}

typedef struct redriving
{
	rs_plan *plan;
	const rs_ids *ids;  /* NULL: all dead tasks */
	bool skips_unclear; /* skip the rows whose origin is unknown, instead of refusing */
	const char *group;  /* NULL: of all groups */
	int64_t moved;
} redriving;

/* A route leads from a subscription's group to its dead-letter group. */
enum
{
	ROUTE_GROUP,
	ROUTE_DEAD_GROUP,
	ROUTE_IS_SHARED, /* another group has the same dead-letter group */
	ROUTE_IS_READ    /* a subscription reads the dead-letter group */
};

/* A route that starts at a dead-letter group comes last, so that its rows do not move twice. */
static const char routes_query[] =
	"WITH reader AS (SELECT DISTINCT COALESCE(group_name, name) AS origin, dead_letter"
	" FROM ruststream_subscription WHERE queue = ?),"
	" route AS (SELECT * FROM reader WHERE dead_letter IS NOT NULL)"
	" SELECT origin, dead_letter,"
	" (SELECT COUNT(*) > 1 FROM route AS other WHERE other.dead_letter = route.dead_letter),"
	" dead_letter IN (SELECT origin FROM reader)"
	" FROM route ORDER BY origin IN (SELECT dead_letter FROM route), origin";

bool
rs_inspect_dead_group(rs_session *session, rs_plan *plan, bool *is_shared, bool *is_read)
{
	rs_rows routes = {.arena = &plan->arena};

	*is_shared = *is_read = false;
	if (!rs_query(session, &routes, routes_query, RS_VALUES(rs_text(plan->subscription.queue))))
		return false;
	for (int i = 0; i < routes.count; i++)
	{
		const rs_value *route = routes.row[i];

		if (strcmp(route[ROUTE_DEAD_GROUP].text, plan->subscription.dead_letter) != 0)
			continue;
		*is_shared = route[ROUTE_IS_SHARED].integer != 0;
		*is_read = route[ROUTE_IS_READ].integer != 0;
	}
	return true;
}

/* Run an operation's statement for all tasks or for some, if the queue has it.  Count the rows. */
static bool
move(redriving *work, rs_binding *with, rs_operation operation)
{
	if (rs_count_statements(with, operation) == 0)
		return true;
	if (work->ids != NULL ? !rs_run_in_parts(with, operation, 1, *work->ids, NULL)
						  : !rs_run_one(with, operation, 0, NULL))
		return false;
	work->moved += with->session->found;
	return true;
}

/*
 * Move the rows of a dead-letter group back along a route.  If the dead-letter group is shared, a
 * row without an origin could belong to any group.  So it moves only if the caller has named both
 * the row and its group.  If a subscription reads that group, a row whose headers name no origin
 * was published there, and moves only if the caller has named it.  status and the console rely on
 * both rules.  Without headers, such a row could also be a dead letter, so refuse to choose.
 */
static bool
move_along(redriving *work, rs_binding *with, const rs_value *route)
{
	bool has_headers = work->plan->queue.headers_column != NULL;
	bool may_be_published = route[ROUTE_IS_READ].integer != 0 && work->ids == NULL;
	int64_t moved_before = work->moved;
	bool is_ambiguous =
		route[ROUTE_IS_SHARED].integer != 0 && (work->group == NULL || work->ids == NULL);

	if (work->group != NULL && strcmp(work->group, route[ROUTE_GROUP].text) != 0)
		return true;
	if ((is_ambiguous || may_be_published) && !has_headers && work->skips_unclear)
		return true;
	if (is_ambiguous && !has_headers)
		return rs_refuse(
			with->session, "Redrive each task with its id, and name the group to which it returns.",
			"dead-letter group \"%s\" is shared, and no header names a task's original group",
			route[ROUTE_DEAD_GROUP].text);
	if (may_be_published && has_headers)
		is_ambiguous = true;
	with->value[RS_PARAM_GROUP] = route[ROUTE_GROUP];
	with->value[RS_PARAM_DEAD_GROUP] = route[ROUTE_DEAD_GROUP];
	with->value[RS_PARAM_ORIGIN] = is_ambiguous ? RS_VALUE_NULL : route[ROUTE_GROUP];
	if (!move(work, with, RS_OP_GIVE_BACK_GROUP))
		return false;
	/* An empty group must not prevent the other moves.  A refusal rolls the transaction back. */
	if (may_be_published && !has_headers && work->moved > moved_before)
		return rs_refuse(
			with->session, "Redrive each dead letter with its id.",
			"dead-letter group \"%s\" has a subscription, and no header says which of its "
			"tasks are dead letters",
			route[ROUTE_DEAD_GROUP].text);
	return true;
}

/* Put the rows that have just been redriven before the later rows of their keys, if those wait. */
static bool
restore_places(rs_binding with)
{
	const rs_value *id = rs_find_column(&with.plan->columns, with.plan->queue.id_column);
	int64_t unit = with.plan->due_unit > 0 ? with.plan->due_unit : RS_MILLISECOND;
	rs_rows groups = {.arena = &with.plan->arena};

	if (!rs_can_keep_place(with.session, with.plan))
		return true;
	if (!rs_list_ordered_groups(with.session, with.plan, &groups))
		return false;
	/* An integer id orders the rows of one time, but a UUID does not. */
	with.value[RS_PARAM_OFFSET] = rs_integer(strstr(id[RS_COLUMN_TYPE].text, "int") ? 0 : unit);
	for (int i = 0; i < groups.count; i++)
	{
		rs_rows overtaken = {.arena = groups.arena};

		with.value[RS_PARAM_GROUP] = groups.row[i][0];
		if (!rs_run_one(&with, RS_OP_RESTORE_PLACE, 0, &overtaken))
			return false;
		for (int n = 0; n < overtaken.count; n++)
		{
			with.value[RS_PARAM_ID] = overtaken.row[n][0];
			with.value[RS_PARAM_LOWER_BOUND_DUE] = overtaken.row[n][1];
			if (!rs_run_one(&with, RS_OP_RESTORE_PLACE, 1, NULL))
				return false;
		}
	}
	return true;
}

static bool
move_back(rs_session *session, void *arg)
{
	redriving *work = arg;
	rs_plan *plan = work->plan;
	rs_binding with = rs_binding_of(session, plan);
	rs_rows routes = {.arena = &plan->arena};

	work->moved = 0;
	if (!rs_query(session, &routes, routes_query, RS_VALUES(rs_text(plan->table.name))))
		return false;
	if (routes.count == 0 && plan->queue.outcome_column == NULL)
		return rs_refuse(session, "Attach it with --outcome, or subscribe with --dead-letter.",
						 "queue \"%s\" does not keep dead tasks", plan->table.name);
	if (work->ids != NULL && work->ids->count == 0)
		return true;
	if (!bind_due_time(&with))
		return false;
	for (int i = 0; i < routes.count; i++)
	{
		if (!move_along(work, &with, routes.row[i]))
			return false;
	}
	with.value[RS_PARAM_GROUP] = rs_text(work->group);
	return move(work, &with, RS_OP_REOPEN) && (work->moved == 0 || restore_places(with));
}

bool
rs_redrive_own(rs_session *session, rs_plan *plan, const rs_ids *ids, int64_t *moved)
{
	redriving work = {.plan = plan, .ids = ids, .skips_unclear = true};

	if (plan->queue.group_column != NULL)
		work.group = plan->group;
	if (!rs_run_unguarded(session, plan, move_back, &work))
		return false;
	*moved = work.moved;
	return true;
}

static bool
move_back_unguarded(rs_session *session, void *arg)
{
	return rs_run_unguarded(session, ((redriving *) arg)->plan, move_back, arg);
}

static bool
redrive(rs_session *session, redriving *work, const char *table, const char *id, rs_ids *named)
{
	rs_binding with = rs_binding_of(session, work->plan);

	if (table == NULL)
		return rs_raise(session, RUSTSTREAM_MISUSE, "", NULL, "redrive needs a table");
	if (!rs_load_queue(session, work->plan, table) || !rs_bind_queue(session, work->plan))
		return false;
	if (work->group != NULL && work->plan->queue.group_column == NULL)
		return rs_refuse(session, "Omit the group.", "queue \"%s\" has no groups", table);
	if (id != NULL)
	{
		if (!rs_bind_task(&with, id))
			return false;
		named->id[0] = with.value[RS_PARAM_ID];
		named->count = named->id[0].kind != RS_NULL ? 1 : 0;
		work->ids = named;
	}
	return rs_transact(session, RS_TRIES, move_back_unguarded, work);
}

ruststream_code
ruststream_redrive(ruststream *handle, const char *table, const char *id, const char *group_name,
				   int64_t *moved)
{
	rs_plan plan = {0};
	rs_ids named = {.id = &(rs_value){0}};
	redriving work = {.plan = &plan, .group = group_name};
	bool done =
		rs_enter(handle, RS_NEEDS_ALL) && redrive(handle->session, &work, table, id, &named);

	if (done && moved != NULL)
		*moved = work.moved;
	return rs_leave(handle, &plan.arena, done);
}
