/*-------------------------------------------------------------------------
 *
 * round_robin.h
 *	  The current round of a subscription with the setting "fair".
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_ROUND_ROBIN_H
#define RUSTSTREAM_ROUND_ROBIN_H

#include "backend/backend.h"

#include "storage/spin.h"

/* A moment that separates earlier rows from later ones.  See delivery/search/cutoff.c. */
typedef struct RsCutoff
{
	bool is_set;
	TransactionId next_xid;
	TimestampTz time;
} RsCutoff;

/*
 * How far a round over the partition keys has come.  delivery/search/fair.c explains the cutoffs.
 */
typedef struct RsRound
{
	NullableDatum last_key; /* NULL: the rows without a key, or no key was served yet */
	RsCutoff start;         /* the rows after it are new */
	RsCutoff end;           /* the rows after it wait for the next round */
} RsRound;

/* Room for a round with a key of 1,000 bytes. */
#define RS_ROUND_BYTES 1088

/* The mutex guards all members. */
typedef struct RsSharedRound
{
	slock_t mutex;
	uint64 version; /* counts the changes */
	Oid key_type;   /* InvalidOid: no key was served yet */
	int size;
	char round[RS_ROUND_BYTES]; /* a serialized RsRound */
} RsSharedRound;

/*
 * Return a copy of the round.  Call rs_round_set only after rs_round_get.  It needs no transaction.
 */
extern RsRound rs_round_get(const RsSubscription *subscription, MemoryContext context);
extern void rs_round_set(const RsSubscription *subscription, const RsRound *round);

/* counters.c: return the round of the subscription for which this process counts, or NULL. */
extern RsSharedRound *rs_stats_round(void);

#endif /* RUSTSTREAM_ROUND_ROBIN_H */
