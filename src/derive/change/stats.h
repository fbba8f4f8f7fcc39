/*-------------------------------------------------------------------------
 *
 * stats.h
 *	  The measured metrics of a derived table, for ruststream.stat_view.
 *
 * They are a part of the subscription's counters, so a run writes no row for them.  Like the
 * server's own statistics, they include the work of transactions that are rolled back later.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_STATS_H
#define RUSTSTREAM_DERIVE_STATS_H

#include "backend/shmem/shmem.h"
#include "derive/core/strategy.h"

/* Why all rows of a view are computed.  If a run has several reasons, it reports the greatest. */
typedef enum RsRefreshReason
{
	RS_REFRESH_NONE,
	RS_REFRESH_MANY_KEYS,
	RS_REFRESH_PERIODIC,
	RS_REFRESH_PARTIALS,
	RS_REFRESH_UNTRACED,
	RS_REFRESH_SLOW,
	RS_REFRESH_FAILED,
	RS_REFRESH_GAP,
	RS_REFRESH_BACKLOG,
	RS_REFRESH_REQUEST,
	RS_REFRESH_FILL
} RsRefreshReason;

/* The work of one run, or the sum of many. */
typedef struct RsDeriveWork
{
	int64 runs;
	int64 full_refreshes;   /* finished ones */
	RsRefreshReason reason; /* that of the newest full refresh, which may not have finished */
	int64 changes;
	int64 rows_written;
} RsDeriveWork;

/* The last minute is divided into this many periods. */
#define RS_BUSY_PERIODS 12

/* Times are in microseconds, on the clock of rs_steady_now. */
typedef struct RsDeriveMetrics
{
	RsDeriveWork work;
	int64 total_time;
	struct
	{
		int64 period;
		int64 time;
	} busy[RS_BUSY_PERIODS];
	int running_pid; /* the process of the run in progress, or 0 */
	TimestampTz running_since;
} RsDeriveMetrics;

/*
 * Begin and end the measurement of a run, while holding its RS_LOCK_RUN.  If work->runs is 0, the
 * run has found nothing to do, and does not count.  "stats" may be NULL.  They raise no error.
 */
extern void rs_derive_stats_begin(RsDeriveStats *stats);
extern void rs_derive_stats_end(RsDeriveStats *stats, const RsDeriveWork *work);

/* Set the metrics to zero.  A run in progress counts from now on. */
extern void rs_derive_stats_clear(RsDeriveStats *stats);

/*
 * Copy the metrics, including the time of a run in progress.  Return the share of the last minute
 * that runs have taken, from 0 to 1.
 */
extern double rs_derive_stats_read(RsDeriveStats *stats, RsDeriveMetrics *metrics);

/* Call rs_load_add for a view and this server.  "stats" may be NULL. */
extern void rs_derive_stats_add_load(RsDeriveStats *stats, rs_load run);

/* Call rs_load_is_crowded for this server.  Without shared memory, return false. */
extern bool rs_derive_stats_is_crowded(int limit);

#endif /* RUSTSTREAM_DERIVE_STATS_H */
