/*-------------------------------------------------------------------------
 *
 * wait_poll.h
 *	  One look for a due row, for ruststream.wait, and the time of the next look.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_WAIT_POLL_H
#define RUSTSTREAM_WAIT_POLL_H

#include "backend/delivery/delivery.h"

/* A subscription for which ruststream.wait waits, and the result of its last poll. */
typedef struct RsAwaited
{
	const char *name;
	bool is_due;
	bool must_prune;
	bool is_cancelled;     /* a cancel has ended its pruning */
	TimestampTz next_poll; /* unless a publisher comes first */
} RsAwaited;

/*
 * Listen to the subscription's queue, and look for a due row.  That may claim the row, so the
 * caller must roll back.  Errors: those of claim.
 */
extern void rs_claim_poll(RsAwaited *awaited);

/* Return the time at which an engine that has found no row should claim again. */
extern TimestampTz rs_next_poll(RsEngine *engine, const RsRemainingRows *remaining);

#endif /* RUSTSTREAM_WAIT_POLL_H */
