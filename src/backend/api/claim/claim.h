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

/* Claim up to "limit" rows.  If the caller only peeks, the rows do not count for rate_limit. */
extern RsClaim rs_claim_for_caller(RsEngine *engine, int limit, bool only_peeks);

#endif /* RUSTSTREAM_CLAIM_H */
