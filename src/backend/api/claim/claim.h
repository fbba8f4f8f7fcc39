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

#include "nodes/execnodes.h"

/*
 * Return true in the lease form.  The only other form that these workers can use is the row lock.
 */
static inline bool
rs_has_leases(const RsEngine *engine)
{
	return engine->form == &rs_lease_form;
}

/* --------------------------------------------------------------- claimed.c */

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

/* Add a row to the list of this transaction, and return its entry.  settled_by is as above. */
extern RsClaimed *rs_claimed_add(const RsDelivery *delivery, SubTransactionId settled_by);
extern int rs_claimed_count(const RsEngine *engine);

/* Find the row that a settlement in the row lock form is for.  Raises 55000 if there is none. */
extern RsClaimed *rs_claimed_find(const RsEngine *engine, const char *id);

/* Return true if this transaction has claimed a row with a row lock, and must still settle it. */
extern bool rs_claimed_is_unsettled(Oid queue, const char *id);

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

/* ------------------------------------------------------------- claim_row.c */

/* Read the column that has a role.  Return false if it is NULL or does not exist. */
extern bool rs_claimed_column(const RsDelivery *delivery, rs_role role, Datum *value);

/* Add a row to the result of ruststream.claim. */
extern void rs_claimed_put(ReturnSetInfo *result, const RsDelivery *delivery);

/*
 * Convert a lease to text, and back.  rs_lease_of raises 22P02 or 22003 if the text is not a lease.
 */
extern Datum rs_lease_text(TimestampTz token);
extern TimestampTz rs_lease_of(const char *text);

/* ---------------------------------------------------------- claim_settle.c */

/* Settle a row in the caller's transaction.  Returns false if its lease is lost. */
extern bool rs_claimed_settle(RsDelivery *delivery, Datum outcome);
extern bool rs_claimed_ack(RsDelivery *delivery);

/* A row that was passed to ruststream.ack_many. */
typedef struct RsLeasedRow
{
	Datum id;
	TimestampTz token;
	bool is_tried; /* as part of a set */
	bool is_acked;
} RsLeasedRow;

/*
 * Ack the rows of each lease with one statement, and mark them.  The rows of a claim usually share
 * their lease.  Leave each row that needs a check or a wake-up to rs_claimed_ack.
 */
extern void rs_claimed_ack_sets(RsEngine *engine, RsLeasedRow *rows, int count);

/* ----------------------------------------------------------------- claim.c */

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
