/*-------------------------------------------------------------------------
 *
 * shmem.h
 *	  The directory shmem/: what our processes tell each other through shared memory.
 *
 * This header has the functions that deliveries and publishers call: they count, wake workers, and
 * remember which rows have crashed their process.  lease.h has those for leases, rate.h those for
 * rate limits, and claimants.h those for workers outside the server.  shared.h has the layout and
 * its locks, for process/ and api/observe/.  Without shared_preload_libraries, there is no shared
 * memory.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SHMEM_H
#define RUSTSTREAM_SHMEM_H

#include "backend/backend.h"

/* --------------------------------------------------------------- counters.c */

/* Counters that only derive/ understands.  They begin as zeros. */
typedef struct RsDeriveStats
{
	slock_t mutex;
	int64 data[35];
} RsDeriveStats;

/* Find or add those of a subscription.  Return NULL if the subscription gets no counters. */
extern RS_EXPORT RsDeriveStats *rs_derive_stats_of(int32 subscription);

/* Return those of the whole server, or NULL without shared memory. */
extern RS_EXPORT RsDeriveStats *rs_derive_stats_of_server(void);

#define RS_COUNTERS(X)                                                                             \
	X(RS_COUNT_DELIVERIES, "deliveries")                                                           \
	X(RS_COUNT_ACKED, "acked")                                                                     \
	X(RS_COUNT_RETRIED, "retried")                                                                 \
	X(RS_COUNT_DELAYED, "delayed")                                                                 \
	X(RS_COUNT_DISCARDED, "discarded")                                                             \
	X(RS_COUNT_DEAD_LETTERED, "dead_lettered")                                                     \
	X(RS_COUNT_FAILED, "failed")                                                                   \
	X(RS_COUNT_DECODE_FAILED, "decode_failed")                                                     \
	X(RS_COUNT_SETTLE_FAILED, "settle_failed")                                                     \
	X(RS_COUNT_TRANSIENT, "transient")                                                             \
	X(RS_COUNT_LEASE_LOST, "lease_lost")                                                           \
	X(RS_COUNT_TWO_PHASE, "two_phase")

typedef enum RsCounter
{
	RS_COUNTERS(RS_ENUM_MEMBER) RS_COUNTER_COUNT
} RsCounter;

/* The states of a worker, as ruststream.stat_worker shows them. */
#define RS_WORKER_STATES(X)                                                                        \
	X(RS_WORKER_STARTING, "starting")                                                              \
	X(RS_WORKER_CLAIMING, "claiming")                                                              \
	X(RS_WORKER_IDLE, "idle")                                                                      \
	X(RS_WORKER_DELIVERING, "delivering")                                                          \
	X(RS_WORKER_SKIPPING, "skipping")

typedef enum RsWorkerState
{
	RS_WORKER_STATES(RS_ENUM_MEMBER) RS_WORKER_STATE_COUNT
} RsWorkerState;

/*
 * These functions do nothing if the library was not preloaded.
 *
 * rs_stats_attach finds the subscription's counters.  A session that drains also gets a slot here,
 * but a worker already has one from the launcher.  After a drain, rs_stats_detach stops counting
 * and releases the session's slot.  An exiting process releases its slot automatically.
 */
extern void rs_stats_attach(const RsSubscription *subscription);
extern void rs_stats_detach(void);
extern RS_EXPORT void rs_stats_count(RsCounter counter);

/* Use this subscription's counters from now on, in a session without a slot.  Raises no error. */
extern void rs_stats_count_for(int32 subscription);

/* Do the same, and record that a worker outside the server serves the subscription now. */
extern void rs_stats_served(int32 subscription);

/*
 * Count an event for the state "failing" of any subscription in this database, or clear its score.
 * These raise no error, and a rollback does not undo them.
 */
extern void rs_stats_score(int32 subscription, rs_health_event event, bool is_schedule);
extern void rs_stats_clear_score(int32 subscription, bool is_resume);

/* Return true if rs_stats_clear_score has anything to clear. */
extern bool rs_stats_has_score(int32 subscription);

/* Return the time of the last completion or resume, or infinity if there are no counters. */
extern TimestampTz rs_stats_progress_at(int32 subscription);

/* Show this process's state and its running delivery in its slot. */
extern RS_EXPORT void rs_stats_state(RsWorkerState state);
extern RS_EXPORT void rs_stats_delivery_begin(const RsDelivery *first, int count);
extern RS_EXPORT void rs_stats_delivery_end(void);

/* Record how long a row has waited, and how long a handler has run. */
extern void rs_stats_waited(const RsDelivery *delivery, TimestampTz now);
extern RS_EXPORT void rs_stats_ran(TimestampTz since);

/* Return the hash that identifies a row in shared memory. */
extern uint64 rs_id_hash(const char *id);

/* Return our wait events.  From PostgreSQL 17 on, they have names. */
extern uint32 rs_wait_event_idle(void);
extern uint32 rs_wait_event_skip(void);
extern uint32 rs_wait_event_autonomous(void);

/* --------------------------------------------------------------- crashes.c */

/* Why a delivery has lost its process.  RS_LOST_TO_OTHER and later causes are failures. */
typedef enum RsLossCause
{
	RS_NOT_LOST,
	RS_LOST_IN_SHUTDOWN,
	RS_LOST_TO_OTHER, /* the session was terminated, or another process has crashed */
	RS_LOST_BY_ITSELF
} RsLossCause;

/* A row's last delivery that has lost its process. */
typedef struct RsLoss
{
	RsLossCause cause; /* RS_NOT_LOST once a claim has accounted for it */
	bool is_repeated;  /* the row or its batch had been lost before */
	int64 attempt;
} RsLoss;

/* Remember the rows whose attempts a claim has counted, in case of a shutdown.  0 forgets them. */
extern void rs_crashes_note_claim(const RsDelivery *deliveries, int count);

/* Record that this process exits, if it is delivering. */
extern void rs_crashes_note_exit(RsLossCause cause);

/* Return a row's last loss, only once.  Set *crashes to the number of its consecutive crashes. */
extern RsLoss rs_crashes_take_loss(int32 subscription, const char *id, int *crashes);

/*
 * Return true if an interrupted row may start again for free.  That is so only once until it is
 * settled, and never without shared memory.
 */
extern bool rs_crashes_take_free_start(int32 subscription, const char *id);

/* Return true if rs_crashes_take_loss would return the loss of this attempt. */
extern bool rs_crashes_has_loss(int32 subscription, const char *id, int64 attempt);

/*
 * Return how many consecutive deliveries of the current row have crashed their process.  Return 0
 * for a batch, because any row of the batch could be the cause.
 */
extern RS_EXPORT int rs_crashes_of_row(void);

/* Reset a row's crash count.  Call this when the process has survived a delivery. */
extern RS_EXPORT void rs_crashes_reset(int32 subscription, const char *id);

/*
 * Register the current process as a helper of process "pid", until rs_crashes_unregister_helper. If
 * process "pid" is delivering a row, a crash of the helper counts for that row.
 */
extern void rs_crashes_register_helper(int pid);
extern void rs_crashes_unregister_helper(void);

/*
 * rs_batch_has_crashed returns true while rows must be delivered one at a time because a process
 * crashed during a batch.  rs_crashes_reset_all resets all crash counts of a subscription.
 */
extern RS_EXPORT bool rs_batch_has_crashed(int32 subscription);
extern void rs_crashes_reset_all(int32 subscription);

/* ------------------------------------------------------------------- wake.c */

/* After this transaction has committed, wake an idle worker of the queue. */
extern void rs_wake_at_commit(Oid queue);

/* Do the same for a table that may be a queue, or a shard of one.  Needs a transaction. */
extern void rs_wake_table_at_commit(Oid relid);

/* After this transaction has committed, wake an idle worker for this subscription only. */
extern RS_EXPORT void rs_wake_subscription_at_commit(Oid queue, int32 subscription);

/* Wake the processes whose tables prepared transactions wrote.  Call before COMMIT PREPARED. */
extern void rs_wake_prepared_at_commit(void);

/* Return true if this transaction may have inserted into the queue. */
extern bool rs_wake_is_marked(Oid queue);

/* After this transaction has committed, let the supervisor read the subscriptions again. */
extern RS_EXPORT void rs_wake_supervisor_at_commit(void);

/* After this transaction has committed, let the supervisor delete old failures. */
extern void rs_wake_pruner_at_commit(void);

/* ---------------------------------------------------------- subscriptions.c */

/*
 * Store the reason why a subscription cannot deliver, for ruststream.status, and the assignment
 * "name = value" that its owner needs, for ruststream.why.  Empty strings clear them.
 */
extern void rs_sub_broken(int32 subscription_id, const char *reason, const char *needed_setting);

/* Return true if its workers or the supervisor have stored a reason why it cannot deliver. */
extern bool rs_sub_has_trouble(int32 subscription_id);

/*
 * If workers have failed to serve a subscription, let them try again after the shortest cooldown.
 * Otherwise undo rs_sub_cool_down.
 */
extern RS_EXPORT void rs_sub_shorten_cooldown(int32 subscription_id);

/* Keep workers from the taken subscription until this time, but at most COOLDOWN_CHECK_USEC. */
extern RS_EXPORT void rs_sub_cool_down(TimestampTz until);

/*
 * Store bytes for the subscription's next worker (delivery/handover.c), in place of any earlier
 * ones. rs_sub_take_handover removes them, and returns a palloc'd copy, or NULL if there are none.
 */
extern void rs_sub_leave_handover(int32 subscription_id, const void *bytes, Size size);
extern void *rs_sub_take_handover(int32 subscription_id);

/*
 * Wake or request another worker if other subscriptions of the same database role will need one.
 * Call this when this worker becomes busy with one subscription.
 */
extern RS_EXPORT void rs_wake_neighbour(void);

/*
 * Ask another worker to look for more rows, and call rs_wake_neighbour.  Call this when a claim has
 * found rows.  If may_be_more is false, that worker searches only if this delivery takes long.
 */
extern void rs_sub_claimed(bool may_be_more);

/*
 * Mark this worker as idle, so that publishers can wake it.  Call this before the last check for
 * subscriptions that need a worker, and then sleep.
 */
extern void rs_wake_idle(bool idle);

/* Return true if this worker was woken or asked to stop since rs_wake_idle(true). */
extern bool rs_wake_pending(void);

/*
 * Wait for settlements of any subscription, outside any transaction.  Call
 * rs_wait_for_settlement_begin before looking for the expected change.  rs_wait_for_settlement
 * returns when a settlement may have been committed, or at the given time.
 */
extern RS_EXPORT void rs_wait_for_settlement_begin(void);
extern RS_EXPORT void rs_wait_for_settlement(TimestampTz until);
extern RS_EXPORT void rs_wait_for_settlement_end(void);

/* Wake the sessions that wait for settlements, after rows were settled and committed. */
extern void rs_wake_waiting(void);

/* ------------------------------------------------------------------ slots.c */

/* The arguments of a worker or a heartbeat, in its bgw_extra. */
typedef struct RsChildArgs
{
	Oid database;
	Oid owner;
	int number; /* the number of its entry in RsShared.slot or RsShared.heartbeat */
	uint64 cookie;
} RsChildArgs;

/*
 * Attach this worker to the slot that the launcher has allocated.  Return false if the slot is no
 * longer reserved for this process.  The process must then exit.
 *
 * A worker calls this before it connects.  Exit callbacks run in reverse order, so an exiting
 * worker leaves its database before it frees its slot.
 */
extern bool rs_slot_attach(const RsChildArgs *args);

/*
 * Return true if this worker was asked to exit after its running delivery.  Such a request also
 * sets the worker's latch.
 */
extern bool rs_slot_stop_requested(void);

#endif /* RUSTSTREAM_SHMEM_H */
