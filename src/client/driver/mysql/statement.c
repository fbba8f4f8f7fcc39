/*-------------------------------------------------------------------------
 *
 * statement.c
 *	  The driver for MySQL and MariaDB: statements, their values and their errors.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#include <errmsg.h>
#include <errno.h>
#include <poll.h>
#include <sys/socket.h>

/* Errors of MySQL that the headers of MariaDB do not name. */
#define MYSQL_SESSION_KILLED 3169
#define MYSQL_LOCK_NOWAIT 3572
#define MYSQL_DISCONNECTED 4031

#define BINARY_CHARACTER_SET 63

/* ----------------------------------------------------------------- errors */

static rs_failure
kind_of(unsigned code)
{
	if ((code >= CR_MIN_ERROR && code <= CR_MAX_ERROR && code != CR_OUT_OF_MEMORY) ||
		(code >= CER_MIN_ERROR && code <= CR_MARIADB_LAST_ERROR) || code == ER_SERVER_SHUTDOWN ||
		code == ER_CONNECTION_KILLED || code == MYSQL_SESSION_KILLED || code == MYSQL_DISCONNECTED)
		return RS_LOST;
	if (code == ER_LOCK_DEADLOCK || code == ER_LOCK_WAIT_TIMEOUT || code == ER_CHECKREAD ||
		code == MYSQL_LOCK_NOWAIT)
		return RS_TRANSIENT;
	/* A migration has outdated the transaction's snapshot, or a prepared statement. */
	if (code == ER_TABLE_DEF_CHANGED || code == ER_NEED_REPREPARE)
		return RS_TRANSIENT;
	return RS_FAILED;
}

/* Return true for an error with which the server refuses a CALL, before the procedure starts. */
bool
rs_mysql_refuses_call(unsigned code)
{
	return code == ER_SP_DOES_NOT_EXIST || code == ER_PROCACCESS_DENIED_ERROR ||
		   code == ER_SP_WRONG_NO_OF_ARGS || code == ER_SP_NOT_VAR_ARG || code == ER_BAD_DB_ERROR ||
		   code == ER_DBACCESS_DENIED_ERROR;
}

/* Return true if this error can mean that an object is missing, forbidden or has changed. */
bool
rs_mysql_may_come_from_deployment(unsigned code)
{
	return rs_mysql_refuses_call(code) || code == ER_NO_SUCH_TABLE || code == ER_BAD_FIELD_ERROR ||
		   code == ER_WRONG_VALUE_COUNT_ON_ROW || code == ER_TABLEACCESS_DENIED_ERROR ||
		   code == ER_COLUMNACCESS_DENIED_ERROR || code == ER_VIEW_INVALID ||
		   code == ER_NO_SUCH_USER;
}

static const char *
hint_of(unsigned code)
{
	if (code == ER_SP_WRONG_NO_OF_ARGS || code == ER_SP_NOT_VAR_ARG)
		return RS_MYSQL_ARGUMENTS_HINT;
	if (code == ER_BINLOG_STMT_MODE_AND_ROW_ENGINE)
		return "Claims and settlements run at READ COMMITTED, which the server's binlog_format "
			   "STATEMENT cannot log. Set it to ROW or MIXED.";
	if (code == ER_LOCK_WAIT_TIMEOUT)
		return "Another transaction held a lock for longer than innodb_lock_wait_timeout.";
	if (code == ER_ACCESS_DENIED_ERROR)
		return "The password comes from the URL, or from the environment variable "
			   "RUSTSTREAM_PASSWORD.";
	return NULL;
}

/*
 * Give up the connection because of the session's error, which later statements report again.
 * Shut its socket down.  Otherwise libmariadb may wait for a result while it closes a statement,
 * and a callback could still commit a transaction that we take for rolled back.
 */
bool
rs_mysql_fail_as_lost(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);

	if (!session->is_lost)
	{
		session->is_lost = true;
		session->loss = *base->error;
		(void) shutdown((int) mysql_get_socket(session->db), SHUT_RDWR);
	}
	return rs_fail_as(base, RS_LOST);
}

/* Report the last error of a statement, or, if it is NULL or has none, that of the connection. */
bool
rs_mysql_fail(rs_session *base, MYSQL_STMT *prepared)
{
	rs_mysql_session *session = rs_mysql_of(base);
	unsigned code = mysql_errno(session->db);
	const char *state = mysql_sqlstate(session->db);
	const char *message = mysql_error(session->db);
	ruststream_code ours = RUSTSTREAM_DATABASE;
	rs_failure kind;

	if (prepared != NULL && mysql_stmt_errno(prepared) != 0)
	{
		code = mysql_stmt_errno(prepared);
		state = mysql_stmt_sqlstate(prepared);
		message = mysql_stmt_error(prepared);
	}
	session->code = code;
	kind = kind_of(code);
	if (session->is_lost || kind == RS_LOST)
	{
		kind = RS_LOST;
		ours = RUSTSTREAM_UNAVAILABLE;
	}
	else if (code == CR_OUT_OF_MEMORY)
		ours = RUSTSTREAM_NO_MEMORY;

	/* All errors from a user's SIGNAL have the same number, so omit it. */
	if (code == ER_SIGNAL_EXCEPTION)
		rs_raise(base, ours, state, hint_of(code), "%.900s", message);
	else
		rs_raise(base, ours, state, hint_of(code), "%.900s (error %u)", message, code);
	if (kind == RS_LOST)
		return rs_mysql_fail_as_lost(base);
	return rs_fail_as(base, kind);
}

/*
 * Get current status flags.  An error carries none, although a procedure may have begun a
 * transaction before it failed.  Keep the session's error.
 *
 * If the connection is lost, keep the last flags, too.  libmariadb clears them, but we must know
 * that a handler's transaction was open, because its writes are gone.
 */
void
rs_mysql_refresh_status(rs_session *base)
{
	MYSQL *db = base->native;
	unsigned flags = db->server_status;
	rs_error error = *base->error;

	if (!rs_mysql_run_promptly(base, "DO 0"))
		db->server_status = flags;
	*base->error = error;
}

bool
rs_mysql_check_failure(rs_session *base)
{
	if (kind_of(mysql_errno(base->native)) == RS_TRANSIENT)
		return rs_mysql_fail(base, NULL);
	/* The callback may have closed a failed statement, which clears the error number. */
	rs_mysql_refresh_status(base);
	return true;
}

/* Reset the error number before a statement.  If the session is lost, fail with the cause. */
static bool
check_usable(rs_session *base)
{
	rs_mysql_of(base)->code = 0;
	if (!rs_mysql_of(base)->is_lost)
		return true;
	if (base->error->code != RUSTSTREAM_UNAVAILABLE)
		rs_raise(base, RUSTSTREAM_UNAVAILABLE, "", NULL, "%s", rs_mysql_of(base)->loss.message);
	return rs_fail_as(base, RS_LOST);
}

/* ----------------------------------------------------- statements as text */

/* Read the current result row by row, so that no error is missed and a large one takes no memory.
 */
static bool
read_text_rows(rs_session *base, rs_rows *rows)
{
	MYSQL_RES *result = mysql_use_result(base->native);
	int count = (int) mysql_field_count(base->native);
	bool done = true;
	MYSQL_ROW row;

	if (result == NULL)
		return rs_mysql_fail(base, NULL);
	while ((row = mysql_fetch_row(result)) != NULL)
	{
		rs_value values[RS_MAX_COLUMNS];

		if (rows == NULL || !done)
			continue;
		assert(count <= RS_MAX_COLUMNS);
		for (int i = 0; i < count; i++)
			values[i] = rs_text(row[i]);
		done = rs_receive_row(base, rows, values, count);
	}
	if (mysql_errno(base->native) != 0)
		done = rs_mysql_fail(base, NULL);
	mysql_free_result(result);
	return done;
}

/* Run one statement without parameters, and append its rows as text.  rows may be NULL. */
bool
rs_mysql_read(rs_session *base, const char *text, rs_rows *rows)
{
	int status;

	if (!check_usable(base))
		return false;
	/* A procedure has a result for each of its queries, and then one of its own. */
	for (status = mysql_query(base->native, text); status == 0;
		 status = mysql_next_result(base->native))
	{
		if (mysql_field_count(base->native) > 0 && !read_text_rows(base, rows))
			return false;
		if (!mysql_more_results(base->native))
			return true;
	}
	return rs_mysql_fail(base, NULL);
}

/* Run one statement without parameters, and ignore its results. */
bool
rs_mysql_run(rs_session *base, const char *text)
{
	return rs_mysql_read(base, text, NULL);
}

/*
 * The same for a statement that waits for no lock and returns no rows.  If it gets no answer in
 * time, the connection is lost, for example because a load balancer has dropped it.
 */
bool
rs_mysql_run_promptly(rs_session *base, const char *text)
{
	struct pollfd answer = {.fd = (int) mysql_get_socket(base->native), .events = POLLIN};
	unsigned seconds = 0;
	int ready;

	if (!check_usable(base))
		return false;
	if (mysql_send_query(base->native, text, (unsigned long) strlen(text)) != 0)
		return rs_mysql_fail(base, NULL);
	(void) mysql_get_optionv(base->native, MYSQL_OPT_CONNECT_TIMEOUT, &seconds);
	do
		ready = poll(&answer, 1, (int) seconds * 1000);
	while (ready == -1 && errno == EINTR);
	if (ready != 0)
		return mysql_read_query_result(base->native) == 0 || rs_mysql_fail(base, NULL);
	rs_raise(base, RUSTSTREAM_UNAVAILABLE, "", NULL, "the server has not answered for %u s",
			 seconds);
	return rs_mysql_fail_as_lost(base);
}

/* ---------------------------------------------------- prepared statements */

void
rs_mysql_drop(void *prepared)
{
	if (prepared != NULL)
		(void) mysql_stmt_close(prepared);
}

/* Close a failed statement, so that libmariadb does not refuse to close others.  Return false. */
static bool
drop_failed(void **prepared)
{
	rs_mysql_drop(*prepared);
	*prepared = NULL;
	return false;
}

/* Prepare a text, unless *prepared is set. */
static bool
prepare(rs_session *base, void **prepared, const char *text)
{
	if (!check_usable(base))
		return false;
	if (*prepared != NULL)
		return true;
	*prepared = mysql_stmt_init(base->native);
	if (*prepared != NULL && mysql_stmt_prepare(*prepared, text, (unsigned long) strlen(text)) == 0)
		return true;
	(void) rs_mysql_fail(base, *prepared);
	return drop_failed(prepared);
}

bool
rs_mysql_check_prepares(rs_session *base, const char *text)
{
	void *prepared = NULL;

	if (!prepare(base, &prepared, text))
		return false;
	rs_mysql_drop(prepared);
	return true;
}

/* Execute a prepared statement.  The caller reads its results. */
static bool
start(rs_session *base, MYSQL_STMT *prepared, const rs_value *values, int count)
{
	/* Text has the connection's character set, and bytes have none. */
	static const enum enum_field_types types[] = {[RS_NULL] = MYSQL_TYPE_NULL,
												  [RS_INTEGER] = MYSQL_TYPE_LONGLONG,
												  [RS_REAL] = MYSQL_TYPE_DOUBLE,
												  [RS_TEXT] = MYSQL_TYPE_STRING,
												  [RS_BYTES] = MYSQL_TYPE_BLOB};
	MYSQL_BIND *binds;
	bool done;

	if (mysql_stmt_param_count(prepared) != (unsigned long) count)
		return rs_refuse(base, NULL, "a statement has parameters without values");
	binds = calloc((size_t) count + 1, sizeof(MYSQL_BIND));
	if (binds == NULL)
		return rs_out_of_memory(base->error);
	for (int i = 0; i < count; i++)
	{
		binds[i].buffer_type = types[values[i].kind];
		if (values[i].kind == RS_INTEGER)
			binds[i].buffer = (void *) &values[i].integer;
		else if (values[i].kind == RS_REAL)
			binds[i].buffer = (void *) &values[i].real;
		else
			binds[i].buffer = (void *) values[i].text;
		binds[i].buffer_length = (unsigned long) values[i].length;
	}
	done = (count == 0 || mysql_stmt_bind_param(prepared, binds) == 0) &&
		   mysql_stmt_execute(prepared) == 0;
	free(binds);
	if (done)
		return true;
	return rs_mysql_fail(base, prepared);
}

/* ---------------------------------------------------------------- results */

/* The memory for a column of the current row.  Values too long for it are fetched separately. */
typedef struct column
{
	rs_value value;
	unsigned long length;
	my_bool is_null;
	char text[256];
} column;

/* Choose the kind of a column's values, and return how they are fetched. */
static MYSQL_BIND
bind_column(const MYSQL_FIELD *field, column *into)
{
	enum enum_field_types type = field->type;
	bool is_string = type >= MYSQL_TYPE_TINY_BLOB && type <= MYSQL_TYPE_STRING;
	MYSQL_BIND bind = {.buffer_type = MYSQL_TYPE_STRING,
					   .buffer = into->text,
					   .buffer_length = sizeof(into->text),
					   .length = &into->length,
					   .is_null = &into->is_null,
					   .is_unsigned = (field->flags & UNSIGNED_FLAG) != 0};

	into->value = (rs_value){.kind = RS_TEXT};
	if (type == MYSQL_TYPE_FLOAT || type == MYSQL_TYPE_DOUBLE)
	{
		into->value.kind = RS_REAL;
		bind.buffer_type = MYSQL_TYPE_DOUBLE;
		bind.buffer = &into->value.real;
	}
	else if (type == MYSQL_TYPE_TINY || type == MYSQL_TYPE_SHORT || type == MYSQL_TYPE_INT24 ||
			 type == MYSQL_TYPE_LONG || type == MYSQL_TYPE_LONGLONG || type == MYSQL_TYPE_YEAR)
	{
		into->value.kind = RS_INTEGER;
		bind.buffer_type = MYSQL_TYPE_LONGLONG;
		bind.buffer = &into->value.integer;
	}
	else if (type == MYSQL_TYPE_NEWDECIMAL)
		into->value.is_number = true;
	else if (type == MYSQL_TYPE_BIT || (is_string && field->charsetnr == BINARY_CHARACTER_SET))
		into->value.kind = RS_BYTES;
	return bind;
}

/* Read column n of the current row.  A long text is allocated in the arena. */
static bool
read_value(rs_session *base, MYSQL_STMT *prepared, int n, MYSQL_BIND bind, column *from,
		   rs_arena *arena, rs_value *value)
{
	if (from->is_null)
	{
		*value = RS_VALUE_NULL;
		return true;
	}
	*value = from->value;
	/* Return an unsigned integer above INT64_MAX as text, so that comparisons stay exact. */
	if (value->integer < 0 && bind.is_unsigned)
	{
		*value = rs_text(rs_print(arena, "%llu", (unsigned long long) value->integer));
		value->is_number = true;
	}
	else if (value->kind == RS_TEXT || value->kind == RS_BYTES)
	{
		value->text = from->text;
		value->length = from->length;
	}
	if (value->length > sizeof(from->text))
	{
		bind.buffer_length = from->length;
		value->text = bind.buffer = rs_alloc(arena, value->length);
		if (bind.buffer != NULL && mysql_stmt_fetch_column(prepared, &bind, (unsigned) n, 0) != 0)
			return rs_mysql_fail(base, prepared);
	}
	return rs_check_memory(base, arena);
}

/* Pass the rows of a stored result to rs_receive_row. */
static bool
fetch_rows(rs_session *base, MYSQL_STMT *prepared, rs_rows *rows)
{
	int count = (int) mysql_stmt_field_count(prepared);
	MYSQL_BIND binds[RS_MAX_COLUMNS];
	column columns[RS_MAX_COLUMNS];
	rs_value values[RS_MAX_COLUMNS];
	int code;

	if (count > RS_MAX_COLUMNS)
		return rs_refuse(base, NULL, "a result has too many columns");
	for (int i = 0; i < count; i++)
		binds[i] = bind_column(&prepared->fields[i], &columns[i]);
	if (mysql_stmt_bind_result(prepared, binds) != 0)
		return rs_mysql_fail(base, prepared);
	while ((code = mysql_stmt_fetch(prepared)) != MYSQL_NO_DATA)
	{
		rs_arena arena = {0};
		bool done = true;

		if (code == 1)
			return rs_mysql_fail(base, prepared);
		for (int i = 0; done && i < count; i++)
			done = read_value(base, prepared, i, binds[i], &columns[i], &arena, &values[i]);
		done = done && rs_receive_row(base, rows, values, count);
		rs_arena_free(&arena);
		if (!done)
			return false;
	}
	return true;
}

static bool
read_rows(rs_session *base, MYSQL_STMT *prepared, rs_rows *rows)
{
	bool done;

	/* Read all rows first, because freeing an unbuffered result can hang after an error. */
	if (mysql_stmt_store_result(prepared) != 0)
		return rs_mysql_fail(base, prepared);
	done = fetch_rows(base, prepared, rows);
	(void) mysql_stmt_free_result(prepared);
	return done;
}

/* Execute a statement.  If a table has changed, prepare and execute it once more. */
bool
rs_mysql_execute(rs_session *base, void **prepared, const char *text, const rs_value *values,
				 int count, rs_rows *rows)
{
	rs_value id;

	for (int tries = 1;; tries++)
	{
		unsigned code;

		if (prepare(base, prepared, text) && start(base, *prepared, values, count))
			break;
		code = rs_mysql_of(base)->code;
		if (tries == 2 || (code != ER_NEED_REPREPARE && code != ER_UNKNOWN_STMT_HANDLER))
			return false;
		(void) drop_failed(prepared);
	}
	if (mysql_stmt_field_count(*prepared) > 0)
		return read_rows(base, *prepared, rows) || drop_failed(prepared);
	/* Return a generated id, as RETURNING does in other databases.  See also RS_OP_EXTEND. */
	id = rs_integer((int64_t) mysql_stmt_insert_id(*prepared));
	if (id.integer != 0 && !rs_receive_row(base, rows, &id, 1))
		return false;
	base->found = MAX(base->found, (int64_t) mysql_stmt_affected_rows(*prepared));
	return true;
}
