/*-------------------------------------------------------------------------
 *
 * check_order.c
 *	  Check that each task of a queue gets a priority and a time.
 *
 * NULL sorts first.  So while tasks with NULL keep arriving, no retry, delayed task or urgent task
 * would run.  SQLite cannot add NOT NULL to a column, so it gets only a warning about that.
 *
 * Workers read a DATETIME as UTC.  So with a local default, each task would start late or early.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"
#include "core/template.h"

static const rs_value *
column_of(const rs_plan *plan, rs_role role)
{
	return rs_find_column(&plan->columns, plan->table.column[role]);
}

static bool
is_nullable(const rs_plan *plan, rs_role role)
{
	const rs_value *column = column_of(plan, role);

	return column != NULL && column[RS_COLUMN_IS_NULLABLE].integer != 0;
}

/* Return the default that gives each task the current time.  NULL: out of memory. */
static const char *
clock_default(rs_dialect dialect, rs_plan *plan)
{
	const char *type;
	int decimals = 6;

	if (dialect == RS_DIALECT_SQLITE)
		return RS_SQLITE_CLOCK;
	/* MySQL would round further decimals to the nearest value, so a new task might not be due. */
	for (int64_t unit = plan->due_unit; unit > 1; unit /= 10)
		decimals--;
	if (!plan->table.is_zoned[RS_ROLE_RETRY_AFTER])
		return rs_print(&plan->arena, RS_MYSQL_CLOCK_WITH("%d"), decimals, decimals, decimals);
	/* Other expressions yield a local time, which is ambiguous in the hour that repeats. */
	type = column_of(plan, RS_ROLE_RETRY_AFTER)[RS_COLUMN_FULL_TYPE].text;
	return rs_print(&plan->arena, "CURRENT_TIMESTAMP%s", type + strlen("timestamp"));
}

/* Return true if a default is a literal.  MySQL shows literals without quotes. */
static bool
is_constant(const char *value)
{
	return value[0] == '\'' || value[strspn(value, "0123456789-:. ")] == '\0';
}

bool
rs_has_constant_time(const rs_plan *plan)
{
	const rs_value *column = column_of(plan, RS_ROLE_RETRY_AFTER);

	return column != NULL && column[RS_COLUMN_DEFAULT].text != NULL &&
		   is_constant(column[RS_COLUMN_DEFAULT].text);
}

/* Return true if a default of retry_after is a local time, which workers would read as UTC. */
static bool
is_local(const rs_plan *plan, const char *value, rs_dialect dialect)
{
	if (dialect == RS_DIALECT_SQLITE)
		return strcasestr(value, "'localtime'") != NULL && strcasestr(value, "'utc'") == NULL;
	/* Of MySQL's clocks, only those named UTC_.. ignore the session's zone. */
	return !plan->table.is_zoned[RS_ROLE_RETRY_AFTER] && !is_constant(value) &&
		   strcasestr(value, "utc_") == NULL;
}

/* Return the SQL for a default that MySQL's catalog shows as this text. */
static const char *
sql_of_default(rs_plan *plan, const char *value)
{
	const char *quote = strchr(value, '\'');
	char *expression;

	if (value[0] == '\'' || strcasestr(value, "CURRENT_TIMESTAMP") == value)
		return value;
	if (is_constant(value))
		return rs_print(&plan->arena, "'%s'", value);
	expression = rs_print(&plan->arena, "(%s)", value);
	if (expression == NULL || quote == NULL || quote[-1] != '\\')
		return expression;
	/* Unlike MariaDB, MySQL escapes the whole expression with backslashes. */
	for (char *at = expression; (at = strchr(at, '\\')) != NULL; at++)
		memmove(at, at + 1, strlen(at));
	return expression;
}

/* Return the default for MySQL's MODIFY, which drops a default that it does not repeat. */
static const char *
default_to_declare(rs_plan *plan, rs_role role)
{
	const char *value = column_of(plan, role)[RS_COLUMN_DEFAULT].text;

	if (role == RS_ROLE_RETRY_AFTER && (value == NULL || is_local(plan, value, RS_DIALECT_MYSQL)))
		return clock_default(RS_DIALECT_MYSQL, plan);
	return value == NULL ? "0" : sql_of_default(plan, value);
}

/*
 * Refuse a nullable column of MySQL.  The hint's statements let the application keep writing: the
 * UPDATE is short, and InnoDB adds NOT NULL online if the type stays the same.
 *
 * template renders the column's name, and replacement is the SQL for its existing NULLs.
 */
static bool
refuse_nullable(rs_session *session, rs_plan *plan, rs_role role, const char *template,
				const char *replacement)
{
	const char *table = rs_render(RS_DIALECT_MYSQL, plan, "{bare}");
	const char *name = rs_render(RS_DIALECT_MYSQL, plan, template);
	const char *type = column_of(plan, role)[RS_COLUMN_FULL_TYPE].text;
	const char *value = default_to_declare(plan, role);
	const char *hint = "Use a column that is NOT NULL.";

	if (!rs_check_memory(session, &plan->arena))
		return false;
	/* A generated column can have no default, and no UPDATE can write it. */
	if (column_of(plan, role)[RS_COLUMN_IS_GENERATED].integer == 0)
		hint = rs_print(&plan->arena,
						"Run \"ALTER TABLE %s MODIFY %s %s NULL DEFAULT %s\". "
						"Repeat \"UPDATE %s SET %s = %s WHERE %s IS NULL LIMIT 10000\" "
						"at READ COMMITTED until it changes no row. "
						"Then run the ALTER TABLE with NOT NULL. "
						"An explicit NULL then fails, so if your application writes or needs "
						"NULL there, add a new column for the queue instead.",
						table, name, type, value, table, name, replacement, name);
	return rs_refuse(session, hint, "nullable column \"%s\" cannot be the queue's %s",
					 plan->table.column[role], rs_role_word(role));
}

/*
 * Return true if a column of MySQL gives an expression a time in the session's zone.  Unlike
 * is_local, this needs evidence, because another column may well hold UTC.
 */
static bool
yields_local_time(rs_plan *plan, const rs_value *column)
{
	/* The catalog shows synonyms, such as LOCALTIME, as one of these. */
	static const char *const clocks[] = {"current_timestamp", "now(",     "sysdate(",
										 "curdate(",          "curtime(", "from_unixtime("};
	const char *value = column[RS_COLUMN_DEFAULT].text;

	if (strcmp(column[RS_COLUMN_TYPE].text, "timestamp") == 0)
		return true;
	if (value == NULL || is_constant(value) || strcasestr(value, "utc_timestamp(") != NULL ||
		strcasestr(value, "convert_tz(") != NULL)
		return false;
	for (size_t i = 0; i < RS_COUNT_OF(clocks); i++)
	{
		if (strcasestr(value, clocks[i]) != NULL)
			return true;
	}
	/* A default can copy an earlier column. */
	for (rs_value *const *other = plan->columns.row; *other != column; other++)
	{
		const char *name = rs_print(&plan->arena, "`%s`", (*other)[RS_COLUMN_NAME].text);

		if (name != NULL && strcasestr(value, name) != NULL && yields_local_time(plan, *other))
			return true;
	}
	return false;
}

/* Return true if a default of MySQL converts a time into a zone other than UTC. */
static bool
names_other_zone(rs_plan *plan, const char *value)
{
	static const char *const utc[] = {"+00:00')", "+0:00')", "-00:00')", "UTC')", "GMT')"};
	const char *sql = sql_of_default(plan, value);

	if (sql == NULL || strcasestr(sql, "convert_tz(") == NULL)
		return false;
	for (size_t i = 0; i < RS_COUNT_OF(utc); i++)
	{
		if (strcasestr(sql, utc[i]) != NULL)
			return false;
	}
	return true;
}

/* Find a season in which the session's zone is not UTC.  On SQLite, that is our process's zone. */
static bool
find_offset(rs_session *session)
{
	static const char sqlite[] =
		"SELECT 1 FROM (SELECT datetime('now', column1 || ' months') AS moment"
		" FROM (VALUES (0), (3), (6), (9))) WHERE datetime(moment, 'localtime') <> moment LIMIT 1";
	static const char mysql[] =
		"SELECT 1 FROM (SELECT UTC_TIMESTAMP() + INTERVAL n QUARTER AS moment"
		" FROM (SELECT 0 AS n UNION SELECT 1 UNION SELECT 2 UNION SELECT 3) AS quarters) AS seasons"
		" WHERE CONVERT_TZ(moment, '+00:00', @@time_zone) <> moment LIMIT 1";

	return rs_query(session, NULL, session->driver->dialect == RS_DIALECT_SQLITE ? sqlite : mysql,
					NULL, 0);
}

/*
 * Return the hint for a DATETIME in the zone of MySQL's session.  A TIMESTAMP also converts the
 * existing rows, and the application goes on reading and writing local times.
 */
static const char *
propose_timestamp(rs_plan *plan, const rs_value *column)
{
	return rs_print(&plan->arena,
					"Run \"%s TIMESTAMP%s %s DEFAULT %s\" in the application's time zone. "
					"Writers wait while it copies the table, and a TIMESTAMP may end in 2038. "
					"To avoid that, add a new column for the queue instead.",
					rs_render(RS_DIALECT_MYSQL, plan, "ALTER TABLE {bare} MODIFY {retry_after}"),
					column[RS_COLUMN_FULL_TYPE].text + strlen("datetime"),
					is_nullable(plan, RS_ROLE_RETRY_AFTER) ? "NULL" : "NOT NULL",
					sql_of_default(plan, column[RS_COLUMN_DEFAULT].text));
}

/* Return the hint for a local time that no type of the engine would convert. */
static const char *
propose_utc(rs_dialect dialect, rs_plan *plan)
{
	return rs_print(&plan->arena,
					"%s the column NOT NULL DEFAULT %s, convert its times to UTC, and let the "
					"application write UTC there. Or use another column for the queue.",
					dialect == RS_DIALECT_SQLITE ? "Rebuild the table to declare" : "Declare",
					clock_default(dialect, plan));
}

/*
 * Refuse a DATETIME for retry_after whose default is a local time, unless the zone is UTC in all
 * seasons.  A queue that already has this column keeps it, because deployments repeat attach.
 */
bool
rs_check_local_default(rs_session *session, rs_plan *plan)
{
	rs_dialect dialect = session->driver->dialect;
	bool is_mysql = dialect == RS_DIALECT_MYSQL;
	const char *name = plan->table.column[RS_ROLE_RETRY_AFTER];
	const rs_value *column = column_of(plan, RS_ROLE_RETRY_AFTER);
	const char *value = column != NULL ? column[RS_COLUMN_DEFAULT].text : NULL;
	const char *hint;

	if (value == NULL || (is_mysql && plan->table.is_zoned[RS_ROLE_RETRY_AFTER]))
		return true;
	if (is_mysql && names_other_zone(plan, value))
		hint = propose_utc(dialect, plan);
	else if (is_mysql ? yields_local_time(plan, column) : is_local(plan, value, dialect))
	{
		if (!find_offset(session))
			return false;
		if (session->found == 0)
			return true;
		hint = is_mysql ? propose_timestamp(plan, column) : propose_utc(dialect, plan);
	}
	else
		return rs_check_memory(session, &plan->arena);

	if (!rs_check_memory(session, &plan->arena) ||
		!rs_query(
			session, NULL,
			"SELECT 1 FROM ruststream_queue WHERE name = ? AND retry_after_column = ? LIMIT 1",
			RS_VALUES(rs_text(plan->table.name), rs_text(name))))
		return false;
	return session->found > 0 ||
		   rs_refuse(session, hint,
					 "column \"%s\" has the local time as its default, but workers read it as UTC",
					 name);
}

bool
rs_check_order(rs_session *session, rs_plan *plan)
{
	if (session->driver->dialect == RS_DIALECT_SQLITE)
		return true;
	if (is_nullable(plan, RS_ROLE_PRIORITY))
		return refuse_nullable(session, plan, RS_ROLE_PRIORITY, "{priority}", "DEFAULT");
	if (is_nullable(plan, RS_ROLE_RETRY_AFTER))
		return refuse_nullable(session, plan, RS_ROLE_RETRY_AFTER, "{retry_after}", "'2000-01-01'");
	return true;
}

/* Return the reason why the column for retry_after delays some tasks, or NULL. */
static const char *
flaw_of_time(rs_dialect dialect, const rs_plan *plan)
{
	const rs_value *column = column_of(plan, RS_ROLE_RETRY_AFTER);
	const char *value;

	if (column == NULL)
		return NULL;
	value = column[RS_COLUMN_DEFAULT].text;
	if (is_nullable(plan, RS_ROLE_RETRY_AFTER))
		return "allows NULL, and retries and delayed tasks wait behind all tasks with NULL";
	if (value == NULL)
		return NULL;
	/* In FIFO groups and partition keys, a constant is the way to a strict order by id. */
	if (is_constant(value) && rs_table_ordering(&plan->table) == RS_ORDERING_NONE)
		return "has a constant default, so retries and delayed tasks wait behind all new tasks";
	if (is_local(plan, value, dialect))
		return "has the local time as its default, but workers read it as UTC";
	return NULL;
}

/* Some libraries write numbers into SQLite's DATETIME.  A sample shows that, at a bounded cost. */
static bool
warn_about_unreadable_times(ruststream *handle, rs_plan *plan)
{
	const char *query;

	if (handle->driver->dialect != RS_DIALECT_SQLITE || plan->queue.retry_after_column == NULL)
		return true;
	query = rs_render(RS_DIALECT_SQLITE, plan,
					  "SELECT 1 FROM (SELECT {retry_after} FROM {table} ORDER BY {id} DESC"
					  " LIMIT 1000) WHERE {due} = " RS_UNREADABLE_TIME " LIMIT 1");
	if (!rs_check_memory(handle->session, &plan->arena) ||
		!rs_query(handle->session, NULL, query, NULL, 0))
		return false;
	if (handle->session->found > 0)
		rs_notice(&handle->notices,
				  "warning: column \"%s\" has unreadable times, and such rows never run; "
				  "write a text such as 2030-01-31 12:00:00+01:00",
				  plan->queue.retry_after_column);
	return true;
}

bool
rs_warn_about_order(ruststream *handle, rs_plan *plan)
{
	rs_dialect dialect = handle->driver->dialect;
	const char *flaw = flaw_of_time(dialect, plan);
	const char *value = clock_default(dialect, plan);
	const char *remedy = dialect == RS_DIALECT_SQLITE ? "rebuild the table to declare" : "declare";

	if (is_nullable(plan, RS_ROLE_PRIORITY))
		rs_notice(&handle->notices,
				  "warning: column \"%s\" allows NULL, which runs before every priority; "
				  "%s it NOT NULL DEFAULT 0",
				  plan->table.column[RS_ROLE_PRIORITY], remedy);
	if (flaw != NULL && value != NULL)
		rs_notice(&handle->notices, "warning: column \"%s\" %s; %s it NOT NULL DEFAULT %s",
				  plan->table.column[RS_ROLE_RETRY_AFTER], flaw, remedy, value);
	return warn_about_unreadable_times(handle, plan);
}
