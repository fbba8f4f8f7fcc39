/*-------------------------------------------------------------------------
 *
 * guard.c
 *	  The guard: a trigger that keeps an application from running a finished task again by accident.
 *
 * An ORM that saves a whole object writes back the NULL that processed_at had when the object was
 * loaded.  The trigger refuses that, like the one of src/sql/shared/reopening.sql.  It uses none of
 * our tables, so the application's writes keep working if a schema tool drops them.
 *
 * The trigger's name ends with a hash of the names of its table and its columns.  So a new trigger
 * can be created before the old one is dropped, which matters because MySQL commits each step.  And
 * an account that may not read the trigger's text can still tell whether it fits the description.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

/*
 * A due time shows the intent if it has changed, and lies between the task's end and now.  A column
 * or an ORM may round a time, so the comparisons allow for one second.
 *
 * SQLite has no variables, so a user announces any other reopening by a word in the column.  Our
 * own statements are exempt (driver/sqlite/driver.c).  Old libraries must be able to parse this
 * text.
 */
static const char sqlite_trigger[] =
	" BEFORE UPDATE OF {processed_at} ON {bare}"
	" WHEN NEW.{processed_at} IS NULL AND OLD.{processed_at} <> 'reopen'"
	"[retry_after: AND NOT ifnull("
	"(julianday(NEW.{retry_after}) > ifnull(julianday(OLD.{retry_after}), 0)"
	" OR julianday(NEW.{retry_after}, '+1 second') <= julianday(OLD.{retry_after}))"
	" AND julianday(NEW.{retry_after})"
	" BETWEEN julianday(OLD.{processed_at}) AND julianday('now', '+1 second'), 0)]"
	" BEGIN SELECT RAISE(ABORT, 'this update would run a finished task again."
	" Save only the changed columns. To repeat the task,"
	" set its column for processed_at to ''reopen'', and then to NULL'); END";

/*
 * On MySQL, a current due time shows no intent.  An INSERT does not return the column's default, so
 * Django writes that default again when it saves the same object.
 *
 * The server limits the message to 128 characters.
 */
static const char mysql_trigger[] =
	" AFTER UPDATE ON {bare} FOR EACH ROW"
	" IF NEW.{processed_at} IS NULL AND OLD.{processed_at} IS NOT NULL"
	" AND (@ruststream_reopen = 1) IS NOT TRUE THEN"
	" SIGNAL SQLSTATE '23000' SET MESSAGE_TEXT = 'this update would run a finished task again."
	" Save only the changed columns, or SET @ruststream_reopen = 1 to repeat the task'; END IF";

#define PRIVILEGES_HINT                                                                            \
	"Use an account with the privilege TRIGGER. With a binary log, it also needs SUPER, unless "   \
	"log_bin_trust_function_creators is on."

#define CREATION_KEY "ruststream guard"

bool
rs_has_guard(const ruststream_queue *queue)
{
	return queue->guard != NULL && strcmp(queue->guard, "on") == 0 &&
		   queue->processed_at_column != NULL;
}

/* Return the name of a description's trigger.  The caller checks the arena for failure. */
static const char *
name_of(const rs_session *session, rs_arena *arena, const char *table, const char *processed_at,
		const char *retry_after)
{
	bool reads_due = session->driver->dialect == RS_DIALECT_SQLITE && retry_after != NULL;
	const char *const names[] = {table, processed_at, reads_due ? retry_after : ""};
	uint32_t hash = 2166136261u; /* FNV-1a, over the names with their terminators */

	for (int i = 0; i < RS_COUNT_OF(names); i++)
	{
		size_t size = strlen(names[i]) + 1;

		for (size_t at = 0; at < size; at++)
			hash = (hash ^ (unsigned char) names[i][at]) * 16777619u;
	}
	return rs_print(arena, RS_GUARD_PREFIX "%08x", (unsigned) hash);
}

static const char *
name_in_plan(const rs_session *session, rs_plan *plan)
{
	return name_of(session, &plan->arena, plan->table.name, plan->queue.processed_at_column,
				   plan->queue.retry_after_column);
}

/* The trigger that a description asks for, and what the database has of it. */
typedef struct guard
{
	rs_plan *plan;
	const char *name;
	const char *statement; /* CREATE TRIGGER */
	bool exists;           /* a trigger has this name */
	bool fits;             /* it is on the table, and watches the right columns */
} guard;

/*
 * Append the names of our triggers on a table.  On MySQL, they can be hidden from an account that
 * lacks the privilege TRIGGER.
 */
static bool
list_guards(rs_session *session, const char *table, rs_rows *names)
{
	static const char of_sqlite[] =
		"SELECT name FROM sqlite_schema WHERE type = 'trigger'"
		" AND tbl_name = ? COLLATE NOCASE"
		" AND name GLOB '" RS_GUARD_PREFIX "*' AND name NOT GLOB '*[^0-9a-z_]*'";
	static const char of_mysql[] =
		"SELECT TRIGGER_NAME FROM information_schema.TRIGGERS"
		" WHERE EVENT_OBJECT_SCHEMA = DATABASE() AND EVENT_OBJECT_TABLE = ?"
		" AND CAST(EVENT_OBJECT_TABLE AS BINARY) = CAST(? AS BINARY)"
		" AND TRIGGER_NAME REGEXP '^" RS_GUARD_PREFIX "[0-9a-f]{8}$'";

	if (session->driver->dialect == RS_DIALECT_SQLITE)
		return rs_query(session, names, of_sqlite, RS_VALUES(rs_text(table)));
	return rs_query(session, names, of_mysql, RS_VALUES(rs_text(table), rs_text(table)));
}

/* Describe the trigger of a bound queue that has a guard, and look for it. */
static bool
find_guard(rs_session *session, rs_plan *plan, guard *found)
{
	bool is_sqlite = session->driver->dialect == RS_DIALECT_SQLITE;
	const char *name = name_in_plan(session, plan);
	const char *rest =
		rs_render(session->driver->dialect, plan, is_sqlite ? sqlite_trigger : mysql_trigger);
	rs_rows rows = {.arena = &plan->arena};
	bool is_hidden;

	*found = (guard){.plan = plan, .name = name};
	if (!rs_check_memory(session, &plan->arena))
		return false;
	found->statement = rs_print(&plan->arena, "CREATE TRIGGER %s%s", name, rest);
	if (!rs_check_memory(session, &plan->arena))
		return false;

	/* SQLite's trigger follows a renamed table or column, whose name another one may then take. */
	if (is_sqlite)
	{
		if (!rs_query(session, NULL,
					  "SELECT sql = ? FROM sqlite_schema WHERE type = 'trigger' AND name = ?",
					  RS_VALUES(rs_text(found->statement), rs_text(name))))
			return false;
		found->exists = session->found > 0;
		found->fits = found->exists && session->number != 0;
		return true;
	}
	if (!list_guards(session, plan->table.name, &rows))
		return false;
	for (int i = 0; i < rows.count; i++)
		found->fits |= strcmp(rows.row[i][0].text, name) == 0;
	found->exists = found->fits;
	if (found->fits)
		return true;
	/* A visible trigger of that name has followed a renamed table. */
	if (!session->driver->find_trigger(session, name, &found->exists, &is_hidden))
		return false;
	found->fits = is_hidden;
	return true;
}

/* Create or drop a trigger.  If the account may not, say what it needs. */
static bool
change_trigger(rs_session *session, const char *table, const char *statement)
{
	bool creates = strncmp(statement, "CREATE", strlen("CREATE")) == 0;

	if (session->driver->alter(session, statement))
		return true;
	/* The error of the binary log's rule has no state of its own, but names its setting. */
	if (strcmp(session->error->state, "42000") != 0 &&
		strstr(session->error->message, "log_bin_trust_function_creators") == NULL)
		return false;
	return rs_raise(session, RUSTSTREAM_REFUSED, session->error->state,
					creates ? PRIVILEGES_HINT " Or give --no-guard." : PRIVILEGES_HINT,
					"could not %s the trigger that guards table \"%s\": %s",
					creates ? "create" : "drop", table, session->error->message);
}

static bool
drop_trigger(rs_session *session, const char *table, const char *name)
{
	char statement[200];

	(void) snprintf(statement, sizeof(statement), "DROP TRIGGER IF EXISTS %s", name);
	return change_trigger(session, table, statement);
}

/* ------------------------------------------------------------- the choice */

/*
 * SQLite: turn the guard on, unless create-queue has made the table.  Such a table belongs to no
 * model, and has this constraint.
 */
static bool
choose_default(rs_session *session, rs_plan *plan)
{
	static const char query[] = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ?"
								" AND instr(sql, 'ruststream_retry_after_must_be_iso_8601_text')";

	if (!rs_query(session, NULL, query, RS_VALUES(rs_text(plan->table.name))))
		return false;
	if (session->found == 0)
		plan->queue.guard = "on";
	return true;
}

bool
rs_choose_guard(rs_session *session, rs_plan *plan, bool is_users_table)
{
	static const char query[] =
		"SELECT guard FROM ruststream_queue WHERE name = ? AND processed_at_column IS NOT NULL";
	ruststream_queue *queue = &plan->queue;
	rs_rows stored = {.arena = &plan->arena};

	if (queue->guard != NULL && strcmp(queue->guard, "on") != 0 && strcmp(queue->guard, "off") != 0)
		return rs_refuse(session, "Use on or off.", "guard cannot be \"%s\"", queue->guard);
	if (queue->processed_at_column == NULL)
	{
		if (queue->guard != NULL && strcmp(queue->guard, "on") == 0)
			return rs_refuse(session, "Omit --guard, or keep finished rows with --processed-at.",
							 "a queue that deletes its finished rows cannot guard them");
		queue->guard = NULL;
		return true;
	}
	if (queue->guard != NULL)
		return true;
	if (!rs_query(session, &stored, query, RS_VALUES(rs_text(plan->table.name))))
		return false;
	if (stored.count > 0)
		queue->guard = stored.row[0][0].text;
	if (queue->guard != NULL || !is_users_table)
		return true;
	if (session->driver->dialect == RS_DIALECT_SQLITE)
		return choose_default(session, plan);
	if (stored.count > 0)
		return true;
	return rs_refuse(
		session,
		"Give --guard for a trigger that refuses an UPDATE that would run a finished task again, "
		"as an ORM's save() of a stale object does. The trigger can need an administrator, and "
		"fails the table's updates if you rename the column that it reads, until you repeat "
		"attach. Give --no-guard if the application never writes the queue's columns. In C, set "
		"guard to \"on\" or \"off\".",
		"attaching table \"%s\" needs --guard or --no-guard", plan->table.name);
}

/* ------------------------------------------------------------ the trigger */

/* Create the trigger unless it fits.  Afterwards, the argument describes the earlier state. */
static bool
create_unless_fits(rs_session *session, void *arg)
{
	guard *found = arg;
	const char *table = found->plan->table.name;

	if (!find_guard(session, found->plan, found))
		return false;
	if (found->fits)
		return true;
	if (found->exists && !drop_trigger(session, table, found->name))
		return false;
	return change_trigger(session, table, found->statement);
}

bool
rs_create_guard(ruststream *handle, rs_plan *plan, bool *is_new)
{
	rs_session *session = handle->session;
	guard found = {.plan = plan};
	bool done;

	*is_new = false;
	if (!rs_has_guard(&plan->queue))
		return true;
	/* Several hosts of a deployment may attach simultaneously, so they must wait for each other. */
	if (session->driver->wait_for_key == NULL)
		done = rs_transact(session, RS_TRIES, create_unless_fits, &found);
	else if (!session->driver->wait_for_key(session, CREATION_KEY))
		return false;
	else
	{
		done = create_unless_fits(session, &found);
		session->driver->unlock_key(session, CREATION_KEY);
	}
	*is_new = done && !found.fits;
	return done;
}

void
rs_undo_guard(rs_session *session, rs_plan *plan)
{
	rs_error kept = *session->error;
	const char *name = name_in_plan(session, plan);

	if (name != NULL)
		(void) drop_trigger(session, plan->table.name, name);
	*session->error = kept;
}

/*
 * Drop our triggers of a table, except the one with the given name.  The trigger of the stored
 * description may be hidden, or may have followed a renamed table, so also look for its name.
 */
static bool
drop_guards(rs_session *session, rs_arena *arena, const char *table, const char *except)
{
	static const char query[] =
		"SELECT name, processed_at_column, retry_after_column FROM ruststream_queue"
		" WHERE name = ? AND guard = 'on' AND processed_at_column IS NOT NULL";
	rs_rows names = {.arena = arena};
	rs_rows stored = {.arena = arena};
	const char *name;
	bool exists = true;
	bool is_hidden;

	if (!list_guards(session, table, &names))
		return false;
	for (int i = 0; i < names.count; i++)
	{
		name = names.row[i][0].text;
		if (strcmp(name, except) != 0 && !drop_trigger(session, table, name))
			return false;
	}
	if (!rs_query(session, &stored, query, RS_VALUES(rs_text(table))))
		return false;
	if (stored.count == 0)
		return true;
	name = name_of(session, arena, stored.row[0][0].text, stored.row[0][1].text,
				   stored.row[0][2].text);
	if (!rs_check_memory(session, arena))
		return false;
	if (strcmp(name, except) == 0)
		return true;
	if (session->driver->find_trigger != NULL &&
		!session->driver->find_trigger(session, name, &exists, &is_hidden))
		return false;
	return !exists || drop_trigger(session, table, name);
}

bool
rs_drop_other_guards(rs_session *session, rs_plan *plan)
{
	const char *wanted = rs_has_guard(&plan->queue) ? name_in_plan(session, plan) : "";

	return rs_check_memory(session, &plan->arena) &&
		   drop_guards(session, &plan->arena, plan->table.name, wanted);
}

bool
rs_drop_guards(rs_session *session, rs_arena *arena, const char *table)
{
	return drop_guards(session, arena, table, "");
}

/* Give a stored queue its guard.  Skip a broken queue, which gets it when it is attached again. */
static bool
install_guard(ruststream *handle, rs_plan *plan, const char *name)
{
	rs_session *session = handle->session;
	bool has_choice;
	bool is_new;

	if (!rs_load_queue(session, plan, name) || !rs_bind_queue(session, plan))
		return session->error->code == RUSTSTREAM_REFUSED ||
			   session->error->code == RUSTSTREAM_NOT_FOUND;
	has_choice = plan->queue.guard != NULL;
	if (!rs_choose_guard(session, plan, true) || !rs_create_guard(handle, plan, &is_new))
		return false;
	if (is_new)
		rs_notice(&handle->notices,
				  "created a trigger that keeps an UPDATE of \"%s\" from running a finished task "
				  "again",
				  name);
	/* Write nothing needlessly, because install also checks a database that is read-only. */
	return has_choice || !rs_has_guard(&plan->queue) ||
		   rs_query(session, NULL,
					"UPDATE ruststream_queue SET guard = 'on' WHERE name = ? AND guard IS NULL",
					RS_VALUES(rs_text(name)));
}

bool
rs_install_guards(ruststream *handle)
{
	static const char query[] =
		"SELECT name FROM ruststream_queue WHERE processed_at_column IS NOT NULL";
	rs_arena arena = {0};
	rs_rows queues = {.arena = &arena};
	bool done;

	if (handle->driver->dialect != RS_DIALECT_SQLITE)
		return true;
	done = rs_query(handle->session, &queues, query, NULL, 0);
	for (int i = 0; done && i < queues.count; i++)
	{
		rs_plan plan = {0};

		done = install_guard(handle, &plan, queues.row[i][0].text);
		rs_arena_free(&plan.arena);
	}
	rs_arena_free(&arena);
	return done;
}

bool
rs_explain_lost_guard(rs_session *session, rs_plan *plan, const char **problem)
{
	guard found;

	*problem = NULL;
	if (!rs_has_guard(&plan->queue))
		return true;
	if (!find_guard(session, plan, &found))
		return false;
	if (!found.fits)
		*problem = rs_print(&plan->arena,
							"table \"%s\" has lost its trigger, so a stale save() can run a "
							"finished task again (repeat the whole attach command)",
							plan->table.name);
	return rs_check_memory(session, &plan->arena);
}

/* -------------------------------------------------------------- reopening */

bool
rs_run_unguarded(rs_session *session, const rs_plan *plan,
				 bool (*apply)(rs_session *session, void *arg), void *arg)
{
	rs_error error;
	bool done;

	if (session->driver->dialect == RS_DIALECT_SQLITE || !rs_has_guard(&plan->queue))
		return apply(session, arg);
	if (!rs_query(session, NULL, "SET @ruststream_reopen = 1", NULL, 0))
		return false;
	done = apply(session, arg);
	/* A rollback does not reset the variable, and the application may use this connection. */
	error = *session->error;
	if (!rs_query(session, NULL, "SET @ruststream_reopen = NULL", NULL, 0) && done)
		return false;
	*session->error = error;
	return done;
}
