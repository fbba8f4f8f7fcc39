/*-------------------------------------------------------------------------
 *
 * limit.h
 *	  The sizes above which new input is refused.
 *
 * Check a limit when a call brings a value, and never when a value is loaded, because stored
 *queues, subscriptions and tasks must keep working.  docs/limits.md lists all limits.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_LIMIT_H
#define RUSTSTREAM_CORE_LIMIT_H

#include <stddef.h>

typedef struct rs_limit
{
	const char *what; /* the subject of the message */
	size_t most;
	const char *unit;
	const char *hint;
} rs_limit;

/* The format and the arguments of the message for a value that exceeds a limit. */
#define RS_LIMIT_MESSAGE(limit)                                                                    \
	"%s must not exceed %zu %s", (limit)->what, (limit)->most, (limit)->unit

/* The values of a task. */
extern const rs_limit rs_payload_limit;
extern const rs_limit rs_headers_limit;
extern const rs_limit rs_group_limit;
extern const rs_limit rs_partition_key_limit;
extern const rs_limit rs_unique_key_limit;

/* The definitions of the client.  On PostgreSQL, both editions check theirs in SQL. */
extern const rs_limit rs_lock_key_limit;
extern const rs_limit rs_lock_key_columns_limit;
extern const rs_limit rs_name_limit;
extern const rs_limit rs_schedule_limit;
extern const rs_limit rs_handler_limit;
extern const rs_limit rs_mysql_handler_limit;
extern const rs_limit rs_http_headers_limit;

#endif /* RUSTSTREAM_CORE_LIMIT_H */
