/*-------------------------------------------------------------------------
 *
 * remedy.c
 *	  Write the remedies that why.c advises.
 *
 * A remedy is an SQL statement, or a shell command if it begins with a lower-case letter.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/inquiry.h"
#include "client/catalog/allow.h"

static const char *
literal(inquiry *why, rs_value value)
{
	const char *template = "SELECT QUOTE(:id)";
	const char *quoted;

	/* MySQL would leave the bytes as they are. */
	if (value.kind == RS_BYTES && why->me->db->driver->dialect == RS_DIALECT_MYSQL)
		template = "SELECT CONCAT('X', QUOTE(HEX(:id)))";
	quoted =
		text_of(first_row(sqlite_mysql_find(why->me, why->plan, "text", template, value)), "text");
	return quoted != NULL ? quoted : "NULL";
}

/* Return an UPDATE that sets a column of the task.  "column" is a template such as "{group}". */
static const char *
set_column(inquiry *why, const char *column, const char *value)
{
	return PRINT("UPDATE %s SET %s = %s WHERE %s = %s",
				 sqlite_mysql_render(why->me, why->plan, "{table}"),
				 sqlite_mysql_render(why->me, why->plan, column), value,
				 sqlite_mysql_render(why->me, why->plan, "{id}"), literal(why, why->key));
}

/* Return a statement that moves the task into a group. */
const char *
remedy_set_group(inquiry *why, const char *group)
{
	return set_column(why, "{group}", literal(why, rs_text(group)));
}

/* Return a statement that makes the task due now. */
const char *
remedy_make_due(inquiry *why)
{
	const sqlite_mysql *me = why->me;
	rs_time_text time = me->db->driver->format_time(me->now - me->now % RS_SECOND, false);
	const char *now = literal(why, rs_text(time.text));

	/* The user's session would read the literal as a local time. */
	if (why->plan->table.is_zoned[RS_ROLE_RETRY_AFTER])
		now = "CURRENT_TIMESTAMP";

	if (why->plan->subscription.schedule == NULL)
		return set_column(why, "{retry_after}", now);

	/* Once a worker has begun to repeat the run, the failed time is gone, so nothing changes. */
	if (why->failed_run != NULL)
		return PRINT("%s AND planned_by LIKE 'failed %s %%'", set_column(why, "{retry_after}", now),
					 why->failed_run);

	/* If a retry succeeds before the remedy runs, run_at is in the future, so nothing changes. */
	return PRINT("%s AND run_at <= %s", set_column(why, "{retry_after}", now), now);
}

/* Return statements that reopen the task.  If the table has a guard, they announce the intent. */
const char *
remedy_reopen(inquiry *why)
{
	const char *values = sqlite_mysql_render(
		why->me, why->plan, "NULL[outcome:, {outcome} = NULL][attempt:, {attempt} = 1]");
	const char *update = set_column(why, "{processed_at}", values);

	if (!rs_has_guard(&why->plan->queue))
		return update;
	if (why->me->db->driver->dialect == RS_DIALECT_SQLITE)
		return PRINT("%s; %s", set_column(why, "{processed_at}", "'reopen'"), update);
	return PRINT("SET @ruststream_reopen = 1; %s; SET @ruststream_reopen = NULL", update);
}

/* Return a subscribe command.  Use a new name, so that no existing subscription is replaced. */
const char *
remedy_subscribe(inquiry *why, const char *group)
{
	static const char is_used[] = "SELECT 1 FROM ruststream_subscription WHERE name = ?";
	const char *stem = group != NULL ? group : why->queue;
	const char *name = stem;
	const char *verb = "subscribe --exec ./handler";

	/* subscribe refuses a program on row locks. */
	if (why->plan->form == RS_FORM_ROW_LOCK)
		verb = "subscribe --handler 'CALL handle(:id)'";
	for (int i = 2; first_row(sqlite_mysql_query(why->me, "", is_used, name, NULL)) != NULL; i++)
		name = PRINT("%s_%d", stem, i);
	if (group != NULL && name != stem)
		verb = PRINT("%s --group %s", verb, rs_shell_quote(&why->me->arena, group));
	if (verb != NULL && why->plan->table.fifo)
		verb = PRINT("%s --on-error retry", verb);
	if (name == NULL || verb == NULL)
		return NULL;
	return sqlite_mysql_command(why->me, verb, name, why->queue);
}

/*
 * Return the command that runs the due tasks, or NULL if the handler is an application's callback,
 * which the command line cannot call.
 */
const char *
remedy_drain(inquiry *why)
{
	const ruststream_subscription *subscription = &why->plan->subscription;
	const char *to_allow =
		rs_text_to_allow(why->me->db, subscription->handler, subscription->program);
	const char *verb = "work --drain";

	if (subscription->handler == NULL && subscription->program == NULL)
		return NULL;
	if (to_allow != NULL)
		verb = PRINT("%s %s", verb, rs_allow_option(&why->me->arena, to_allow));
	if (verb == NULL)
		return NULL;
	return sqlite_mysql_command(why->me, verb, why->name, NULL);
}
