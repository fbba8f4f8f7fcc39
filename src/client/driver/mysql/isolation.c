/*-------------------------------------------------------------------------
 *
 * isolation.c
 *	  The driver for MySQL and MariaDB: fail an SQL handler that asks for stricter isolation.
 *
 * The delivery's transaction is open when the handler starts.  The server then refuses SET
 * TRANSACTION, but it accepts SET SESSION TRANSACTION, and applies that only to later transactions.
 * So a handler that relies on SERIALIZABLE would silently lose updates.
 *
 * We learn the session's level in two ways, and neither costs a round trip:
 *
 * 1. The SET that restores our settings first copies the level into a variable, which we read with
 *	  the handler's answer.  That shows the last level, also behind a proxy.
 *
 * 2. The server's answer to each statement reports the level if the statement has assigned it. That
 *	  shows a level that a later statement restores, unless a proxy drops these reports.
 *
 * A report has only the last value.  So we cannot see a level that one statement, such as a CALL,
 * both sets and restores.  That level has no effect, as in any open transaction of the server.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

/* The server's spelling of each level.  The levels are in the order of their strictness. */
static const char *const level_names[RS_ISOLATION_COUNT] = {
	[RS_ISOLATION_READ_UNCOMMITTED] = "READ-UNCOMMITTED",
	[RS_ISOLATION_READ_COMMITTED] = "READ-COMMITTED",
	[RS_ISOLATION_REPEATABLE_READ] = "REPEATABLE-READ",
	[RS_ISOLATION_SERIALIZABLE] = "SERIALIZABLE",
};

const char *
rs_mysql_level_name(rs_isolation level)
{
	return level_names[level];
}

static bool
equals(const char *text, size_t length, const char *word)
{
	return length == strlen(word) && memcmp(text, word, length) == 0;
}

/* Remember a level that the session has had, if it is the strictest so far. */
static void
note_level(rs_mysql_session *session, const char *name, size_t length)
{
	for (int level = RS_ISOLATION_READ_UNCOMMITTED; level < RS_ISOLATION_COUNT; level++)
	{
		if (equals(name, length, level_names[level]) && level > (int) session->asked_level)
			session->asked_level = (rs_isolation) level;
	}
}

/*
 * Return the SET with which a handler begins in our transaction, or NULL if memory is exhausted.
 * It also gives the session the transaction's level, so that the handler can read the true level.
 */
const char *
rs_mysql_watch_isolation(rs_session *base, rs_arena *arena)
{
	rs_mysql_session *session = rs_mysql_of(base);
	const char *prefix = session->product->transaction_prefix;

	assert(session->level != RS_ISOLATION_DEFAULT);
	session->asked_level = session->level;
	/* Since 11.1, MariaDB has both names for the variable, and reports each separately. */
	return rs_print(arena,
					"%s, %s_isolation = '%s', @ruststream_level = NULL,"
					" session_track_system_variables = '%s_isolation'"
					" /*M!110100 ',transaction_isolation' */",
					session->handler_settings, prefix, level_names[session->level], prefix);
}

/* Remember the level in the report of the server's last answer, which must have a report. */
void
rs_mysql_note_isolation(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);
	enum enum_session_state_type type = SESSION_TRACK_SYSTEM_VARIABLES;
	bool follows_name = false;
	const char *text;
	size_t length;

	/* Names and values alternate. */
	for (int status = mysql_session_track_get_first(session->db, type, &text, &length); status == 0;
		 status = mysql_session_track_get_next(session->db, type, &text, &length))
	{
		if (follows_name)
			note_level(session, text, length);
		follows_name =
			equals(text, length, "transaction_isolation") || equals(text, length, "tx_isolation");
	}
}

/*
 * Fail if the handler has asked for a stricter level than its transaction has.  last_level is the
 * value of @ruststream_level.
 */
bool
rs_mysql_check_isolation(rs_session *base, const char *last_level)
{
	rs_mysql_session *session = rs_mysql_of(base);
	char hint[128];

	if (last_level != NULL)
		note_level(session, last_level, strlen(last_level));
	if (session->asked_level == session->level)
		return true;
	(void) snprintf(hint, sizeof(hint),
					"Declare the level for the queue, with --isolation '%s' for create-queue or "
					"attach.",
					rs_isolation_word(session->asked_level));
	return rs_raise(base, RUSTSTREAM_DATABASE, "25001", hint,
					"the handler has asked for the isolation level %s, but its transaction had "
					"already begun at %s",
					rs_isolation_word(session->asked_level), rs_isolation_word(session->level));
}
