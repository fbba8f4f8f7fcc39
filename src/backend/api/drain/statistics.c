/*-------------------------------------------------------------------------
 *
 * statistics.c
 *	  Flush the session's statistics during a long CALL of drain or work.
 *
 * PostgreSQL flushes them only when a statement has returned.  Until then, autovacuum would not
 * see the dead rows that the deliveries leave.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/drain/drain.h"
#include "backend/shmem/shared.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "pgstat.h"

/* Flush the statistics once in this time, as a session with many short statements does. */
#define FLUSH_INTERVAL USECS_PER_SEC

/* DT_NOEND if the running CALL cannot flush. */
static TimestampTz next_flush;

/*
 * A nested CALL cannot flush, because the calling procedure would lose its connection to SPI.  Nor
 * can a CALL that track_functions counts, because a flush would free its counters too early.
 */
void
rs_drain_schedule_flush(FunctionCallInfo fcinfo, bool is_nested)
{
	bool is_tracked = pgstat_track_functions > fcinfo->flinfo->fn_stats;

	next_flush = is_nested || is_tracked ? DT_NOEND : rs_steady_now() + FLUSH_INTERVAL;
}

/*
 * PostgreSQL flushes statistics only between transactions, and SPI_commit immediately begins the
 * next one.  So we must leave SPI for this commit.
 */
void
rs_drain_flush_statistics(void)
{
	if (rs_steady_now() < next_flush)
		return;
	next_flush = rs_steady_now() + FLUSH_INTERVAL;
	/* The cleanup after a cancel needs the connection. */
	HOLD_INTERRUPTS();
	SPI_finish();
	CommitTransactionCommand();
	pgstat_report_stat(true);
	StartTransactionCommand();
	rs_drain_reconnect_spi();
	RESUME_INTERRUPTS();
	/* Outside SPI, a transaction gets the start of the CALL as its time, so it would miss tasks. */
	SPI_commit();
}
