/*-------------------------------------------------------------------------
 *
 * claimed.h
 *	  The rows that workers outside the server have claimed in this transaction.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLAIMED_H
#define RUSTSTREAM_CLAIMED_H

#include "backend/delivery/delivery.h"

/*
 * Return true in the lease form.  The only other form that these workers can use is the row lock.
 */
static inline bool
rs_has_leases(const RsEngine *engine)
{
	return engine->form == &rs_lease_form;
}

/* A row that this transaction has claimed, or, in the lease form, has settled or released. */
typedef struct RsClaimed
{
	RsDelivery delivery;      /* its pointers refer to the engine's claim_context */
	const char *subscription; /* its name */
	uint64 claimant_key;      /* identifies the row in claimants.c */
	SubTransactionId claimed_by;
	SubTransactionId settled_by; /* InvalidSubTransactionId: not settled yet */
	TimestampTz settled_at;
	bool is_released; /* by ruststream.release, so it counts as no delivery */
} RsClaimed;

/*
 * Begin and end the use of an engine.  An error ends it too.  A nested use raises 55000, because it
 * would free the plans and rows of the outer one.
 */
extern void rs_claimed_enter(void);
extern void rs_claimed_leave(void);

/*
 * Let the commit wait for the disk.  An external worker survives a crash of the server, so its
 * lease must survive, too.  This session must have called rs_claimed_enter.
 */
extern void rs_claimed_flush_commit(void);

/* Add a row to the list of this transaction, and return its entry.  settled_by is as above. */
extern RsClaimed *rs_claimed_add(const RsDelivery *delivery, SubTransactionId settled_by);
extern int rs_claimed_count(const RsEngine *engine);

/* Find the row that a settlement in the row lock form is for.  Raises 55000 if there is none. */
extern RsClaimed *rs_claimed_find(const RsEngine *engine, const char *id);

/* Return true if this transaction has claimed a row with a row lock, and must still settle it. */
extern bool rs_claimed_is_unsettled(Oid queue, const char *id);

/* Return the ids of all such rows of a queue, as strings. */
extern List *rs_claimed_unsettled_ids(Oid queue);

/* Sets of this transaction's deliveries.  Each includes the ones above it. */
typedef enum RsClaimedSet
{
	RS_CLAIMED_UNSETTLED,
	RS_CLAIMED_FAILED, /* within retry_delay, and their rows were due again immediately */
	RS_CLAIMED_RETRIED /* by the outcome retry */
} RsClaimedSet;

extern List *rs_claimed_deliveries(const RsEngine *engine, RsClaimedSet set);

/* Raise 55000 for a task that cancels itself in its own transaction. */
extern void rs_raise_own_cancel(const char *id);

/*
 * A lease belongs to no session, so ruststream.cancel cannot know whether its caller is the task's
 * handler.  It only notes the leased task.  If the same transaction then presents the lost lease,
 * rs_refuse_cancelled raises the error above.
 */
extern void rs_note_cancelled(Oid queue, const char *id);
extern void rs_refuse_cancelled(const RsQueue *queue, Datum id);

#endif /* RUSTSTREAM_CLAIMED_H */
