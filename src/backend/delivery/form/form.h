/*-------------------------------------------------------------------------
 *
 * form.h
 *	  The directory delivery/form/: the three ways to keep other sessions from a claimed row.
 *
 * - row_lock.c locks the row.  One transaction lasts from the claim to the settlement.
 * - lease.c writes an expiry time into the row, and commits before the handler runs.
 * - advisory.c takes an advisory lock of the session, and also commits before the handler runs.
 *
 * Each of them fills in an RsForm (base/base.h).  engine.c chooses the form when it loads the
 * subscription.  A form decides where transactions begin and end.  It leaves the choice of rows to
 * search/, and the writing of outcomes to settle/.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_FORM_H
#define RUSTSTREAM_DELIVERY_FORM_H

#include "backend/delivery/settle/settle.h"

extern const RsForm rs_row_lock_form;
extern const RsForm rs_lease_form;
extern const RsForm rs_advisory_lock_form;

/* committed.c: the operations that the lease form and the advisory lock form share. */
extern void rs_committed_prepare(RsEngine *engine);
extern void rs_committed_keep(RsClaim *claim);
extern void rs_committed_begin_call(RsClaim *claim);
extern bool rs_committed_settle(RsClaim *claim, RsDelivery *delivery);
extern void rs_committed_finish(RsClaim *claim);

/*
 * row_lock.c: take up to "limit" rows that no other session has locked, and return their
 * number.  rs_claim_unlocked also commits if there are none.  The lease form claims this way too.
 */
extern int rs_find_rows(RsClaim *claim, int limit);
extern int rs_claim_unlocked(RsClaim *claim, int limit);

#endif /* RUSTSTREAM_DELIVERY_FORM_H */
