/*-------------------------------------------------------------------------
 *
 * supervise.c
 *	  The supervisor's work for the views.
 *
 * It collapses large backlogs of the log, whose writers wake it now and then (change/log.c).  It
 * also creates and drops the triggers that a commit has left pending, each as the owner of its
 * table (change/reconcile.c).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/change/change.h"
#include "derive/derive.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "tcop/tcopprot.h"

/* Timeouts work by the signal for a cancel, which the supervisor otherwise ignores. */
static void
allow_timeouts(void)
{
	pqsignal(SIGINT, StatementCancelHandler);
}

static void
ignore_timeouts(void)
{
	pqsignal(SIGINT, PG_SIG_IGN);
	QueryCancelPending = false;
}

/* Bound the log of the targets that have no runs. */
static void
collapse_backlogs(void)
{
	SetCurrentStatementStartTimestamp();
	pgstat_report_activity(STATE_RUNNING, "collapsing ruststream_internal.change");
	StartTransactionCommand();
	if (rs_hold_derive() && rs_has_derived_rows())
	{
		allow_timeouts();
		(void) rs_derive_call_as_extension("collapse_backlogs", 0, NULL);
		ignore_timeouts();
	}
	CommitTransactionCommand();
}

/* Try the next pending table.  The end of its writers sets no latch, so return when to go on. */
static int
reconcile_next_table(void)
{
	int msec;

	SetCurrentStatementStartTimestamp();
	pgstat_report_activity(STATE_RUNNING, "reconciling ruststream_internal.pending");
	StartTransactionCommand();
	/* The table must not stay locked while the commit waits for a standby. */
	(void) set_config_option("synchronous_commit", "local", PGC_SUSET, PGC_S_SESSION,
							 GUC_ACTION_LOCAL, true, 0, false);
	allow_timeouts();
	msec = rs_reconcile_step();
	ignore_timeouts();
	CommitTransactionCommand();
	return msec;
}

int
rs_supervise_derive(bool is_woken)
{
	if (is_woken)
		collapse_backlogs();
	return reconcile_next_table();
}
