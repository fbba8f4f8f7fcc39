/*-------------------------------------------------------------------------
 *
 * rate.h
 *	  Keep the deliveries of a subscription within its rate_limit, over all processes.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_RATE_H
#define RUSTSTREAM_RATE_H

#include "backend/backend.h"

/* The last claim of a subscription that has a rate_limit.  The times are those of rs_steady_now. */
typedef struct RsRate
{
	Oid database;
	int32 subscription;
	Oid queue; /* the ids of subscriptions begin again if the extension is created again */
	Oid owner; /* the role whose share the entry uses */

	double begins;          /* the time at which the claim's first slot begins */
	int slots;              /* the number of its slots */
	TimestampTz kept_until; /* their end, soon after which the entry may be reused */
	pid_t claimant;         /* the process that is still searching for rows; 0: none */
	TimestampTz reserved_at;
} RsRate;

/*
 * Return 0 if a claim may begin now, and otherwise the time at which to ask again.  If it may
 * begin, reserve this many slots, which may be 0.  Errors: 55000 the subscription has a limit of
 * either kind, and the library was not preloaded.
 */
extern TimestampTz rs_rate_reserve(const RsSubscription *subscription, int slots);

/* Keep this many of the slots that this process has reserved, if any, and release the others. */
extern void rs_rate_keep(int slots);

#endif /* RUSTSTREAM_RATE_H */
