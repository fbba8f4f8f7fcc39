/*-------------------------------------------------------------------------
 *
 * prune.c
 *	  The driver for MySQL and MariaDB: prune although the server may hide a foreign key.
 *
 * The server hides the keys of a database on which the account has no privilege, but it still
 * cascades through them.  So before each step of pruning, we find out what is possible:
 *
 * - If the account sees all databases, or if no key refers to the queue, a plain DELETE is safe.
 * - If only a hidden key can explain what we have found, the step fails and names the grant.
 * - Otherwise, we test each row for references, and then delete it without any action of a key.
 *   A trigger on DELETE may rely on the actions of other keys, so with one, the step fails too.
 *
 * The tests are statements that we roll back to a savepoint.  The caller has locked the rows, so
 * no reference can be added afterwards.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#include <stdlib.h>

#define SAVEPOINT "SAVEPOINT ruststream_pruning"
#define GRANT_HINT "Grant it REFERENCES on the database of that table, or on *.*."

#define OF_QUEUE(schema, table) " WHERE " schema " = DATABASE() AND " table " = ?"
#define QUOTED(name) "CONCAT('`', REPLACE(" name ", '`', '``'), '`')"

/* Render a template in another arena than the plan's, which lives as long as the worker. */
static const char *
render(const rs_plan *plan, rs_arena *arena, const char *template)
{
	rs_plan scratch = {.table = plan->table};
	const char *text = rs_copy(arena, rs_render(RS_DIALECT_MYSQL, &scratch, template));

	rs_arena_free(&scratch.arena);
	return text;
}

/*
 * Run a statement for one row, and return to the savepoint.  Set *code to the statement's error, or
 * to 0.  Keep session->found, and the session's error.  Fail only if the transaction cannot go on.
 */
static bool
try_and_undo(rs_session *base, const char *statement, const rs_value *id, unsigned *code)
{
	rs_error error;
	int64_t found;

	*code = 0;
	if (!rs_execute(base, NULL, statement, id, 1))
	{
		*code = rs_mysql_of(base)->code;
		if (base->error->kind != RS_FAILED || *code == 0)
			return false;
	}
	error = *base->error;
	found = base->found;
	if (!rs_mysql_run(base, "ROLLBACK TO " SAVEPOINT))
		return false;
	*base->error = error;
	base->found = found;
	return true;
}

static bool
is_referenced(unsigned code)
{
	return code == ER_ROW_IS_REFERENCED || code == ER_ROW_IS_REFERENCED_2;
}

/* -------------------------------------------------------------- each step */

/*
 * Find out whether the server hides no key from this session.  The list of privileges shows a new
 * global grant before the session has it.  So also ask for a missing table, as sees_foreign_keys
 * does, but in a missing database.
 */
static bool
sees_all_databases(rs_session *base, bool *sees_all)
{
	static const char query[] =
		"SELECT 1 FROM information_schema.USER_PRIVILEGES WHERE PRIVILEGE_TYPE = 'REFERENCES'"
		" AND REPLACE(GRANTEE, '''', '') = CURRENT_USER() /*!80016 AND NOT @@partial_revokes */";

	*sees_all = false;
	if (!rs_query(base, NULL, query, NULL, 0))
		return false;
	if (base->found == 0)
		return true;
	*sees_all = rs_mysql_run(base, "SHOW CREATE TABLE `?`.ruststream_privilege_probe") ||
				rs_mysql_of(base)->code == ER_NO_SUCH_TABLE ||
				rs_mysql_of(base)->code == ER_BAD_DB_ERROR;
	return *sees_all || base->error->kind == RS_FAILED;
}

/* Set *has_cause if something visible makes a REPLACE delete its row, or have other effects. */
static bool
find_visible_cause(rs_session *base, const rs_table *table, bool *has_cause)
{
	/* clang-format off */
	static const char query[] =
		"SELECT 1 FROM information_schema.STATISTICS" OF_QUEUE("TABLE_SCHEMA", "TABLE_NAME")
		" AND NON_UNIQUE = 0 HAVING COUNT(DISTINCT INDEX_NAME) > 1"
		" UNION SELECT 1 FROM information_schema.TABLES" OF_QUEUE("TABLE_SCHEMA", "TABLE_NAME")
		" AND TABLE_TYPE <> 'BASE TABLE'"
		" UNION SELECT 1 FROM information_schema.TRIGGERS"
		OF_QUEUE("EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE") " AND EVENT_MANIPULATION <> 'UPDATE'"
		" UNION SELECT 1 FROM information_schema.REFERENTIAL_CONSTRAINTS"
		OF_QUEUE("UNIQUE_CONSTRAINT_SCHEMA", "REFERENCED_TABLE_NAME");
	/* clang-format on */
	rs_value name = rs_text(table->name);

	if (!rs_query(base, NULL, query, RS_VALUES(name, name, name, name)))
		return false;
	*has_cause = base->found > 0;
	return true;
}

/* Set *statement to a REPLACE of a row by itself.  A column may be newer than the plan. */
static bool
write_replace(const rs_binding *with, rs_arena *arena, const char **statement)
{
	/* clang-format off */
	static const char query[] =
		"SELECT " QUOTED("COLUMN_NAME") " FROM information_schema.COLUMNS"
		OF_QUEUE("TABLE_SCHEMA", "TABLE_NAME")
		" AND EXTRA NOT REGEXP '(VIRTUAL|STORED|PERSISTENT) GENERATED'";
	/* clang-format on */
	const char *table = render(with->plan, arena, "{table}");
	const char *id = render(with->plan, arena, "{id}");
	const char *list = "";
	rs_rows columns = {.arena = arena};

	if (!rs_query(with->session, &columns, query, RS_VALUES(rs_text(with->plan->table.name))))
		return false;
	for (int i = 0; i < columns.count && list != NULL; i++)
		list = rs_print(arena, "%s%s%s", list, i > 0 ? ", " : "", columns.row[i][0].text);
	if (!rs_check_memory(with->session, arena))
		return false;
	*statement = rs_print(arena, "REPLACE INTO %s (%s) SELECT %s FROM %s WHERE %s = ?", table, list,
						  list, table, id);
	return rs_check_memory(with->session, arena);
}

/*
 * Set *is_unreferenced if no foreign key refers to the queue, and fail if a hidden one does.
 *
 * The server turns the REPLACE of a row by itself into an update, which affects one row, if nothing
 * can tell the difference.  A foreign key to the table can, whatever its rules are.  The server
 * then deletes and inserts, which affects two rows.
 */
static bool
test_table(const rs_binding *with, rs_arena *arena, bool *is_unreferenced)
{
	rs_session *base = with->session;
	const char *replace;
	bool has_cause;
	unsigned code;

	*is_unreferenced = false;
	if (!find_visible_cause(base, &with->plan->table, &has_cause))
		return false;
	if (has_cause)
		return true;
	if (!write_replace(with, arena, &replace) || !rs_mysql_run(base, SAVEPOINT) ||
		!try_and_undo(base, replace, &with->value[RS_PARAM_ID], &code))
		return false;
	/* Another error, such as a missing privilege, says nothing about keys. */
	if (code != 0 && !is_referenced(code))
		return true;
	*is_unreferenced = code == 0 && base->found == 1;
	return *is_unreferenced ||
		   rs_refuse(base, GRANT_HINT " For a trigger, grant it TRIGGER on the queue.",
					 "ended tasks stay, because this account cannot see a table whose foreign key "
					 "refers to the queue, or a trigger of the queue");
}

/* Set *count to the number of times that this session has locked or unlocked a table. */
static bool
count_table_locks(rs_session *base, rs_arena *arena, long long *count)
{
	rs_rows status = {.arena = arena};

	if (!rs_mysql_read(base, "SHOW SESSION STATUS LIKE 'Handler_external_lock'", &status))
		return false;
	*count = status.count > 0 ? strtoll(status.row[0][1].text, NULL, 10) : 0;
	return true;
}

/*
 * Set *has_trigger if a trigger on DELETE may write other tables.
 *
 * MySQL hides triggers from an account without the privilege TRIGGER.  But a DELETE locks the
 * tables of its triggers even if it finds no row, and the server counts those locks.
 */
static bool
find_delete_trigger(const rs_binding *with, rs_arena *arena, bool *has_trigger)
{
	/* clang-format off */
	static const char query[] =
		"SELECT 1 FROM information_schema.TRIGGERS"
		OF_QUEUE("EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE") " AND EVENT_MANIPULATION = 'DELETE'";
	/* clang-format on */
	const int of_queue = 2; /* one lock and one unlock */
	rs_session *base = with->session;
	const char *delete_nothing;
	long long before;
	long long after;

	if (rs_mysql_of(base)->is_mariadb)
	{
		if (!rs_query(base, NULL, query, RS_VALUES(rs_text(with->plan->table.name))))
			return false;
		*has_trigger = base->found > 0;
		return true;
	}
	/* The first DELETE can also lock the data dictionary, so count only the second one. */
	delete_nothing = render(with->plan, arena, "DELETE FROM {table} WHERE FALSE LIMIT 0");
	if (!rs_check_memory(base, arena) || !rs_mysql_run(base, delete_nothing) ||
		!count_table_locks(base, arena, &before) || !rs_mysql_run(base, delete_nothing) ||
		!count_table_locks(base, arena, &after))
		return false;
	*has_trigger = after - before > of_queue;
	return true;
}

/*
 * Append the statements that apply the visible keys with ON DELETE SET NULL to one row.  Like such
 * a key, they keep the columns that have ON UPDATE CURRENT_TIMESTAMP.
 */
static bool
write_set_null(const rs_binding *with, rs_rows *statements)
{
	/* clang-format off */
	static const char query[] =
		"SELECT CONCAT('UPDATE ', " QUOTED("k.TABLE_SCHEMA") ", '.', " QUOTED("k.TABLE_NAME") ","
		" ' AS c JOIN ', " QUOTED("MIN(k.REFERENCED_TABLE_NAME)") ", ' AS q ON ',"
		" GROUP_CONCAT('c.', " QUOTED("k.COLUMN_NAME") ", ' = q.',"
		QUOTED("k.REFERENCED_COLUMN_NAME") " SEPARATOR ' AND '),"
		" ' SET ', GROUP_CONCAT('c.', " QUOTED("k.COLUMN_NAME") ", ' = NULL'),"
		" IFNULL((SELECT GROUP_CONCAT(', c.', " QUOTED("t.COLUMN_NAME") ", ' = c.',"
		QUOTED("t.COLUMN_NAME") " SEPARATOR '') FROM information_schema.COLUMNS AS t"
		" WHERE t.TABLE_SCHEMA = k.TABLE_SCHEMA AND t.TABLE_NAME = k.TABLE_NAME"
		" AND CAST(t.TABLE_NAME AS BINARY) = CAST(k.TABLE_NAME AS BINARY)"
		" AND t.EXTRA LIKE '%on update%'), ''))"
		" FROM information_schema.KEY_COLUMN_USAGE AS k"
		" JOIN information_schema.REFERENTIAL_CONSTRAINTS AS r"
		" USING (CONSTRAINT_SCHEMA, TABLE_NAME, CONSTRAINT_NAME)"
		OF_QUEUE("k.REFERENCED_TABLE_SCHEMA", "k.REFERENCED_TABLE_NAME")
		" AND r.DELETE_RULE = 'SET NULL' GROUP BY k.TABLE_SCHEMA, k.TABLE_NAME, k.CONSTRAINT_NAME";
	/* clang-format on */
	const char *condition = render(with->plan, statements->arena, " WHERE q.{id} = ?");

	if (!rs_query(with->session, statements, query, RS_VALUES(rs_text(with->plan->table.name))))
		return false;
	for (int i = 0; i < statements->count && condition != NULL; i++)
		statements->row[i][0] =
			rs_text(rs_print(statements->arena, "%s%s", statements->row[i][0].text, condition));
	return rs_check_memory(with->session, statements->arena);
}

/* Return the template of an UPDATE that changes a row's id, and raises no AUTO_INCREMENT. */
static const char *
change_of_id(const rs_binding *with)
{
	if (with->value[RS_PARAM_ID].kind != RS_INTEGER)
		return "UPDATE {table} SET {id} = INSERT({id}, 1, 1, IF(LEFT({id}, 1) = '0', '1', '0'))"
			   " WHERE {id} = ?";
	if (with->plan->has_unsigned_id)
		return "UPDATE {table} SET {id} = 0 WHERE {id} = ?";
	return "UPDATE {table} SET {id} = -ABS({id}) WHERE {id} = ?";
}

bool
rs_mysql_plan_deletion(const rs_binding *with, rs_arena *arena, rs_deletion *into)
{
	bool is_safe;
	bool has_trigger;

	*into = (rs_deletion){.set_null.arena = arena};
	if (!sees_all_databases(with->session, &is_safe))
		return false;
	if (!is_safe && !test_table(with, arena, &is_safe))
		return false;
	if (is_safe)
		return true;
	if (!find_delete_trigger(with, arena, &has_trigger))
		return false;
	if (has_trigger)
		return rs_refuse(with->session,
						 "Grant it REFERENCES on *.*, or attach the queue with --cascade.",
						 "ended tasks stay, because this account cannot see the foreign keys of "
						 "other databases, and a trigger on DELETE prevents a test for them");
	into->is_careful = true;
	into->plain = render(with->plan, arena, "DELETE FROM {table} WHERE {id} = ?");
	into->change_id = render(with->plan, arena, change_of_id(with));
	/* Each product ignores the other's comment. */
	into->without_keys = rs_print(arena,
								  "/*M! SET STATEMENT foreign_key_checks = 0 FOR */ DELETE"
								  " /*+ SET_VAR(foreign_key_checks = OFF) */%s",
								  into->plain != NULL ? into->plain + strlen("DELETE") : "");
	return write_set_null(with, &into->set_null);
}

/* --------------------------------------------------------------- each row */

static bool
set_null(rs_session *base, const rs_deletion *how, const rs_value *id)
{
	for (int i = 0; i < how->set_null.count; i++)
	{
		if (!rs_execute(base, NULL, how->set_null.row[i][0].text, id, 1))
			return false;
	}
	return true;
}

/*
 * Fail if a row of another table still refers to this one.  A key refuses a change of the id,
 * unless it has ON UPDATE CASCADE or SET NULL.  Other errors of that change say nothing about keys.
 */
static bool
test_row(rs_session *base, const rs_deletion *how, const rs_value *id)
{
	unsigned code;

	if (!set_null(base, how, id) || !try_and_undo(base, how->change_id, id, &code))
		return false;
	if (!is_referenced(code))
		return true;
	/* If a key forbids the deletion, it need not be hidden, so report the server's error. */
	if (!try_and_undo(base, how->plain, id, &code) || code != 0)
		return false;
	return rs_refuse(base, GRANT_HINT,
					 "ended tasks stay, because rows of a table that this account cannot see "
					 "refer to them");
}

/*
 * Delete a row that has passed test_row.  A hidden key can pass that test, so turn off the actions
 * of all keys, and apply the visible ones ourselves.
 */
static bool
delete_without_keys(rs_session *base, const rs_deletion *how, const rs_value *id)
{
	unsigned code;

	/* This finds the keys that forbid the deletion. */
	if (!try_and_undo(base, how->plain, id, &code) || code != 0)
		return false;
	return set_null(base, how, id) && rs_execute(base, NULL, how->without_keys, id, 1);
}

bool
rs_mysql_delete_carefully(rs_session *base, const rs_deletion *how, const rs_value *id)
{
	rs_error error;

	if (!rs_mysql_run(base, SAVEPOINT))
		return false;
	if (test_row(base, how, id) && delete_without_keys(base, how, id))
		return true;
	error = *base->error;
	if (error.kind == RS_FAILED && !rs_mysql_run(base, "ROLLBACK TO " SAVEPOINT))
		return rs_fail_as(base, RS_TRANSIENT);
	*base->error = error;
	return false;
}
