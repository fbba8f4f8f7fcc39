/*-------------------------------------------------------------------------
 *
 * chain.c
 *	  The driver for MySQL and MariaDB: ack a task and claim the next one in one request.
 *
 *	ACK, commit if it has finished the task, ROLLBACK, RESET, SET, CLAIM
 *
 * delivery/chain.c says when a worker does that.  A handler of one write joins this request
 * (join.c).  Any other handler has its own request before it (handler.c).
 *
 * The commands after the commit run even if the server has withheld it.  Then the ROLLBACK undoes
 * the handler, and its warning tells us about writes that have stayed.  None of these commands can
 * commit, and if one before the claim fails, we give up the connection.
 *
 * An ack that finds no row is correct if the handler has finished its own task, and a rollback
 * would then repeat the handler.  So the handler's request looks for the row first, and without it
 * the ack takes the usual way.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

/* Return the operation that claims a row with one statement, if the last search predicts one. */
static bool
choose_claim(const rs_mysql_session *session, const rs_plan *plan, rs_operation *operation)
{
	*operation = plan->queue.retry_after_column != NULL ? RS_OP_CLAIM_FIRST : RS_OP_CLAIM_ROW;
	if (*operation == RS_OP_CLAIM_ROW || plan->queue.priority_column == NULL)
		return true;
	/* At SERIALIZABLE, the statement's search for the first priority would wait for locks. */
	return session->first_priority.kind != RS_NULL && session->level != RS_ISOLATION_SERIALIZABLE;
}

/*
 * Write the claim, which is the same for all requests of a chain.  Its first column is the server's
 * globals, because the request of a joined handler has no other query.
 */
static void
render_claim(rs_session *base, rs_plan *plan, rs_operation operation)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_mysql_chain *chain = &session->chain;
	rs_binding with = rs_binding_of(base, plan);
	const char *text;

	with.value[RS_PARAM_PRIORITY] = session->first_priority;
	with.value[RS_PARAM_LIMIT] = rs_integer(1);
	/* At other levels, the first step would take locks, or the handler's snapshot too early. */
	if (operation == RS_OP_CLAIM_FIRST && session->level == RS_ISOLATION_READ_COMMITTED)
		chain->note_start = rs_mysql_render_in_chain(&chain->arena, with, RS_OP_NOTE_START);
	if (chain->note_start != NULL)
		operation = RS_OP_CLAIM_AT_START;
	text = rs_mysql_render_in_chain(&chain->arena, with, operation);
	if (text == NULL)
		return;
	assert(strncmp(text, "SELECT ", strlen("SELECT ")) == 0);
	chain->claim =
		rs_print(&chain->arena, "SELECT %s, %s", session->read_globals, text + strlen("SELECT "));
}

bool
rs_mysql_begin_chain(rs_session *base, rs_plan *plan)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_operation claim;

	/* A proxy or a cluster may treat the reset and the commit in its own way. */
	if (!session->pipelines || session->is_galera)
		return false;
	if (!session->is_reset_often || session->has_floats || !session->has_autocommit)
		return false;
	/* The cursor must learn from each search while searches are slow. */
	if (!choose_claim(session, plan, &claim) || rs_mysql_has_slow_searches(base, &plan->cursor))
		return false;
	session->chain = (rs_mysql_chain){.calls = rs_mysql_is_call(plan->subscription.handler)};
	render_claim(base, plan, claim);
	return true;
}

/*
 * Return an operation's statement with literals, or NULL if it cannot run as one text.  It reads
 * the server's clock itself.
 */
const char *
rs_mysql_render_in_chain(rs_arena *arena, rs_binding with, rs_operation operation)
{
	const char *result;
	char *text;

	/* The text of a number goes into the statement as it is. */
	with.value[RS_PARAM_NOW] = rs_text("UTC_TIMESTAMP(6)");
	with.value[RS_PARAM_NOW].is_number = true;
	if (!rs_mysql_render(&with, operation, &text))
		return NULL;
	result = rs_copy(arena, text);
	free(text);
	return result;
}

/* ---------------------------------------------------------------- answers */

static bool
read_ack(rs_session *base, rs_rows *rows)
{
	(void) rows;
	rs_mysql_of(base)->chain.has_acked = mysql_affected_rows(base->native) > 0;
	return true;
}

static bool
read_commit(rs_session *base, rs_rows *rows)
{
	(void) rows;
	base->chain->is_committed = rs_mysql_has_status(base, SERVER_STATUS_AUTOCOMMIT);
	return true;
}

/* Count a command that has prepared the session for the next task. */
static bool
read_renewal(rs_session *base, rs_rows *rows)
{
	(void) rows;
	rs_mysql_of(base)->chain.missing_answers--;
	return true;
}

/*
 * The reset discards the text of a warning.  On MySQL, a new temporary table causes one too, so
 * prefer the server's report about a joined handler.
 */
static bool
read_rollback(rs_session *base, rs_rows *rows)
{
	if (!base->chain->is_committed && mysql_warning_count(base->native) > 0 &&
		!rs_mysql_of(base)->chain.keeps_nothing)
		base->undone = RS_UNDONE_PARTLY;
	return read_renewal(base, rows);
}

/* If the status still shows autocommit, it could not show the next commit. */
static bool
read_settings(rs_session *base, rs_rows *rows)
{
	if (rs_mysql_has_status(base, SERVER_STATUS_AUTOCOMMIT))
		return rs_raise(base, RUSTSTREAM_UNAVAILABLE, "", NULL,
						"the server still shows autocommit");
	return read_renewal(base, rows);
}

/* ------------------------------------------------------------ the request */

/* Add the commands that end the transaction and renew the session.  Return the new count. */
static int
add_renewal(rs_session *base, rs_arena *arena, rs_mysql_command *commands, int count)
{
	rs_mysql_session *session = rs_mysql_of(base);
	const char *prefix = session->product->transaction_prefix;
	int first = count;
	const char *settings;

	/* A handler that joins the request runs with the settings of the reset, like our statements. */
	if (session->chain.suits_joining)
		settings = rs_print(arena,
							"SET NAMES utf8mb4, @ruststream_began = @@timestamp, SESSION"
							" %s_isolation = '%s', %s_read_only = 0, autocommit = 0,"
							" " RS_MYSQL_TRACK_TABLES,
							prefix, rs_mysql_level_name(session->level), prefix);
	else
		settings = rs_print(arena, "%s, autocommit = 0", session->our_settings);

	/* USE makes the session notice a REVOKE on the database.  Other handlers' requests have one. */
	if (base->chain->is_joined)
		commands[count++] = (rs_mysql_command){session->use_database, .read = read_renewal};
	commands[count++] = (rs_mysql_command){RS_MYSQL_ROLLBACK, .read = read_rollback};
	commands[count++] = (rs_mysql_command){rs_mysql_reset_text, .read = read_renewal};
	commands[count++] = (rs_mysql_command){settings, .read = read_settings};
	if (!session->chain.suits_joining && session->level != RS_ISOLATION_READ_COMMITTED)
		commands[count++] = (rs_mysql_command){session->set_level, .read = read_renewal};
	session->chain.missing_answers = count - first;
	return count;
}

/* Bring the session's state up to date after the request, and check the row that it has claimed. */
static void
conclude_request(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_rows *next = &base->chain->next;

	if (session->chain.missing_answers > 0)
		(void) rs_mysql_fail_as_lost(base);
	session->is_used = session->is_intact = session->has_clock = session->has_same_globals = false;
	session->may_be_open = !base->chain->is_committed;
	session->chain.is_renewed = true;
	session->chain.has_defaults = session->chain.suits_joining;
	if (session->is_lost || !rs_mysql_shows_delivery(base))
		next->count = 0;
	if (next->count > 0 && !rs_same_text(next->row[0]++->text, session->globals))
		next->count = 0;
}

/*
 * Send the given commands, then the ack, and all that follows it.  check is as for
 * rs_mysql_add_commit.  Return the number of commands before the first failure.  If the server has
 * withheld the commit although no command has failed, set the error as for a failed ack.
 */
int
rs_mysql_send_chain(rs_session *base, rs_arena *arena, rs_mysql_command *commands, int count,
					const char *ack, const char *check)
{
	rs_mysql_session *session = rs_mysql_of(base);
	bool claims = session->chain.claim != NULL && rs_monotonic() < base->chain->until;
	int until_commit;
	int succeeded;

	commands[count++] = (rs_mysql_command){ack, .read = read_ack};
	until_commit = count = rs_mysql_add_commit(commands, count, check);
	commands[count - 1].read = read_commit;
	count = add_renewal(base, arena, commands, count);
	/* If this fails or finds no row, the reset has left its variable NULL, so the chain ends. */
	if (claims && session->chain.note_start != NULL)
		commands[count++] = (rs_mysql_command){.text = session->chain.note_start};
	if (claims)
		commands[count++] = (rs_mysql_command){session->chain.claim, rs_mysql_read_values,
											   .rows = &base->chain->next};
	assert(count <= RS_MYSQL_MAX_COMMANDS);
	if (!rs_check_memory(base, arena))
	{
		(void) rs_mysql_fail_as_lost(base);
		return 0;
	}
	rs_forget_statements(base);
	session->chain.has_acked = session->chain.keeps_nothing = false;
	succeeded = rs_mysql_request(base, commands, count);
	if (succeeded < count)
		base->chain->next.count = 0;
	session->chain.is_withheld = succeeded >= until_commit && !base->chain->is_committed;
	if (session->chain.is_withheld && !session->is_lost)
		rs_raise(base, RUSTSTREAM_DATABASE, "55000",
				 "Check whether a trigger prevents deleting or updating the row.",
				 "the settlement of row %s %s",
				 rs_text_of_id(arena, &base->chain->with->value[RS_PARAM_ID]),
				 session->chain.has_acked ? "was undone" : "changed nothing");
	conclude_request(base);
	return succeeded;
}

/* Like rs_mysql_ack_and_commit, but in a chain, also claim the next row if that is possible. */
bool
rs_mysql_ack_in_chain(rs_binding *with, bool *is_committed)
{
	rs_session *base = with->session;
	rs_mysql_session *session = rs_mysql_of(base);
	rs_chain *chain = base->chain;
	bool verifies = rs_mysql_verifies_ack(with);
	rs_mysql_command commands[RS_MYSQL_MAX_COMMANDS];
	rs_arena arena = {0};
	const char *claimable;
	const char *ack;

	if (chain != NULL && chain->is_joined)
	{
		/* The handler's request has had the ack. */
		*is_committed = chain->is_committed;
		if (!*is_committed)
			*base->error = session->chain.ack_error;
		return *is_committed;
	}
	if (chain == NULL || !session->is_intact || !session->has_same_globals ||
		!session->chain.has_found_task || rs_monotonic() >= chain->until)
		return rs_mysql_ack_and_commit(with, is_committed);

	ack = rs_mysql_render_in_chain(&arena, *with, RS_OP_ACK);
	claimable = verifies ? rs_mysql_render_in_chain(&arena, *with, RS_OP_CLAIMABLE) : NULL;
	if (ack == NULL || (verifies && claimable == NULL))
	{
		rs_arena_free(&arena);
		return rs_mysql_ack_and_commit(with, is_committed);
	}
	(void) rs_mysql_send_chain(base, &arena, commands, 0, ack,
							   rs_mysql_render_check(&arena, claimable));
	rs_arena_free(&arena);
	*is_committed = chain->is_committed;
	if (!*is_committed)
		rs_mysql_leave_defaults(base);
	return *is_committed;
}

/* Return to our settings, if the session has those of a reset.  Keep the session's error. */
void
rs_mysql_leave_defaults(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_error error = *base->error;

	/* If this fails, the connection is lost, and the next statement reports that. */
	if (session->chain.has_defaults && !session->is_lost)
		(void) rs_mysql_defer(base, session->our_settings);
	session->chain.has_defaults = false;
	*base->error = error;
}

void
rs_mysql_end_chain(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);
	rs_error error = *base->error;

	/* Only the last claim can have left a transaction open, and that has no writes. */
	if (session->chain.is_renewed && !session->is_lost)
	{
		if (rs_mysql_has_status(base, SERVER_STATUS_IN_TRANS) &&
			!rs_mysql_run(base, RS_MYSQL_ROLLBACK))
			(void) rs_mysql_fail_as_lost(base);
		else
			(void) rs_mysql_defer(base, session->after_reset);
	}
	/* No handler runs, so the watch does not use its connection. */
	if (session->chain.has_locked)
	{
		mysql_close(session->killer);
		session->killer = NULL;
	}
	rs_arena_free(&session->chain.arena);
	session->chain = (rs_mysql_chain){0};
	*base->error = error;
}
