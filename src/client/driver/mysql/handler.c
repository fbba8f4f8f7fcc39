/*-------------------------------------------------------------------------
 *
 * handler.c
 *	  The driver for MySQL and MariaDB: SQL handlers.
 *
 * A handler is the name of a stored procedure, or one or more statements, separated by ";".
 * Statements get the delivery's values as :id, :payload, :attempt and :headers.  A procedure gets
 * them in its parameters of the same names.
 *
 * The handler answers in the variables @ruststream_outcome (NULL is ack), @ruststream_delay
 * (seconds) and @ruststream_reason, or in a procedure's parameters outcome, delay and reason.  The
 * driver reads and discards all result sets.  An error in any of them fails the handler.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#include <strings.h>

/* A statement of a handler, in the form in which it is prepared, with ? for each argument. */
typedef struct rs_mysql_statement
{
	struct rs_mysql_statement *next;
	const char *text;
	rs_argument *arguments;
	rs_value *values;
	int count;
	bool commits;
	bool is_text; /* run as text, because the server does not prepare it */
	void *prepared;
} statement;

/* ---------------------------------------------------------------- reading */

/* If the handler is "name" or "schema.name", return the number of these parts, otherwise 0. */
static int
read_name(const char *handler, char parts[2][RS_NAME_SIZE])
{
	for (int n = 0; n < 2 && rs_token_name(rs_scan(RS_DIALECT_MYSQL, &handler), parts[n]); n++)
	{
		if (*handler == '\0')
			return n + 1;
		if (*handler++ != '.')
			break;
	}
	return 0;
}

/* If the handler names a procedure, replace it by a CALL according to the parameters' names. */
static bool
make_call(rs_session *base, rs_arena *arena, const char **handler)
{
	static const char query[] =
		"SELECT LOWER(p.PARAMETER_NAME) FROM information_schema.ROUTINES AS r"
		" LEFT JOIN information_schema.PARAMETERS AS p ON p.SPECIFIC_SCHEMA = r.ROUTINE_SCHEMA"
		" AND p.SPECIFIC_NAME = r.SPECIFIC_NAME AND p.ROUTINE_TYPE = 'PROCEDURE'"
		" WHERE r.ROUTINE_SCHEMA = COALESCE(?, DATABASE()) AND r.ROUTINE_NAME = ?"
		" AND r.ROUTINE_TYPE = 'PROCEDURE' ORDER BY p.ORDINAL_POSITION";
	char parts[2][RS_NAME_SIZE];
	int count = read_name(*handler, parts);
	rs_rows parameters = {.arena = arena};
	const char *list = "";

	if (count == 0)
		return true;
	if (!rs_query(base, &parameters, query,
				  RS_VALUES(rs_text(count == 2 ? parts[0] : NULL), rs_text(parts[count - 1]))))
		return false;
	if (parameters.count == 0)
		return rs_refuse(base,
						 "Create it, or grant EXECUTE on it. If the handler is SQL text, write "
						 "complete statements.",
						 "there is no procedure \"%.200s\"", *handler);
	for (int i = 0; i < parameters.count && parameters.row[i][0].text != NULL && list != NULL; i++)
	{
		const char *name = parameters.row[i][0].text;
		const char *prefix = ":";

		if (rs_is_among(name, "outcome delay reason"))
			prefix = "@ruststream_";
		else if (!rs_is_among(name, "id payload attempt headers"))
			return rs_refuse(base,
							 "Use the names id, payload, attempt, headers, outcome, delay and "
							 "reason, or write the complete CALL.",
							 "unknown parameter \"%s\" of procedure \"%s\"", name, *handler);
		list = rs_print(arena, "%s%s%s%s", list, i > 0 ? ", " : "", prefix, name);
	}
	if (list != NULL)
		*handler = rs_print(arena, "CALL %s(%s)", *handler, list);
	return rs_check_memory(base, arena);
}

/*
 * Apply the operators -> and ->> at the cursor to an expression, and advance the cursor past them.
 * Return NULL if memory is exhausted.
 *
 * MySQL has these operators only for columns, and MariaDB lacks them.  Ours work as in SQLite: the
 * right side is a path or the name of a field, and ->> turns JSON's null into NULL.
 */
static const char *
read_arrows(rs_arena *arena, const char **cursor, const char *expression)
{
	while (expression != NULL)
	{
		const char *after = *cursor;
		const char *arrow = rs_scan(RS_DIALECT_MYSQL, &after).start;
		bool gives_text = strncmp(arrow, "->>", 3) == 0;
		rs_token path;

		if (strncmp(arrow, "->", 2) != 0)
			break;
		after = arrow + (gives_text ? 3 : 2);
		path = rs_scan(RS_DIALECT_MYSQL, &after);
		if (path.start[0] != '\'' && path.start[0] != '"')
			break; /* the server reports the syntax error */
		*cursor = after;
		if (path.start[1] == '$')
			expression = rs_print(arena, "JSON_EXTRACT(%s, %.*s)", expression, (int) path.length,
								  path.start);
		else
			expression = rs_print(arena, "JSON_EXTRACT(%s, CONCAT('$.', JSON_QUOTE(%.*s)))",
								  expression, (int) path.length, path.start);
		/* CONCAT yields the text of a JSON value, in which the string "null" has quotes. */
		if (gives_text && expression != NULL)
			expression = rs_print(arena, "JSON_UNQUOTE(NULLIF(CONCAT(%s), 'null'))", expression);
	}
	return expression;
}

/* Return true if the token and the one after it begin a call of JSON_VALUE. */
static bool
calls_json_value(rs_token token, rs_token next)
{
	char name[RS_NAME_SIZE];

	return rs_token_name(token, name) && strcasecmp(name, "JSON_VALUE") == 0 && *next.start == '(';
}

/* Append the argument that a token names to those of a statement. */
static bool
add_argument(rs_session *base, rs_arena *arena, rs_token token, statement *into, int *room)
{
	into->arguments = rs_grow(arena, into->arguments, into->count, room, sizeof(rs_argument));
	return rs_check_memory(base, arena) &&
		   rs_find_argument(base, token.start, token.length, &into->arguments[into->count++]);
}

/* Read one statement, and advance the cursor.  If the statement is empty, into->text is NULL. */
static bool
read_statement(rs_session *base, rs_arena *arena, const char **cursor, statement *into)
{
	const char *text = "";
	const char *rest = *cursor; /* the part of the statement that text lacks */
	rs_token previous = {.kind = RS_TOKEN_END};
	rs_token token = rs_scan(RS_DIALECT_MYSQL, cursor);
	bool needs_type = false;
	int room = 0;

	if (!rs_check_memory(base, arena))
		return false;
	while (token.kind != RS_TOKEN_END && *token.start != ';')
	{
		if (token.kind == RS_TOKEN_ARGUMENT || *token.start == '?')
		{
			const char *value =
				read_arrows(arena, cursor, needs_type ? "CONVERT(? USING utf8mb4)" : "?");

			if (value != NULL)
				text = rs_print(arena, "%s%.*s%s", text, (int) (token.start - rest), rest, value);
			rest = *cursor;
			if (!add_argument(base, arena, token, into, &room))
				return false;
		}
		/* Unlike MySQL's other JSON functions, JSON_VALUE does not infer a parameter's type. */
		needs_type = !rs_mysql_of(base)->is_mariadb && calls_json_value(previous, token);
		previous = token;
		token = rs_scan(RS_DIALECT_MYSQL, cursor);
	}
	if (previous.kind == RS_TOKEN_END)
		return true;

	into->text = rs_print(arena, "%s%.*s", text, (int) (token.start - rest), rest);
	into->values = rs_alloc(arena, sizeof(rs_value) * (size_t) into->count);
	if (!rs_check_memory(base, arena))
		return false;
	into->commits = rs_mysql_commits(into->text);
	return true;
}

/* Return the handler's statements, or NULL on failure.  The handler is not empty. */
static statement *
read_handler(rs_session *base, rs_arena *arena, const char *handler)
{
	statement *first = NULL;
	statement **last = &first;

	if (!make_call(base, arena, &handler))
		return NULL;
	while (*handler != '\0')
	{
		statement *next = rs_alloc(arena, sizeof(statement));

		if (!read_statement(base, arena, &handler, next))
			return NULL;
		if (next->text == NULL)
			continue;
		*last = next;
		last = &next->next;
	}
	return first;
}

/*
 * MySQL cannot prepare some statements, such as those that start a transaction or a savepoint;
 * MariaDB can.  Such a statement has no parameters and at most one result, so it is run as text.
 */
static bool
prepare(rs_session *base, statement *one)
{
	if (one->is_text || rs_mysql_prepare(base, &one->prepared, one->text))
		return true;
	one->is_text = rs_mysql_of(base)->code == ER_UNSUPPORTED_PS && one->count == 0;
	return one->is_text;
}

/* Only the first statement must be valid now.  Later ones may depend on its effects. */
bool
rs_mysql_check_handler(rs_session *base, const char *handler)
{
	rs_arena arena = {0};
	statement *first = read_handler(base, &arena, handler);
	bool done = first != NULL && prepare(base, first);

	if (done)
		rs_mysql_drop(first->prepared);
	rs_arena_free(&arena);
	return done;
}

void
rs_mysql_forget_handler(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);

	for (; session->statements != NULL; session->statements = session->statements->next)
		rs_mysql_drop(session->statements->prepared);
	rs_arena_free(&session->handler_arena);
}

/* ---------------------------------------------------------------- running */

/* Read all result sets row by row, so that no error is missed. */
static bool
discard_results(rs_session *base, MYSQL_STMT *prepared)
{
	int code;

	do
	{
		if (mysql_stmt_field_count(prepared) == 0)
			continue;
		while ((code = mysql_stmt_fetch(prepared)) != MYSQL_NO_DATA)
		{
			if (code == 1)
				return rs_mysql_fail(base, prepared);
		}
		(void) mysql_stmt_free_result(prepared);
	} while ((code = mysql_stmt_next_result(prepared)) == 0);
	if (code < 0)
		return true;
	return rs_mysql_fail(base, prepared);
}

/* Execute a statement of the handler, and prepare it at its first use. */
static bool
run_statement(rs_session *base, statement *one, const rs_value *arguments)
{
	/* A commit would keep the earlier statements' writes, and a retry would repeat them. */
	if (base->forbids_commit && one->commits)
		return rs_mysql_refuse_end(base, "would end");
	if (!prepare(base, one))
		return false;
	if (one->is_text)
		return rs_mysql_run(base, one->text);
	for (int i = 0; i < one->count; i++)
		one->values[i] = arguments[one->arguments[i]];
	if (!rs_mysql_start(base, one->prepared, one->values, one->count))
		return false;
	return discard_results(base, one->prepared);
}

/*
 * Read the outcome, the delay in microseconds and the reason.  If the handler has changed settings
 * that our statements need, restore them.  Do so too if this query fails with an ordinary error.
 */
static bool
read_variables(rs_session *base, rs_rows *rows)
{
	rs_mysql_session *session = rs_mysql_of(base);
	char query[1024];
	bool done;

	/* Check the delay's syntax, because the multiplication would treat invalid text as 0. */
	(void) snprintf(
		query, sizeof(query),
		"SELECT @ruststream_outcome, IF(@ruststream_delay IS NULL OR "
		"CAST(@ruststream_delay AS CHAR) REGEXP '^ *[0-9.]+(e[+-]?[0-9]+)? *$', "
		"CAST(@ruststream_delay * 1000000 AS SIGNED), -1), @ruststream_reason, %s LIMIT 1",
		session->product->settings);
	done = rs_execute(base, rows, query, NULL, 0);
	if (done && rs_value_equal(&rows->row[0][3], &session->ours))
		return true;
	if (!done && base->error->kind != RS_FAILED)
		return false;
	session->needs_set_up = true;
	rows->count = 0;
	return rs_mysql_set_up(base) && rs_execute(base, rows, query, NULL, 0);
}

static bool
parse_answer(rs_session *base, const rs_value *variables, rs_answer *answer)
{
	const char *outcome = variables[0].text;
	const char *reason = variables[2].text;

	rs_mysql_of(base)->has_answer = outcome != NULL || variables[1].text != NULL || reason != NULL;
	if (reason != NULL)
		(void) snprintf(answer->reason, sizeof(answer->reason), "%s", reason);
	answer->undecodable = outcome != NULL && strcmp(outcome, "undecodable") == 0;
	if (outcome != NULL && !answer->undecodable && !rs_outcome_find(outcome, &answer->outcome))
		return rs_raise(
			base, RUSTSTREAM_DATABASE, "22023",
			"Outcomes are ack, retry, retry_after, snooze, discard, dead_letter and undecodable.",
			"the handler returned \"%.31s\", which is not an outcome", outcome);
	answer->has_delay = rs_outcome_delays(answer->outcome) && variables[1].kind != RS_NULL;
	answer->delay = variables[1].integer;
	if (!answer->has_delay || (variables[1].kind == RS_INTEGER && answer->delay >= 0))
		return true;
	return rs_raise(base, RUSTSTREAM_DATABASE, "22023", "The delay is a number of seconds.",
					"the handler returned %s with an invalid delay",
					rs_outcome_word(answer->outcome));
}

/* Restore the settings after a failed handler, too, and keep its error. */
static void
clean_up(rs_session *base, rs_rows *variables)
{
	rs_error error = *base->error;

	/* The procedure's parameters may have changed, or the statements may be outdated. */
	rs_mysql_forget_handler(base);
	if ((!base->forbids_commit && !rs_mysql_run(base, "ROLLBACK")) ||
		!read_variables(base, variables))
		error.kind = base->error->kind;
	*base->error = error;
}

bool
rs_mysql_call_handler(rs_session *base, const char *handler, const rs_value *arguments,
					  rs_answer *answer)
{
	static const char clear[] =
		"SET @ruststream_outcome = NULL, @ruststream_delay = NULL, @ruststream_reason = NULL";
	rs_mysql_session *session = rs_mysql_of(base);
	rs_arena arena = {0};
	rs_rows variables = {.arena = &arena};
	bool done;

	if (session->statements == NULL)
		session->statements = read_handler(base, &session->handler_arena, handler);
	done = session->statements != NULL;
	if (done && session->has_answer)
		done = rs_mysql_run(base, clear);
	session->may_be_open = session->has_answer = true;
	for (statement *one = session->statements; done && one != NULL; one = one->next)
		done = run_statement(base, one, arguments);
	if (done)
		done = read_variables(base, &variables) && parse_answer(base, variables.row[0], answer);
	else if (base->error->kind == RS_FAILED)
		clean_up(base, &variables);
	rs_arena_free(&arena);
	return done;
}
