/*-------------------------------------------------------------------------
 *
 * turn.h
 *	  The partition key that had the last turn in a subscription with the setting "fair".
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TURN_H
#define RUSTSTREAM_TURN_H

#include "backend/backend.h"

#include "storage/spin.h"

/* Room for a key of 1,000 bytes. */
#define RS_TURN_BYTES 1008

/* The mutex guards all members. */
typedef struct RsSharedTurn
{
	slock_t mutex;
	uint64 version; /* counts the changes */
	Oid type;       /* of the key; InvalidOid: no key had a turn yet */
	int size;
	char key[RS_TURN_BYTES]; /* from datumSerialize */
} RsSharedTurn;

/*
 * Return a copy of the key.  NULL stands for the rows without a key, and for no turn at all.  Call
 * rs_turn_set only after rs_turn_get.  It needs no transaction.
 */
extern NullableDatum rs_turn_get(const RsSubscription *subscription, MemoryContext context);
extern void rs_turn_set(const RsSubscription *subscription, NullableDatum key);

/* counters.c: return that of the subscription for which this process counts, or NULL. */
extern RsSharedTurn *rs_stats_turn(void);

#endif /* RUSTSTREAM_TURN_H */
