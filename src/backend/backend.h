/*-------------------------------------------------------------------------
 *
 * backend.h
 *	  Declarations that the directories of the backend share.  src/README.md
 *	  describes the directories, the processes and the invariants.  Its section
 *	  "One delivery" defines the terms used here, such as engine, series and guard.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_BACKEND_H
#define RUSTSTREAM_BACKEND_H

#include "postgres.h"

#include "executor/spi.h"
#include "fmgr.h"
#include "nodes/pg_list.h"
#include "port/atomics.h"
#include "storage/latch.h"
#include "storage/lwlock.h"
#include "storage/proc.h"
#include "utils/guc.h"
#include "utils/portal.h"
#include "utils/timestamp.h"

#include "core/core.h"

/* ------------------------------------------------------------------ init.c */

extern bool rs_workers_enabled;    /* ruststream.workers */
extern int rs_max_workers;         /* ruststream.max_workers */
extern int rs_idle_timeout;        /* ruststream.idle_timeout, ms */
extern int rs_crash_restart_delay; /* ruststream.crash_restart_delay, ms */
extern bool rs_trace;              /* ruststream.trace */

/* Return true if the library was loaded at server start.  Otherwise there are no workers. */
extern bool rs_preloaded(void);

/* clock.c: read the monotonic clock in microseconds, or convert a timestamp to that clock. */
extern TimestampTz rs_steady_now(void);
extern TimestampTz rs_steady_time(TimestampTz time);

/* --------------------------------------------------------------- catalog.c */

/* The oids of our own objects in this database. */
typedef struct RsObjects
{
	Oid schema;
	Oid owner; /* the extension's owner; we write our tables as this role */
	Oid queue; /* the table ruststream.queue */
	Oid subscription;
	Oid failure_history;
	Oid schedule; /* the queue of the schedules */
	Oid outcome_type;
	Oid delivery_type;
} RsObjects;

/*
 * Return our objects in this database.  Needs a transaction.  If the extension is not installed,
 * raise 55000, or return NULL if missing_ok is true.
 */
extern const RsObjects *rs_objects(bool missing_ok);

/* A queue's description, together with the current definition of its table. */
typedef struct RsQueue
{
	Oid relid;
	rs_table table;                   /* the description for the core */
	AttrNumber attnum[RS_ROLE_COUNT]; /* 0: no column has the role */
	Oid type[RS_ROLE_COUNT];          /* the column's type, or InvalidOid */
	Oid row_type;
	TupleDesc shape; /* the table's columns when the queue was loaded */
	bool wake;       /* a trigger wakes workers after inserts */
} RsQueue;

/* The first argument of a handler. */
typedef enum RsHandlerInput
{
	RS_INPUT_ROW,     /* the row, as the table's composite type */
	RS_INPUT_ROWS,    /* the rows of a batch, as an array of that type */
	RS_INPUT_PAYLOAD, /* the payload, decoded */
	RS_INPUT_KEY      /* on_change: the columns of the key, each an argument */
} RsHandlerInput;

typedef struct RsHandler
{
	char *name;   /* schema.fn(argtypes), quoted, for messages */
	Oid function; /* InvalidOid: no handler, because workers outside the server claim the rows */
	RsHandlerInput input;
	Oid input_type;
	bool takes_nothing; /* the handler of a schedule can have no argument */
	int key_count;      /* RS_INPUT_KEY: the number of key arguments; key_type has their types */
	Oid key_type[INDEX_MAX_KEYS];
	bool takes_delivery;   /* it takes a ruststream.delivery after the input */
	bool takes_deliveries; /* it takes an array of them, one for each row of a batch */
	bool is_procedure;     /* it can COMMIT, so it is not transactional */
	bool returns_void;     /* it returns no outcome */
	bool answers_each;     /* it returns an array of outcomes, one for each row of a batch */
	bool strict;
} RsHandler;

/*
 * A loaded subscription.  Everything in it is in one memory context.  It is loaded again when an
 * object that it depends on may have changed (rs_catalog_generation).
 */
typedef struct RsSubscription
{
	MemoryContext context;
	int32 id;
	char *name;
	Oid owner;
	char *group_name; /* NULL: the table has no groups, or every group is read */
	bool every_group; /* read every group of a fifo queue, each in its own order */
	RsQueue queue;
	RsHandler handler;
	rs_policy policy;
	int64 lease;                /* lease form: the length of a lease, in microseconds */
	int64 timeout;              /* how long a handler may run, in microseconds; 0: no limit */
	Oid dead_letter_table;      /* InvalidOid: there is no dead-letter table */
	char *dead_letter_group;    /* NULL: there is no dead-letter group */
	rs_destination destination; /* the dead-letter table, if there is one */
	bool paused;
	bool copied; /* it was copied from another database, and does not deliver until resumed */
	int workers;
	bool coalesce;             /* deliver the due rows of a partition key in one run */
	int batch_size;            /* the largest batch; 0: the handler takes one row */
	int64 poll_interval;       /* microseconds */
	int deliveries_per_commit; /* row lock form: how many deliveries may share a commit */
	int64 max_commit_wait;     /* microseconds */
	char *search_path;         /* for the handler; NULL: the session's */
	Oid source;                /* on_change: the table whose changes are handled, or InvalidOid */
	int key_count;             /* the number of key columns in source; key_type has their types */
	Oid *key_type;
	int set_aside_count;   /* the number of rows that are never claimed (give_up.c) */
	Datum *set_aside;      /* their ids */
	Datum set_aside_array; /* the same as an array; not set if there are none */
} RsSubscription;

/*
 * Return a number that changes when an object that a loaded subscription depends on may have
 * changed: its row, its table, its handler or a role.  Invalidations arrive at each transaction
 * start, so compare the number after that.
 */
extern uint64 rs_catalog_generation(void);

/* Register the invalidation callbacks.  Called by _PG_init. */
extern void rs_catalog_init(void);

/*
 * Load and check a subscription, in a new memory context below parent.  Needs a transaction and a
 * snapshot.
 *
 * If it does not exist, raise 42704, or return NULL if missing_ok is true.  If the subscription
 * cannot deliver, raise an error with a hint.  For example, a column was dropped, the handler does
 * not fit, the owner lacks a privilege, or no index serves the claims.
 */
extern RsSubscription *rs_subscription_load(int32 id, bool missing_ok, MemoryContext parent);
extern int32 rs_subscription_id(const char *name, bool missing_ok);

/*
 * Raise an error for a transactional subscription to a lease queue at repeatable read or higher,
 * because a delivery's snapshot would not see that its lease was extended.  If the queue declares
 * no isolation level, check this session's default level.
 */
extern void rs_subscription_check_level(const RsSubscription *subscription);

/*
 * Read a queue's description and check its table.  The strings are in the current context.  Raises
 * 42704 if the table is not attached, and other errors if the table no longer fits the description.
 */
extern void rs_queue_load(Oid relid, RsQueue *queue);

/*
 * Return true if the table still has the columns that it had when the queue was loaded.  The
 * caller must have locked the table.
 */
extern bool rs_queue_has_its_shape(const RsQueue *queue);

/* Return CREATE INDEX statements, in the current context, for missing indexes that claims need. */
extern List *rs_queue_missing_indexes(const RsQueue *queue);

/* Return the index that claims scan, or InvalidOid.  Its first column is the group, if any. */
extern Oid rs_queue_claim_index(const RsQueue *queue);

/* -------------------------------------------------------------- identity.c */

/* The user and settings before rs_become. */
typedef struct RsIdentity
{
	Oid user;
	int sec_context;
	int nest_level; /* the nest level of settings */
} RsIdentity;

/*
 * Become a role in the middle of the caller's transaction.
 *
 * If the role is not the caller, this begins a security-restricted operation.  So code that runs as
 * this role cannot leave anything behind that would later run as the caller.  rs_become_again ends
 * the operation and restores settings.  After an error, the abort of the (sub)transaction does the
 * same.
 */
extern void rs_become(Oid role, RsIdentity *before);
extern void rs_become_again(const RsIdentity *before);

/*
 * Resolve names in pg_catalog only, until rs_become_again.  Otherwise, the caller's search path
 * could make the other role run a function or operator of the caller.
 */
extern void rs_ignore_search_path(void);

/* ---------------------------------------------------------------- rights.c */

/* Return true if the role is a superuser, or may SET ROLE to one. */
extern bool rs_may_be_superuser(Oid role);

/*
 * Return the role that should run our statements on a table.  "other" is a second table that the
 * statements use, or InvalidOid.  Triggers and index functions run as this role, and a superuser
 * must not run another role's code.  So the result is either the current user or the owner of one
 * of these tables or their partitions.  See rights.c for the choice.
 */
extern Oid rs_role_for_table(Oid relid, Oid other);

/* --------------------------------------------------------------- execute.c */

/* The values of a statement's parameters.  A statement ignores those that it does not use. */
typedef struct RsValues
{
	Datum value[RS_PARAM_COUNT];
	bool isnull[RS_PARAM_COUNT];
} RsValues;

typedef struct RsPlans RsPlans;

/*
 * Create the cache of a queue's prepared statements.  Each statement is prepared at its first use
 * and kept in a memory context below parent.  The arguments "queue" and "destination" must outlive
 * the cache.  rs_plans_free also frees SPI's plans.
 */
extern RsPlans *rs_plans_create(const RsQueue *queue, const rs_destination *destination,
								MemoryContext parent);
extern void rs_plans_free(RsPlans *plans);

/* Clear all values, or set one value. */
extern void rs_values_init(RsValues *values);
extern void rs_value_set(RsValues *values, rs_parameter parameter, Datum value);

/*
 * Execute an operation's statements in order, as the current user and with our
 * own planner settings.  Needs a connection to SPI.  Each statement sees the
 * effects of the earlier ones.  Stop after a statement that affects no row.
 * Return the number of rows that the last statement affected, or -1 if the
 * operation has no statement for this table.
 *
 * rs_query leaves the last result in SPI_tuptable.  The caller must free it,
 * because in drain SPI keeps its memory until the CALL ends.
 */
extern int64 rs_execute(RsPlans *plans, rs_operation operation, const RsValues *values);
extern int64 rs_query(RsPlans *plans, rs_operation operation, const RsValues *values);

/* Open a cursor for an operation that consists of one SELECT.  Read it with SPI_cursor_fetch. */
extern Portal rs_open_cursor(RsPlans *plans, rs_operation operation, const RsValues *values);

/* --------------------------------------------------------------- planner.c */

/* Install the planner hook, which keeps our statements from scanning or sorting a whole queue. */
extern void rs_planner_init(void);

/*
 * The text of our statement that is being executed, or NULL.  The planner hook
 * recognizes our statements by this address.
 */
extern const char *rs_planner_own_text;

/* ----------------------------------------------------- deliver.c, handler.c */

/* Advisory locks that keep other sessions from a row, a FIFO group or a partition key. */
typedef struct RsGuard
{
	int count;
	LOCKTAG tags[2];
} RsGuard;

/* The outcome that a handler returned. */
typedef struct RsAnswer
{
	rs_outcome outcome;
	bool has_delay;
	int64 delay;           /* microseconds */
	char *reason;          /* or NULL */
	struct RsAnswer *each; /* batches: one per row; NULL: this outcome applies to all rows */
} RsAnswer;

/* What a claim has read of a row.  The values are in the claim's memory. */
typedef struct RsClaimedRow
{
	Datum id; /* in its column's type */
	char *id_text;
	int64 attempt; /* the value of the attempt column before the claim */
	Datum headers;
	bool headers_isnull;
	Datum input; /* the whole row, or its raw payload */
	bool input_isnull;
	int64 priority;
	bool priority_isnull;
	bool was_delayed;         /* the row had a retry_after */
	TimestampTz due;          /* the row's retry_after, if was_delayed */
	TimestampTz published_at; /* DT_NOBEGIN: unknown */
	Oid place_table;          /* row lock form: the row's location at the time of the claim */
	ItemPointerData place;
	bool has_series;
	Datum series; /* the row's FIFO group or partition key */
	bool has_others;
	Datum others; /* the ids of the older rows of a coalesced run, which are settled with it */
} RsClaimedRow;

/* One attempt to handle one row, from its claim until its outcome is reported. */
typedef struct RsDelivery
{
	struct RsEngine *engine;
	TimestampTz claimed_at;
	RsClaimedRow row;

	/*
	 * The lease form owns this (delivery/lease.c).  A token is the lease's expiry time, and proves
	 * that we own the row.  Call rs_stop_lease before reading the tokens.
	 */
	struct
	{
		bool is_leased;        /* the row has not yet been settled, released or lost */
		bool is_extended;      /* the heartbeat is responsible for extending the lease */
		int number;            /* the index in RsShared.lease, plus 1; 0: not being extended */
		TimestampTz token;     /* the last token known to be in the row */
		TimestampTz announced; /* the newest token, which may not be in the row yet */
	} lease;

	/* The advisory lock form owns this (delivery/guard.c). */
	struct
	{
		char *key;
		RsGuard guard; /* the locks on that key, and on the row's partition key if it has one */
	} lock;

	/* The handler's arguments.  They last until the next call (delivery/handler.c). */
	struct
	{
		Datum input;       /* row.input in the type that the handler takes */
		Datum *key_values; /* RS_INPUT_KEY: the columns of the key */
	} decoded;

	/* How the handler's call has ended (delivery/handle.c). */
	RsAnswer answer;
	ErrorData *error; /* why the delivery failed, in the claim's memory */
	rs_cause cause;   /* whether the handler answered, or where the error was raised */
	bool is_given_up; /* the handler was not called: see give_up.c */

	/* What follows for the row (delivery/settle.c, recover.c). */
	rs_settlement settlement;
	bool is_set_aside; /* it stays in the queue as it is, and is not claimed again */
	bool is_unsettled; /* no settlement has succeeded */
	bool is_reported;  /* do not report the error for this row (a batch reports it once) */
	bool is_over;      /* the outcome has been reported and counted */
} RsDelivery;

/*
 * Callbacks that control transactions: directly in a worker, and through SPI in drain.
 * "rollback" may also be called after an error, or while a savepoint is open.
 */
typedef struct RsSession
{
	/* Begin a transaction, connect to SPI, and set an active snapshot. */
	void (*begin)(rs_isolation isolation);
	void (*commit)(void);
	void (*rollback)(void);                             /* abort the whole transaction */
	void (*clean)(void);                                /* remove the handler's session state */
	void (*drop_cursors)(void);                         /* drop the handler's cursors */
	void (*loaded)(const RsSubscription *subscription); /* may be NULL */
	bool rethrows_cancel;                               /* true if a query cancel ends the drain */
	bool is_process;                                    /* true in a worker */

	/*
	 * clean_within removes the handler's session state between two deliveries that share a
	 * transaction.  It returns false if some state remains that only "clean" can remove.
	 * remember_claimed (may be NULL) records the advisory locks of a claim, so that clean_within
	 * does not mistake them for the handler's locks.  The record is allocated in "context", which
	 * must last until "clean" runs.
	 */
	bool (*clean_within)(void);
	void (*remember_claimed)(MemoryContext context);

	/*
	 * begin_procedure begins a transaction without an SPI connection, snapshot or savepoint, so
	 * that a procedure may commit it.  The other two callbacks end the transaction that is open
	 * when the procedure returns or fails.  They also reset the procedure's settings.
	 */
	void (*begin_procedure)(void);
	void (*commit_procedure)(void);
	void (*rollback_procedure)(void);
	int trace_level; /* NOTICE or LOG */
} RsSession;

/* The type of a queue's ids. */
typedef struct RsIdType
{
	Oid oid;
	int16 length;
	bool byval;
	char align;
} RsIdType;

/* Limits on the number of rows per claim.  rs_claim_limit applies them. */
typedef struct RsLimit
{
	int estimate;    /* from recent claims; 0: use the subscription's limit */
	int single_rows; /* the number of rows still to be claimed one at a time after a failure */
} RsLimit;

/* An engine skips at most this many failed rows.  At this limit, it pauses its claims. */
#define RS_MAX_SKIPPED 1000

typedef struct RsSkipped
{
	Datum id; /* a copy in the engine's context */
	TimestampTz until;
} RsSkipped;

/* Rows that have failed and are due again immediately.  The engine skips them for a while. */
typedef struct RsSkipList
{
	int count;
	RsSkipped rows[RS_MAX_SKIPPED];
	TimestampTz all_until; /* claim no row at all until then, after errors such as a full disk */
} RsSkipList;

/* The number of rows whose consecutive transient failures an engine can count. */
#define RS_MAX_TRANSIENT 1000

typedef struct RsTransient
{
	uint64 id_hash;
	int count;
} RsTransient;

/* Counts of consecutive transient failures: for each row that recently had one, and for claims. */
typedef struct RsTransients
{
	RsTransient rows[RS_MAX_TRANSIENT];
	int claims;
} RsTransients;

/* The index position of the row that ended last.  The next claim starts its search there. */
typedef struct RsMark
{
	MemoryContext context;
	bool is_set;
	Datum id;
	int64 priority;
	bool priority_isnull;
	TimestampTz until;
} RsMark;

/* The FIFO groups or partition keys that the next claims try. */
typedef struct RsTurns
{
	struct RsSeriesList *list; /* in the subscription's memory; NULL before the first use */
	bool repeats;              /* the last claim was rolled back, so try the same series again */
} RsTurns;

/* The state that a session keeps to deliver the rows of one subscription. */
typedef struct RsEngine
{
	/* These do not change. */
	const RsSession *session;
	int32 subscription_id;
	MemoryContext context;
	MemoryContext claim_context;    /* reset per claim: its deliveries and their errors */
	MemoryContext delivery_context; /* reset per call of the handler */

	/* Each load of the subscription replaces these (engine.c). */
	RsSubscription *subscription; /* NULL: not loaded */
	uint64 generation;            /* the catalog's generation at the load */
	RsPlans *plans;
	const struct RsForm *form;
	rs_isolation claim_isolation;
	bool handler_apart; /* the handler commits its writes separately from the settlement */
	RsIdType id_type;

	/* These carry knowledge from one claim to the next. */
	RsLimit limit;          /* claim.c */
	RsSkipList skipped;     /* claim.c */
	RsTransients transient; /* claim.c */
	RsMark mark;            /* claim.c */
	RsTurns series;         /* series.c */

	int nest_level; /* the nest level of settings in the open transaction (transaction.c) */

	/* These are shared with the caller of rs_deliver. */
	Oid queue;                  /* a worker sets the table to lock before the first load */
	bool has_recorded_failures; /* the caller prunes the failure history, and clears this */
} RsEngine;

typedef enum RsProgress
{
	RS_PROGRESS_DELIVERED, /* a row has ended, or has returned to the queue */
	RS_PROGRESS_TRANSIENT, /* rolled back after a transient failure: claim again */
	RS_PROGRESS_NOTHING,   /* nothing is due */
	RS_PROGRESS_SKIPPED,   /* only skipped rows are due */
	RS_PROGRESS_QUIET      /* the subscription is paused, copied, gone or without a handler */
} RsProgress;

/* What a claim's search has learned about the rows that it did not take. */
typedef struct RsOutlook
{
	TimestampTz next_due; /* when a row is known to come due; 0: not known */
	bool was_blocked;     /* another session held a guard or a table's lock; no wake-up follows */
	bool may_be_more;     /* another worker may find a row now */
} RsOutlook;

/* The result of rs_deliver. */
typedef struct RsDelivered
{
	RsProgress progress;
	int count; /* the number of deliveries that have ended, with any outcome */
	RsOutlook outlook;
} RsDelivered;

extern void rs_engine_init(RsEngine *engine, const RsSession *session, int32 subscription_id,
						   MemoryContext parent);
extern void rs_engine_free(RsEngine *engine);

/* Set the isolation level of the transaction that has just begun. */
extern void rs_set_isolation(rs_isolation isolation);

/*
 * Claim, deliver and settle one row, or several rows in one commit, but at most max_rows.  If the
 * subscription is broken or drain's caller was cancelled, roll back and raise an error.  The caller
 * must be outside any transaction of ours.
 */
extern RsDelivered rs_deliver(RsEngine *engine, int64 max_rows);

/* The delivery whose handler is running in this backend, or NULL. */
extern const RsDelivery *rs_delivery_in_handler;
extern const RsSubscription *rs_subscription_in_handler;

/* Read a ruststream.outcome, which must not be NULL.  "answerer" names the handler in errors. */
extern RsAnswer rs_read_outcome(const char *answerer, Datum outcome);

/* How a subscription calls its handler. */
typedef struct RsHandlerUse
{
	const RsQueue *queue;
	bool transactional;
	bool batch;    /* the handler takes a batch, so it is not transactional */
	int key_count; /* on_change: the number of key arguments; 0: the input is a row or payload */
	const Oid *key_type;
} RsHandlerUse;

/*
 * Find a subscription's handler by its oid ("function"), or by its name ("text") if the oid is
 * InvalidOid.  Raise an error if the handler does not fit "use", or if the subscription's owner
 * ("owner") may not execute it.  function_owner is the handler's last known owner.  It matters
 * only if the handler was dropped and created again: see check_successor in handler_find.c.
 */
extern void rs_handler_resolve(const char *text, Oid function, Oid function_owner,
							   const RsHandlerUse *use, Oid owner, RsHandler *handler);

/*
 * One call of the handler, with one delivery or a batch.  Messages and views name a batch by
 * deliveries[0].  That element is set even if count is 0, because no row of the batch has decoded.
 */
typedef struct RsCall
{
	RsDelivery **deliveries; /* in claim order */
	int count;
	RsAnswer answer;
	ErrorData *error; /* why the call failed, in the claim's memory */
} RsCall;

/*
 * rs_handler_decode converts a row to the handler's arguments, and rs_handler_call calls the
 * handler.  Both run in the current transaction, and may raise errors.
 */
extern void rs_handler_decode(const RsSubscription *subscription, RsDelivery *delivery);
extern RsAnswer rs_handler_call(const RsSubscription *subscription, const RsCall *call);

/*
 * Set the handler's search path.  With GUC_ACTION_SET, this works like SET.  With GUC_ACTION_SAVE,
 * the path lasts only for the current nest level.
 */
extern void rs_handler_search_path(const RsSubscription *subscription, GucAction action);

/* Build a handler's first and second argument, or read its result.  Procedures use these too. */
extern NullableDatum rs_handler_input(const RsSubscription *subscription, const RsCall *call);
extern Datum rs_handler_deliveries(const RsSubscription *subscription, const RsCall *call);
extern RsAnswer rs_handler_answer(const RsHandler *handler, const RsCall *call, Datum datum,
								  bool isnull);

/* ------------------------------------------------------------- procedure.c */

/*
 * Call a procedure as the handler, with its input already decoded.  The session
 * must have begun a transaction for it.  The procedure may commit, so this can
 * return in another transaction.
 */
extern RsAnswer rs_procedure_call(const RsSubscription *subscription, const RsCall *call);

/* --------------------------------------------------------------- failure.c */

/*
 * Record a failure of a delivery in ruststream.failure_history, in the current
 * transaction, as the owner of our catalogs.  Needs SPI and a snapshot.
 */
extern void rs_failure_record(const RsSubscription *subscription, const RsDelivery *delivery,
							  const ErrorData *error);

/*
 * Delete all failures except the newest 1,000 of each subscription, in the
 * current transaction.  Opens its own connection to SPI.
 */
extern void rs_failure_prune(void);

/* ------------------------------------------------------------- user_code.c */

/*
 * Return true if an update of this column would run users' code: triggers, policies, rules or
 * constraints.
 *
 * The caller has opened the table and locked it for the update.  This also locks its partitions,
 * without waiting, and returns true if another session holds a conflicting lock.
 */
extern bool rs_update_runs_code(Relation relation, const char *column);

/* -------------------------------------------------------------- counters.c */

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
	X(RS_COUNT_LEASE_LOST, "lease_lost")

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
 * but a worker already has one from its supervisor.  After a drain, rs_stats_detach stops counting
 * and releases the session's slot.  An exiting process releases its slot automatically.
 */
extern void rs_stats_attach(const RsSubscription *subscription);
extern void rs_stats_detach(void);
extern void rs_stats_count(RsCounter counter);

/* Use this subscription's counters from now on, in a session without a slot.  Raises no error. */
extern void rs_stats_count_for(int32 subscription);
extern void rs_stats_state(RsWorkerState state);
extern void rs_stats_delivery_begin(const RsDelivery *first, int count);
extern void rs_stats_delivery_end(void);

/* Record how long a row has waited, and how long a handler has run. */
extern void rs_stats_waited(const RsDelivery *delivery, TimestampTz now);
extern void rs_stats_ran(TimestampTz since);

/* Store the reason why a subscription cannot deliver, for ruststream.status.  NULL clears it. */
extern void rs_stats_broken(int32 subscription_id, const char *reason);

/* Return the hash that identifies a row in shared memory. */
extern uint64 rs_id_hash(const char *id);

/* ------------------------------------------------------------------ ends.c */

/*
 * rs_ends_by_delivery records that the current delivery is making this process exit.
 * rs_ends_in_a_row returns how many consecutive deliveries of the current row have ended their
 * process.  It returns 0 for a batch, because any row of the batch could be the cause.
 */
extern void rs_ends_by_delivery(void);
extern int rs_ends_in_a_row(void);

/* Reset a row's count of process exits.  Call this when the process has survived a delivery. */
extern void rs_ends_forget(int32 subscription, const char *id);

/*
 * Register the current process as a helper of process "pid", until rs_ends_stop_helping.  If
 * process "pid" is delivering a row, a crash of the helper counts for that row.
 */
extern void rs_ends_help(int pid);
extern void rs_ends_stop_helping(void);

/*
 * rs_ends_of_batch returns true while rows must be delivered one at a time because a process died
 * during a batch.  rs_ends_forget_all resets all of a subscription's counts of process exits.
 */
extern bool rs_ends_of_batch(int32 subscription);
extern void rs_ends_forget_all(int32 subscription);

/* ---------------------------------------------------------------- status.c */

/*
 * The current user's access to a subscription's status.  Members of the role that owns the
 * subscription see everything.  Members of pg_monitor or of the role that owns the table see
 * numbers, but no row ids and no error texts.
 */
typedef enum RsVisibility
{
	RS_SEES_NOTHING,
	RS_SEES_FIGURES,
	RS_SEES_ALL
} RsVisibility;

extern RsVisibility rs_subscription_visibility(int32 id);

/* ------------------------------------------------------------------ wake.c */

/* After this transaction has committed, wake an idle worker of the queue. */
extern void rs_wake_at_commit(Oid queue);

/* After this transaction has committed, wake an idle worker for this subscription only. */
extern void rs_wake_subscription_at_commit(Oid queue, int32 subscription);

/* Return true if this transaction may have inserted into the queue. */
extern bool rs_wake_is_marked(Oid queue);

/* After this transaction has committed, let the supervisor read the subscriptions again. */
extern void rs_wake_supervisor_at_commit(void);

/* After this transaction has committed, let the supervisor delete old failures. */
extern void rs_wake_pruner_at_commit(void);

/* ------------------------------------------------------------------ duty.c */

/*
 * Wake or request another worker if other subscriptions of the same database role will need one.
 * Call this when this worker becomes busy with one subscription.
 */
extern void rs_wake_neighbour(void);

/*
 * Ask another worker to look for more rows, and call rs_wake_neighbour.  Call this when a claim has
 * found rows.  For may_be_more, see "Waking workers" in src/README.md.
 */
extern void rs_duty_claimed(bool may_be_more);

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
extern void rs_wait_for_settlement_begin(void);
extern void rs_wait_for_settlement(TimestampTz until);
extern void rs_wait_for_settlement_end(void);

/* Wake the sessions that wait for settlements, after rows were settled and committed. */
extern void rs_wake_waiting(void);

/* --------------------------------------------- launcher.c, supervisor.c, .. */

/* The arguments of a worker or a heartbeat, in its bgw_extra. */
typedef struct RsChildArgs
{
	Oid database;
	Oid owner;
	int number; /* the number of its entry in RsShared.slot or RsShared.heartbeat */
	uint64 cookie;
} RsChildArgs;

/*
 * Attach this worker to the slot that the supervisor has allocated.  Return false if the slot is no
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

/*
 * Remove everything that users' code has left in this process's session.  Call this outside any
 * transaction.
 */
extern void rs_session_clean(void);

/* Return our wait events.  From PostgreSQL 17 on, they have names. */
extern uint32 rs_wait_event_idle(void);
extern uint32 rs_wait_event_skip(void);
extern uint32 rs_wait_event_autonomous(void);

/* ------------------------------------------------------------ failpoint.c */

/*
 * Named failure points, for tests; release builds do not contain them.  The setting
 * ruststream.failpoint = 'name:n' kills this process (SIGKILL) the n-th time
 * it reaches that point; 'name:n:stop' stops it there (SIGSTOP).
 */
#ifdef RUSTSTREAM_FAILPOINTS
extern void rs_failpoint_init(void);
extern void rs_failpoint_reached(const char *name);
#define RS_FAILPOINT(name) rs_failpoint_reached(name)
#else
#define rs_failpoint_init() ((void) 0)
#define RS_FAILPOINT(name) ((void) 0)
#endif

#endif /* RUSTSTREAM_BACKEND_H */
