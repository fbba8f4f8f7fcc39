/*-------------------------------------------------------------------------
 *
 * key_rate.h
 *	  Keep the claims of each partition key within rate_limit_per_key, over all processes.
 *
 * All times here are those of rs_steady_now.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_KEY_RATE_H
#define RUSTSTREAM_KEY_RATE_H

#include "backend/backend.h"

/* The hash of a key chooses one set, and the key may use any entry of that set. */
#define RS_KEY_RATE_SETS 128
#define RS_KEY_RATE_WAYS 256

/* The last claim of a key.  RsShared.lock guards it.  An entry without a slot is all zeros. */
typedef struct RsKeyRate
{
	RsKeySlot slot;
	TimestampTz ends;    /* of the slot, by the limit at the time of the claim */
	uint32 subscription; /* a hash */
	Oid owner;           /* the role whose share the entry uses */
} RsKeyRate;

/* Why a key cannot be claimed now. */
typedef struct RsKeyWait
{
	TimestampTz until; /* when to ask again; 0: the key can be claimed */
	bool lacks_room;   /* its last slot has passed, but no entry is free for the next one */
} RsKeyWait;

/*
 * Return the wait of a key.  If there is none, and "slot" is not NULL, reserve the key's next slot.
 * The subscription must have a rate_limit_per_key, and the library must be preloaded.
 */
extern RsKeyWait rs_key_rate_reserve(const RsSubscription *subscription, const char *key,
									 RsKeySlot *slot);

/* Release a slot that no delivery has used, and clear it.  Do nothing if it is clear. */
extern void rs_key_rate_release(RsKeySlot *slot);

/*
 * Return true if some further keys of the subscription would find no free entry.  This reads only
 * the subscription's id, owner, table and limit.
 */
extern bool rs_key_rate_is_full(const RsSubscription *subscription);

#endif /* RUSTSTREAM_KEY_RATE_H */
