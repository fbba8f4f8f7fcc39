/*-------------------------------------------------------------------------
 *
 * delivery.h
 *	  What the files of the delivery engine share.
 *
 * deliver.c has the loop.  It uses the lanes, handle.c, settle.c and recover.c;
 * these use claim.c, groups.c, row.c, guard.c and engine.c.  The rest of the
 * backend calls rs_deliver alone.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_H
#define RUSTSTREAM_DELIVERY_H

#include "backend/backend.h"

/* Where an error is raised: decides what it means. */
typedef enum RsStage
{
	RS_STAGE_CLAIM,
	RS_STAGE_DECODE,
	RS_STAGE_HANDLER,
	RS_STAGE_SETTLE
} RsStage;

/*
 * One row between its claim and its end.  Also stands for all rows of a batch, while
 * the handler runs: then delivery.rows is not 0, and nothing is settled by it.
 */
typedef struct RsWork
{
	RsEngine *engine;
	RsDelivery delivery;
	RsAnswer answer;
	ErrorData *error; /* why the delivery failed, in the claim's memory */
	rs_cause cause;   /* how it came to its end; of an error: where that was raised */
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
	RsWork *rows;   /* in claim order, in the claim's memory */
	int delivered;  /* so many of them have been handled and settled */
	bool is_batch;  /* the handler takes all of them at once .. */
	RsWork batch;   /* .. which this stands for */
	RsWork *call;   /* what the handler is called with: a row, or the batch */
	RsWork *called; /* the rows of this call: one, or all */
	int called_count;
	RsWork *settling; /* the row whose settlement is under way */
	ErrorData *error; /* why the current transaction was lost */

	int subtransactions; /* that one of the deliveries has advertised, at most */

	/* One transaction for all: what is around the savepoint, and whether that is open. */
	ResourceOwner outer_owner;
	bool below_savepoint;
	bool has_inserted; /* a handler has perhaps inserted into this queue */
} RsClaim;

/*
 * What differs between the forms.  The claim's transaction has begun when claim is
 * called.  It takes up to limit rows, in claim order, and returns their number.  The
 * transaction is open afterwards, unless there are none.  Unless the delivery shares
 * it, it is committed next, and then keep is called (NULL: nothing to do).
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

/* Have the engine serve a loaded subscription, and have it forget that one, to load it again. */
extern void rs_engine_take_subscription(RsEngine *engine, RsSubscription *subscription);
extern void rs_engine_forget_subscription(RsEngine *engine);

/*
 * Begin the claim's transaction with a subscription that is up to date.  Returns false, without a
 * transaction, if nothing can be claimed: progress says why.  Otherwise it is "nothing" so far.
 */
extern bool rs_engine_begin_claim(RsEngine *engine, RsProgress *progress);

/* ----------------------------------------------------------- transaction.c */

/* Report a step in the contract's words, if ruststream.trace is on. */
extern void rs_trace_step(const RsEngine *engine, rs_step step, const char *suffix);

/* Make an error without raising it, and add a sentence to an error's detail; in the claim's memory.
 */
extern ErrorData *rs_make_error(const RsEngine *engine, int sqlstate, const char *message,
								const char *detail, const char *hint);
extern void rs_add_detail(const RsEngine *engine, ErrorData *error, const char *sentence);

/* Return true for a serialization failure or a deadlock. */
extern bool rs_is_transient(const ErrorData *error);

/*
 * Begin and end transactions.  Each of these leaves us in the delivery's memory.
 *
 * The commit of a claim by itself does not wait for its flush: if the server crashes, this process
 * is gone too, and the row is unclaimed again.  The commit of the delivery flushes the claim as
 * well.  A claim that counts towards max_attempts waits, so that a task which crashes the server
 * comes to its end.
 */
extern void rs_engine_begin(RsEngine *engine, rs_isolation isolation);
extern void rs_engine_begin_untraced(RsEngine *engine, rs_isolation isolation);
extern void rs_engine_commit(RsEngine *engine, bool is_claim);
extern void rs_engine_rollback(RsEngine *engine);

/* Return true if something that the subscription was loaded from has changed. */
extern bool rs_engine_is_outdated(const RsEngine *engine);

/* Fire deferred triggers and constraints now, while the savepoint can still undo them. */
extern void rs_fire_deferred_constraints(void);

/* Leave nothing of the handler's, or of a trigger's, to be run by the commit. */
extern void rs_end_user_code(const RsSession *session);

/* Begin it again if it would keep a snapshot that it already has. */
extern void rs_engine_renew(RsEngine *engine);

/*
 * Lock the queue in a later transaction than that.  If the table was altered in between, its rows
 * do not have the type any more that we know, so the delivery begins again with a transient error.
 * Lesser changes do not count: an ANALYZE also makes the subscription look outdated.
 */
extern void rs_lock_queue(const RsEngine *engine);

/* ------------------------------------------------------------------- row.c */

/* Set the values, "now" among them, that statements take: of a delivery; of a claim. */
extern void rs_delivery_values(const RsEngine *engine, const RsDelivery *delivery,
							   RsValues *values);
extern void rs_claim_values(RsEngine *engine, int limit, RsValues *values);

/* Copy a column of a result into the current context, after checking its type. */
extern Datum rs_fetch(int row, int column, Oid type, bool *isnull);

/* Return a value as its type prints it, in the current context. */
extern char *rs_datum_text(Datum value, Oid type);

/* Fill in a delivery from a row that a claim or a take has returned; in the claim's memory. */
extern void rs_read_delivery(RsEngine *engine, const RsValues *values, int row,
							 RsDelivery *delivery);

/*
 * Execute a search, and return the number of rows that it has found.  It has a statement for
 * claims of rows, one for claims of payloads, and one for candidates: rows that are due, of
 * which only the id, the keys and their locks are read.
 */
extern int rs_find(RsEngine *engine, const rs_operation operations[3], bool candidates,
				   const RsValues *values, RsWork *rows);

#define RS_MAX_CANDIDATES 10

/* ----------------------------------------------------------------- claim.c */

/* Return the number of rows that the next claim takes at most. */
extern int rs_claim_limit(const RsEngine *engine);

/* Adapt that number to what the deliveries of this claim have needed. */
extern void rs_adapt_limit(const RsClaim *claim);

/* Advertise no more subtransactions than this; the server has room for 64. */
#define RS_MAX_SUBTRANSACTIONS 60

/* Skip a row for the retry delay.  Until when is the first such row skipped?  0: there is none. */
extern void rs_skip_row(RsEngine *engine, const RsDelivery *delivery);
extern TimestampTz rs_skipped_until(RsEngine *engine);

/* Return how often in a row a row has failed transiently, now that it has failed again, or not. */
extern int rs_count_transient(RsEngine *engine, const char *id, bool has_failed);

/* Let the next claim begin behind this row, which has ended. */
extern void rs_claim_mark(RsEngine *engine, const RsDelivery *delivery);

/*
 * Find the first rows that are due, as rs_find does.  If there are none, look ahead: let
 * engine->next_due be the time when the next row comes due, unless it is earlier already.
 */
extern int rs_find_first(RsEngine *engine, bool candidates, RsWork *rows, int limit);
extern void rs_look_ahead(RsEngine *engine, const RsValues *values);
extern void rs_note_due(RsEngine *engine, TimestampTz due);

/* ------------------------------------------------------------ dead_pages.c */

/* Skip pages of this table's indexes in our statements, if all their rows have ended. */
extern void rs_skip_dead_pages(Oid table);

/* ---------------------------------------------------------------- groups.c */

/* Claim from a queue with FIFO groups or partition keys: at most one row of each. */
extern int rs_claim_groups(RsEngine *engine, RsWork *rows, int limit);

/* Find the first row of some partition key that no other session is at. */
extern bool rs_find_group_candidate(RsEngine *engine, RsWork *candidate);

/*
 * Return true if another session has claimed a row of this delivery's series, or is about to.
 *
 * That is possible once the lease has ended.  If the other row is not this one, as after a more
 * urgent or, with coalescing, a newer task, the token of this row does not show it.
 */
extern bool rs_series_is_lost(RsEngine *engine, const RsDelivery *delivery, const RsValues *values);

/* ----------------------------------------------------------------- guard.c */

/* A process locks so many keys at most: all sessions share the server's lock table. */
#define RS_MAX_GUARDS 100

/* Add a lock to a guard: that of a name, or those of a FIFO group or partition key. */
extern void rs_guard_add(RsGuard *guard, const char *name);
extern void rs_guard_add_series(RsGuard *guard, const RsQueue *queue, const char *name);

/* Lock all or none, without waiting, for the transaction or for the session. */
extern bool rs_guard_try(const RsGuard *guard, bool for_session);
extern bool rs_guard_is_held(const RsGuard *guard);
extern void rs_guard_release(const RsGuard *guard, bool for_session);

/* Return true if an earlier row has a lock of this one, which we could take twice. */
extern bool rs_is_repeated(const RsWork *rows, int number);

/* ------------------------------------------------------------------- lanes */

/* Find rows as the row lock and the lease form claim them, in claim order. */
extern int rs_find_rows(RsEngine *engine, RsWork *rows, int limit);

/* Stop extending the lease, if there is one, and learn which tokens the row may hold. */
extern void rs_stop_lease(RsDelivery *delivery);

/* The row is settled, released, or claimed by another session: do not release it at exit. */
extern void rs_forget_lease(RsDelivery *delivery);

/* Lock a lost key again without waiting.  Returns false if there is none or it is taken. */
extern bool rs_lock_key_again(const RsEngine *engine, const RsDelivery *delivery);

/* Release the key, if there is one and the handler has not released it before. */
extern void rs_unlock_key(const RsEngine *engine, RsDelivery *delivery);

/* ---------------------------------------------------------------- handle.c */

/*
 * Decode the rows of a batch, each by itself, in the claim's transaction.  Those that do
 * not decode have an error afterwards.  claim->batch stands for the others.
 */
extern void rs_decode_batch(RsClaim *claim);

/*
 * Call the handler with claim->call.  In the claim's transaction it runs below a savepoint, which
 * is released if its writes are kept.  Else it runs in the delivery's transaction, which stays
 * open, or, if the subscription is not transactional, in transactions of its own.
 *
 * An error of the handler is left in call->error.  Raises transient errors, and a cancel
 * of drain's caller.
 */
extern void rs_handle(RsClaim *claim);

/* Keep the error that has just been caught; earlier is the one that its delivery had before. */
extern ErrorData *rs_keep_error(RsEngine *engine, const ErrorData *earlier);

/* Return true if drain's caller was cancelled: that is no failure of the delivery. */
extern bool rs_is_callers_cancel(const RsEngine *engine, const ErrorData *error);

/* -------------------------------------------------------------- backfill.c */

/*
 * The task without a key in a change queue: record the next rows that were there before the
 * changes were followed, and such a task for the remaining ones.
 */
extern RsAnswer rs_backfill(const RsSubscription *subscription, const RsDelivery *delivery);

/* ------------------------------------------------------------- interrupt.c */

/*
 * Call what runs a handler so that it can be cancelled, by its subscription's
 * timeout and by ruststream.cancel of the row that rs_stats_delivery_begin has
 * shown.  Where it has been, this raises 57014, whatever the call made of it.
 */
extern void rs_run_handler(const RsSubscription *subscription, void (*call)(void *arg), void *arg);

/*
 * Is this the cancel of the session that delivers, by signal or statement_timeout?
 * Neither is one of the above, nor a 57014 that a user's code has raised.
 */
extern bool rs_is_session_cancel(const ErrorData *error);

/* --------------------------------------------------------------- signals.c */

/* Take over the session's signals before the first delivery, and give them back. */
extern void rs_signals_take(void);
extern void rs_signals_give_back(void);

/* A handler has run: restore them now, or soon. */
extern void rs_signals_suspect(void);

/* Restore them before the session waits. */
extern void rs_signals_restore(void);

/*
 * Count it if this process exits in the middle of a delivery, unless somebody else has ended
 * it: an administrator, a shutdown, or a client that has gone.  Call it once rows are leased, so
 * that it is counted before their leases are released.
 */
extern void rs_signals_watch_exit(void);

/* --------------------------------------------------------------- give_up.c */

/*
 * Give up the row instead of calling its handler, if its deliveries have ended their process
 * too often.  True: work->answer is what settles the row, unless it is set aside.
 */
extern bool rs_give_up(RsWork *work);

extern ErrorData *rs_give_up_error(const RsWork *work);

/*
 * A row that has had max_attempts can be neither a dead letter nor tried again.  Set it aside, and
 * say so in its error.  Returns false if that may change by itself, or if too many rows are
 * set aside already.
 */
extern bool rs_give_up_dead_letter(RsWork *work);

/* Keep all claims of the subscription from the row, in this transaction. */
extern void rs_set_aside(const RsWork *work);

/* ---------------------------------------------------------------- origin.c */

/*
 * The headers that a dead letter is given, as the text of an object; and the names
 * of all of them, a text[].  Both in the current context.
 */
extern Datum rs_origin(const RsSubscription *subscription, const RsDelivery *delivery,
					   TimestampTz now);
extern Datum rs_origin_headers(void);

/* ---------------------------------------------------------------- settle.c */

/* Decide how to settle a row, by its answer or error. */
extern void rs_decide(RsWork *row);

/* Take one of the steps after the handler.  Returns false if the row is lost. */
extern bool rs_take_step(RsClaim *claim, RsWork *row, rs_step step);

/*
 * Execute the statements of a settlement.  Returns false if the lease is lost; nothing has changed
 * then.  Raises 55000 if nothing has changed although the row is still there.
 */
extern bool rs_write_settlement(RsWork *row);

/* Write the error, or the reason given with any answer but ack, into the history of failures. */
extern void rs_record_failure(const RsWork *row);

/* Report an error to the log or to drain's caller. */
extern void rs_report_failure(const RsWork *work);

/* After the commit, report and count how the row ended, and skip it if it may fail again. */
extern void rs_conclude(RsWork *row);

/* --------------------------------------------------------------- recover.c */

#define RS_TRANSIENT_LIMIT 10 /* so many in a row make an ordinary failure */

/* Release a row unchanged, for any session to claim. */
extern void rs_give_back(RsWork *row);

/* Record that the delivery has lost its lease or its key.  Its transaction is rolled back. */
extern void rs_lose(RsWork *row);

/*
 * Recover from an error that has rolled back the current transaction: row->error, in the settlement
 * of one row, or claim->error.  Settle the rows in new transactions, or let them be claimed again.
 * Raises an error again if it is the subscription's, or a cancel of drain's caller.
 */
extern void rs_recover_row(RsWork *row);
extern RsProgress rs_recover(RsClaim *claim);

#endif /* RUSTSTREAM_DELIVERY_H */
