/*-------------------------------------------------------------------------
 *
 * shared.h
 *	  The layout of our shared memory, and the rules for its lock.
 *
 * Most functions that access it are declared in databases.h, slots.h and subscriptions.h.
 *
 * RsShared.lock guards everything, unless a comment below says otherwise.  It is held only
 * while a function scans a few small arrays, and not during an allocation, a catalog
 * lookup or a wait.  As an exception, rs_database_get and get_counters call ereport under the
 * lock, the first time that they find their array full.
 *
 * Inserts and deliveries normally do not take this lock.  Wake-ups and counters use atomics,
 * the description of a running delivery uses a change count, and each lease and each due list has
 * a spinlock.  Inserts and deliveries do take RsShared.lock in these cases:
 *
 *	- a worker loads a subscription, or switches to another one
 *	- a process wakes the launcher because no worker is idle (at most once per 10 ms)
 *	- a transaction that has recorded a failure commits (wake_pruner in wake.c)
 *	- a delivery is cancelled, or has to stop the heartbeat from extending its lease
 *	- the subscription has a rate_limit (rate.c) or a rate_limit_per_key (key_rate.c)
 *	- RsShared.crashes is not empty, so each delivery must look for its row there (crashes.c)
 *
 * Take RsShared.lock after any heavyweight lock, and take no other LWLock while you hold it.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SHARED_H
#define RUSTSTREAM_SHARED_H

#include "backend/shmem/claimants.h"
#include "backend/shmem/due_list.h"
#include "backend/shmem/histogram.h"
#include "backend/shmem/key_rate.h"
#include "backend/shmem/lease.h"
#include "backend/shmem/rate.h"
#include "backend/shmem/returns.h"
#include "backend/shmem/round_robin.h"
#include "backend/shmem/shmem.h"

#include "storage/condition_variable.h"
#include "storage/spin.h"
#include "utils/dsa.h"

#define RS_MAX_DATABASES 256
#define RS_MAX_COUNTERS 1024
#define RS_MAX_HEARTBEATS 256
#define RS_MAX_AUTONOMOUS 256
#define RS_MAX_SHARED_SUBS 8192
#define RS_SESSION_SLOTS 32 /* slots for sessions that drain, in addition to the workers' slots */

/* The shortest interval between two deletions of old failures. */
#define RS_PRUNE_MSEC 10000

#define RS_REASON_BYTES 256
#define RS_QUEUE_NAME_BYTES (2 * NAMEDATALEN + 8)

/* The rate of deliveries: six buckets of ten seconds. */
#define RS_RATE_BUCKETS 6
#define RS_RATE_BUCKET_USEC INT64CONST(10000000)

/* The extension of a database whose update the workers wait for. */
typedef enum RsAwaitedUpdate
{
	RS_AWAITS_NOTHING,
	RS_AWAITS_QUEUE, /* no subscription gets workers */
	RS_AWAITS_DERIVE /* those that have runs get none */
} RsAwaitedUpdate;

/*
 * A database that has a supervisor or may need one.  RsShared.lock guards everything except
 * "failures".
 *
 * These members make up its state:
 *
 *	wanted			the subscriptions must be read (again), by the supervisor or by a new
 *					one that the launcher starts
 *	cookie != 0		a supervisor is registered; it runs if pid is set, too
 *	closing > 0		a command needs the database without sessions, so no process of ours may
 *					start or attach
 *	has_subs		the last supervisor has found subscriptions
 *	awaited			the update for which the last supervisor has waited
 *
 * If none of the four holds, the entry is free and dboid is invalid.
 */
typedef struct RsDatabase
{
	Oid dboid;
	bool wanted;
	int closing; /* the number of transactions that keep the database closed */
	bool has_subs;
	RsAwaitedUpdate awaited;
	bool lacks_subs; /* some of its subscriptions got no RsSharedSub */

	/* One of our processes there has used dblink or postgres_fdw, so it may be a client, too. */
	bool opens_connections;

	uint64 cookie;
	pid_t pid;
	Latch *latch;
	TimestampTz started_at;
	bool settled; /* the supervisor has found that ruststream is installed */
	bool yields;  /* the supervisor must exit when it is idle, because its process is needed */

	/*
	 * The number of consecutive failures of the supervisor, and the time at which it may start
	 * again.
	 */
	int restarts;
	TimestampTz next_start;

	/* The number of delivery failures recorded since the failure history was last pruned. */
	pg_atomic_uint32 failures;
} RsDatabase;

/*
 * The entry of a worker, a heartbeat or an autonomous session.  It is the first member of RsSlot
 * and of RsHeartbeat.  RsShared.lock guards everything except "stop".
 *
 * The launcher, or the caller of ruststream.autonomous, allocates the entry, and frees it if the
 * process does not start.  The process attaches to the entry, and frees it when it exits.
 *
 * The entry and the cookie together identify a process.  A process frees its entry under the lock
 * before it has exited.  So if the cookie is still in the entry while the lock is held, a signal to
 * the pid cannot reach another process.
 */
typedef struct RsEntry
{
	uint64 cookie; /* 0: free */
	pid_t pid;     /* 0: not attached yet */
	Oid database;
	Oid owner; /* the role as which the process is connected */

	/*
	 * The latch of the process that attached last, or NULL.  This pointer is read without the
	 * lock, so it is never reset.  A stale pointer is harmless, because latches exist as long as
	 * shared memory.  At worst, another process now owns the latch and wakes up needlessly.
	 */
	Latch *latch;
	TimestampTz attached_at;
	pg_atomic_uint32 stop; /* 1: exit after this delivery (heartbeat: once no lease is held) */
} RsEntry;

/*
 * Flags in RsSlot.call, which describes one call of the handler.  They say that the call
 * was cancelled, or that it is over and can no longer be cancelled.  The other bits are the number
 * of the call, which is never 0.
 */
#define RS_CALL_CANCELLED 1u
#define RS_CALL_OVER 2u
#define RS_CALL_STEP 4u

/* The size of RsSlot.helper.  If a delivery has more helpers, their crashes are not counted. */
#define RS_MAX_HELPERS 16

/*
 * The slot of a process that delivers.  In RsShared.slot, the workers' slots come first, followed
 * by the slots of sessions that call drain.
 */
typedef struct RsSlot
{
	RsEntry entry;

	/*
	 * "connected" is the cookie of this slot's last worker that connected to its database.
	 * "yielded" is the cookie of the last worker that yielded, which means that it exited to free
	 * this slot for a waiting role.
	 */
	uint64 connected;
	uint64 yielded;

	pg_atomic_uint64 used_at; /* the end of its last time slice that was not an empty poll */

	Oid session_user; /* in the slot of a session: the role whose share the slot uses */

	/*
	 * Guarded by RsShared.lock.  But once a publisher has seen that "idle" is 1, it reads the
	 * database, subscription, queue and latch without the lock.  This is safe because the worker
	 * writes these members before it sets "idle".  If the slot gets another worker in the
	 * meantime, that worker wakes up needlessly.
	 */
	Oid queue;
	int32 subscription;
	char subscription_name[NAMEDATALEN];
	char queue_name[RS_QUEUE_NAME_BYTES]; /* for the log, after a crash */

	/*
	 * The number of the running handler call, with the flags above; 0: none (interrupt.c).  The
	 * process of the slot sets the number after describing the row in the members below, and
	 * clears the number before changing that description.  Other processes cancel the call by
	 * compare and exchange, while they hold RsShared.lock.
	 */
	pg_atomic_uint32 call;

	pg_atomic_uint32 idle;          /* 1: set the latch of this worker when a row arrives */
	pg_atomic_uint64 next_check_at; /* when the idle worker checks its subscriptions again */
	pg_atomic_uint64 busy_since;    /* the worker's start, or the end of its last break */

	/*
	 * The pids of other processes that run a part of the delivery; 0: free.  Each process sets and
	 * clears its own pid.  See crashes.c.
	 */
	pg_atomic_uint32 helper[RS_MAX_HELPERS];

	/*
	 * Only the process of the slot writes the following members, without a lock.  changecount is
	 * odd while the process writes.  A reader copies the members, and starts again if changecount
	 * was odd or has changed.
	 */
	pg_atomic_uint32 changecount;
	RsWorkerState state;
	TimestampTz since;
	bool delivering;
	bool has_quit;        /* the postmaster has told it to quit during the delivery of a task */
	char id[RS_ID_BYTES]; /* the row's id, truncated if it is long */
	uint64 id_hash;       /* the hash of the complete id */
	int64 attempt;
	int rows; /* the size of the batch; "id" names its first row */
	TimestampTz delivery_since;
	TimestampTz lease_until; /* the lease's end, as the claim wrote it; 0: no lease */
	int lease_number;        /* the index in RsShared.lease, plus 1; 0: the slot's own lease */
} RsSlot;

/* The reason why the launcher cannot give a subscription the processes that it needs. */
typedef enum RsHindrance
{
	RS_HINDRANCE_NONE,
	RS_HINDRANCE_NO_SLOT,
	RS_HINDRANCE_WORKER_FAILS,
	RS_HINDRANCE_NO_HEARTBEAT,
	RS_HINDRANCE_HEARTBEAT_FAILS
} RsHindrance;

/*
 * The shared state of a subscription that workers serve.  Any worker of the subscription's owner
 * may serve it.
 *
 * A supervisor writes the non-atomic members while it holds RsShared.lock.  Publishers and workers
 * read them without the lock, so the entry may be reused for another subscription meanwhile.  At
 * worst, a worker then wakes up needlessly, or takes the subscription and releases it immediately.
 * subscriptions.c describes why no worker misses a row.
 */
typedef struct RsSharedSub
{
	Oid database; /* InvalidOid: free */
	Oid owner;    /* InvalidOid: no worker may serve it */
	Oid queue;
	int32 subscription;
	int permits;        /* how many workers may serve it in parallel */
	bool leases;        /* its deliveries hold leases, so the owner needs a heartbeat */
	bool is_background; /* it has runs, or is a schedule; see background.c */

	pg_atomic_uint32 hindrance;      /* an RsHindrance; the launcher writes it */
	pg_atomic_uint32 taken;          /* how many workers serve it now */
	pg_atomic_uint32 announced;      /* 1: rows may be due */
	pg_atomic_uint32 called;         /* 1: the launcher was woken because no worker is idle */
	pg_atomic_uint32 failures;       /* consecutive failed attempts to serve it */
	pg_atomic_uint64 cooldown_until; /* do not serve it before this time */
	pg_atomic_uint64 due_at;         /* the time at which the next known row is due */
	pg_atomic_uint64 poll_at;        /* the time at which to poll for rows that woke no worker */
	pg_atomic_uint64 poll_paid_at;   /* when the budget has paid for its last empty poll */
	pg_atomic_uint64 next_slice_at;  /* the waiting one with the lowest value is served next */
	pg_atomic_uint64 taken_at;       /* when a worker last took it; only if is_background */
	pg_atomic_uint64 drains_until;   /* until then, a session is about to drain its leases */
} RsSharedSub;

/*
 * Why a subscription is not served.  Each subscription has such a record, so a full table never
 * hides a reason.  The texts are not in RsSharedSub, because publishers scan the subscriptions.
 * RsShared.lock guards them.
 */
typedef struct RsTrouble
{
	char problem[RS_REASON_BYTES];    /* why the supervisor allows no workers, or empty */
	char broken[RS_REASON_BYTES];     /* why a worker cannot deliver, or empty */
	char needed_setting[NAMEDATALEN]; /* "name = value" that fixes that error, or empty */
	Size handover_size;               /* of its RsShared.handover; 0: there is none */
} RsTrouble;

/*
 * A heartbeat: the process that extends the leases of one owner's deliveries in one database.
 */
typedef struct RsHeartbeat
{
	/*
	 * After a delivery has recorded its lease, it looks for the heartbeat by reading the database,
	 * owner and latch without the lock.  It may miss a heartbeat that is just starting.  The lease
	 * is extended anyway, because a heartbeat reads all leases when it starts.
	 */
	RsEntry entry;

	pg_atomic_uint32 leases_taken;  /* counts the leases that were taken */
	pg_atomic_uint32 busy;          /* 1: it is extending a lease, at most until next_check_at */
	pg_atomic_uint64 next_check_at; /* the time at which it reads the leases again */
} RsHeartbeat;

#define RS_NO_SLOT (-1)

/*
 * The lease of a running row.  Its mutex guards all members.
 *
 * RsShared.lease begins with one lease for each slot, in the order of the slots.  The rest of the
 * array is a pool for batches.  A lease from the pool belongs to a slot from the time that a claim
 * reserves it until its row is settled.
 *
 *	slot			the slot that it belongs to; RS_NO_SLOT: none
 *	held			the slot's process sets this flag, and clears it before it settles the row
 *	extender != 0	the heartbeat with this cookie is writing the token "announced"; otherwise
 *					"token" and "announced" are equal
 *	lost			the heartbeat has found that the row no longer has the lease's token
 */
typedef struct RsLease
{
	slock_t mutex;
	int slot;
	bool held;
	bool lost;
	bool blocked;  /* the last attempt to extend it has failed */
	bool reported; /* such a failure was logged */
	uint64 serial; /* a number that is different for each leased row */
	uint64 extender;
	Oid database;
	Oid owner;
	Oid queue;
	Oid table; /* the queue, or the leaf from which the row was claimed */
	TimestampTz token;
	TimestampTz announced;
	int64 length;    /* microseconds */
	TimestampTz due; /* the time at which to extend the lease next */
	char id[RS_LEASE_ID_BYTES];
} RsLease;

/*
 * Counters of a subscription.  RsShared.lock guards the members that are not atomics.
 */
typedef struct RsCounters
{
	Oid database; /* InvalidOid: free */
	int32 subscription;
	Oid role; /* the role whose share the entry uses */
	TimestampTz reset_at;

	pg_atomic_uint64 served_at; /* the last call of a worker outside the server; 0: none */
	pg_atomic_uint64 count[RS_COUNTER_COUNT];
	pg_atomic_uint64 rate[RS_RATE_BUCKETS]; /* bucket number << 32 | deliveries */

	RsHistogram waiting; /* from the time at which a task was due until its handler began */
	RsHistogram running; /* the durations of handler calls */

	slock_t health_mutex;
	rs_health health; /* see score.c */

	RsFailing failing;    /* has its own lock */
	RsSharedRound round;  /* has its own lock */
	RsPruning pruning;    /* has its own lock */
	RsDeriveStats derive; /* has its own lock */
} RsCounters;

/* A delivery whose process has crashed the server. */
typedef struct RsCrashed
{
	Oid database;
	pid_t pid;
	char subscription_name[NAMEDATALEN];
	char queue_name[RS_QUEUE_NAME_BYTES];
	char id[RS_ID_BYTES];
	int64 attempt;
} RsCrashed;

/*
 * The number of consecutive deliveries of a row that have crashed their process.  See crashes.c.
 * The latest entry comes first in RsShared.crashes.
 *
 * If a batch crashes its process, the responsible row is unknown.  So all batches of a subscription
 * share one entry, whose "count" is the number of rows that must still be delivered one at a time.
 */
#define RS_MAX_CRASH_COUNTS 256

typedef struct RsCrashCount
{
	Oid database; /* InvalidOid: this entry and all later ones are free */
	int32 subscription;
	Oid owner;
	int rows;  /* the batch size; greater than 1 only in the shared entry for batches */
	int count; /* the row's consecutive crashes; for batches, see above */
	uint64 id_hash;
	RsLoss loss;
} RsCrashCount;

/* The last crash.  The postmaster keeps it while shared memory is created again. */
typedef struct RsCrash
{
	int in_a_row; /* the number of consecutive crashes; 0: none since the server was started */
	TimestampTz at;
	RsCrashed delivery; /* its pid is 0 if the crashed process ran no delivery */
} RsCrash;

#define RS_ANY_ROLE PG_UINT32_MAX

typedef struct RsShared
{
	LWLock *lock;
	ConditionVariable left;    /* broadcast when a process of ours has exited */
	ConditionVariable started; /* broadcast when a heartbeat has started */
	ConditionVariable settled; /* broadcast after each delivery by a worker or a drain */

	/*
	 * A process that cannot start another one sets lacks_helper and broadcasts.  The value is a
	 * role that has used up its share, or RS_ANY_ROLE.  An idle helper of that role clears the
	 * value and exits.
	 */
	pg_atomic_uint32 lacks_helper;
	ConditionVariable helper_wanted;

	RsDeriveStats derive; /* of all databases; has its own lock */

	/* The end of the last period that an empty poll has reserved (poll_budget.c). */
	pg_atomic_uint64 polls_reserved_until;

	/* Set at start, constant afterwards. */
	int worker_slots;
	int slots;
	int leases;
	RsLease *lease;              /* one for each slot, then those for batches */
	pg_atomic_uint32 *listeners; /* the words of all channels (listeners.c) */
	RsCrash crash;
	TimestampTz quiet_until; /* after a crash, start no supervisor before this time */

	/* Guarded by lock. */
	RsCrashCount crashes[RS_MAX_CRASH_COUNTS];
	bool crash_logged;
	uint64 last_cookie;
	Latch *launcher; /* NULL: no launcher is running */
	bool databases_full_logged;
	bool subscriptions_full_logged;
	rs_slot_request request;        /* the next to get a slot; workers read this without the lock */
	TimestampTz next_yield_at;      /* a worker has yielded, so no other one does until this time */
	TimestampTz caller_waits_until; /* until then, a caller of autonomous waits for a process */
	bool lacks_supervisor;          /* the launcher has found no process for a supervisor */
	RsDatabase database[RS_MAX_DATABASES];
	RsCounters counters[RS_MAX_COUNTERS];
	RsHeartbeat heartbeat[RS_MAX_HEARTBEATS];
	RsEntry autonomous[RS_MAX_AUTONOMOUS];

	int subs; /* all elements of "sub" from this index on are free */
	RsSharedSub sub[RS_MAX_SHARED_SUBS];
	RsTrouble trouble[RS_MAX_SHARED_SUBS];

	/*
	 * Where the last worker of each subscription has stopped.  Ids and keys have any length, so
	 * this is in dynamic shared memory.  An allocation lasts until the next one for that element.
	 */
	bool has_handover_area;
	dsa_handle handover_area;
	dsa_pointer handover[RS_MAX_SHARED_SUBS];

	RsRate rate[RS_MAX_SHARED_SUBS];
	RsKeyRate key_rate[RS_KEY_RATE_SETS][RS_KEY_RATE_WAYS];
	RsDueList due_list[RS_DUE_LISTS];
	RsClaimantSet claimants[RS_CLAIMANT_SETS];
	RsSlot slot[FLEXIBLE_ARRAY_MEMBER];
} RsShared;

/* NULL if the library was not preloaded. */
extern RS_EXPORT RsShared *rs_shared;

/* The slot of this process, or NULL. */
extern RsSlot *rs_my_slot;

/* ---------------------------------------------------------------- shared.c */

extern void rs_shared_init(void);

/*
 * Return true if the process that ran this slot's delivery, or a part of it, has crashed.  Called
 * after a crash, when all processes are gone.
 */
extern bool rs_slot_has_crashed(const RsSlot *slot);

/* Copy a text into a fixed array, clipped at a character's boundary. */
extern void rs_copy_clipped(char *target, const char *source, int size);

/* Wake the launcher.  The caller holds RsShared.lock. */
extern void rs_wake_launcher(void);

/* --------------------------------------------------------------- crashes.c */

/* Called by _PG_init after rs_shared_init. */
extern void rs_crashes_init(void);

/* ----------------------------------------------------------------- lease.c */

/* The latest time at which a lease must be extended: after three quarters of its length. */
#define RS_LEASE_SERVE_BY(due, length) ((due) + (length) / 4)

/*
 * Allocate a heartbeat's entry with a new cookie.  Return NULL if none is free, if the owner has
 * used up its share, or if the database is closing.
 */
extern RsHeartbeat *rs_heartbeat_allocate(Oid database, Oid owner, uint64 *cookie);

/*
 * Attach this process to its entry.  Return NULL if the entry is no longer reserved for this
 * process.  The process must then exit.
 */
extern RsHeartbeat *rs_heartbeat_attach(const RsChildArgs *args);

/* Return the heartbeat of an owner in this database, or NULL. */
extern RsHeartbeat *rs_heartbeat_find(Oid owner);

/*
 * Return the token of a lease that the slot holds, or 0.  lease_number 0 is the slot's own lease.
 */
extern TimestampTz rs_lease_token(const RsSlot *slot, int lease_number);

/* ----------------------------------------------------------------- counters.c */

/* Return the progress of pruning, or NULL if this process has no counters of the subscription. */
extern RsPruning *rs_stats_pruning(int32 subscription);

/* Reset the counters of a subscription in this database. */
extern void rs_stats_reset(int32 subscription_id);

/* Free the counters and the shared state of a database's subscriptions, except those in keep. */
extern void rs_subscriptions_forget(Oid dboid, const int32 *keep, int nkeep);

/* ----------------------------------------------------------------- score.c */

/* Read or change the score in a subscription's counters.  These raise no error. */
extern rs_health rs_score_read(RsCounters *counters);
extern void rs_score_add(RsCounters *counters, rs_health_event event, bool is_schedule);
extern void rs_score_clear(RsCounters *counters, bool is_resume);

/* Restore the scores of failing subscriptions into the empty RsShared.counters. */
extern void rs_scores_load(RsCounters *all_counters);

/* ------------------------------------------------------------- listeners.c */

/* A prime, because the OIDs of similar tables have equal distances. */
#define RS_CHANNELS 1021

#define RS_WORD_BITS 32
#define RS_WORDS_PER_CHANNEL ((MaxBackends + RS_WORD_BITS - 1) / RS_WORD_BITS)

/*
 * Sleep until a transaction has published to certain queues, or until the given time.  Before each
 * search for rows, call rs_listen_reset, and rs_listen for each queue.  The sleep then misses no
 * publisher that commits in between.  InvalidOid stands for the subscriptions without a queue.
 */
extern void rs_listen_reset(void);
extern void rs_listen(Oid queue);
extern void rs_wait_for_publisher(TimestampTz until);

/* End these sleeps, after a commit.  This raises no error. */
extern void rs_wake_listeners(Oid queue);
extern void rs_wake_all_listeners(void);

/* ------------------------------------------------------------------ wake.c */

extern void rs_wake_init(void);

/*
 * Let the supervisor of a database read the subscriptions again.  The launcher starts one if there
 * is none.
 */
extern void rs_wake_supervisor(Oid dboid);

/*
 * After this transaction has committed, let a supervisor read the subscriptions of a database
 * (again).
 */
extern void rs_announce_at_commit(Oid dboid);

#endif /* RUSTSTREAM_SHARED_H */
