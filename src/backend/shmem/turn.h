/*-------------------------------------------------------------------------
 *
 * turn.h
 *	  The current round of a subscription with the setting "fair".
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TURN_H
#define RUSTSTREAM_TURN_H

#include "backend/backend.h"

#include "storage/spin.h"

/* A moment that separates earlier rows from later ones.  See delivery/search/cutoff.c. */
typedef struct RsCutoff
{
	bool is_set;
	TransactionId next_xid;
	TimestampTz time;
} RsCutoff;

/* How far a round over the partition keys has come.  delivery/search/fair.c explains the cutoffs.
 */
typedef struct RsRound
{
	NullableDatum last_turn; /* NULL: the rows without a key, or no turn at all */
	RsCutoff start;          /* the rows after it are new */
	RsCutoff end;            /* the rows after it wait for the next round */
} RsRound;

/* Room for a round with a key of 1,000 bytes. */
#define RS_TURN_BYTES 1088

/* The mutex guards all members. */
typedef struct RsSharedTurn
{
	slock_t mutex;
	uint64 version; /* counts the changes */
	Oid key_type;   /* InvalidOid: no key had a turn yet */
	int size;
	char round[RS_TURN_BYTES]; /* a serialized RsRound */
} RsSharedTurn;

/* Return a copy of the round.  Call rs_turn_set only after rs_turn_get.  It needs no transaction.
 */
extern RsRound rs_turn_get(const RsSubscription *subscription, MemoryContext context);
extern void rs_turn_set(const RsSubscription *subscription, const RsRound *round);

/* counters.c: return that of the subscription for which this process counts, or NULL. */
extern RsSharedTurn *rs_stats_turn(void);

#endif /* RUSTSTREAM_TURN_H */
