/*-------------------------------------------------------------------------
 *
 * request_key.c
 *	  The key by which a receiver recognizes a repeated task.  A URL gets it as a header, and a
 *	  program as a variable.
 *
 * Twin: src/python/pg_ruststream/api/running.py
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#define UNRESERVED "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~"

/*
 * Write special characters as %XX, because an id or a name may contain line ends.  Return NULL if
 * the text is NULL, or if memory is exhausted.
 */
const char *
rs_percent_encode(rs_arena *arena, const char *text)
{
	char *result = text != NULL ? rs_alloc(arena, 3 * strlen(text) + 1) : NULL;
	char *end = result;

	if (result == NULL)
		return NULL;
	for (const char *at = text; *at != '\0'; at++)
	{
		if (strchr(UNRESERVED, *at) != NULL)
			*end++ = *at;
		else
			end += snprintf(end, sizeof("%XX"), "%%%02X", (unsigned char) *at);
	}
	*end = '\0';
	return result;
}

/* Return the key of a task or of a schedule's run, or NULL if memory is exhausted. */
const char *
rs_request_key(rs_arena *arena, const ruststream_delivery *task, bool is_scheduled)
{
	const char *payload = task->payload != NULL ? task->payload : "";
	const char *key = task->id;

	/* All runs of a schedule have one id, so add the scheduled time, which is the payload. */
	if (is_scheduled)
		key = rs_print(arena, "%s@%s", key, payload);
	key = rs_percent_encode(arena, key);
	/* Ids repeat after a restore, so add the time of the INSERT.  An encoded id has no @. */
	if (key != NULL && task->published_at > 0)
		key = rs_print(arena, "%s@%lld", key, (long long) task->published_at);
	/* One transaction can give tasks of two queues the same id and the same time. */
	if (key != NULL && !is_scheduled)
		key = rs_print(arena, "%s@%08x", key, (unsigned) task->queue_hash);
	return key;
}
