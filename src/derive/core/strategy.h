/*-------------------------------------------------------------------------
 *
 * strategy.h
 *	  Decide what a run of derive or on_change does, and how long the next one waits.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_STRATEGY_H
#define RUSTSTREAM_DERIVE_STRATEGY_H

#include <stdbool.h>
#include <stdint.h>

/* --------------------------------------------------------------- strategy.c */

/* How a run of derive or on_change handles the keys that it has found in the log. */
typedef enum rs_strategy
{
	RS_STRATEGY_KEYS,    /* write these keys now */
	RS_STRATEGY_BATCHES, /* let them wait, so that later runs write a batch each */
	RS_STRATEGY_WHOLE,   /* compute the whole view now */
	RS_STRATEGY_RANGES,  /* refresh all keys, one range per later run */
	RS_STRATEGY_FALLBACK /* compute the whole view now, exactly as the user wrote it */
} rs_strategy;

/* Why a shortcut, such as a mapping or a lookup, has given no result. */
typedef enum rs_shortcut_result
{
	RS_SHORTCUT_OK,
	RS_SHORTCUT_INTERRUPTED, /* a lock timeout, another conflict, or a user's cancel */
	RS_SHORTCUT_FAILED,      /* any other error */
	RS_SHORTCUT_SLOW,        /* it has exceeded rs_shortcut_limit */
	RS_SHORTCUT_SKIPPED      /* it was not tried, because it was too slow in the last runs */
} rs_shortcut_result;

/* The facts from which a run chooses.  Times are in microseconds. */
typedef struct rs_run_measurements
{
	bool has_target; /* it is a run of derive, so all keys can be computed without a list */
	bool may_split;  /* it may leave work to later runs, unlike "consistent" and run_pending */
	bool wants_all;  /* a change may affect any key */
	int64_t timeout; /* of one write; 0: none */

	rs_shortcut_result shortcut;
	int64_t slow_runs;        /* so many runs in a row have fallen back to save time */
	bool fallback_has_failed; /* recently */

	int64_t keys;           /* the number of keys that it has found */
	bool has_large_change;  /* one source alone has led to many of them */
	int64_t short_run_keys; /* so many keys take no longer than a new change should wait */

	/* These are expensive to measure, and are read only if keys > short_run_keys. */
	int64_t waiting_keys; /* those that earlier large changes have left */
	double target_rows;
	double key_time;   /* to write one key */
	double whole_time; /* to compute the whole view; 0: not known */
} rs_run_measurements;

/* Choose the strategy of a run.  Without may_split, it has neither batches nor ranges. */
extern rs_strategy rs_choose_strategy(const rs_run_measurements *run);

/* Return the microseconds that all shortcuts of a run may take, from those of the whole view. */
extern int64_t rs_shortcut_limit(double whole_time);

/* A lane of waiting keys after one of its batches.  Times are in microseconds. */
typedef struct rs_backlog
{
	int64_t keys;        /* those that still wait */
	double key_time;     /* to look up one key, in the last batch */
	int64_t lookup_time; /* that of all batches so far */
	double whole_time;
} rs_backlog;

/* Return true if handling all keys at once should replace the remaining batches. */
extern bool rs_backlog_is_too_slow(const rs_backlog *backlog);

/* ----------------------------------------------------------------- pacing.c */

#define RS_NO_TARGET_LAG (-1)

/* A run of derive that has just ended.  Times are in microseconds. */
typedef struct rs_run_cost
{
	int64_t cost; /* the time for which it has kept a core busy */
	int64_t duration;
	int64_t keys;       /* the distinct keys of its changes */
	int64_t rows;       /* the changed rows */
	int64_t cooldown;   /* the last result of rs_cooldown_after, minus the time since then */
	int64_t target_lag; /* or RS_NO_TARGET_LAG */
	bool collects;      /* the next run gains if it waits for more changes */
	bool is_crowded;    /* the result of rs_load_is_crowded */
} rs_run_cost;

/* Return how long the next run must wait.  A negative time is saved, and shortens later waits. */
extern int64_t rs_cooldown_after(const rs_run_cost *run);

/* Views that use more than this percentage of a core are crowded, and wait to share changes. */
#define RS_LOAD_LIMIT 50

typedef struct rs_load
{
	int64_t cost;    /* microseconds of CPU */
	int64_t entries; /* consumed from the log */
} rs_load;

/* The load of one view in the period that began at "since".  It begins as zeros. */
typedef struct rs_view_load
{
	int64_t since;
	rs_load sum;
} rs_view_load;

/* The same for all views of a server. */
typedef struct rs_server_load
{
	int64_t since;
	rs_load sum;
	rs_load busiest;   /* the highest values of any one view */
	double entry_cost; /* the cost per entry before the views began to wait; 0: not crowded */
} rs_server_load;

/* Add a run to the current period. */
extern void rs_load_add(rs_server_load *server, rs_view_load *view, rs_load run);

/* Begin a new period if it is due.  Return true if the views are crowded at this limit. */
extern bool rs_load_is_crowded(rs_server_load *server, int64_t now, int limit);

#endif /* RUSTSTREAM_DERIVE_STRATEGY_H */
