/*-------------------------------------------------------------------------
 *
 * join.c
 *	  The driver for MySQL and MariaDB: let a handler of one write join the request of its ack.
 *
 *	HANDLER, note its result, ACK if the handler has succeeded, .. as in chain.c
 *
 * Only a single INSERT, UPDATE, DELETE or REPLACE does that.  Neither such a statement nor its
 * triggers and functions can end the transaction, or go on after a deadlock.  We see no answer
 * before the ack, so the ack's own condition makes the checks that the worker would make.
 *
 * The request releases the row's lock even if the handler fails.  Its claim usually gets the same
 * row again, and the worker then settles the row as usual.  If another worker was faster, the task
 * starts once more without being counted.  That must not repeat a write, so the server must first
 * have reported that the statement can write only to tables with transactions.  The report covers
 * each table that the server has opened for the statement, so it does not depend on the task.  If a
 * migration outdates the report, the server's warnings make the attempt a recorded failure.
 *
 * A trigger or a function can create a temporary table that hides the queue, and takes the ack.
 * The check before the commit then fails (render_check).  The task starts again with a request of
 * its own, after which we drop that table (mark.c).
 *
 * The session keeps the settings of its reset, which are those that a handler must find.  So this
 * needs a server whose defaults also suit the ack and the claim.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

/* The first commands of the request. */
enum
{
	JOINED_HANDLER,
	JOINED_ROWS,
	JOINED_WARNINGS,
	JOINED_RESULT,
	JOINED_ACK
};

/*
 * Note whether the handler has succeeded.  No single test shows each error: MySQL's RESIGNAL leaves
 * ROW_COUNT() as it was, and error_count omits an error for which the list of warnings has no room.
 */
#define NOTE_RESULT                                                                                \
	"SET @ruststream_succeeded = @ruststream_rows >= 0 AND @@error_count = 0"                      \
	" /*!80000 AND @@warning_count < @@max_error_count */"

/* Return true for one statement that writes, and whose ROW_COUNT() is negative only if it fails. */
static bool
is_one_write(const rs_mysql_session *session, const char *text)
{
	rs_token token = rs_mysql_scan(session->quoting, &text);

	if (!rs_is_keyword(token, "insert update delete replace"))
		return false;
	while (token.kind != RS_TOKEN_END && *token.start != ';')
	{
		if (rs_is_keyword(token, "returning delayed"))
			return false;
		token = rs_mysql_scan(session->quoting, &text);
	}
	return rs_is_empty_sql(RS_DIALECT_MYSQL, text);
}

bool
rs_mysql_begin_joinable_chain(rs_session *base, rs_plan *plan)
{
	rs_mysql_session *session = rs_mysql_of(base);

	if (!rs_mysql_begin_chain(base, plan))
		return false;
	if (!session->has_usual_defaults || session->has_own_collation ||
		!is_one_write(session, plan->subscription.handler))
		return true;
	session->chain.is_one_write = true;
	(void) snprintf(session->chain.interrupt_lock, sizeof(session->chain.interrupt_lock),
					"ruststream interrupt %lu:%08x", session->thread_id, (unsigned) rs_random());
	return true;
}

/*
 * Return true if the last answer reports a changed state of the transaction, which has this letter.
 * The session must have turned on RS_MYSQL_TRACK_TABLES.  "W" stands for tables with transactions
 * that a statement may have written, and "w" for other tables.
 */
static bool
reports(rs_session *base, char letter)
{
	const char *state;
	size_t length;

	return rs_mysql_has_status(base, SERVER_SESSION_STATE_CHANGED) &&
		   mysql_session_track_get_first(base->native, SESSION_TRACK_TRANSACTION_STATE, &state,
										 &length) == 0 &&
		   memchr(state, letter, length) != NULL;
}

/* Read the answer to a handler's statement, and set suits_joining. */
bool
rs_mysql_read_written_tables(rs_session *base, rs_rows *rows)
{
	if (!rs_mysql_read_texts(base, rows))
		return false;
	rs_mysql_of(base)->chain.suits_joining = reports(base, 'W') && !reports(base, 'w');
	return true;
}

/* Read the answer to a joined handler.  An error has no report, so keeps_nothing stays false. */
static bool
read_joined(rs_session *base, rs_rows *rows)
{
	if (!rs_mysql_read_texts(base, rows))
		return false;
	rs_mysql_of(base)->chain.keeps_nothing = !reports(base, 'w');
	return true;
}

/* Return true if the handler that is about to start can join the request of its ack. */
bool
rs_mysql_may_join(rs_session *base)
{
	return base->chain != NULL && base->chain->may_join && rs_mysql_of(base)->chain.has_defaults;
}

/*
 * Return the ack with its condition, or NULL.  The server finds no row for it in these cases:
 *
 * - The handler has failed, or has set an outcome.
 * - The session no longer has our transaction.
 * - A trigger or a function has changed the isolation level, the time zone or the clock.
 * - The worker has begun to interrupt the handler, or the timeout has passed.  KILL QUERY can cut a
 *   statement short without an error, so rs_mysql_interrupt takes a lock before it sends one.
 */
static const char *
render_ack(rs_session *base, rs_arena *arena)
{
	const rs_mysql_session *session = rs_mysql_of(base);
	const rs_binding *with = base->chain->with;
	const char *ack = rs_mysql_render_in_chain(arena, *with, RS_OP_ACK);
	const char *in_time = "";

	if (with->plan->subscription.timeout > 0)
		in_time = rs_print(arena, " AND (@@timestamp - @ruststream_began) * 1000 < %lld",
						   (long long) with->plan->subscription.timeout);
	if (ack == NULL || in_time == NULL)
		return NULL;
	return rs_print(arena,
					"%s AND (@ruststream_succeeded AND @ruststream_outcome IS NULL"
					" AND @@autocommit = 0 /*M! AND @@in_transaction */"
					" AND @@%s_isolation = '%s' AND @@time_zone = @@GLOBAL.time_zone"
					" AND ABS(TIMESTAMPDIFF(SECOND, NOW(), SYSDATE())) < 2"
					" AND IS_FREE_LOCK('%s')%s) IS TRUE",
					ack, session->product->transaction_prefix, rs_mysql_level_name(session->level),
					session->chain.interrupt_lock, in_time);
}

/* Return the check of the ack, or NULL.  It fails if a temporary table hides the queue. */
static const char *
render_check(rs_session *base, rs_arena *arena)
{
	const rs_binding *with = base->chain->with;
	const char *claimable = NULL;

	if (!rs_mysql_of(base)->is_mariadb)
		return rs_mysql_render_check(
			arena, rs_mysql_render_in_chain(arena, *with, RS_OP_CLAIMABLE_IN_QUEUE));
	if (rs_mysql_verifies_ack(with))
	{
		claimable = rs_mysql_render_in_chain(arena, *with, RS_OP_CLAIMABLE);
		if (claimable == NULL)
			return NULL;
	}
	return rs_mysql_render_check_in_queue(base, arena, claimable);
}

/* Report that the task needs a delivery in which the worker sees the handler's answer. */
static bool
fail_as_unjoinable(rs_session *base)
{
	base->chain->is_unjoinable = true;
	rs_raise(base, RUSTSTREAM_BUSY, "", NULL, "the server has not accepted the task's ack");
	return rs_fail_as(base, RS_TRANSIENT);
}

/* Return true if the ack has changed no row, or its check has met a temporary table. */
static bool
has_missed_row(const rs_mysql_session *session)
{
	if (session->chain.is_withheld)
		return !session->chain.has_acked;
	return session->code == ER_CANT_REOPEN_TABLE;
}

/*
 * Lock the row again after the request has rolled back, and set the savepoint that a failed
 * delivery expects.  Keep the session's error, unless the connection is lost.
 */
static void
take_row_back(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_error error = *base->error;
	unsigned code = session->code;

	rs_mysql_leave_defaults(base);
	base->chain->is_released = !rs_run(base->chain->with, RS_OP_RECLAIM, NULL) || base->found == 0;
	if (!rs_mysql_savepoint(base) || session->is_lost)
		return;
	*base->error = error;
	session->code = code;
}

/*
 * Run the handler's statement, and the rest of the chain's request.  Return true if the answer is
 * an ack, whose result rs_mysql_ack_in_chain then reports.  Otherwise set *has_run to whether the
 * statement itself has succeeded.
 */
bool
rs_mysql_run_joined(rs_session *base, rs_arena *arena, const char *statement, bool *has_run)
{
	rs_mysql_session *session = rs_mysql_of(base);
	const char *ack = render_ack(base, arena);
	const char *check = render_check(base, arena);
	rs_rows warnings = {.arena = arena};
	rs_mysql_command commands[RS_MYSQL_MAX_COMMANDS] = {
		[JOINED_HANDLER] = {statement, .read = read_joined},
		[JOINED_ROWS] = {.text = "GET DIAGNOSTICS @ruststream_rows = ROW_COUNT"},
		[JOINED_WARNINGS] = {"SHOW WARNINGS", rs_mysql_read_texts, .rows = &warnings},
		[JOINED_RESULT] = {.text = NOTE_RESULT},
	};

	*has_run = true;
	if (ack == NULL || check == NULL)
		return fail_as_unjoinable(base);
	/* Omit the savepoint.  After a failure, the request rolls back the whole transaction. */
	assert(session->deferred_count == 1);
	session->deferred_count = 0;
	base->chain->is_joined = true;
	/* The request resets the session, which drops all temporary tables. */
	session->may_be_hidden = false;
	*has_run = rs_mysql_send_chain(base, arena, commands, JOINED_ACK, ack, check) > 0;
	if (base->chain->is_committed)
		return true;
	/* After a deadlock, the server has rolled back, and only the statement has the warning. */
	if (rs_mysql_warns_of_kept_writes(&warnings))
		base->undone = RS_UNDONE_PARTLY;
	take_row_back(base);
	if (!*has_run || session->is_lost)
		return false;
	if (has_missed_row(session))
		return fail_as_unjoinable(base);
	session->chain.ack_error = *base->error;
	session->is_intact = true;
	return base->error->kind == RS_FAILED;
}
