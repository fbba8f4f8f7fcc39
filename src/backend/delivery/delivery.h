/*-------------------------------------------------------------------------
 *
 * delivery.h
 *	  The directory delivery/: claim rows, call the handler, and settle the rows.
 *
 * engine.h has the entry point, rs_deliver, and deliver.c has its loop.  This header declares the
 * steps of that loop.  api/ also uses them, for workers outside the server.
 *
 * Three nouns describe the work in hand.  A claim (RsClaim) takes rows of the queue.  A delivery
 * (RsDelivery) is one attempt to handle one of these rows.  A call (RsCall) passes one delivery, or
 * a batch of them, to the handler.  src/README.md defines the other terms.
 *
 * These invariants hold in every form:
 *
 * - A row has one owner: the session with the row's lock, the delivery that knows the lease's
 *   token, or the session that holds the row's key.  Each form_*.c says how its settlement proves
 *   this.
 * - An error leaves no row claimed.  rs_release_row releases leases and keys before a rethrow.
 * - The settlement is outside the handler's savepoint, so it does not depend on what the handler
 *   did.  The settlement of a failed row and its record in the failure history are one commit.
 * - User code also runs in settlements, as triggers.  So before a commit we fire deferred triggers,
 *   close the cursors that user code has left open, and restore the settings.
 * - No statement of ours depends on the user's settings.  Names and operators are qualified, and
 *   planner.c keeps statistics and settings from changing a plan.
 * - A delivery holds RowShareLock and RowExclusiveLock on its queue.  An idle worker holds no lock.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_H
#define RUSTSTREAM_DELIVERY_H

#include <signal.h>

#include "backend/delivery/engine.h"
#include "backend/delivery/handler.h"
#include "backend/shmem/turn.h"

/* The stage that a delivery has reached.  It decides what an error means. */
typedef enum RsStage
{
	RS_STAGE_CLAIM,
	RS_STAGE_DECODE,
	RS_STAGE_HANDLER,
	RS_STAGE_SETTLE
} RsStage;

/* One claim and its deliveries.  Lives in the frame of rs_deliver, across its PG_TRY. */
typedef struct RsClaim
{
	RsEngine *engine;
	RsStage stage;
	ErrorData *error; /* the error that aborted the current transaction */

	/* ruststream.claim sets these. */
	bool is_requested; /* a caller has asked for "capacity" rows */
	List *unsettled;   /* the deliveries of earlier claims in this transaction */

	/* The search sets these. */
	RsDelivery *deliveries; /* in claim order, in the claim's memory */
	int capacity;           /* the length of that array */
	int count;              /* the number of claimed rows */
	bool has_skipped;       /* the search has left out skipped rows */
	int heads_left;  /* the heads of partition keys that the advisory lock form may still try */
	RsRound *rounds; /* with "fair": the round before this claim, and after each of its turns */
	int turns;       /* .. and the number of first rows that are a turn each */
	RsOutlook outlook;

	/* The loop of deliver.c advances these. */
	bool is_batch;       /* the handler takes all rows in one call */
	int done;            /* the number of deliveries that are handled and settled */
	RsDelivery *current; /* the deliveries that are under way: one, or all of a batch */
	int current_count;
	RsCall call;          /* the same, except the rows of a batch that did not decode */
	RsDelivery *settling; /* the delivery whose settlement is under way */
	int subtransactions;  /* the most subtransaction ids that one call has used */
	bool has_inserted;    /* a handler may have inserted into this queue */
	bool is_outdated;     /* the settlement's statements are older than the queue's columns */

	/* The row lock form sets these. */
	bool shares_commit;        /* several deliveries commit or roll back together */
	bool below_savepoint;      /* the handler's savepoint is open */
	ResourceOwner outer_owner; /* the resource owner outside that savepoint */
} RsClaim;

/*
 * A form: how a claim protects its rows from other claims, and which transactions a delivery has.
 * deliver.c calls the operations from "claim" to "finish" in this order.
 */
typedef struct RsForm
{
	/* Set claim_isolation and handler_apart for a newly loaded subscription. */
	void (*prepare)(RsEngine *engine);

	/*
	 * Fill in up to claim->capacity deliveries in claim order, and return their number.  The caller
	 * has begun a transaction.  If there are no rows, end it.
	 */
	int (*claim)(RsClaim *claim);

	/* Protect the claimed rows until they are settled. */
	void (*keep)(RsClaim *claim);

	/* Begin the savepoint or the transaction in which the handler runs. */
	void (*begin_call)(RsClaim *claim);

	/* Apply delivery->settlement.  Return false if the lease or the key is lost. */
	bool (*settle)(RsClaim *claim, RsDelivery *delivery);

	/* Commit and report everything that "settle" has left open, after the last delivery. */
	void (*finish)(RsClaim *claim);

	bool locks_rows;      /* the claim's row locks last until the settlement */
	int counted_attempts; /* what the claim itself adds to the attempt column */
} RsForm;

extern const RsForm rs_row_lock_form;
extern const RsForm rs_lease_form;
extern const RsForm rs_advisory_lock_form;

/* form_committed.c: the operations that the lease form and the advisory lock form share. */
extern void rs_committed_prepare(RsEngine *engine);
extern void rs_committed_keep(RsClaim *claim);
extern void rs_committed_begin_call(RsClaim *claim);
extern bool rs_committed_settle(RsClaim *claim, RsDelivery *delivery);
extern void rs_committed_finish(RsClaim *claim);

/*
 * form_row_lock.c: take up to "limit" rows that no other session has locked, and return their
 * number.  rs_claim_unlocked also commits if there are none.  The lease form claims this way too.
 */
extern int rs_find_rows(RsClaim *claim, int limit);
extern int rs_claim_unlocked(RsClaim *claim, int limit);

/* --------------------------------------------------------------- deliver.c */

/*
 * True during a delivery.  A session has only one at a time, but user code runs in all of its
 * steps: in policies, domains and deferred triggers as well as in the handler.
 */
extern bool rs_is_delivering;

/* ---------------------------------------------------------------- engine.c */

/* Give the engine a loaded subscription, or free the subscription so that it is loaded again. */
extern void rs_engine_take_subscription(RsEngine *engine, RsSubscription *subscription);
extern void rs_engine_forget_subscription(RsEngine *engine);

/* Discard the plans that runs have kept. */

/*
 * Begin the claim's transaction, after reloading the subscription if it has changed.  If nothing
 * can be claimed, store the reason in *progress, and return false with no transaction open.
 */
extern bool rs_engine_begin_claim(RsEngine *engine, RsOutlook *outlook, RsProgress *progress);

/*
 * Raise a transient error if the subscription was stopped or deleted since the claim began. Without
 * this check, a slow claim could deliver a task that was published after pause had returned.
 */
extern void rs_engine_check_enabled(const RsEngine *engine);

/* ----------------------------------------------------------- transaction.c */

/* Set the isolation level of the transaction that has just begun. */
extern void rs_set_isolation(rs_isolation isolation);

/* Report a step by its name, if ruststream.trace is on. */
extern void rs_trace_step(const RsEngine *engine, rs_step step, const char *suffix);

/* Build an error in the claim's memory without raising it, or extend an error's detail. */
extern ErrorData *rs_make_error(const RsEngine *engine, int sqlstate, const char *message,
								const char *detail, const char *hint);
extern void rs_add_detail(const RsEngine *engine, ErrorData *error, const char *sentence);

/* Return true if a plan of PL/pgSQL expects the former type of a column.  ResetPlanCache helps. */
extern bool rs_is_stale_plan(const ErrorData *error);

/* Return true for a serialization failure, a deadlock, or a stale plan. */
extern bool rs_is_transient(const ErrorData *error);

/*
 * Begin or end a transaction, and switch to the delivery's memory context.  Set is_claim if the
 * transaction contains only a claim.  The commit is then asynchronous, unless max_attempts is set.
 */
extern void rs_engine_begin(RsEngine *engine, rs_isolation isolation);
extern void rs_engine_begin_untraced(RsEngine *engine, rs_isolation isolation);
extern void rs_engine_commit(RsEngine *engine, bool is_claim);
extern void rs_engine_rollback(RsEngine *engine);

/* Process pending invalidations, and return true if the subscription must be loaded again. */
extern bool rs_engine_is_outdated(const RsEngine *engine);

/* Fire deferred triggers and constraints now, while the handler's savepoint is still open. */
extern void rs_fire_deferred_constraints(void);

/* Fire deferred triggers and drop cursors WITH HOLD, so that the commit runs no user code. */
extern void rs_end_user_code(const RsSession *session);

/* At repeatable read or higher, restart the claim's transaction to get a new snapshot. */
extern void rs_engine_renew(RsEngine *engine);

/* Lock a table.  A worker returns false instead of waiting, because it has other subscriptions. */
extern bool rs_engine_lock_table(const RsEngine *engine, Oid relid, LOCKMODE mode);

/*
 * Lock the partition that the claim has used as a leaf, if any.  Return false if it has changed or
 * left the queue.  Its rows may have been copied back then, and a settlement would miss the copy.
 */
extern bool rs_lock_partition(const RsEngine *engine);

/* Lock the queue again.  Return true if its columns have changed since the engine has loaded it. */
extern bool rs_queue_was_altered(const RsEngine *engine);

/* Lock the queue and that partition again.  Raise a transient error if one of them has changed. */
extern void rs_lock_queue(const RsEngine *engine);

/* ------------------------------------------------------------------- row.c */

/* Set the parameters, including "now", for the statements of a delivery or of a claim. */
extern void rs_delivery_values(const RsEngine *engine, const RsDelivery *delivery,
							   RsValues *values);
extern void rs_claim_values(RsEngine *engine, int limit, RsValues *values);

/*
 * Set the parameters for the older rows of a coalesced run that is tried again at "due".  They are
 * parked: they get a due time far ahead, so that later failures need not write them again.
 */
extern void rs_parking_values(const rs_policy *policy, TimestampTz due, RsValues *values);

/* Check the type of a result's column, and copy its value, even from a TOAST table. */
extern Datum rs_fetch(int row, int column, Oid type, bool *isnull);

/* Read the due time, published_at and xmin from a row of RS_OP_TURNS, RS_OP_SERIES or the like. */
extern void rs_read_arrival(int row, RsClaimedRow *head);

/* Return a value as its type prints it, in the current context. */
extern char *rs_datum_text(Datum value, Oid type);

/* Copy a row from the result of a claim's statement into a delivery, in the claim's memory. */
extern void rs_read_delivery(RsEngine *engine, const RsValues *values, int row,
							 RsDelivery *delivery);

/*
 * Search for due rows, store them in "deliveries", and return their number.  If "candidates" is
 * true, only identify the rows, without claiming them.  "operations" must list three versions of
 * the search, in this order: for whole rows, for payloads, and for candidates.
 */
extern int rs_find(RsEngine *engine, const rs_operation operations[3], bool candidates,
				   const RsValues *values, RsDelivery *deliveries);

#define RS_MAX_CANDIDATES 10

/* ----------------------------------------------------------------- claim.c */

/* Return the number of rows that the next claim takes at most. */
extern int rs_claim_limit(const RsEngine *engine);

/* Allocate the deliveries of a claim, in the claim's memory. */
extern void rs_claim_allocate(RsClaim *claim, int capacity);

/* Adapt that limit to the time and the subtransactions that this claim's deliveries have used. */
extern void rs_adapt_limit(const RsClaim *claim);

/* Limits the subtransaction ids of a shared commit, because PostgreSQL caches only 64. */
#define RS_MAX_SUBTRANSACTIONS 60

/* Increment or reset the number of a row's consecutive transient failures, and return it. */
extern int rs_count_transient(RsEngine *engine, const char *id, bool has_failed);

/* Set the mark, so that the next claim starts its search after this ended row. */
extern void rs_claim_mark(RsEngine *engine, const RsDelivery *delivery);
#define RS_MARK_MAX_LIFE 250000 /* microseconds */

/* Find the first due rows.  If none is due, this calls rs_look_ahead to get the next due time. */
extern int rs_find_first(RsClaim *claim, bool candidates, RsDelivery *deliveries, int limit);
extern void rs_look_ahead(RsClaim *claim, TimestampTz since); /* calls rs_note_due */
extern void rs_note_due(RsOutlook *outlook, TimestampTz due); /* may make next_due earlier */

/* ------------------------------------------------------------------ skip.c */

/* Return a row's position, or compare two positions in claim order, inside a transaction. */
extern RsPosition rs_position_of(const RsClaimedRow *row);
extern int rs_compare_positions(const RsQueue *queue, RsPosition left, RsPosition right);

/* Copy a position into the engine's memory.  Free *row, if there is one, and set it to NULL. */
extern RsSkipped *rs_skipped_create(RsEngine *engine, RsPosition position, TimestampTz until);
extern void rs_skipped_free(const RsEngine *engine, RsSkipped **row);

/*
 * rs_skip_row makes this worker skip a row until the given time, and until the round ends.
 * rs_skipped_until returns the earliest end of such a delay, or 0 if the worker skips no row.
 * rs_next_skipped does the same, but also for the waits of the rows that the last claim has passed.
 */
extern void rs_skip_row(RsEngine *engine, const RsDelivery *delivery, TimestampTz until);
extern TimestampTz rs_skipped_until(RsEngine *engine);
extern TimestampTz rs_next_skipped(RsEngine *engine);

/* Return true if the skipped rows outlast the load that is under way.  A resume releases them. */
extern bool rs_keeps_skipping(const RsEngine *engine);

/* Call these in a claim's transaction: before its search, and after it has found rows. */
extern void rs_skip_before_claim(RsEngine *engine);
extern void rs_skip_after_claim(const RsClaim *claim);

/* Stop skipping the rows whose delay was over at this time.  Return true if there were any. */
extern bool rs_end_round(RsEngine *engine, TimestampTz time);

/* Call this for a row that was delayed.  The next claim may take less urgent rows first. */
extern void rs_yield_after_delay(RsEngine *engine, const RsDelivery *delivery);

/* A floor that was handed over ends after this many claims without a failure, or by this call. */
#define RS_HANDOVER_CLAIMS 100
extern void rs_end_handed_floor(RsEngine *engine);

/* ---------------------------------------------------------------- passed.c */

/*
 * Find up to "limit" candidates whose lock keys are free, and return their number.  If
 * "may_shorten" is true, first search behind the rows that an earlier claim has passed.  If the
 * claim then takes a row, call rs_note_free_row.
 */
extern int rs_find_free(RsClaim *claim, bool may_shorten, int limit, RsDelivery *candidates);
extern void rs_note_free_row(RsEngine *engine, const RsClaimedRow *row);

/* Record a search that has passed over all rows of held keys, and has just ended. */
extern void rs_note_full_search(RsEngine *engine, TimestampTz began, bool was_in_vain);

/* --------------------------------------------------------------- backoff.c */

/* Return how often in a row the row will have come back, if this delivery does not end it. */
extern int rs_count_of_returns(const RsDelivery *delivery);

/*
 * Call one of these after each delivery.  rs_back_off is for a row that is still due, and returns
 * until when this worker must skip it.  rs_end_backoff resets the row's count, unless that count
 * replaces a missing attempt column.
 */
extern TimestampTz rs_back_off(const RsDelivery *delivery);
extern void rs_end_backoff(const RsDelivery *delivery);

/* Let the statements of the following claim skip the engine's waiting rows. */
extern void rs_backoff_begin_claim(RsEngine *engine);
extern void rs_backoff_forget_engine(const RsEngine *engine);

/* Return the level at which to report a failure: the given one, or a lower one after too many. */
extern int rs_failure_level(RsEngine *engine, int level);

/* ---------------------------------------------------------------- leaves.c */

/* Follow the leaves of a newly loaded subscription, or free their plans with the subscription. */
extern void rs_leaves_take(RsEngine *engine);
extern void rs_leaves_forget(RsEngine *engine);

/* Return the skipped rows and the table of the leaf with this number, counted from 0. */
extern RsSkipList *rs_leaves_skipped(RsEngine *engine, int number, Oid *relid);

/*
 * Search the leaves for a due row.  In each claim's transaction, rs_leaves_choose locks the leaf
 * whose turn it is and sets the engine's table and plans, or returns false if no leaf is left.
 * Then check rs_engine_is_outdated, because the leaf may have left the queue or this node.  If the
 * claim finds nothing, call rs_leaves_pass, which returns true if there are other leaves to try.
 */
extern void rs_leaves_begin_search(RsEngine *engine);
extern bool rs_leaves_choose(RsEngine *engine, RsOutlook *outlook);
extern bool rs_leaves_pass(RsEngine *engine);

/* Lock the claim's leaf, if any, in a later transaction.  Return false if it is moving or gone. */
extern bool rs_leaves_lock_again(RsEngine *engine);

/* Before a claim's commit, raise 40001 if the lock on its shard no longer prevents a move. */
extern void rs_leaves_check_place(RsEngine *engine);

/* ---------------------------------------------------------------- glance.c */

/*
 * Return true if a claim may find a row in a leaf.  Otherwise note when its next row is due.  The
 * caller has opened the table, and locked its indexes.
 */
extern bool rs_glance(const RsSubscription *subscription, const RsQueue *leaf, Relation table,
					  Oid claim_index, RsOutlook *outlook);

/* -------------------------------------------------------------- handover.c */

/* Leave the position to the next worker, and, in a transaction, continue from an earlier one's. */
extern void rs_hand_over(RsEngine *engine);
extern void rs_take_over(RsEngine *engine);

/* ----------------------------------------------------------------- place.c */

/* Row lock form: return true if the transaction has not changed the row since it claimed it. */
extern bool rs_is_as_claimed(const RsDelivery *delivery);

/* Ack a locked row without a statement.  Return false, and do nothing, if it needs a statement. */
extern bool rs_ack_in_place(const RsDelivery *delivery);

/* ------------------------------------------------------------ dead_pages.c */

/* Make our scans of this table's indexes skip pages that contain only ended rows. */
extern void rs_skip_dead_pages(Oid table);

/* ---------------------------------------------------------------- series.c */

/* Claim from a queue with FIFO groups or partition keys, taking at most one row per series. */
extern int rs_claim_series(RsClaim *claim, int limit);

/*
 * Try the keys of these candidates, which all differ, for a claim that has "found" rows.  Return
 * the number of rows that the claim has afterwards, which is at most "limit".
 */
extern int rs_claim_candidates(RsClaim *claim, const RsDelivery *rows, int count, int found,
							   int limit);

/*
 * Return the series that had the last turn (NULL: the rows without a key), and set *type only if
 * there is one.  rs_continue_walk lets the walk begin after it, if the series have that type.
 */
extern NullableDatum rs_walk_position(const RsEngine *engine, RsIdType *type);
extern void rs_continue_walk(RsEngine *engine, Oid type, NullableDatum series);

/*
 * Pass the first row of each partition key whose guard is free to "take", until that returns true.
 * Return false if all keys have been tried.  "take" may commit, but must then begin a transaction.
 */
typedef bool (*RsTakeCandidate)(RsClaim *claim, const RsDelivery *candidate);
extern bool rs_take_series_candidate(RsClaim *claim, RsTakeCandidate take);

/*
 * Return true if our lease has expired and another session has claimed, or is claiming, any row of
 * the same series.  Our own claims revoke such a lease, but those of other libraries do not.
 */
extern bool rs_series_is_lost(RsEngine *engine, const RsDelivery *delivery, const RsValues *values);

/* ---------------------------------------------------------------- cutoff.c */

/* Return the present moment as a cutoff. */
extern RsCutoff rs_take_cutoff(void);

/* Return true if the cutoff is set, and a row of a series has arrived or come due after it. */
extern bool rs_is_after_cutoff(const RsClaimedRow *row, const RsCutoff *cutoff);

/* ------------------------------------------------------------------ fair.c */

/* Claim one row of each of the next partition keys, in the order of their turns. */
extern int rs_claim_fair(RsClaim *claim, int limit);

/* With "fair", record that only the claim's first "count" rows have used their turns. */
extern void rs_pass_turns(const RsClaim *claim, int count);

/* ----------------------------------------------------------------- guard.c */

/* The most keys or series that a claim locks.  All sessions share the server's lock table. */
#define RS_MAX_GUARDS 100

/* Add a lock to an RsGuard by its name, or add the locks of a series.  Neither acquires a lock. */
extern void rs_guard_add(RsGuard *guard, const char *name);
extern void rs_guard_add_series(RsGuard *guard, const RsQueue *queue, const char *name, int number);

/* Return how many guards a series has.  A claim needs one of them, with any number. */
extern int rs_guards_per_series(const RsQueue *queue);

/* Add the locks that a run of this schedule holds instead of a lock key. */
extern void rs_guard_add_schedule(RsGuard *guard, const RsSubscription *subscription);

/* Acquire all locks of an RsGuard or none, without waiting, for the transaction or session. */
extern bool rs_guard_try(const RsGuard *guard, bool for_session);
extern bool rs_guard_is_held(const RsGuard *guard);
extern void rs_guard_release(const RsGuard *guard, bool for_session);

/*
 * Return true if deliveries[number] needs the same lock as an earlier row.  rs_guard_try cannot
 * detect this, because a session can acquire an advisory lock that it already holds.
 */
extern bool rs_is_repeated(const RsDelivery *deliveries, int number);

/* Lock a row's key, and the guard of its partition key, without waiting. */
extern bool rs_lock_key(const RsEngine *engine, const RsDelivery *delivery);

/* Try to lock a key that the handler released.  Return false if there is no key, or it is busy. */
extern bool rs_lock_key_again(const RsEngine *engine, const RsDelivery *delivery);

/* Release the row's key, unless the row has none or the handler has already released it. */
extern void rs_unlock_key(const RsEngine *engine, RsDelivery *delivery);

/* ------------------------------------------------------------------ lease.c */

/* Let the heartbeat extend the leases of a committed claim.  A worker releases them if it exits. */
extern void rs_start_leases(RsDelivery *deliveries, int count);

/* Stop extending the lease, if any, and update both of its tokens. */
extern void rs_stop_lease(RsDelivery *delivery);

/* Record that the lease is gone, so that this process does not try to release it at exit. */
extern void rs_forget_lease(RsDelivery *delivery);

/* ---------------------------------------------------------------- handle.c */

/* Decode each row of a batch, or set the row's error.  Put the decoded rows in claim->call. */
extern void rs_decode_batch(RsClaim *claim);

/*
 * Make claim->call, and store the answer or error in the call and its deliveries.  Raise an error
 * only if it is transient, or if drain's caller was cancelled.  The delivery's transaction stays
 * open.  The savepoint also stays open if the settlement has to undo the handler's writes.
 */
extern void rs_handle(RsClaim *claim);

/* Copy the caught error into the claim's memory, and add earlier->message to the copy's detail. */
extern ErrorData *rs_keep_error(RsEngine *engine, const ErrorData *earlier);

/* Return true if drain's caller was cancelled, which is not a failure of the delivery. */
extern bool rs_is_callers_cancel(const RsEngine *engine, const ErrorData *error);

/* ------------------------------------------------------------- interrupt.c */

/* Run "call" so that the timeout and ruststream.cancel can cancel it.  Raise 57014 if they do. */
extern void rs_run_handler(const RsSubscription *subscription, void (*call)(void *arg), void *arg);

/* Return true if pg_cancel_backend or statement_timeout has caused the error. */
extern bool rs_is_session_cancel(const ErrorData *error);

/* --------------------------------------------------------------- signals.c */

/* Install our signal handlers before the first delivery; restore the session's after the last. */
extern void rs_signals_take(void);
extern void rs_signals_give_back(void);

/* In a signal handler, call the one that it has replaced.  PostgreSQL 19 asks for the sender. */
extern void rs_signals_pass_on(const struct sigaction *action, int signal_number, siginfo_t *info,
							   void *context);

/* Call this after user code has run, because it may replace signal handlers.  See signals.c. */
extern void rs_signals_suspect(void);

/* Restore our signal handlers before the session waits. */
extern void rs_signals_restore(void);

/*
 * Count a crash for the row if its delivery has caused this process to exit.  An exiting process
 * must call this before it releases the row, so that the next worker sees the count.
 */
extern void rs_signals_count_exit(int code, Datum arg);

/* Make PostgreSQL call rs_signals_count_exit when this process exits, before it rolls back. */
extern void rs_signals_watch_exit(void);

/* --------------------------------------------------------------- give_up.c */

/* Return true, and set its answer, if the row's deliveries have ended their process too often. */
extern bool rs_give_up(RsDelivery *delivery);

/* Return the error to record for a row for which rs_give_up returned true. */
extern ErrorData *rs_give_up_error(const RsDelivery *delivery);

/*
 * Set aside a row that could not become a dead letter at max_attempts, and say so in its error.
 * Return false if the cause may be temporary, or if too many rows are set aside already.
 */
extern bool rs_give_up_dead_letter(RsDelivery *delivery);

/* Record in the catalog that the subscription must not claim this row.  The caller commits. */
extern void rs_set_aside(const RsDelivery *delivery);

/* ---------------------------------------------------------------- origin.c */

/* Return the origin headers of a dead letter as JSON text, or their names as a text[]. */
extern Datum rs_origin(const RsSubscription *subscription, const RsDelivery *delivery,
					   TimestampTz now);
extern Datum rs_origin_headers(void);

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
 * reason for an outcome other than ack, write that reason.
 */
extern void rs_record_failure(const RsDelivery *delivery);

/* Report the error of a batch, if it has one, to the log or to drain's caller. */
extern void rs_report_batch(const RsClaim *claim);

/* Return true if a settled row is due again immediately. */
extern bool rs_comes_back(const RsDelivery *delivery);

/* Finish a delivery after its commit: report any error, and update counters and skipped rows. */
extern void rs_conclude(RsDelivery *delivery);

/* --------------------------------------------------------------- recover.c */

#define RS_TRANSIENT_LIMIT 10 /* see "Transient failures" in docs/queues/concepts.md */

/* Release a row unchanged, for any session to claim. */
extern void rs_release_row(RsDelivery *delivery);

#define RS_ERRCODE_LEASE_LOST MAKE_SQLSTATE('5', '5', 'R', '0', '1') /* RS_STATE_LEASE_LOST */

/* Record that the delivery has lost its lease or its key.  The caller must have rolled back. */
extern void rs_lose(RsDelivery *delivery);

/*
 * Settle rows in new transactions, or let them be claimed again (see recover.c).  The caller must
 * have rolled back.  Use rs_recover_row if one row's settlement failed with its own error.  Use
 * rs_recover if the transaction failed with claim->error.  The error is raised again if the
 * subscription is broken or drain's caller was cancelled.
 */
extern void rs_recover_row(RsDelivery *delivery);
extern RsDelivered rs_recover(RsClaim *claim);

/* ---------------------------------------------------------------- failure.c */

/*
 * Record a failure of a delivery in ruststream_internal.failure_history, in the current
 * transaction, as the owner of our catalogs.  Needs SPI and a snapshot.
 */
extern void rs_failure_record(const RsSubscription *subscription, const RsDelivery *delivery,
							  const ErrorData *error);

/*
 * Delete all failures except the newest 1,000 of each subscription, in the
 * current transaction.  Opens its own connection to SPI.
 */
extern void rs_failure_prune(void);

/* -------------------------------------------------------------------- run.c */

/* Do one run in the claim's transaction, and commit.  After an error, call rs_recover_run. */
extern RsProgress rs_run(RsClaim *claim);
extern RsDelivered rs_recover_run(RsClaim *claim);

#endif /* RUSTSTREAM_DELIVERY_H */
