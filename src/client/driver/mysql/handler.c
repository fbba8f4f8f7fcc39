/*-------------------------------------------------------------------------
 *
 * handler.c
 *	  The driver for MySQL and MariaDB: run an SQL handler, and read its answer.
 *
 * A handler is one or more statements, separated by ";".  They get the delivery's values as :id,
 * :payload, :attempt and :headers (handler_text.c).  We send nothing between them, so ROW_COUNT()
 * and the warnings are those of the handler's previous statement.
 *
 * The handler answers in the variables @ruststream_outcome (NULL is ack), @ruststream_delay
 * (seconds) and @ruststream_reason.  The driver reads and discards all result sets.  An error in
 * any of them fails the handler.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

/* The columns of the query in read_answer. */
enum
{
	ANSWER_OUTCOME,
	ANSWER_DELAY, /* in microseconds, or -1 if it is invalid */
	ANSWER_REASON,
	ANSWER_CLOCK /* two columns */
};

/*
 * Decide what to blame for the ordinary error of statement number n, and keep that error.
 *
 * An inner routine or a SIGNAL can raise any code, so the code is only a reason to suspect the
 * handler.  But the messages name their objects.  If the check of the statement now gives the same
 * message, the server has refused the statement itself.
 */
static rs_blame
find_blame(rs_session *base, rs_arena *arena, const char *handler, int n)
{
	rs_error error = *base->error;
	unsigned code = rs_mysql_of(base)->code;
	rs_mysql_statements statements;
	bool is_suspect = false;
	bool is_refused = false;

	if (rs_mysql_split(base, arena, handler, NULL, &statements))
	{
		if (rs_mysql_is_call(statements.text[n]))
			is_suspect = rs_mysql_refuses_call(code);
		else
			is_suspect = n == 0 && rs_mysql_may_come_from_deployment(code);
		is_refused = !rs_mysql_check_statement(base, arena, &statements, n) &&
					 strcmp(base->error->message, error.message) == 0;
	}
	*base->error = error;
	if (is_refused && n == 0)
		return RS_BLAME_HANDLER;
	if (is_refused || is_suspect)
		return RS_BLAME_UNCLEAR;
	return RS_BLAME_TASK;
}

/* Run a handler's statements until one fails. */
static bool
run_statements(rs_session *base, rs_arena *arena, const char *handler,
			   const rs_mysql_statements *statements)
{
	for (int n = 0; n < statements->count; n++)
	{
		if (rs_mysql_run(base, statements->text[n]))
			continue;
		/* After a deadlock, the server has rolled back, and only this statement has the warning. */
		if (base->error->kind == RS_TRANSIENT)
			rs_mysql_note_kept_writes(base);
		else if (base->error->kind == RS_FAILED)
			base->blame = find_blame(base, arena, handler, n);
		return false;
	}
	return true;
}

static bool
parse_answer(rs_session *base, const rs_value *variables, rs_answer *answer)
{
	const char *outcome = variables[ANSWER_OUTCOME].text;
	const char *delay = variables[ANSWER_DELAY].text;
	const char *reason = variables[ANSWER_REASON].text;

	if (reason != NULL)
		(void) snprintf(answer->reason, sizeof(answer->reason), "%s", reason);
	answer->undecodable = outcome != NULL && strcmp(outcome, "undecodable") == 0;
	if (outcome != NULL && !answer->undecodable && !rs_outcome_find(outcome, &answer->outcome))
		return rs_raise(
			base, RUSTSTREAM_DATABASE, "22023",
			"Outcomes are ack, retry, retry_after, snooze, discard, dead_letter and undecodable.",
			"the handler returned \"%.31s\", which is not an outcome", outcome);
	if (delay == NULL || !rs_outcome_delays(answer->outcome))
		return true;
	answer->has_delay = true;
	answer->delay = strtoll(delay, NULL, 10);
	if (answer->delay >= 0)
		return true;
	return rs_raise(base, RUSTSTREAM_DATABASE, "22023", "The delay is a number of seconds.",
					"the handler returned %s with an invalid delay",
					rs_outcome_word(answer->outcome));
}

static bool
read_answer(rs_session *base, rs_arena *arena, rs_answer *answer)
{
	/* Check the delay's syntax, because the multiplication would treat invalid text as 0. */
	static const char query[] =
		"SELECT @ruststream_outcome, IF(@ruststream_delay IS NULL OR"
		" CAST(@ruststream_delay AS CHAR) REGEXP '^ *[0-9.]+(e[+-]?[0-9]+)? *$',"
		" CAST(@ruststream_delay * 1000000 AS SIGNED), -1), @ruststream_reason, " RS_MYSQL_CLOCK
		" LIMIT 1";
	rs_rows variables = {.arena = arena};

	if (!rs_mysql_read(base, query, &variables))
		return false;
	rs_mysql_note_clock(base, &variables.row[0][ANSWER_CLOCK]);
	return parse_answer(base, variables.row[0], answer);
}

bool
rs_mysql_call_handler(rs_session *base, const char *handler, const rs_value *arguments,
					  rs_answer *answer)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_arena arena = {0};
	rs_mysql_statements statements;
	bool done = rs_mysql_split(base, &arena, handler, arguments, &statements);

	assert(!session->is_used); /* the worker resets the session between two calls */
	if (done)
	{
		session->may_be_open = session->is_used = true;
		done = rs_mysql_use_handler_settings(base) &&
			   run_statements(base, &arena, handler, &statements);
		done = rs_mysql_use_our_settings(base, done) && read_answer(base, &arena, answer);
	}
	rs_arena_free(&arena);
	return done;
}
