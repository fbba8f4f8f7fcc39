/*-------------------------------------------------------------------------
 *
 * pool.h
 *	  The sessions in which "ruststream work" runs SQL handlers.  A process has one such pool.
 *
 * Only the poller calls these functions.  They are described where they are defined.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_POSTGRES_POOL_H
#define RUSTSTREAM_POSTGRES_POOL_H

#include "cli/postgres/session.h"

/* The columns of ruststream_internal.due_handlers, followed by the version of the schema. */
enum
{
	DUE_NAME,
	DUE_WORKERS,
	DUE_IS_DUE,
	DUE_HAS_TIMEOUT,
	DUE_POLL_INTERVAL_MS,
	DUE_VERSION
};

/* The time after an error until the next try. */
#define RETRY_TIME RS_SECOND

extern bool open_pool(const worker *poller, const char *stop_key);
extern bool update_pool(const PGresult *due);
extern void renew_sessions(void);
extern void keep_first_session(void);
extern bool await_pool(worker *poller);
extern int64_t pool_idle_time(void);
extern bool is_pool_busy(void);
extern json_t *describe_pool(bool signs_off);
extern int close_pool(void);

#endif /* RUSTSTREAM_POSTGRES_POOL_H */
