/*-------------------------------------------------------------------------
 *
 * triggers.c
 *	  The SQLite driver: the triggers that give all due times of a queue one form.
 *
 * Claims and their index compare times as text, which is right only for the form of core/time.c.
 * But applications also write a space in place of the "T", or another offset.  So two triggers
 * rewrite such a value of retry_after, and refuse a value that is no time.  They use only built-in
 * functions, because they run in the application's connections.
 *
 * Many migrations on SQLite replace a table by a copy, which has no triggers.  So a claim restores
 * them before it compares a time.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

#include <stdarg.h>

/* The pattern of the times that sort chronologically. */
#define SORTABLE                                                                                   \
	"'[0-9][0-9][0-9][0-9]-[01][0-9]-[0-3][0-9]T[0-2][0-9]:[0-5][0-9]:[0-6][0-9]*+00:00'"

/*
 * The condition that a column of the row "new" holds no time.  It needs the column's name twice.
 * Demand a date, because julianday also accepts a number, or only a time of day.
 */
#define IS_INVALID "(new.\"%w\" NOT LIKE '____-%%' OR julianday(new.\"%w\") IS NULL)"

#define VALID_TIMES "NULL, or a text such as 2030-01-31 12:00:00+01:00"

/* A trigger's name, from its event and its table. */
#define TRIGGER "\"ruststream_time_%s_%w\""

/* Execute a statement from a format of sqlite3_mprintf, in which %w is a name in double quotes. */
static bool
run_format(rs_session *base, rs_rows *rows, const char *format, ...)
{
	va_list arguments;
	char *text;
	bool done;

	va_start(arguments, format);
	text = sqlite3_vmprintf(format, arguments);
	va_end(arguments);
	if (text == NULL)
		return rs_out_of_memory(base->error);
	done = rs_query(base, rows, text, NULL, 0);
	sqlite3_free(text);
	return done;
}

/* Return the definition of a trigger for sqlite3_free, or NULL if memory is exhausted. */
static char *
definition_of(const rs_table *table, const char *event)
{
	const char *id = table->column[RS_ROLE_ID];
	const char *due = table->column[RS_ROLE_RETRY_AFTER];
	sqlite3_str *text = sqlite3_str_new(NULL);

	sqlite3_str_appendf(text, "CREATE TRIGGER " TRIGGER " AFTER %s", event, table->name, event);
	if (strcmp(event, "update") == 0)
		sqlite3_str_appendf(text, " OF \"%w\"", due);
	sqlite3_str_appendf(text, " ON \"%w\" WHEN new.\"%w\" NOT GLOB " SORTABLE " BEGIN", table->name,
						due);
	sqlite3_str_appendf(text,
						" SELECT RAISE(ABORT, 'invalid time in %q.%q: write " VALID_TIMES "')"
						" WHERE " IS_INVALID ";",
						table->name, due, due, due);
	/* Without julianday, strftime can round the seconds up to 60. */
	sqlite3_str_appendf(
		text,
		" UPDATE \"%w\" SET \"%w\" = replace(strftime('%%Y-%%m-%%dT%%H:%%M:%%f+00:00',"
		" julianday(new.\"%w\")), '.000', '') WHERE \"%w\" = new.\"%w\"; END",
		table->name, due, due, id, id);
	return sqlite3_str_finish(text);
}

static bool
drop_trigger(rs_session *base, const rs_table *table, const char *event)
{
	return run_format(base, NULL, "DROP TRIGGER IF EXISTS main." TRIGGER, event, table->name);
}

/* Create or replace a trigger and set *is_changed, unless it has the right definition. */
static bool
restore_trigger(rs_session *base, const rs_table *table, const char *event, bool *is_changed)
{
	char *definition = definition_of(table, event);
	bool done;

	if (definition == NULL)
		return rs_out_of_memory(base->error);
	done = rs_query(base, NULL, "SELECT 1 FROM sqlite_schema WHERE sql = ?",
					RS_VALUES(rs_text(definition)));
	if (done && base->found == 0)
	{
		*is_changed = true;
		done = drop_trigger(base, table, event) && rs_query(base, NULL, definition, NULL, 0);
	}
	sqlite3_free(definition);
	return done;
}

/* Refuse a table with an invalid time, and name its row, which the error of a trigger cannot. */
static bool
check_times(rs_session *base, const rs_table *table)
{
	const char *id = table->column[RS_ROLE_ID];
	const char *due = table->column[RS_ROLE_RETRY_AFTER];
	rs_arena arena = {0};
	rs_rows invalid = {.arena = &arena};
	bool done = run_format(base, &invalid,
						   "SELECT quote(new.\"%w\") FROM main.\"%w\" AS new"
						   " WHERE new.\"%w\" NOT GLOB " SORTABLE " AND " IS_INVALID " LIMIT 1",
						   id, table->name, due, due, due);

	if (done && invalid.count > 0)
		done = rs_refuse(base, "Set it to " VALID_TIMES ".",
						 "invalid time in %s.%s of the row with %s = %s", table->name, due, id,
						 invalid.row[0][0].text);
	rs_arena_free(&arena);
	return done;
}

/* Restore both triggers.  If one was missing, pass the existing times through them. */
static bool
restore_triggers(rs_session *base, const rs_table *table, bool *is_changed)
{
	const char *due = table->column[RS_ROLE_RETRY_AFTER];

	*is_changed = false;
	if (!restore_trigger(base, table, "insert", is_changed) ||
		!restore_trigger(base, table, "update", is_changed))
		return false;
	if (!*is_changed)
		return true;
	return check_times(base, table) &&
		   run_format(base, NULL,
					  "UPDATE main.\"%w\" SET \"%w\" = \"%w\" WHERE \"%w\" NOT GLOB " SORTABLE,
					  table->name, due, due, due);
}

bool
rs_sqlite_set_triggers(rs_session *base, const rs_table *table)
{
	bool ignored;

	if (table->column[RS_ROLE_RETRY_AFTER] == NULL)
		return drop_trigger(base, table, "insert") && drop_trigger(base, table, "update");
	return restore_triggers(base, table, &ignored);
}

/* Restore the triggers of a plan's queue after a change of the schema.  Needs the write lock. */
bool
rs_sqlite_keep_triggers(rs_session *base, rs_plan *plan)
{
	int64_t version;
	bool is_changed;

	/* No application writes the times of schedules. */
	if (plan->table.column[RS_ROLE_RETRY_AFTER] == NULL || plan->subscription.schedule != NULL)
		return true;
	if (!rs_execute(base, NULL, "PRAGMA schema_version", NULL, 0))
		return false;
	version = base->number;
	if (version == plan->checked_schema)
		return true;
	/* The plan can be a second old, and must not undo an attach or detach since then. */
	if (!rs_query(
			base, NULL,
			"SELECT 1 FROM ruststream_queue WHERE name = ? COLLATE NOCASE AND retry_after_column = "
			"?",
			RS_VALUES(rs_text(plan->table.name), rs_text(plan->table.column[RS_ROLE_RETRY_AFTER]))))
		return false;
	if (base->found == 0)
		return true;
	if (!restore_triggers(base, &plan->table, &is_changed))
		return false;
	/* This transaction may still be rolled back, so the next claim checks new triggers again. */
	if (!is_changed)
		plan->checked_schema = version;
	return true;
}
