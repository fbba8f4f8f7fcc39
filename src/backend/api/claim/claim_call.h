/*-------------------------------------------------------------------------
 *
 * claim_call.h
 *	  The beginning and the end of each call from a worker outside the server.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLAIM_CALL_H
#define RUSTSTREAM_CLAIM_CALL_H

#include "backend/catalog/catalog.h"
#include "backend/delivery/delivery.h"

/* The state that rs_claim_begin_call leaves for rs_claim_end_call. */
typedef struct RsClaimCall
{
	RsIdentity caller;
	bool defers_again; /* constraints were made immediate, and a handler may follow */

	/*
	 * We read rows by the columns that the engine has loaded.  Our lock does not keep a cast or a
	 * trigger in this session from changing them, but the server refuses to alter an open table.
	 */
	Relation queue;
} RsClaimCall;

/* Errors: 42704 no such subscription, 42501 not a member of its owner, 55000 it is copied. */
extern RsRow *rs_claim_find_subscription(const char *name);

/* Lock the queue, and return the session's loaded engine.  Call rs_claimed_leave after its use. */
extern RsEngine *rs_claim_enter_engine(const RsRow *row);

/*
 * Lock the queue, connect to SPI and become the subscription's owner.  The next call for this
 * subscription resets the memory context.  Errors: those of claim.
 */
extern RsEngine *rs_claim_begin_call(const char *name, bool settles, RsClaimCall *call);

extern void rs_claim_end_call(const RsClaimCall *call);

/*
 * Defer all constraints, for the next handler.  The server restores their earlier modes only in a
 * rollback, after which the deferred triggers would fire again, and not as the queue's owner.
 */
extern void rs_claim_defer_constraints(void);

/* Return true if the subscription is paused.  Then no row is due. */
extern bool rs_claim_is_paused(const char *name);

/*
 * Delete expired rows in the current transaction, as the owner, if that is due.  Return false if a
 * cancel has ended that.  It raises no error, so the caller must return soon.
 */
extern bool rs_claim_prune(const char *name);

/* Delete old failures, because there may be no supervisor that does it. */
extern void rs_claim_prune_failures(void);

#endif /* RUSTSTREAM_CLAIM_CALL_H */
