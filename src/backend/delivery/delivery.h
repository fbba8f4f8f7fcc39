/*-------------------------------------------------------------------------
 *
 * delivery.h
 *	  The structures and functions that the files of the delivery loop share.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_H
#define RUSTSTREAM_DELIVERY_H

#include "backend/backend.h"

/* The current stage of a claim, which decides what an error means. */
typedef enum RsStage
{
	RS_STAGE_CLAIM,
	RS_STAGE_DECODE,
	RS_STAGE_HANDLER,
	RS_STAGE_SETTLE
} RsStage;

/* A claimed row.  If delivery.rows is not 0, it represents a whole batch while the handler runs. */
typedef struct RsWork
{
	RsEngine *engine;
	RsDelivery delivery;
	RsAnswer answer;
	ErrorData *error; /* why the delivery failed, in the claim's memory */
	rs_cause cause;   /* whether the handler answered, or where the error was raised */
	rs_settlement settlement;
	bool is_reported;  /* the error is the whole batch's, which is reported once */
	bool is_given_up;  /* its handler was not called: see give_up.c */
	bool is_set_aside; /* it stays in the queue as it is, and is not claimed again */
	bool is_unsettled; /* no settlement has succeeded */
	bool is_over;      /* it has been reported and counted */
} RsWork;

/* The rows of one claim.  Lives in the frame of rs_deliver, across its PG_TRY. */
typedef struct RsClaim
{
	RsEngine *engine;
	RsStage stage;
	int count;
	RsWork *rows;      /* in claim order, in the claim's memory */
	int delivered;     /* the number of rows that are handled and settled */
	bool is_batch;     /* the handler takes all rows in one call */
	RsWork batch;      /* represents all rows in that call */
	RsWork *call;      /* what the handler is called with: a row, or the batch */
	RsWork *call_rows; /* the rows of this call: one, or all */
	int call_row_count;
	RsWork *settling; /* the row whose settlement is under way */
	ErrorData *error; /* why the current transaction was lost */

	int subtransactions; /* the most subtransaction ids that one delivery has used */

	/* The resource owner outside the handler's savepoint, and whether that savepoint is open. */
	ResourceOwner outer_owner;
	bool below_savepoint;
	bool has_inserted; /* a handler has perhaps inserted into this queue */
} RsClaim;

/*
 * The differences between the forms.  "claim" is called inside a transaction.  It takes up to limit
 * rows in claim order, and returns their number.  If there are none, it ends the transaction.
 * "keep" is optional, and is called after the claim was committed separately.
 */
typedef struct RsLane
{
	bool one_transaction; /* the claim, the handler and the settlement share a transaction */
	int (*claim)(RsEngine *engine, RsWork *rows, int limit);
	void (*keep)(RsWork *rows, int count);
} RsLane;

extern const RsLane rs_row_lock_lane;
extern const RsLane rs_lease_lane;
extern const RsLane rs_advisory_lock_lane;

/* ---------------------------------------------------------------- engine.c */

/* Give the engine a loaded subscription, or free it so that the next claim loads it again. */
extern void rs_engine_take_subscription(RsEngine *engine, RsSubscription *subscription);
extern void rs_engine_forget_subscription(RsEngine *engine);

/*
 * Begin the claim's transaction, after reloading the subscription if it has changed.  Return false
 * without a transaction if nothing can be claimed.  Set *progress to the result of an empty claim.
 */
extern bool rs_engine_begin_claim(RsEngine *engine, RsProgress *progress);

/* ----------------------------------------------------------- transaction.c */

/* Report a step by its name in ruststream.transaction_plan, if ruststream.trace is on. */
extern void rs_trace_step(const RsEngine *engine, rs_step step, const char *suffix);

/* Build an error in the claim's memory without raising it, or add a sentence to its detail. */
extern ErrorData *rs_make_error(const RsEngine *engine, int sqlstate, const char *message,
								const char *detail, const char *hint);
extern void rs_add_detail(const RsEngine *engine, ErrorData *error, const char *sentence);

/* Return true for a serialization failure or a deadlock. */
extern bool rs_is_transient(const ErrorData *error);

/*
 * Begin or end a transaction, and switch to the delivery's memory.
 *
 * A claim's separate commit does not wait for the flush, because a crash of the server also ends
 * the delivery.  With max_attempts it waits, so that the attempt is counted even after a crash.
 */
extern void rs_engine_begin(RsEngine *engine, rs_isolation isolation);
extern void rs_engine_begin_untraced(RsEngine *engine, rs_isolation isolation);
extern void rs_engine_commit(RsEngine *engine, bool is_claim);
extern void rs_engine_rollback(RsEngine *engine);

/* Return true if something that the subscription was loaded from has changed. */
extern bool rs_engine_is_outdated(const RsEngine *engine);

/* Fire deferred triggers and constraints now, while the savepoint can still undo them. */
extern void rs_fire_deferred_constraints(void);

/* Fire deferred triggers and drop cursors WITH HOLD, so that the commit runs no user code. */
extern void rs_end_user_code(const RsSession *session);

/* Restart the claim's transaction if it would otherwise keep using an older snapshot. */
extern void rs_engine_renew(RsEngine *engine);

/* Lock the queue again after the claim.  Raise a transient error if its row type has changed. */
extern void rs_lock_queue(const RsEngine *engine);

/* ------------------------------------------------------------------- row.c */

/* Set the parameters, including "now", for the statements of a delivery or of a claim. */
extern void rs_delivery_values(const RsEngine *engine, const RsDelivery *delivery,
							   RsValues *values);
extern void rs_claim_values(RsEngine *engine, int limit, RsValues *values);

/* Copy a column of a result into the current context, after checking its type. */
extern Datum rs_fetch(int row, int column, Oid type, bool *isnull);

/* Return a value as its type prints it, in the current context. */
extern char *rs_datum_text(Datum value, Oid type);

/* Copy a row from the result of a claim's statement into a delivery, in the claim's memory. */
extern void rs_read_delivery(RsEngine *engine, const RsValues *values, int row,
							 RsDelivery *delivery);

/*
 * Execute a search, and return the number of rows.  "operations" lists its three variants: one
 * claims whole rows, one claims payloads, and one finds candidates.  A candidate is a due row of
 * which only the id and keys are read.
 */
extern int rs_find(RsEngine *engine, const rs_operation operations[3], bool candidates,
				   const RsValues *values, RsWork *rows);

#define RS_MAX_CANDIDATES 10

/* ----------------------------------------------------------------- claim.c */

/* Return the number of rows that the next claim takes at most. */
extern int rs_claim_limit(const RsEngine *engine);

/* Adapt that number to the time and the subtransactions that this claim's deliveries have used. */
extern void rs_adapt_limit(const RsClaim *claim);

/* The most subtransaction ids per commit.  The server caches 64 per session. */
#define RS_MAX_SUBTRANSACTIONS 60

/* Skip a row for the retry delay; get the earliest time at which a skipped row is due, or 0. */
extern void rs_skip_row(RsEngine *engine, const RsDelivery *delivery);
extern TimestampTz rs_skipped_until(RsEngine *engine);

/* Increment or reset the number of a row's consecutive transient failures, and return it. */
extern int rs_count_transient(RsEngine *engine, const char *id, bool has_failed);

/* Let the next claim begin after this row, which has ended. */
extern void rs_claim_mark(RsEngine *engine, const RsDelivery *delivery);

/* Find the first due rows.  If there are none, lower engine->next_due to the next due time. */
extern int rs_find_first(RsEngine *engine, bool candidates, RsWork *rows, int limit);
extern void rs_look_ahead(RsEngine *engine, TimestampTz since);
extern void rs_note_due(RsEngine *engine, TimestampTz due);

/* ------------------------------------------------------------ dead_pages.c */

/* Skip pages of this table's indexes in our statements, if all their rows have ended. */
extern void rs_skip_dead_pages(Oid table);

/* ---------------------------------------------------------------- groups.c */

/* Claim from a queue with FIFO groups or partition keys: at most one row of each. */
extern int rs_claim_groups(RsEngine *engine, RsWork *rows, int limit);

/* Find the first row of a partition key whose guard no other session holds. */
extern bool rs_find_group_candidate(RsEngine *engine, RsWork *candidate);

/*
 * Return true if the lease has expired and another session claims a row of the same series.  The
 * token may not reveal this, because it stays unchanged if that session takes a different row.
 */
extern bool rs_series_is_lost(RsEngine *engine, const RsDelivery *delivery, const RsValues *values);

/* ----------------------------------------------------------------- guard.c */

/* The most keys that a process locks, because all sessions share the server's lock table. */
#define RS_MAX_GUARDS 100

/* Add the advisory locks for a name or for a series to an RsGuard, without acquiring them. */
extern void rs_guard_add(RsGuard *guard, const char *name);
extern void rs_guard_add_series(RsGuard *guard, const RsQueue *queue, const char *name);

/* Lock all or none, without waiting, for the transaction or for the session. */
extern bool rs_guard_try(const RsGuard *guard, bool for_session);
extern bool rs_guard_is_held(const RsGuard *guard);
extern void rs_guard_release(const RsGuard *guard, bool for_session);

/* Return true if an earlier row needs the same lock.  rs_guard_try would succeed for both rows. */
extern bool rs_is_repeated(const RsWork *rows, int number);

/* ------------------------------------------------------------------- lanes */

/* Find and claim rows, in claim order.  The row lock form and the lease form use this. */
extern int rs_find_rows(RsEngine *engine, RsWork *rows, int limit);

/* Stop extending the lease, if there is one, and learn which tokens the row may hold. */
extern void rs_stop_lease(RsDelivery *delivery);

/* Note that the delivery no longer has a lease to release when the process exits. */
extern void rs_forget_lease(RsDelivery *delivery);

/* Try to lock a key that the handler released.  Return false if there is no key, or it is busy. */
extern bool rs_lock_key_again(const RsEngine *engine, const RsDelivery *delivery);

/* Release the key, if there is one and the handler has not released it before. */
extern void rs_unlock_key(const RsEngine *engine, RsDelivery *delivery);

/* ---------------------------------------------------------------- handle.c */

/* Decode each row of a batch, or set its error.  claim->batch represents the decoded rows. */
extern void rs_decode_batch(RsClaim *claim);

/*
 * Call the handler with claim->call, and store its answer or error there.  Raise only transient
 * errors, and a cancel of drain's caller.  The delivery's transaction stays open, and so does the
 * savepoint if the settlement has to undo the handler's writes.
 */
extern void rs_handle(RsClaim *claim);

/* Copy the caught error into the claim's memory, and mention the delivery's earlier error. */
extern ErrorData *rs_keep_error(RsEngine *engine, const ErrorData *earlier);

/* Return true if drain's caller was cancelled, which is not a failure of the delivery. */
extern bool rs_is_callers_cancel(const RsEngine *engine, const ErrorData *error);

/* -------------------------------------------------------------- backfill.c */

/* Handle a backfill task: record the next existing rows, and a new task for the remaining ones. */
extern RsAnswer rs_backfill(const RsSubscription *subscription, const RsDelivery *delivery);

/* ------------------------------------------------------------- interrupt.c */

/* Run "call" so that the timeout and ruststream.cancel can cancel it.  Raise 57014 if they do. */
extern void rs_run_handler(const RsSubscription *subscription, void (*call)(void *arg), void *arg);

/* Return true if pg_cancel_backend or statement_timeout has caused the error. */
extern bool rs_is_session_cancel(const ErrorData *error);

/* --------------------------------------------------------------- signals.c */

/* Install our signal handlers before the first delivery; restore the session's after the last. */
extern void rs_signals_take(void);
extern void rs_signals_give_back(void);

/* Note that user code may have replaced signal handlers, and restore ours now or soon. */
extern void rs_signals_suspect(void);

/* Restore our signal handlers before the session waits. */
extern void rs_signals_restore(void);

/*
 * Register a callback that counts an exit during a delivery, unless an administrator, shutdown or
 * lost client caused it.  Register it after leasing rows, so it runs before they are released.
 */
extern void rs_signals_watch_exit(void);

/* --------------------------------------------------------------- give_up.c */

/* Return true, and set work->answer, if the row's deliveries have ended their process too often. */
extern bool rs_give_up(RsWork *work);

/* Return the error that is recorded for such a row. */
extern ErrorData *rs_give_up_error(const RsWork *work);

/*
 * Set aside a row that could not become a dead letter at max_attempts, and say so in its error.
 * Return false if the cause may be temporary, or if too many rows are set aside already.
 */
extern bool rs_give_up_dead_letter(RsWork *work);

/* Add the row to the ids that all claims of the subscription skip, in this transaction. */
extern void rs_set_aside(const RsWork *work);

/* ---------------------------------------------------------------- origin.c */

/* Return the origin headers of a dead letter as JSON text, or their names as a text[]. */
extern Datum rs_origin(const RsSubscription *subscription, const RsDelivery *delivery,
					   TimestampTz now);
extern Datum rs_origin_headers(void);

/* ---------------------------------------------------------------- settle.c */

/* Decide how to settle a row, by its answer or error. */
extern void rs_decide(RsWork *row);

/* Take one of the steps after the handler.  Return false if the row is lost. */
extern bool rs_take_step(RsClaim *claim, RsWork *row, rs_step step);

/*
 * Execute the statements of a settlement.  Return false if the lease is lost; nothing has changed
 * then.  Raise 55000 if nothing has changed although the row is still there.
 */
extern bool rs_write_settlement(RsWork *row);

/* Write the error, or the reason given with any answer but ack, into the history of failures. */
extern void rs_record_failure(const RsWork *row);

/* Report an error to the log or to drain's caller. */
extern void rs_report_failure(const RsWork *work);

/* After the commit, report and count how the row ended, and skip it if it may fail again. */
extern void rs_conclude(RsWork *row);

/* --------------------------------------------------------------- recover.c */

#define RS_TRANSIENT_LIMIT 10 /* the tenth consecutive one is an ordinary failure */

/* Release a row unchanged, for any session to claim. */
extern void rs_release_row(RsWork *row);

/* Record that the delivery has lost its lease or its key.  Its transaction is rolled back. */
extern void rs_lose(RsWork *row);

/*
 * Recover after an error has rolled back the settlement of one row (row->error) or a claim's
 * transaction (claim->error).  Settle the rows in new transactions, or let them be claimed again.
 * Raise the error again if the subscription is broken, or if drain's caller was cancelled.
 */
extern void rs_recover_row(RsWork *row);
extern RsProgress rs_recover(RsClaim *claim);

#endif /* RUSTSTREAM_DELIVERY_H */
