/*-------------------------------------------------------------------------
 *
 * settle.h
 *	  The directory delivery/settle/: write a delivery's outcome to its row.
 *
 * The core's rs_settle turns the handler's answer or error into a list of steps, which end the
 * row, delay it, or move it to the dead letters.  settle.c takes these steps.  After the commit, it
 * tells search/ about a row that is still due, so that the next claims reach the rows behind it.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_SETTLE_H
#define RUSTSTREAM_DELIVERY_SETTLE_H

#include "backend/delivery/search/search.h"

/* ------------------------------------------------------------------- tid.c */

/* Row lock form: return true if the transaction has not changed the row since it claimed it. */
extern bool rs_is_as_claimed(const RsDelivery *delivery);

/*
 * Ack a locked row without a statement of its own.  Return false, and do nothing,
 * if it needs one.
 */
extern bool rs_ack_in_place(const RsDelivery *delivery);

/* If the table keeps ended rows, try to write the acks of a batch of locked rows in one statement.
 */
extern void rs_ack_batch(const RsClaim *claim);

/* --------------------------------------------------------------- give_up.c */

/* Return the subscription's policy for this row.  A run that run_now has added has one attempt. */
extern rs_policy rs_policy_of(const RsDelivery *delivery);

/* Return true if the row has one attempt, and a rollback cannot undo its handler. */
extern bool rs_starts_once(const RsDelivery *delivery);

/*
 * Account for an earlier delivery of the row that has lost its process, in the claim's transaction.
 * If the handler must not run now, set is_given_up and the answer.
 */
extern void rs_check_lost_attempt(RsDelivery *delivery);

/* Return true if the next claim would take this attempt for a lost last one, unless we undo it. */
extern bool rs_release_would_end(const RsDelivery *delivery);

/* Return the error to record for a delivery with is_given_up. */
extern ErrorData *rs_give_up_error(const RsDelivery *delivery);

/* Return true if the error is due to the state of the server, or to another session. */
extern bool rs_may_be_temporary(const ErrorData *error);

/*
 * Quarantine a row that could not become a dead letter at max_attempts, and say so in its error.
 * Return false if the cause may be temporary, or if too many rows are quarantined already.
 */
extern bool rs_give_up_dead_letter(RsDelivery *delivery);

/* Record in the catalog that the subscription must not claim this row.  The caller commits. */
extern void rs_quarantine(const RsDelivery *delivery);

/* ---------------------------------------------------------------- origin.c */

/* Set the outcome and the reason for RS_OP_END.  A brief reason has no detail. */
extern void rs_end_values(const RsDelivery *delivery, RsValues *values, bool is_brief);

/* Return the origin headers of a dead letter as JSON text.  Brief ones have no reason. */
extern Datum rs_origin(const RsDelivery *delivery, TimestampTz now, bool is_brief);

/* ------------------------------------------------------------------ note.c */

/* Execute the delivery's RS_OP_END or RS_OP_MOVE_GROUP, and return its number of rows. */
extern int64 rs_execute_with_note(const RsDelivery *delivery, RsValues *values);

/* --------------------------------------------------------------- cleared.c */

/* Return true if the newest failure of the delivery's task has the delivery's attempt. */
extern bool rs_is_newest_failure(const RsDelivery *delivery);

/*
 * Return true if the attempt has failed since its lease was last written, or if a claim has found
 * that lease expired.
 */
extern bool rs_has_recorded_end(const RsDelivery *delivery);

/* Return false if the delivery has lost its lease for a known other reason. */
extern bool rs_may_have_cleared_lease(const RsDelivery *delivery);

/* Return the error for a cleared lease.  Its detail quotes the delivery's own error. */
extern ErrorData *rs_cleared_lease_error(const RsDelivery *delivery);

/* Put the token back and return true, if only the row's lease has changed, and is not live. */
extern bool rs_restore_lease(const RsDelivery *delivery, bool knows_attempt);

/*
 * Do that in a transaction of its own, for a handler inside the server.  Return false if it fails,
 * and set *error.
 */
extern bool rs_commit_restored_lease(const RsDelivery *delivery, ErrorData **error);

/* ---------------------------------------------------------------- settle.c */

/* Decide how to settle a row, by its answer or error. */
extern void rs_decide(RsDelivery *delivery);

/* Execute a step that follows the handler.  Return false if the row's lease or key is lost. */
extern bool rs_take_step(RsClaim *claim, RsDelivery *delivery, rs_step step);

/* Do the same for the steps of the delivery's settlement that come before "end". */
extern bool rs_take_steps(RsClaim *claim, RsDelivery *delivery, rs_step end);

/*
 * Execute the statements of a settlement.  If the lease is lost, change nothing and return false.
 * Raise 55000 if the statements change nothing although the row is still in the queue, or if a
 * trigger or a rule undoes them.
 */
extern bool rs_write_settlement(RsDelivery *delivery);

/*
 * Write the row's error to the failure history.  If there is no error, but the handler gave a
 * reason for an outcome other than ack or snooze, write that reason.
 */
extern void rs_record_failure(const RsDelivery *delivery);

/* Report the error of a batch, if it has one, to the log or to drain's caller. */
extern void rs_report_batch(const RsClaim *claim);

/* Return true if a settled row is due again immediately. */
extern bool rs_comes_back(const RsDelivery *delivery);

/* Report the problems of a settled delivery, and update the rows that claims skip. */
extern void rs_review_delivery(RsDelivery *delivery);

/* Count a committed delivery.  A commit callback calls this, so it must not allocate or report. */
extern void rs_count_delivery(const RsDelivery *delivery);

/* Review and count a delivery whose transaction has ended. */
extern void rs_conclude(RsDelivery *delivery);

#endif /* RUSTSTREAM_DELIVERY_SETTLE_H */
