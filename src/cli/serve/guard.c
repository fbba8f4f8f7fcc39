/*-------------------------------------------------------------------------
 *
 * guard.c
 *	  Decide which requests the web server allows.
 *
 * The data comes from untrusted tasks, and other sites can make a browser send requests to this
 * server.  So:
 *
 * - Other machines need a token, which browsers ask for and send with each request.
 * - Without a token, each path begins with a random secret, because all users of this machine can
 *	 reach the port.  Only /metrics, which has no data of tasks, also works without the secret.
 * - Without a token, the Host header must name this machine.  Otherwise another site could resolve
 *	 its own name to this address, and read the answers (DNS rebinding).
 * - An action needs a custom header, which browsers do not allow other sites to send.
 * - The page may run only the program's own script, which never turns data into markup.  Other
 *	 pages may not embed it.
 * - Connections that have sent no allowed request must make room for newer ones.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/guard.h"

#include <openssl/crypto.h>
#include <openssl/rand.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char *
header(struct MHD_Connection *connection, const char *name)
{
	return MHD_lookup_connection_value(connection, MHD_HEADER_KIND, name);
}

/* Return true if the Host header of a request names this machine. */
static bool
is_this_machine(const char *host)
{
	size_t length;

	if (host == NULL)
		return false;
	if (host[0] == '[')
		return strncmp(host, "[::1]", 5) == 0;
	length = strcspn(host, ":");
	return (length == 9 && strncasecmp(host, "localhost", length) == 0) ||
		   (length > 4 && strncmp(host, "127.", 4) == 0 && strspn(host, "0123456789.") == length);
}

/* Compare in constant time, so that the timing does not reveal a correct prefix. */
static bool
matches_token(const char *given, const char *token)
{
	return strlen(given) == strlen(token) && CRYPTO_memcmp(given, token, strlen(token)) == 0;
}

static bool
has_token(struct MHD_Connection *connection, const char *token)
{
	char *password = NULL;
	char *user = MHD_basic_auth_get_username_password(connection, &password);
	bool result = password != NULL && matches_token(password, token);

	MHD_free(user);
	MHD_free(password);
	return result;
}

static void
remove_stranger(guard *me, const struct MHD_Connection *connection)
{
	pthread_mutex_lock(&me->strangers_mutex);
	for (int i = 0; i < MAX_STRANGERS; i++)
	{
		if (me->strangers[i] == connection)
			me->strangers[i] = NULL;
	}
	pthread_mutex_unlock(&me->strangers_mutex);
}

/*
 * Let a new connection replace the oldest stranger.  A limit per address would not help behind a
 * proxy.  The library reports the end of a connection before it closes the socket.
 */
void
guard_track_connection(void *arg, struct MHD_Connection *connection, void **state,
					   enum MHD_ConnectionNotificationCode event)
{
	guard *me = arg;
	struct MHD_Connection *oldest;

	(void) state;
	if (event == MHD_CONNECTION_NOTIFY_CLOSED)
	{
		remove_stranger(me, connection);
		return;
	}
	pthread_mutex_lock(&me->strangers_mutex);
	oldest = me->strangers[me->oldest_stranger];
	if (oldest != NULL)
		(void) shutdown(
			MHD_get_connection_info(oldest, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd,
			SHUT_RDWR);
	me->strangers[me->oldest_stranger] = connection;
	me->oldest_stranger = (me->oldest_stranger + 1) % MAX_STRANGERS;
	pthread_mutex_unlock(&me->strangers_mutex);
}

bool
guard_make_secret(guard *me)
{
	unsigned long long secret[2];

	if (me->token != NULL)
		return true;
	if (RAND_bytes((unsigned char *) secret, sizeof(secret)) != 1)
		return false;
	(void) snprintf(me->prefix, sizeof(me->prefix), "/%016llx%016llx", secret[0], secret[1]);
	return true;
}

const char *
guard_path(const guard *me, const char *url)
{
	size_t length = strlen(me->prefix);

	if (strlen(url) > length && CRYPTO_memcmp(url, me->prefix, length) == 0)
		return url + length;
	return strcmp(url, "/metrics") == 0 ? url : NULL;
}

bool
is_from_page(struct MHD_Connection *connection)
{
	return header(connection, "X-Ruststream") != NULL;
}

json_t *
guard_check(guard *me, struct MHD_Connection *connection, const char *url, const char *method,
			unsigned int *status)
{
	const char *path = guard_path(me, url);
	const char *site = header(connection, "Sec-Fetch-Site");
	const char *length = header(connection, MHD_HTTP_HEADER_CONTENT_LENGTH);
	bool is_action = strcmp(method, MHD_HTTP_METHOD_POST) == 0;

	*status = MHD_HTTP_UNAUTHORIZED;
	if (me->token != NULL && !has_token(connection, me->token))
		return source_error("the token is missing or wrong", NULL);
	*status = MHD_HTTP_FORBIDDEN;
	if (me->token == NULL && !is_this_machine(header(connection, MHD_HTTP_HEADER_HOST)))
		return source_error("without a token, the Host header must name localhost", NULL);
	if (path == NULL)
		return source_error("this is not the address that ruststream serve has printed",
							"Open the address of its latest start, or set RUSTSTREAM_TOKEN for a "
							"fixed address.");
	/* Another site cannot read an answer, but it could measure its time, and load the database. */
	if ((is_equal(site, "cross-site") || is_equal(site, "same-site")) &&
		strncmp(path, "/api/", 5) == 0)
		return source_error("requests from other sites are not allowed", NULL);
	if (is_action && !is_from_page(connection))
		return source_error("an action needs the header X-Ruststream", NULL);
	if (is_action && !me->allows_actions)
		return source_error("ruststream serve was started without --allow-actions", NULL);
	/* Older versions of the library have another name for this status. */
	*status = 413;
	if (length != NULL && strtoull(length, NULL, 10) > MAX_BODY)
		return source_error("the request is too long", "Choose fewer tasks.");
	remove_stranger(me, connection);
	return NULL;
}
