/*-------------------------------------------------------------------------
 *
 * steps.h
 *	  The state of a run, and the steps from which run.c composes it.  run.h explains runs.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_STEPS_H
#define RUSTSTREAM_STEPS_H

#include "derive/catalog/testing.h"
#include "derive/catalog/catalog.h"
#include "derive/catalog/entrance.h"
#include "derive/change/log.h"
#include "derive/core/strategy.h"
#include "backend/text_form.h"
#include "derive/query/query.h"

typedef struct RsRun RsRun;
struct RsConsumed;

/* ----------------------------------------------------------------- codec.c */

/* Reads recorded texts as rows.  Columns that have no recorded value are NULL. */
typedef struct RsCodec
{
	TupleDesc columns;
	List *positions;   /* for each recorded value, the number of its column */
	RsTextForm *forms; /* one per recorded value */
} RsCodec;

extern RsCodec *rs_codec_create(TupleDesc columns, List *positions);

/*
 * Return the codec of keys with these columns.  Error: 42804 if they cannot be sorted and hashed.
 */
extern RsCodec *rs_key_codec_create(TupleDesc columns);

/* Return true if the values of a type can be sorted and hashed, as those of a key must. */
extern bool rs_is_key_type(Oid type);

/*
 * Add the rows in an array of texts.  Errors: those of class 22, if a text does not fit its type.
 */
extern void rs_decode(const RsCodec *codec, Datum texts, RsRows *rows);
extern Datum rs_decode_value(const RsCodec *codec, int index, const char *text);

/* Return the texts of a row's first columns as an array.  Call rs_use_portable_styles first. */
extern Datum rs_encode_key(const TupleTableSlot *row, int width);
extern char *rs_encode_value(Datum value, Oid type);
extern int32 rs_hash_key(const TupleTableSlot *key);

/* Return an array of texts as the id of a key or a row in ruststream.failure. */
extern char *rs_failure_id(Oid source, Datum texts);

/* Append keys to the log, as if this transaction had changed them. */
extern void rs_log_keys(int32 subscription, RsRows *keys);

/* -------------------------------------------------------------- progress.c */

/* The locks of a subscription.  No role can take them with SQL. */
typedef enum RsRunLock
{
	RS_LOCK_RUN,    /* to consume the log, to write keys, and to change the progress */
	RS_LOCK_SET,    /* to change the waiting keys, which refresh does beside a run.  Held briefly */
	RS_LOCK_AWAITED /* sessions in wait_for share it */
} RsRunLock;

/* Lock exclusively.  Return false if "waits" is false and another session holds the lock. */
extern bool rs_lock_run(int32 subscription, RsRunLock lock, bool waits);
extern void rs_unlock_run(int32 subscription, RsRunLock lock);

/* Wait for the run in progress, and keep new ones from starting until the transaction ends. */
extern void rs_stop_runs(int32 subscription);

/* Show that this session waits for a subscription, until the next call or an abort. */
extern void rs_set_awaited(int32 subscription, bool is_awaited);
extern bool rs_is_awaited(int32 subscription);

/* What runs have learned about their speed.  Times are in microseconds. */
typedef struct RsPace
{
	int batch_keys;   /* the size of a batch; 0: not known */
	int64 shortest;   /* the duration of a write of hardly any keys */
	double page_time; /* the duration of a write of all keys, per page of the sources; 0: unknown */
} RsPace;

/*
 * The state of a refresh in ranges.  The fields "next_" describe a second refresh, which was
 * requested after this one had begun, and will follow it.
 */
typedef struct RsRefresh
{
	FullTransactionId origin_xid; /* invalid: no refresh is wanted */
	FullTransactionId next_origin_xid;
	bool cools_down;
	bool next_cools_down;
	int64 keys;
	int64 next_keys;
	TimestampTz since;
	int column;
	char *position; /* NULL: it has not begun */
	int64 rows;
	int64 total;
	int64 duration;
	int64 lookup_time;
} RsRefresh;

/* What runs have learned about the fallback. */
typedef struct RsFallback
{
	int64 whole_time;
	int64 whole_pages;
	int64 slow_runs;
	TimestampTz not_before;
} RsFallback;

/* A row of ruststream_internal.progress, where change_tables.sql explains the fields. */
typedef struct RsRunProgress
{
	ItemPointerData tid; /* invalid: the row does not exist yet */
	bool is_changed;
	RsPace pace;
	TimestampTz consumed_at;
	TimestampTz periodic_at;
	Datum clock;
	int64 partials_id;
	Datum partial_bounds;
	TimestampTz fill_at;
	char *partial_error;
	bool has_waiting;
	int64 added;
	int64 handled;
	TimestampTz added_since;
	bool added_by_request;
	bool added_by_range;
	int64 lookup_time;
	RsFallback fallback;
	RsRefresh refresh;
	TimestampTz paced_at;
	TimestampTz live_cooldown;
	TimestampTz bulk_cooldown;
	TimestampTz split_cooldown;
	int failures;
	int waits;
	TimestampTz failed_at;
	TimestampTz retry_at;
} RsRunProgress;

extern void rs_progress_read(int32 subscription, Snapshot snapshot, RsRunProgress *progress);

/* Store the row if it has changed.  The caller must have held RS_LOCK_RUN when it read the row. */
extern void rs_progress_write(int32 subscription, RsRunProgress *progress);

/* End the refresh in run->progress, and begin the following one. */
extern void rs_refresh_end(RsRun *run);

/* Return the older of two XIDs, of which either may be invalid. */
extern FullTransactionId rs_older_xid(FullTransactionId left, FullTransactionId right);

/* --------------------------------------------------------------- compile.c */

/* A table that a subscription follows. */
typedef struct RsSource
{
	int32 id;
	Oid relation;
	const char *key_query;
	List *recorded;   /* the numbers of its recorded columns */
	RsCodec *codec;   /* its changed rows.  If it is the key's codec, they need no mapping */
	bool is_untraced; /* a change affects all keys */
	void *mapping;    /* for the method "map" */
} RsSource;

/*
 * The keys whose value in one column is above "lower" and at most "upper".  For a derived table, a
 * range without "upper" also has NULL.
 */
typedef struct RsRange
{
	int column;   /* from 0 */
	Const *lower; /* NULL: no limit */
	Const *upper;
} RsRange;

/* A column of a table that has the values of a column of the key, and begins an index. */
typedef struct RsKeyColumn
{
	Oid relation;
	AttrNumber number;
} RsKeyColumn;

/* The values from "low" to "high", inclusive. */
typedef struct RsSpan
{
	Const *low;
	Const *high;
} RsSpan;

/* What the periodic refreshes of a subscription need. */
typedef struct RsClock
{
	int64 interval; /* in microseconds; 0: there are no periodic refreshes */
	/* Selects the expressions of the clock.  NULL: each periodic refresh needs all keys. */
	RsStatement *values;
	RsCodec *codec; /* their values */
	List *uses;     /* for the method "map_span" */
} RsClock;

/* All methods run in a subtransaction, with the subscription's settings. */
typedef struct RsMethods
{
	/* Add the keys that these changed rows can affect. */
	void (*map)(RsRun *run, const RsSource *source, RsRows *changed, RsRows *keys);

	/* Handle these keys, which are distinct and sorted. */
	void (*write_keys)(RsRun *run, RsRows *keys);

	/* Add all keys of a range. */
	void (*list_range)(RsRun *run, RsRange range, RsRows *keys);

	/*
	 * Only a subscription that knows its target has these.  The first handles a range without a
	 * list of its keys, and returns its number of rows.  The second returns false if one pass is
	 * better than ranges like this one, which has the given share of all rows.
	 */
	int64 (*write_range)(RsRun *run, RsRange range);
	bool (*is_selective)(RsRun *run, RsRange range, double share);

	/*
	 * Add the keys that can differ between the values in a span of one expression of the clock.
	 * Return false if that may be any key.
	 */
	bool (*map_span)(RsRun *run, int expression, RsSpan span, RsRows *keys);

	/*
	 * Bring the partial aggregates to the run's snapshot.  This is the only method that makes its
	 * own attempts. Return true if they were wrong, so that any row of the target may be.
	 */
	bool (*update_partials)(RsRun *run, const struct RsConsumed *consumed);

	int first_batch; /* the number of keys in a batch, until one has been measured */
	int largest_batch;
} RsMethods;

/* A subscription as runs need it.  It is valid until rs_catalog_generation changes. */
typedef struct RsCompiled
{
	const RsSubscription *subscription; /* its memory holds all of this */
	uint64 generation;
	List *settings;     /* of DefElem */
	int64 min_interval; /* only for on_change */
	int64 target_lag;   /* only for derive; or RS_NO_TARGET_LAG */
	bool is_pending;    /* a source is, so there must be no run yet (reconcile.c) */
	bool is_consistent;
	bool has_partials; /* each run must consume the log before it writes */
	bool is_total;     /* see rs_is_total */
	bool writes_sets;  /* one statement or call handles all keys of a write */
	RsCodec *key;
	bool has_unstable_keys; /* the next computation may have other keys, so a list is useless */
	List *sources;
	int range_column;    /* the column of the key by which a refresh goes through ranges */
	List *range_columns; /* of RsKeyColumn, to find the ends of ranges; NIL: one range has all */
	Oid target;          /* InvalidOid: only the function knows it */
	RsClock clock;
	const RsMethods *methods;
	void *data;              /* for the methods */
	struct RsTuning *tuning; /* for define/tune.c; NULL for on_change */

	/* These carry knowledge from one run to the next, but only within this process. */
	FullTransactionId horizon; /* older transactions have left no entry in the log */
	int turn;                  /* the next position in round_robin of run.c */
	bool had_periodic_refresh;
	TimestampTz live_cooldown; /* that of the progress, even if it was not stored */
	RsPace pace;
	int64 range_rows;     /* the size of the next range; 0: not measured */
	int64 shortest_range; /* the duration of a range of one row in this refresh, or 0 */
	double pages;         /* a recent result of rs_source_pages */
	TimestampTz count_pages_at;
	bool has_reported_fallback;
	int64 compile_time; /* the microseconds of CPU that the next run adds to its cost */
} RsCompiled;

/*
 * Compile what is the same for all subscriptions, in the current context.  "generation" is that of
 * the catalog before the subscription was loaded.  The sources get no codec yet.
 */
extern RsCompiled *rs_compile_begin(const RsSubscription *subscription, uint64 generation);

extern const RsSource *rs_source_of(const RsCompiled *compiled, Oid table);

/* Use the subscription's settings until the current nest level of settings ends. */
extern void rs_use_settings(const List *settings);
extern List *rs_settings_of(Datum object);

/* In the same way, turn off JIT, and let hidden rows raise an error instead of being left out. */
extern void rs_use_plain_queries(void);

/* Return true if a column of a table begins a B-tree that has the order of a column of the key. */
extern bool rs_begins_index(Oid relid, AttrNumber number, Form_pg_attribute key);

/* Add the conditions of a range for a value. */
extern void rs_select_range(RsSelect *select, Node *value, RsRange range);

/* Return the estimated rows of a table with its partitions, and set *pages. */
extern double rs_estimate_rows(Oid relid, double *pages);

/* Return the pages of all sources together. */
extern double rs_source_pages(const RsRun *run);

/* ------------------------------------------------------------------- a run */

/* What a worker or a drain adds to a run. */
typedef struct RsRunHost
{
	/* Call "write" under the timeout, and show it as the delivery of these keys. */
	void (*watch)(const RsRun *run, const char *first_key, int64 keys, void (*write)(void *),
				  void *arg);

	/* Record the failure of a key, of a row, or of all keys. */
	void (*fail)(const RsRun *run, char *id, int attempt, const ErrorData *error);

	/* Return true if an error must end the run, whichever key has caused it. */
	bool (*is_fatal)(const ErrorData *error);

	bool is_awaited; /* its caller waits until all work is done */
	bool is_worker;  /* it is one of our background workers */
} RsRunHost;

/* What a run has done, or why it has not. */
typedef struct RsRunResult
{
	bool has_run;
	bool is_last; /* it has left nothing to do, until a later commit wakes a worker */
	int64 keys;   /* the keys that are done */
	int failures;
	bool was_blocked; /* another session holds RS_LOCK_RUN */
	bool cools_down;  /* new changes would wait, at least until next_due */
	TimestampTz next_due;
	FullTransactionId horizon; /* that of the subscription after the commit */
	int64 paced_entries;       /* the consumed entries that count for the load of the server */
} RsRunResult;

struct RsRun
{
	RsCompiled *compiled;
	/* NULL in run_pending: the run is a part of the caller's transaction, and raises errors. */
	const RsRunHost *host;
	RsScope scope;
	bool has_consumed; /* it has found entries in the log, or is periodic */
	bool is_periodic;  /* it includes a periodic refresh */
	bool is_bulk;      /* it writes keys of a backfill, a refresh or a large change */
	RsRunProgress progress;
	List *changes; /* of RsChanges: the entries that it has read */
	int64 handled; /* the keys that it has removed from the bulk lane */
	RsRunResult result;

	int64 lookup_time;           /* the microseconds of CPU that its writes have used to read */
	int64 shortcut_time;         /* the microseconds of CPU that its shortcuts have used */
	rs_shortcut_result shortcut; /* that of the current mappings, or of the current write */
	const ErrorData *mapping_error;
	bool has_tried_fallback; /* from then on, its writes read the real view, and have no limit */
	bool has_written_all;    /* so all other work for its snapshot is needless */

	/* These are for its cooldown. */
	TimestampTz began_at;
	int64 cpu_before;
	int64 changed_rows;
	int64 entries;
	int64 due_keys;    /* those that it has found, or taken from the set */
	bool is_requested; /* its work is for an entry for which rs_is_request holds */

	RsDeriveWork work; /* for ruststream.stat_view */
};

/* Note a reason why this run computes the whole view, or asks for a refresh. */
static inline void
rs_note_reason(RsRun *run, RsRefreshReason reason)
{
	run->work.reason = Max(run->work.reason, reason);
}

/*
 * Return true if the run may leave work to later runs.  With "consistent", readers must not see a
 * part of a change.  Without a host, all runs share one transaction, so it would gain nothing.
 */
static inline bool
rs_may_split(const RsRun *run)
{
	return run->host != NULL && !run->compiled->is_consistent;
}

/* consume.c and refresh.c.  The first two return false if there is nothing to do. */
extern bool rs_consume_log(RsRun *run);
extern bool rs_refresh_is_due(RsRun *run);
extern void rs_refresh_range(RsRun *run);

/*
 * Consume the log even during a cooldown, so that other work can follow in the same snapshot.
 */
extern void rs_catch_up(RsRun *run);

/* Return false if a refresh would be a single pass over the whole view. */
extern bool rs_refresh_has_ranges(RsRun *run);

/* Ask for a refresh.  If one has begun, the new one follows it. */
extern void rs_refresh_request(RsRun *run, FullTransactionId origin_xid, bool may_cool_down);

/* -------------------------------------------------------------- cooldown.c */

/* Begin to measure a run that has just read its progress. */
extern void rs_cooldown_prepare(RsRun *run);

/* Return true if the run need not wait for a cooldown with this end.  See also rs_is_due. */
extern bool rs_cooldown_is_over(RsRun *run, TimestampTz end);

/* Return true if the next batch of the bulk lane, or of the split lane, must wait. */
extern bool rs_cooldown_delays_bulk(RsRun *run);
extern bool rs_cooldown_delays_split(RsRun *run);

/* Begin the cooldown after new changes, one run of bulk work, or the last range of a refresh. */
extern void rs_cooldown_after_live(RsRun *run);
extern void rs_cooldown_after_bulk(RsRun *run);
extern void rs_cooldown_after_refresh(RsRun *run);

/* The same after a half of a failed batch. */
extern void rs_cooldown_after_split(RsRun *run);

/* -------------------------------------------------------------- periodic.c */

/*
 * The origin_xid of a periodic refresh's work.  It is newer than all transactions, so wait_for
 * ignores it.
 */
#define RS_PERIODIC_XID FullTransactionIdFromU64(PG_INT64_MAX)

extern bool rs_periodic_is_due(RsRun *run);

/*
 * Return the distinct keys that the passing of time may have changed since the last periodic
 * refresh, or NULL for all keys.  The run must have read the log.  This changes nothing.
 */
extern RsRows *rs_periodic_keys(RsRun *run);

/* Remember the values of the clock that a run has used.  Call this at the end of each run. */
extern void rs_note_clock(RsRun *run);

/* ----------------------------------------------------------------- attempt.c */

/*
 * Call a function in a subtransaction.  Return NULL, or else its error after the rollback.  Errors
 * that are not about the work itself, such as a cancel of the session, are raised.
 */
extern ErrorData *rs_attempt(RsRun *run, void (*work)(RsRun *run, void *arg), void *arg);

/* Return true if an error is about a lock or another transaction, and not about the work. */
extern bool rs_is_conflict(const ErrorData *error);

/* The history of keys or rows that are tried together. */
typedef struct RsTries
{
	FullTransactionId origin_xid;
	TimestampTz since; /* the time of their oldest change, for ruststream.status */
	int failures;
	int waits; /* how often their runs have backed off */
} RsTries;

/*
 * Count an error in "tries", and return the time of the next attempt.  If it is a failure, record
 * it under this id.  Otherwise the run has only backed off.
 */
extern TimestampTz rs_count_error(RsRun *run, RsTries *tries, char *id, const ErrorData *error);

/*
 * Count an error that belongs to no single key: that of a refresh, or of a run with "consistent".
 * The retry state is then in run->progress.  The second function resets it.
 */
extern void rs_postpone(RsRun *run, const ErrorData *error);
extern void rs_end_postponement(RsRun *run);

/* After an error of rs_decode, ask for a refresh, and note that keys may have been lost. */
extern void rs_report_unreadable(RsRun *run);

/*
 * Raise 40001 if the subscription must be compiled again.  Without a host, the caller sees to that.
 */
extern void rs_require_current(const RsRun *run);

/*
 * Return true if a time has come, and always without a host.  Otherwise lower result.next_due to
 * that time, so that the worker wakes up for it.
 */
extern bool rs_is_due(RsRun *run, TimestampTz time);

/* ----------------------------------------------------------------- limit.c */

/* Return the CPU time of this process in microseconds.  Waits for locks or the disk add none. */
extern int64 rs_cpu_time(void);

/*
 * Estimate the microseconds of CPU that a fallback would use to read.  Shortcuts are measured in
 * the same way, so neither a busy machine nor slow writes raise their limit.
 */
extern double rs_time_of_fallback(const RsRun *run);

/*
 * Call a function within the run's limit for shortcuts.  Use this inside rs_attempt.
 *
 * Errors: 54000 at the limit, and those of the function.  Each sets run->shortcut.
 */
extern void rs_take_shortcut(RsRun *run, void (*work)(RsRun *run, void *arg), void *arg);

/* --------------------------------------------------------------- waiting.c */

/* The parts of the set.  Runs serve them in turn, so a backlog in one does not block the others. */
typedef enum RsLane
{
	RS_LANE_LIVE,  /* the keys of small changes */
	RS_LANE_SPLIT, /* the halves of a failed batch, and single keys that have backed off */
	RS_LANE_BULK,  /* the keys of large changes, backfills and refreshes */
	RS_LANE_FAILED /* single keys that have failed, and wait for their next attempt */
} RsLane;

/*
 * A key that waits.  With a source, it is a row whose mapping has failed, or all rows of a table.
 */
typedef struct RsWaitingKey
{
	RsLane lane;
	TimestampTz due;
	int32 hash;
	RsTries tries;
	int32 source; /* 0: it is a key */
	Oid part;
	Datum texts; /* 0: all rows of the source or of that partition */
} RsWaitingKey;

/* Add keys to a lane of the set.  "since" is the time of their change. */
extern void rs_waiting_add_keys(RsRun *run, RsRows *keys, RsLane lane, FullTransactionId origin_xid,
								TimestampTz since);

/* Return an RsWaitingKey for each of these keys.  They are not in the set yet. */
extern List *rs_waiting_of_keys(RsRows *keys, RsTries tries);

/*
 * Put back the items whose work has raised an error.  Their two halves are retried separately,
 * until the failing item is alone.  Without a host, raise the error instead.
 */
extern void rs_waiting_put_back(RsRun *run, List *items, const ErrorData *error);

/* Remove and return at most "limit" items of a lane. */
extern List *rs_waiting_pick(RsRun *run, RsLane lane, int limit);

/*
 * Prepare a write of keys that are not from the set: remove them from it, and lower the origin_xid
 * and the time in *tries to theirs.  Return the keys to write.  A key that has failed stays in the
 * set, and is due now.
 */
extern RsRows *rs_waiting_absorb(RsRun *run, RsRows *keys, RsTries *tries);

/* Remove the bulk lane, or all lanes.  Return the oldest origin_xid. */
extern FullTransactionId rs_waiting_clear(RsRun *run, bool only_bulk);

/* Let the keys that have failed be due now. */
extern void rs_waiting_hasten(RsRun *run);

/* Return the number of keys in a lane, but at most "limit". */
extern int64 rs_waiting_count(RsRun *run, RsLane lane, int64 limit);

/* Note in the progress if the set, or its bulk lane, has become empty. */
extern void rs_waiting_note_empty(RsRun *run);

/* Add all waiting keys that the run's snapshot shows. */
extern void rs_waiting_read(RsRun *run, RsRows *keys);

/* ------------------------------------------------------------------- map.c */

/* The entries of one source that a run has read: either the bulk entries, or the others. */
typedef struct RsChanges
{
	const RsSource *source; /* NULL: they hold keys */
	bool is_bulk;
	RsRows *entries; /* their values, has_old, and for a table instead of values its OID */
	bool has_old;
	bool skips_tables; /* a refresh follows, which reads each table anyway */
	RsRows *old_rows;  /* see rs_old_rows */
} RsChanges;

/* What a run has found in the log, apart from run->changes. */
typedef struct RsConsumed
{
	int64 entries;
	bool wants_all;    /* an entry asks for a refresh, or changes a source that is not traced */
	bool has_untraced; /* an entry changes such a source */
	bool has_gap;      /* the entries' rows may not be all that has changed */
	FullTransactionId origin_xid;
	TimestampTz oldest;
} RsConsumed;

/* Read the entries of the run's snapshot into run->changes. */
extern RsConsumed rs_read_changes(RsRun *run, bool deletes);

/* Return the distinct keys of a list of RsRows.  A function is not called for a key with NULL. */
extern RsRows *rs_distinct_keys(const RsRun *run, List *inputs);

/* Add the keys of some changes.  Raises the errors of the mapping. */
extern void rs_map_changes(RsRun *run, const RsChanges *changes, RsRows *keys);

/*
 * Do that in a subtransaction, and return the distinct keys.  After an error, return NULL.  A
 * subscription with a target must then refresh all keys.  For others, the rows have joined the set.
 */
extern RsRows *rs_try_map_changes(RsRun *run, const RsChanges *changes, const RsConsumed *consumed);

/* The same for all rows of a source in a range, and for items of one source. */
extern void rs_try_map_table(RsRun *run, const RsSource *source, RsRange range, RsRows *keys);
extern RsRows *rs_try_map_waiting(RsRun *run, List *items);

/*
 * Return at least the row versions of a table that the changes have deleted or replaced, or NULL if
 * there are none.
 */
extern RsRows *rs_old_rows(RsRun *run, const RsSource *source);

/* Return the rows of those entries of a source that have old rows, or of the others, or NULL. */
extern RsRows *rs_changed_rows(RsRun *run, const RsSource *source, bool has_old);

/* ----------------------------------------------------------------- write.c */

/* A change of up to this many keys counts as small.  If they must wait, they use the live lane. */
#define RS_LIVE_KEYS RS_LIMITED(1000)

/* Return how long a batch should take, and so the wait of a live change, in microseconds. */
extern double rs_batch_time(const RsRun *run);

/* Write keys or a range in a subtransaction, and fall back if needed.  Return NULL or the error. */
extern ErrorData *rs_write_keys(RsRun *run, RsRows *keys, FullTransactionId origin_xid);
extern ErrorData *rs_write_range(RsRun *run, RsRange range, FullTransactionId origin_xid);

/* Write all keys, and drop the waiting keys and a refresh.  Raises the error of the write. */
extern void rs_write_all(RsRun *run, FullTransactionId origin_xid);

/* Return the input from which rs_choose_strategy judges the result of a shortcut. */
extern rs_run_measurements rs_measure_shortcut(const RsRun *run, rs_shortcut_result shortcut);

/* Return true if this result would now lead to the fallback.  A run has at most one. */
extern bool rs_falls_back_after(const RsRun *run, rs_shortcut_result shortcut);

/* Try the fallback.  Return NULL, or else its error.  "reason" is for the log, and may be NULL. */
extern ErrorData *rs_fall_back(RsRun *run, FullTransactionId origin_xid, const ErrorData *reason);

/* Return the number of keys that a run may write itself, and the microseconds for one key. */
extern int64 rs_short_run_keys(const RsRun *run);
extern double rs_time_per_key(const RsRun *run);

/* Write keys that a mapping has found, or add them to the set if that is not possible now. */
extern void rs_write_or_add(RsRun *run, RsRows *keys, FullTransactionId origin_xid,
							TimestampTz since);

/* Write items of rs_waiting_pick. */
extern void rs_write_batch(RsRun *run, List *items);

/* Estimate the time for all keys from the number of the sources' pages, or return 0. */
extern double rs_time_of_all(const RsRun *run);

/* Note the elapsed microseconds of a write of all keys, and those of CPU for its reads. */
extern void rs_note_time_of_all(RsRun *run, int64 duration, int64 lookup_time);

/* --------------------------------------------------------------- backlog.c */

/* Call rs_write_batch.  If the rest of that lane would be too slow, handle many keys at once. */
extern void rs_backlog_write(RsRun *run, List *items);

/* -------------------------------------------------------------- function.c */

/* Compile a subscription of on_change, in its memory.  Its sources must have been checked. */
extern RsCompiled *rs_compile_function(const RsSubscription *subscription, uint64 generation);

/* Return the codec of the keys that a function takes. */
extern RsCodec *rs_key_of_function(Oid function);

/* ------------------------------------------------------------- key_query.c */

/* A user's query for keys. */
typedef struct RsKeyQuery
{
	RsStatement *statement;
	TupleDesc key;
	TupleDesc changed;

	/* rs_key_query_check sets these. */
	MemoryContext report; /* their memory during that call, otherwise NULL */
	Datum types;          /* of its results, as an array */
	Bitmapset *columns;   /* the columns of "changed" that it reads */
} RsKeyQuery;

/* Return the columns of a table, as those of "changed". */
extern TupleDesc rs_changed_columns(Oid relid);

/* "changed" is NULL if the query cannot read it.  This does not parse the query yet. */
extern RsKeyQuery *rs_key_query_create(const char *text, TupleDesc changed, TupleDesc key);

/* Parse and plan it.  Errors: 42804 if it does not return the key, and those of the parser. */
extern void rs_key_query_check(RsKeyQuery *query);
extern void rs_key_query_run(const RsScope *scope, RsKeyQuery *query, RsRows *changed,
							 RsRows *keys);

#endif /* RUSTSTREAM_STEPS_H */
