/*-------------------------------------------------------------------------
 *
 * claim.h
 *	  The directory api/claim/: claim, settle, extend and wait, for workers outside the server.
 *
 * These functions use the steps of delivery/ inside the caller's transaction, and the caller takes
 * the place of the handler.  claimed.c remembers the claimed rows until that transaction ends.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLAIM_H
#define RUSTSTREAM_CLAIM_H

#include "backend/delivery/delivery.h"

/* A subscription for which ruststream.wait waits, and the result of its last poll. */
typedef struct RsAwaited
{
	const char *name;
	bool is_due;
	bool must_prune;
	TimestampTz next_poll; /* unless a publisher comes first */
} RsAwaited;

/*
 * Listen to the subscription's queue, and look for a due row.  That may claim the row, so the
 * caller must roll back.  Errors: those of claim.
 */
extern void rs_claim_poll(RsAwaited *awaited);

/* Delete expired rows in the current transaction, as the owner, if that is due. */
extern void rs_claim_prune(const char *name);

/* Delete old failures, because there may be no supervisor that does it. */
extern void rs_claim_prune_failures(void);

/* Return the time at which an engine that has found no row should claim again. */
extern TimestampTz rs_next_poll(RsEngine *engine, const RsRemainingRows *remaining);

#endif /* RUSTSTREAM_CLAIM_H */
