/*-------------------------------------------------------------------------
 *
 * returns.h
 *	  The rows that keep coming back without a delay, and how long they wait.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_RETURNS_H
#define RUSTSTREAM_RETURNS_H

#include "backend/backend.h"

#include "storage/spin.h"

/* A row's consecutive returns to its queue.  All times here are those of rs_steady_now. */
typedef struct RsReturn
{
	TimestampTz until; /* the end of its wait */
	int count;
	bool is_hidden;  /* no claim takes the row until then */
	bool is_delayed; /* the row waits for its retry_after instead, so only the count matters */
} RsReturn;

/* If a wait has been over for this long, its row has probably left the queue. */
#define RS_RETURN_LIFE (10 * USECS_PER_MINUTE)

typedef struct RsReturns RsReturns;

/* What the workers of a subscription know together about its failures. */
typedef struct RsFailing
{
	slock_t mutex;
	TransactionId version;   /* see RsSubscription.version */
	RsReturn overflow;       /* stands for all rows that do not fit into RsReturns */
	TimestampTz minute_ends; /* the minute that began with a logged failure */
	int64 in_minute;         /* the number of failures in that minute, logged or not */
} RsFailing;

/* Request and create the table of all workers, when the server starts. */
extern Size rs_returns_shared_size(void);
extern void rs_returns_start(void);

/* Return that table, or NULL if the library was not preloaded. */
extern RsReturns *rs_returns_shared(void);

/* Create a small table for one session. */
extern RsReturns *rs_returns_create(MemoryContext context);

/*
 * Read, store or delete the entry of a row.  The table may be NULL, except for rs_returns_put,
 * which returns false if the table is full.  An unknown row has the count 0.
 */
extern RsReturn rs_returns_get(RsReturns *table, const RsSubscription *subscription,
							   const char *id);
extern bool rs_returns_put(RsReturns *table, const RsSubscription *subscription, const char *id,
						   RsReturn value);
extern void rs_returns_delete(RsReturns *table, const RsSubscription *subscription, const char *id);

/* Return the number of waiting rows in a session's own table, which may be NULL. */
extern int rs_returns_waiting(const RsReturns *table, const RsSubscription *subscription);

/* counters.c: return the RsFailing of the subscription for which this process counts, or NULL. */
extern RsFailing *rs_stats_failing(void);

#endif /* RUSTSTREAM_RETURNS_H */
