/*-------------------------------------------------------------------------
 *
 * manage.c
 *	  The calls that install our tables, attach queues and manage subscriptions.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

/* ------------------------------------------------------------- installing */

ruststream_code
ruststream_install(ruststream *handle, bool with_wal)
{
	return rs_leave(handle, NULL,
					rs_enter(handle, RS_NEEDS_NO_HANDLER) &&
						handle->driver->install(handle, with_wal));
}

/* ----------------------------------------------------------------- queues */

/* Require a choice for finished rows, so that no table loses rows unless the caller asks for it. */
static bool
check_finished_rows(rs_session *session, const ruststream_queue *queue)
{
	if (queue->processed_at_column != NULL && queue->delete_finished)
		return rs_refuse(session,
						 "Omit one of them. A column for processed_at keeps finished rows.",
						 "processed_at and delete_finished cannot be combined");
	if (queue->processed_at_column == NULL && !queue->delete_finished)
		return rs_refuse(session,
						 "Use --processed-at COLUMN to keep them and write the time into that "
						 "column, or --delete-finished to delete them.",
						 "the description does not say what happens to finished rows");
	return true;
}

/*
 * Refuse a dead-letter table for a queue that reuses ids.  A dead letter with the id of an earlier
 * one cannot be moved, so its task would be repeated forever.
 */
static bool
check_ids(rs_session *session, const rs_plan *plan, bool has_dead_letter)
{
	if (!has_dead_letter || !plan->reuses_ids || plan->queue.group_column != NULL)
		return true;
	return rs_refuse(session,
					 "Declare its id INTEGER PRIMARY KEY AUTOINCREMENT, so that no two dead "
					 "letters have the same id.",
					 "table \"%s\" has a dead-letter table, but reuses the ids of deleted rows",
					 plan->table.name);
}

/* Create the missing indexes of a bound queue, or say how to create them. */
static bool
create_or_suggest_indexes(ruststream *handle, rs_plan *plan, bool creates)
{
	for (rs_index index = 0; index < RS_INDEX_COUNT; index++)
	{
		const char *missing = rs_missing_index(handle->session, plan, index);

		if (missing == NULL)
			continue;
		if (creates && !rs_query(handle->session, NULL, missing, NULL, 0))
			return false;
		rs_notice(&handle->notices, "%s: %s",
				  creates ? "created the index for claims"
						  : "the index for claims is missing; create it before you subscribe",
				  missing);
	}
	return rs_check_memory(handle->session, &plan->arena);
}

static bool
set_triggers(rs_session *session, const rs_table *table)
{
	return session->driver->set_triggers == NULL || session->driver->set_triggers(session, table);
}

static bool
write_queue(rs_session *session, void *arg)
{
	rs_plan *plan = arg;

	return rs_store_queue(session, plan) && set_triggers(session, &plan->table);
}

static bool
attach(ruststream *handle, rs_plan *plan)
{
	static const char dead_letters[] =
		"SELECT 1 FROM ruststream_subscription WHERE queue = ? AND dead_letter IS NOT NULL";
	rs_session *session = handle->session;

	if (plan->queue.table == NULL || plan->queue.table[0] == '\0')
		return rs_raise(session, RUSTSTREAM_MISUSE, "", NULL, "the description has no table name");
	if (!rs_bind_queue(session, plan))
		return false;
	/* Store the level in the spelling of the core. */
	if (plan->queue.isolation != NULL && plan->table.isolation != RS_ISOLATION_DEFAULT)
		plan->queue.isolation = rs_isolation_word(plan->table.isolation);
	return rs_check_writable(session, plan) && check_finished_rows(session, &plan->queue) &&
		   rs_query(session, NULL, dead_letters, RS_VALUES(rs_text(plan->table.name))) &&
		   check_ids(session, plan, session->found > 0) &&
		   create_or_suggest_indexes(handle, plan, plan->queue.create_index) &&
		   rs_transact(session, RS_TRIES, write_queue, plan);
}

ruststream_code
ruststream_attach(ruststream *handle, const ruststream_queue *queue)
{
	rs_plan plan = {.queue = *queue};

	return rs_leave(handle, &plan.arena, rs_enter(handle, RS_NEEDS_ALL) && attach(handle, &plan));
}

static bool
detach(rs_session *session, rs_arena *arena, rs_value table)
{
	rs_rows readers = {.arena = arena};

	if (!rs_query(session, &readers, "SELECT name FROM ruststream_subscription WHERE queue = ?",
				  &table, 1))
		return false;
	if (readers.count > 0)
		return rs_refuse(session, "Unsubscribe first.", "subscription \"%s\" reads queue \"%s\"",
						 readers.row[0][0].text, table.text);
	return rs_query(session, NULL, "DELETE FROM ruststream_queue WHERE name = ?", &table, 1) &&
		   rs_check_found(session, "queue", table.text) &&
		   set_triggers(session, &(rs_table){.name = table.text});
}

ruststream_code
ruststream_detach(ruststream *handle, const char *table)
{
	rs_arena arena = {0};

	return rs_leave(handle, &arena,
					rs_enter(handle, RS_NEEDS_ALL) &&
						detach(handle->session, &arena, rs_text(table)));
}

/* ---------------------------------------------------------- subscriptions */

/* Store a subscription.  Refuse to change its queue, whose tasks would lose their handler. */
static bool
write_subscription(rs_session *session, void *arg)
{
	rs_plan *plan = arg;
	const char *name = plan->subscription.name;
	rs_rows other = {.arena = &plan->arena};

	if (!rs_query(session, &other,
				  "SELECT queue FROM ruststream_subscription WHERE name = ? AND queue <> ?",
				  RS_VALUES(rs_text(name), rs_text(plan->subscription.queue))))
		return false;
	if (other.count > 0)
		return rs_refuse(session, "Choose another name, or unsubscribe first.",
						 "subscription \"%s\" already exists for queue \"%s\"", name,
						 other.row[0][0].text);
	if (plan->subscription.schedule == NULL)
		return rs_store_subscription(session, plan);
	return rs_store_queue(session, plan) && rs_store_subscription(session, plan) &&
		   rs_update_schedule(session, plan);
}

static bool
subscribe(ruststream *handle, rs_plan *plan)
{
	rs_session *session = handle->session;
	ruststream_subscription *given = &plan->subscription;

	if (given->schedule != NULL && given->queue == NULL)
		given->queue = rs_schedule_queue.table;
	if (given->name == NULL || given->name[0] == '\0' || given->queue == NULL)
		return rs_raise(session, RUSTSTREAM_MISUSE, "", NULL,
						"a subscription needs a name, and a queue or a schedule");
	if (given->schedule != NULL)
		plan->queue = rs_schedule_queue;
	else if (!rs_load_queue(session, plan, given->queue))
		return false;
	if (!rs_complete_subscription(session, plan) ||
		(given->create_index &&
		 !(rs_bind_queue(session, plan) && create_or_suggest_indexes(handle, plan, true))))
		return false;
	return rs_bind_subscription(session, plan) && rs_check_dead_columns(session, plan) &&
		   check_ids(session, plan, given->dead_letter != NULL) &&
		   rs_transact(session, RS_TRIES, write_subscription, plan);
}

ruststream_code
ruststream_subscribe(ruststream *handle, const ruststream_subscription *subscription)
{
	rs_plan plan = {.subscription = *subscription};

	return rs_leave(handle, &plan.arena,
					rs_enter(handle, RS_NEEDS_ALL) && subscribe(handle, &plan));
}

/* Change the subscription with the plan's name, and then its schedule if it has one. */
static bool
change_subscription(rs_session *session, rs_plan *plan, const char *statement)
{
	static const char query[] =
		"SELECT schedule IS NOT NULL FROM ruststream_subscription WHERE name = ?";
	rs_value name = rs_text(plan->subscription.name);
	bool exists = rs_query(session, NULL, query, &name, 1) &&
				  rs_check_found(session, "subscription", name.text);
	bool has_schedule = session->number != 0;

	return exists && rs_query(session, NULL, statement, &name, 1) &&
		   (!has_schedule || rs_update_schedule(session, plan));
}

static bool
delete_subscription(rs_session *session, void *plan)
{
	rs_value name = rs_text(((rs_plan *) plan)->subscription.name);

	return change_subscription(session, plan,
							   "DELETE FROM ruststream_subscription WHERE name = ?") &&
		   rs_query(session, NULL, "DELETE FROM ruststream_failure WHERE subscription = ?", &name,
					1) &&
		   rs_query(session, NULL, "DELETE FROM ruststream_counter WHERE subscription = ?", &name,
					1);
}

static bool
pause_subscription(rs_session *session, void *plan)
{
	return change_subscription(session, plan,
							   "UPDATE ruststream_subscription SET paused = 1 WHERE name = ?");
}

static bool
resume_subscription(rs_session *session, void *plan)
{
	return change_subscription(
		session, plan,
		"UPDATE ruststream_subscription SET paused = 0, resumed = resumed + 1"
		" WHERE name = ?");
}

static ruststream_code
apply_to(ruststream *handle, const char *name, bool (*apply)(rs_session *session, void *plan))
{
	rs_plan plan = {.subscription.name = name};

	return rs_leave(handle, &plan.arena,
					rs_enter(handle, RS_NEEDS_ALL) &&
						rs_transact(handle->session, RS_TRIES, apply, &plan));
}

ruststream_code
ruststream_unsubscribe(ruststream *handle, const char *name)
{
	return apply_to(handle, name, delete_subscription);
}

ruststream_code
ruststream_pause(ruststream *handle, const char *name)
{
	return apply_to(handle, name, pause_subscription);
}

ruststream_code
ruststream_resume(ruststream *handle, const char *name)
{
	return apply_to(handle, name, resume_subscription);
}

ruststream_code
ruststream_each_subscription(ruststream *handle, ruststream_subscription_callback callback,
							 void *arg)
{
	static const char query[] =
		"SELECT name, CASE WHEN handler IS NULL AND program IS NULL THEN -1 ELSE workers END"
		" FROM ruststream_subscription ORDER BY name";
	rs_arena arena = {0};
	rs_rows rows = {.arena = &arena};
	bool done = rs_enter(handle, RS_NEEDS_ALL) && rs_query(handle->session, &rows, query, NULL, 0);

	for (int i = 0; done && i < rows.count; i++)
		callback(arg, rows.row[i][0].text, (int) rows.row[i][1].integer);
	return rs_leave(handle, &arena, done);
}
