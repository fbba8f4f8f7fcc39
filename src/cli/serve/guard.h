/*-------------------------------------------------------------------------
 *
 * guard.h
 *	  The access control of the web server.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_GUARD_H
#define RUSTSTREAM_GUARD_H

#include "cli/serve/serve.h"

#include <microhttpd.h>
#include <pthread.h>

/* A connection must send an allowed request before this many newer connections have arrived. */
#define MAX_STRANGERS 128

/* The bytes of a request's body, which has the ids of an action. */
#define MAX_BODY (32 * 1024 * 1024)

typedef struct guard
{
	const char *token; /* NULL: none is needed */
	char prefix[34];   /* of all paths: a slash and the secret.  Empty with a token */
	bool allows_actions;

	pthread_mutex_t strangers_mutex; /* guards the next two */
	/* The newest connections.  NULL: it has sent an allowed request, or was closed. */
	struct MHD_Connection *strangers[MAX_STRANGERS];
	int oldest_stranger;
} guard;

/* Fill the prefix, unless there is a token.  Return false if the system has no random numbers. */
extern bool guard_make_secret(guard *me);

/* Return the path of a URL without the prefix, or NULL if the URL lacks the secret. */
extern const char *guard_path(const guard *me, const char *url);

/* Return NULL if a request is allowed.  Otherwise return an error answer, and set its HTTP status.
 */
extern json_t *guard_check(guard *me, struct MHD_Connection *connection, const char *url,
						   const char *method, unsigned int *status);

/* The callback of MHD_OPTION_NOTIFY_CONNECTION.  Its argument is the guard. */
extern void guard_track_connection(void *arg, struct MHD_Connection *connection, void **state,
								   enum MHD_ConnectionNotificationCode event);

/* Return true if a request has the custom header that the page sends. */
extern bool is_from_page(struct MHD_Connection *connection);

#endif /* RUSTSTREAM_GUARD_H */
