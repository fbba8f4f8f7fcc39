/*-------------------------------------------------------------------------
 *
 * stats.c
 *	  Add up the work and the time of the runs of a derived table.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/backend.h"
#include "derive/change/stats.h"

#include "miscadmin.h"
#include "storage/procarray.h"

#define PERIOD (USECS_PER_MINUTE / RS_BUSY_PERIODS)

/* The data in a subscription's RsDeriveStats.  The data of the server is an rs_server_load. */
typedef struct ViewStats
{
	RsDeriveMetrics metrics;
	rs_view_load load; /* guarded by the mutex of the server's RsDeriveStats */
} ViewStats;

static ViewStats *
view_stats_of(RsDeriveStats *stats)
{
	StaticAssertDecl(sizeof(ViewStats) <= sizeof(stats->data), "RsDeriveStats is too small");

	return (ViewStats *) stats->data;
}

static RsDeriveMetrics *
metrics_of(RsDeriveStats *stats)
{
	return &view_stats_of(stats)->metrics;
}

static rs_server_load *
load_of(RsDeriveStats *server)
{
	StaticAssertDecl(sizeof(rs_server_load) <= sizeof(server->data), "RsDeriveStats is too small");

	return (rs_server_load *) server->data;
}

/* Return the beginning of the oldest period that still counts. */
static TimestampTz
window_start(TimestampTz now)
{
	return (now / PERIOD - (RS_BUSY_PERIODS - 1)) * PERIOD;
}

/* Add the time of the run in progress.  A long run is divided among its periods. */
static void
add_running_time(RsDeriveMetrics *metrics, TimestampTz now)
{
	TimestampTz from = Max(metrics->running_since, window_start(now));

	metrics->total_time += Max(now - metrics->running_since, 0);
	while (from < now)
	{
		int64 period = from / PERIOD;
		TimestampTz until = Min((period + 1) * PERIOD, now);
		int i = period % RS_BUSY_PERIODS;

		if (metrics->busy[i].period != period)
			metrics->busy[i].time = 0;
		metrics->busy[i].period = period;
		metrics->busy[i].time += until - from;
		from = until;
	}
}

void
rs_derive_stats_begin(RsDeriveStats *stats)
{
	TimestampTz now = rs_steady_now();

	if (stats == NULL)
		return;
	SpinLockAcquire(&stats->mutex);
	metrics_of(stats)->running_pid = MyProcPid;
	metrics_of(stats)->running_since = now;
	SpinLockRelease(&stats->mutex);
}

void
rs_derive_stats_end(RsDeriveStats *stats, const RsDeriveWork *work)
{
	TimestampTz now = rs_steady_now();
	RsDeriveMetrics *metrics;

	if (stats == NULL)
		return;
	metrics = metrics_of(stats);
	SpinLockAcquire(&stats->mutex);
	/* The entry may have gone to another subscription since the run began. */
	if (metrics->running_pid == MyProcPid)
	{
		metrics->running_pid = 0;
		if (work->runs > 0)
			add_running_time(metrics, now);
		metrics->work.runs += work->runs;
		metrics->work.full_refreshes += work->full_refreshes;
		metrics->work.changes += work->changes;
		metrics->work.rows_written += work->rows_written;
		if (work->reason != RS_REFRESH_NONE)
			metrics->work.reason = work->reason;
	}
	SpinLockRelease(&stats->mutex);
}

void
rs_derive_stats_clear(RsDeriveStats *stats)
{
	RsDeriveMetrics empty = {.running_since = rs_steady_now()};

	SpinLockAcquire(&stats->mutex);
	empty.running_pid = metrics_of(stats)->running_pid;
	*metrics_of(stats) = empty;
	SpinLockRelease(&stats->mutex);
}

double
rs_derive_stats_read(RsDeriveStats *stats, RsDeriveMetrics *metrics)
{
	TimestampTz now = rs_steady_now();
	int64 busy = 0;

	SpinLockAcquire(&stats->mutex);
	*metrics = *metrics_of(stats);
	SpinLockRelease(&stats->mutex);
	/* A process that was terminated during a run has left its pid. */
	if (BackendPidGetProc(metrics->running_pid) != NULL)
		add_running_time(metrics, now);
	for (int i = 0; i < RS_BUSY_PERIODS; i++)
	{
		if (metrics->busy[i].period * PERIOD >= window_start(now))
			busy += metrics->busy[i].time;
	}
	return Min((double) busy / (now - window_start(now)), 1);
}

void
rs_derive_stats_add_load(RsDeriveStats *stats, rs_load run)
{
	RsDeriveStats *server = rs_derive_stats_of_server();

	if (stats == NULL)
		return;
	SpinLockAcquire(&server->mutex);
	rs_load_add(load_of(server), &view_stats_of(stats)->load, run);
	SpinLockRelease(&server->mutex);
}

bool
rs_derive_stats_is_crowded(int limit)
{
	RsDeriveStats *server = rs_derive_stats_of_server();
	TimestampTz now = rs_steady_now();
	bool is_crowded;

	if (server == NULL)
		return false;
	SpinLockAcquire(&server->mutex);
	is_crowded = rs_load_is_crowded(load_of(server), now, limit);
	SpinLockRelease(&server->mutex);
	return is_crowded;
}
