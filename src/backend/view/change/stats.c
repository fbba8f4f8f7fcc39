/*-------------------------------------------------------------------------
 *
 * stats.c
 *	  Add up the work and the time of the runs of a derived table.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/backend.h"
#include "backend/view/change/stats.h"

#include "miscadmin.h"
#include "storage/procarray.h"

#define PERIOD (USECS_PER_MINUTE / RS_BUSY_PERIODS)

static RsViewFigures *
metrics_of(RsViewStats *stats)
{
	StaticAssertDecl(sizeof(RsViewFigures) <= sizeof(stats->data), "RsViewStats is too small");

	return (RsViewFigures *) stats->data;
}

/* Return the beginning of the oldest period that still counts. */
static TimestampTz
window_start(TimestampTz now)
{
	return (now / PERIOD - (RS_BUSY_PERIODS - 1)) * PERIOD;
}

/* Add the time of the run in progress.  A long run is divided among its periods. */
static void
add_running_time(RsViewFigures *figures, TimestampTz now)
{
	TimestampTz from = Max(figures->running_since, window_start(now));

	figures->total_time += Max(now - figures->running_since, 0);
	while (from < now)
	{
		int64 period = from / PERIOD;
		TimestampTz until = Min((period + 1) * PERIOD, now);
		int i = period % RS_BUSY_PERIODS;

		if (figures->busy[i].period != period)
			figures->busy[i].time = 0;
		figures->busy[i].period = period;
		figures->busy[i].time += until - from;
		from = until;
	}
}

void
rs_view_stats_begin(RsViewStats *stats)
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
rs_view_stats_end(RsViewStats *stats, const RsViewWork *work)
{
	TimestampTz now = rs_steady_now();
	RsViewFigures *figures;

	if (stats == NULL)
		return;
	figures = metrics_of(stats);
	SpinLockAcquire(&stats->mutex);
	/* The entry may have gone to another subscription since the run began. */
	if (figures->running_pid == MyProcPid)
	{
		figures->running_pid = 0;
		if (work->runs > 0)
			add_running_time(figures, now);
		figures->work.runs += work->runs;
		figures->work.full_refreshes += work->full_refreshes;
		figures->work.changes += work->changes;
		figures->work.rows_written += work->rows_written;
		if (work->reason != RS_REFRESH_NONE)
			figures->work.reason = work->reason;
	}
	SpinLockRelease(&stats->mutex);
}

void
rs_view_stats_clear(RsViewStats *stats)
{
	RsViewFigures empty = {.running_since = rs_steady_now()};

	SpinLockAcquire(&stats->mutex);
	empty.running_pid = metrics_of(stats)->running_pid;
	*metrics_of(stats) = empty;
	SpinLockRelease(&stats->mutex);
}

double
rs_view_stats_read(RsViewStats *stats, RsViewFigures *figures)
{
	TimestampTz now = rs_steady_now();
	int64 busy = 0;

	SpinLockAcquire(&stats->mutex);
	*figures = *metrics_of(stats);
	SpinLockRelease(&stats->mutex);
	/* A process that was terminated during a run has left its pid. */
	if (BackendPidGetProc(figures->running_pid) != NULL)
		add_running_time(figures, now);
	for (int i = 0; i < RS_BUSY_PERIODS; i++)
	{
		if (figures->busy[i].period * PERIOD >= window_start(now))
			busy += figures->busy[i].time;
	}
	return Min((double) busy / (now - window_start(now)), 1);
}
