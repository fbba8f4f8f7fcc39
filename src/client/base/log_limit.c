/*-------------------------------------------------------------------------
 *
 * log_limit.c
 *	  Keep rows that always fail from filling the log.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <pthread.h>

#define LOGGED_PER_MINUTE 5

struct rs_log_limit
{
	rs_log_limit *next;
	int users;
	int64_t minute_ends; /* monotonic */
	int64_t count;       /* in this minute, whether logged or not */
	const char *kind;    /* a constant, such as "failures" */
	const char *subscription;
	char database[];
};

/* Guards the list and its members. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static rs_log_limit *limits;

/* Add a limit to the list.  The caller holds the mutex.  Return NULL if memory is exhausted. */
static rs_log_limit *
add_limit(const char *database, const char *subscription, const char *kind)
{
	size_t database_size = strlen(database) + 1;
	rs_log_limit *limit = calloc(1, sizeof(*limit) + database_size + strlen(subscription) + 1);

	if (limit == NULL)
		return NULL;
	strcpy(limit->database, database);
	limit->subscription = strcpy(limit->database + database_size, subscription);
	limit->kind = kind;
	limit->next = limits;
	limits = limit;
	return limit;
}

rs_log_limit *
rs_log_limit_open(const char *database, const char *subscription, const char *kind)
{
	rs_log_limit *limit;

	pthread_mutex_lock(&mutex);
	for (limit = limits; limit != NULL; limit = limit->next)
	{
		if (strcmp(limit->database, database) == 0 &&
			strcmp(limit->subscription, subscription) == 0 && strcmp(limit->kind, kind) == 0)
			break;
	}
	if (limit == NULL)
		limit = add_limit(database, subscription, kind);
	if (limit != NULL)
		limit->users++;
	pthread_mutex_unlock(&mutex);
	return limit;
}

/* End the minute if it is over at this time, and report the number of its omitted notices. */
static void
end_minute(rs_log_limit *limit, const rs_listener *listener, int64_t time)
{
	int64_t omitted = 0;

	pthread_mutex_lock(&mutex);
	if (time >= limit->minute_ends)
	{
		omitted = limit->count - LOGGED_PER_MINUTE;
		limit->count = 0;
	}
	pthread_mutex_unlock(&mutex);
	if (omitted > 0)
		rs_notice(listener, "subscription \"%s\": %lld %s were not logged", limit->subscription,
				  (long long) omitted, limit->kind);
}

void
rs_log_omitted(rs_log_limit *limit, const rs_listener *listener)
{
	end_minute(limit, listener, rs_monotonic());
}

bool
rs_may_log(rs_log_limit *limit, const rs_listener *listener)
{
	int64_t number;

	rs_log_omitted(limit, listener);
	pthread_mutex_lock(&mutex);
	if (limit->count == 0)
		limit->minute_ends = rs_monotonic() + 60 * RS_SECOND;
	number = ++limit->count;
	pthread_mutex_unlock(&mutex);
	if (number == LOGGED_PER_MINUTE + 1)
		rs_notice(listener, "subscription \"%s\": further %s are not logged for up to a minute",
				  limit->subscription, limit->kind);
	return number <= LOGGED_PER_MINUTE;
}

void
rs_log_limit_close(rs_log_limit *limit, const rs_listener *listener)
{
	rs_log_limit **at = &limits;
	bool is_last;

	if (limit == NULL)
		return;
	pthread_mutex_lock(&mutex);
	assert(limit->users > 0); /* so it is in the list */
	while (*at != limit)
		at = &(*at)->next;
	is_last = --limit->users == 0;
	if (is_last)
		*at = limit->next;
	pthread_mutex_unlock(&mutex);
	if (!is_last)
		return;
	end_minute(limit, listener, INT64_MAX);
	free(limit);
}
