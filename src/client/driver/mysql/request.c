/*-------------------------------------------------------------------------
 *
 * request.c
 *	  The driver for MySQL and MariaDB: send several statements in one round trip.
 *
 * Many statements around an SQL handler only prepare the session for the next statement.  We defer
 * them, and send them in front of that statement as one text.  The server stops at the first
 * error, so a handler never runs without its transaction.  Pipelining would not ensure that.
 *
 * On a connection that accepts such texts, an SQL injection could add whole statements.  Our own
 * values cannot do that (literal.c), but the application's code may be less careful.  So we turn
 * the option off for good before the application gets the connection.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>

/* In seconds: the first and the longest interval between the checks of wait_unless_cut_short. */
#define FIRST_CHECK 2
#define LONGEST_CHECK 64

/* The session whose results this thread awaits.  libmariadb passes its callback no context. */
static _Thread_local rs_session *awaited;

/* Return false if the socket does not become ready within this many seconds. */
static bool
becomes_ready(my_socket socket, short event, int seconds)
{
	struct pollfd wanted = {.fd = (int) socket, .events = event};
	int ready;

	do
		ready = poll(&wanted, 1, seconds * 1000);
	while (ready == -1 && errno == EINTR);
	return ready != 0;
}

/* Give up the connection unless the server begins to answer within connect_timeout. */
static bool
await_answer(rs_session *base)
{
	unsigned seconds = 0;

	(void) mysql_get_optionv(base->native, MYSQL_OPT_CONNECT_TIMEOUT, &seconds);
	if (becomes_ready(mysql_get_socket(base->native), POLLIN, (int) seconds))
		return true;
	rs_raise(base, RUSTSTREAM_UNAVAILABLE, "", NULL, "the server has not answered for %u s",
			 seconds);
	return rs_mysql_fail_as_lost(base);
}

/*
 * Remember if the last result reports that the running handler has set autocommit.  No counter
 * shows that, but the server tracks this variable by default.  After an error, it reports the
 * change with the next result.
 */
void
rs_mysql_note_autocommit(rs_session *base)
{
	static const char name[] = "autocommit";
	rs_mysql_session *session = rs_mysql_of(base);
	const char *text;
	size_t length;

	if (!base->in_handler || (session->db->server_status & SERVER_SESSION_STATE_CHANGED) == 0)
		return;
	/* Names and values alternate. */
	for (int status = mysql_session_track_get_first(session->db, SESSION_TRACK_SYSTEM_VARIABLES,
													&text, &length);
		 status == 0; status = mysql_session_track_get_next(
						  session->db, SESSION_TRACK_SYSTEM_VARIABLES, &text, &length))
	{
		if (length == strlen(name) && memcmp(text, name, length) == 0)
			session->has_set_autocommit = true;
	}
}

/* Send a text, and read the first result up to its rows. */
static bool
send_text(rs_session *base, const char *text, bool is_prompt)
{
	if (!rs_mysql_check_usable(base))
		return false;
	if (mysql_send_query(base->native, text, (unsigned long) strlen(text)) != 0)
		return rs_mysql_fail(base, NULL);
	if (is_prompt && !await_answer(base))
		return false;
	if (mysql_read_query_result(base->native) != 0)
		return rs_mysql_fail(base, NULL);
	/* Our own transaction control sets autocommit too. */
	if (rs_mysql_of(base)->deferred.control_count == 0)
		rs_mysql_note_autocommit(base);
	return true;
}

/*
 * Wait for the socket on behalf of libmariadb.  Return 1 when it is ready, or 0 to give up.
 *
 * If KILL QUERY arrives between two statements of a request, the server skips the remaining ones
 * without an error, although it has announced their results.  We would wait forever, and keep our
 * locks.  No time limit can tell that from a slow statement, so ask whether the session is idle.
 */
static int
wait_unless_cut_short(my_socket socket, my_bool is_read, int timeout)
{
	short event = is_read ? POLLIN : POLLOUT;
	int64_t began = rs_monotonic();

	(void) timeout; /* only a brief session has one, and that joins no statements */
	for (int seconds = FIRST_CHECK; !becomes_ready(socket, event, seconds);
		 seconds = MIN(2 * seconds, LONGEST_CHECK))
	{
		if (rs_mysql_is_overdue(began))
			return 0;
		/* The statement may have just finished, so give its result time to arrive. */
		if (rs_mysql_is_idle(rs_mysql_of(awaited)) && !becomes_ready(socket, event, FIRST_CHECK))
		{
			rs_raise(awaited, RUSTSTREAM_UNAVAILABLE, "", NULL,
					 "the server has skipped the rest of a request, as it can after KILL QUERY");
			(void) rs_mysql_fail_as_lost(awaited);
			return 0;
		}
	}
	return 1;
}

/* Go from a request's first result to its last, and count the statements that have succeeded. */
static bool
skip_results(rs_session *base, int count, int *succeeded)
{
	int socket = (int) mysql_get_socket(base->native);
	int flags = fcntl(socket, F_GETFL);
	bool done = true;

	awaited = base;
	(void) mysql_optionsv(base->native, MARIADB_OPT_IO_WAIT, wait_unless_cut_short);
	/* Otherwise the library for TLS would wait in its own read. */
	(void) fcntl(socket, F_SETFL, flags | O_NONBLOCK);
	while (done && ++*succeeded < count)
		done = mysql_next_result(base->native) == 0;
	(void) mysql_optionsv(base->native, MARIADB_OPT_IO_WAIT, rs_mysql_wait);
	/* After a lost connection, libmariadb has closed the socket, whose number may be reused. */
	if ((int) mysql_get_socket(base->native) == socket)
		(void) fcntl(socket, F_SETFL, flags);
	return rs_mysql_check_usable(base) && (done || rs_mysql_fail(base, NULL));
}

/* Send a text of "count" statements that begins with the deferred ones.  Go to its last result. */
static bool
send_joined(rs_session *base, const char *text, int count)
{
	rs_mysql_session *session = rs_mysql_of(base);
	int succeeded = 0;
	/*
	 * The server answers the first statement immediately.  But a proxy may collect all results, so
	 * set no time limit for a request that contains a handler.
	 */
	bool done = send_text(base, text, !base->in_handler) && skip_results(base, count, &succeeded);

	if (succeeded < session->deferred.count)
		session->needs_set_up = true;
	/* Our callers rely on their transaction, and would blame a missing savepoint on the handler. */
	if (succeeded < session->deferred.control_count)
		(void) rs_mysql_fail_as_lost(base);
	session->deferred = (rs_mysql_deferred){0};
	return done;
}

/* Run the deferred statements now. */
bool
rs_mysql_flush(rs_session *base)
{
	const rs_mysql_deferred *deferred = &rs_mysql_of(base)->deferred;

	return deferred->count == 0 || send_joined(base, deferred->text, deferred->count);
}

/* Return true if the deferred statements and one more fit into "size" bytes, and into a packet. */
static bool
fits(const rs_mysql_session *session, const char *text, size_t size)
{
	/* The last byte is the terminator of a string, or the command of a packet. */
	size_t needed = strlen(session->deferred.text) + strlen(";") + strlen(text) + 1;

	return needed < MIN(size, session->max_packet);
}

/* Run the deferred statements and one more.  The caller reads the results of that statement. */
bool
rs_mysql_send(rs_session *base, const char *text)
{
	const rs_mysql_session *session = rs_mysql_of(base);
	char *joined;
	bool done;

	if (session->deferred.count == 0 || !fits(session, text, SIZE_MAX) ||
		asprintf(&joined, "%s;%s", session->deferred.text, text) < 0)
		return rs_mysql_flush(base) && send_text(base, text, /* is_prompt */ false);
	done = send_joined(base, joined, session->deferred.count + 1);
	free(joined);
	return done;
}

/*
 * Run a statement that waits for no lock and returns no rows.  If it gets no answer in time, the
 * connection is lost, for example because a load balancer has dropped it.
 */
bool
rs_mysql_run_promptly(rs_session *base, const char *text)
{
	return rs_mysql_flush(base) && send_text(base, text, /* is_prompt */ true);
}

/* Add a statement to the deferred ones.  Return false if it must run now instead. */
static bool
append(rs_mysql_session *session, const char *text)
{
	rs_mysql_deferred *deferred = &session->deferred;

	if (session->joining != RS_JOINING_ON || session->is_lost ||
		!fits(session, text, sizeof(deferred->text)))
		return false;
	if (deferred->count++ > 0)
		strcat(deferred->text, ";");
	strcat(deferred->text, text);
	return true;
}

/* Change settings, at the latest before the next statement, which then reports any error. */
bool
rs_mysql_defer_setting(rs_session *base, const char *text)
{
	return append(rs_mysql_of(base), text) || rs_mysql_send(base, text);
}

/* Do the same for a statement of transaction control that neither commits nor undoes writes. */
bool
rs_mysql_defer_control(rs_session *base, const char *text)
{
	rs_mysql_session *session = rs_mysql_of(base);

	if (!append(session, text))
		return rs_mysql_run_promptly(base, text);
	session->deferred.control_count = session->deferred.count;
	return true;
}

/* Defer statements from now on, unless the application has the connection or the server refuses. */
void
rs_mysql_start_joining(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);

	if (session->joining != RS_JOINING_NOT_YET)
		return;
	if (mysql_set_server_option(session->db, MYSQL_OPTION_MULTI_STATEMENTS_ON) == 0)
		session->joining = RS_JOINING_ON;
	else
		session->joining = RS_JOINING_NEVER;
}

/* Make the connection safe for the application's statements.  If that fails, give it up. */
void
rs_mysql_expose(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);
	bool was_joining = session->joining == RS_JOINING_ON;

	session->joining = RS_JOINING_NEVER;
	session->is_reset_often = false;
	if (!was_joining)
		return;
	if (rs_mysql_flush(base))
	{
		if (mysql_set_server_option(session->db, MYSQL_OPTION_MULTI_STATEMENTS_OFF) == 0)
			return;
		(void) rs_mysql_fail(base, NULL);
	}
	(void) rs_mysql_fail_as_lost(base);
}
