/*-------------------------------------------------------------------------
 *
 * statement.c
 *	  The SQLite driver: statements, their values and their errors.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

/* ----------------------------------------------------------------- errors */

static bool
is_busy(const rs_session *base)
{
	int code = sqlite3_errcode(base->native) & 0xFF;

	return code == SQLITE_BUSY || code == SQLITE_LOCKED;
}

/* Report the connection's last error. */
bool
rs_sqlite_fail(rs_session *base)
{
#define NAMED(code) [SQLITE_##code] = "SQLITE_" #code
	static const char *const names[256] = {
		NAMED(BUSY),  NAMED(LOCKED),  NAMED(CONSTRAINT), NAMED(READONLY), NAMED(INTERRUPT),
		NAMED(IOERR), NAMED(CORRUPT), NAMED(FULL),       NAMED(CANTOPEN), NAMED(NOTADB),
		NAMED(AUTH),  NAMED(NOMEM),   NAMED(TOOBIG),     NAMED(MISMATCH), NAMED(SCHEMA)};
	int code = sqlite3_errcode(base->native) & 0xFF;
	const char *name = names[code] != NULL ? names[code] : "SQLITE_ERROR";
	const char *message = sqlite3_errmsg(base->native);

	if (code == SQLITE_AUTH && rs_sqlite_of(base)->denied_file)
		return rs_raise(base, RUSTSTREAM_DATABASE, name,
						"If you trust the handler, pass its whole SQL to work with --allow-exec.",
						"the handler is not allowed to open a file");
	if (code == SQLITE_AUTH && rs_sqlite_of(base)->denied_setting)
		return rs_raise(base, RUSTSTREAM_DATABASE, name,
						"Set foreign_keys and busy_timeout in the URL, and other settings through "
						"another connection.",
						"a handler must not change the settings of its connection");
	if (code == SQLITE_AUTH)
		return rs_raise(base, RUSTSTREAM_DATABASE, name,
						"Return an outcome instead, or subscribe with --transactional off.",
						"a handler must not begin or end a transaction");
	if (code == SQLITE_NOMEM)
		return rs_raise(base, RUSTSTREAM_NO_MEMORY, name, NULL, "%s", message);
	if (code == SQLITE_CANTOPEN)
		return rs_raise(base, RUSTSTREAM_DATABASE, name,
						"The file must exist, unless the URL says ?mode=rwc.", "%s", message);
	if (!is_busy(base))
		return rs_raise(base, RUSTSTREAM_DATABASE, name, NULL, "%s", message);
	rs_raise(base, RUSTSTREAM_BUSY, name,
			 "Another transaction holds the write lock of the database. A delivery holds it from "
			 "its first write to its end.",
			 "the database stayed locked: %s", message);
	return rs_fail_as(base, RS_TRANSIENT);
}

bool
rs_sqlite_check_failure(rs_session *base)
{
	if (!is_busy(base))
		return true;
	return rs_sqlite_fail(base);
}

/* ------------------------------------------------------------- statements */

/* Return true if a statement could be prepared if unknown names in double quotes were strings. */
static bool
needs_dqs(rs_session *base, const char *text)
{
	sqlite3_stmt *statement = NULL;
	int code;

	if (rs_sqlite_of(base)->has_dqs)
		return false;
	(void) sqlite3_db_config(base->native, SQLITE_DBCONFIG_DQS_DML, 1, (int *) NULL);
	code = sqlite3_prepare_v2(base->native, text, -1, &statement, NULL);
	(void) sqlite3_finalize(statement);
	(void) sqlite3_db_config(base->native, SQLITE_DBCONFIG_DQS_DML, 0, (int *) NULL);
	return code == SQLITE_OK;
}

/* Prepare the first statement of a text, and advance *text past it.  An empty one is NULL. */
bool
rs_sqlite_prepare(rs_session *base, const char **text, sqlite3_stmt **statement)
{
	const char *rest;
	int code =
		sqlite3_prepare_v3(base->native, *text, -1, SQLITE_PREPARE_PERSISTENT, statement, &rest);

	if (code == SQLITE_OK)
	{
		*text = rest;
		return true;
	}
	(void) rs_sqlite_fail(base);
	if (code == SQLITE_ERROR && needs_dqs(base, *text))
		(void) snprintf(
			base->error->hint, sizeof(base->error->hint),
			"Correct the name in double quotes, or put a string in single quotes. If an old "
			"trigger or view has a string in double quotes, add dqs=on to the URL.");
	return false;
}

bool
rs_sqlite_check_prepares(rs_session *base, const char *text)
{
	sqlite3_stmt *statement;

	if (!rs_sqlite_prepare(base, &text, &statement))
		return false;
	(void) sqlite3_finalize(statement);
	return true;
}

/* Bind parameter number n.  The value must exist until the bindings are cleared. */
bool
rs_sqlite_bind(rs_session *base, sqlite3_stmt *statement, int n, const rs_value *value)
{
	int code = SQLITE_OK;

	if (value->kind == RS_INTEGER)
		code = sqlite3_bind_int64(statement, n, value->integer);
	else if (value->kind == RS_REAL)
		code = sqlite3_bind_double(statement, n, value->real);
	else if (value->kind == RS_TEXT)
		code = sqlite3_bind_text64(statement, n, value->text, value->length, SQLITE_STATIC,
								   SQLITE_UTF8);
	else if (value->kind == RS_BYTES)
		code = sqlite3_bind_blob64(statement, n, value->text, value->length, SQLITE_STATIC);
	if (code == SQLITE_OK)
		return true;
	return rs_sqlite_fail(base);
}

/* Convert an argument or a column.  With SQLITE_OPEN_NOMUTEX, reading it needs no SQLite mutex. */
rs_value
rs_sqlite_value(sqlite3_value *value)
{
	int type = sqlite3_value_type(value);
	rs_value result;

	if (type == SQLITE_NULL)
		return RS_VALUE_NULL;
	if (type == SQLITE_INTEGER)
		return rs_integer(sqlite3_value_int64(value));
	if (type == SQLITE_FLOAT)
		return (rs_value){.kind = RS_REAL, .real = sqlite3_value_double(value)};
	if (type == SQLITE_TEXT)
		result = (rs_value){.kind = RS_TEXT, .text = (const char *) sqlite3_value_text(value)};
	else
		result = (rs_value){.kind = RS_BYTES, .text = sqlite3_value_blob(value)};
	if (result.text != NULL)
		result.length = (size_t) sqlite3_value_bytes(value);
	return result;
}

static bool
step_through(rs_session *base, sqlite3_stmt *statement, rs_rows *rows)
{
	int code;

	while ((code = sqlite3_step(statement)) == SQLITE_ROW)
	{
		rs_value values[RS_MAX_COLUMNS];
		int count = 0;

		for (; count < sqlite3_column_count(statement) && count < RS_MAX_COLUMNS; count++)
			values[count] = rs_sqlite_value(sqlite3_column_value(statement, count));
		if (!rs_receive_row(base, rows, values, count))
			return false;
	}
	if (rows != NULL && rows->names != NULL)
	{
		for (int i = 0; i < sqlite3_column_count(statement) && i < RS_MAX_COLUMNS; i++)
			rows->names[i] = rs_copy(rows->arena, sqlite3_column_name(statement, i));
	}
	if (sqlite3_column_count(statement) == 0)
		base->found = sqlite3_changes(base->native);
	if (code == SQLITE_DONE)
		return true;
	return rs_sqlite_fail(base);
}

bool
rs_sqlite_execute(rs_session *base, void **prepared, rs_sql sql, const rs_value *values, int count,
				  rs_rows *rows)
{
	sqlite3_stmt *statement = *prepared;
	bool done;

	/* A step can prepare the statement again, so the authorizer needs this until the end. */
	rs_sqlite_of(base)->runs_own_statement = true;
	done = statement != NULL || rs_sqlite_prepare(base, &sql.text, &statement);
	*prepared = statement;
	for (int i = 0; i < count && done; i++)
		done = rs_sqlite_bind(base, statement, i + 1, &values[i]);
	done = done && step_through(base, statement, rows);
	rs_sqlite_of(base)->runs_own_statement = false;
	if (statement == NULL)
		return false;
	rs_sqlite_of(base)->steps = sqlite3_stmt_status(statement, SQLITE_STMTSTATUS_VM_STEP, true);
	(void) sqlite3_reset(statement);
	(void) sqlite3_clear_bindings(statement);
	return done;
}

void
rs_sqlite_drop(void *prepared)
{
	(void) sqlite3_finalize(prepared);
}
