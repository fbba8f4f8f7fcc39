/*-------------------------------------------------------------------------
 *
 * wait.c
 *	  CALL ruststream.wait(..): let a session sleep until a row may be due.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/claim.h"
#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/shmem/shared.h"

#include "miscadmin.h"
#include "utils/builtins.h"

PG_FUNCTION_INFO_V1(rs_sql_wait);

void
rs_wait_for_publisher_begin(void)
{
	if (rs_shared != NULL)
		ConditionVariablePrepareToSleep(&rs_shared->published);
}

void
rs_wait_for_publisher_end(void)
{
	if (rs_shared != NULL)
		(void) ConditionVariableCancelSleep();
}

void
rs_wait_for_publisher(TimestampTz until)
{
	long timeout = TimestampDifferenceMilliseconds(rs_steady_now(), until) + 1;

	if (rs_shared != NULL)
	{
		(void) ConditionVariableTimedSleep(&rs_shared->published, timeout, rs_wait_event_idle());
		return;
	}
	(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, timeout,
					 rs_wait_event_idle());
	ResetLatch(MyLatch);
	CHECK_FOR_INTERRUPTS();
}

/*
 * ruststream.wait(subscription text, timeout interval): return when a row may be due, or after the
 * timeout.  No transaction is open while it waits.  Errors: those of claim, and 25001 inside a
 * transaction block.
 */
Datum
rs_sql_wait(PG_FUNCTION_ARGS)
{
	TimestampTz deadline;
	char *name;

	if (rs_call_is_atomic(fcinfo))
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("ruststream.wait cannot be called inside a transaction block"),
				errdetail("It would hold the transaction open while it waits."),
				errhint("COMMIT first, then CALL it outside a transaction block."));
	if (PG_ARGISNULL(0) || PG_ARGISNULL(1))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null",
					   PG_ARGISNULL(0) ? "subscription" : "timeout"));
	deadline = rs_steady_now() +
			   rs_interval_microseconds(PG_GETARG_INTERVAL_P(1), "timeout", 0, RS_MAX_INTERVAL);

	SPI_connect_ext(SPI_OPT_NONATOMIC);
	name = text_to_cstring(PG_GETARG_TEXT_PP(0));
	rs_claim_prune_failures();
	for (;;)
	{
		TimestampTz until = deadline;
		bool found;

		/* The caller's transaction has a snapshot, so start a new transaction without one. */
		SPI_commit();
		rs_set_isolation(RS_ISOLATION_READ_COMMITTED);
		/* This needs its own transaction, because the next one may be rolled back. */
		rs_claim_prune(name);
		SPI_commit();
		rs_set_isolation(RS_ISOLATION_READ_COMMITTED);
		rs_wait_for_publisher_begin();
		found = rs_claim_is_due(name, &until);
		if (found)
			SPI_rollback();
		if (found || rs_steady_now() >= deadline)
			break;
		/* Commit, because a rollback would cancel the prepared sleep on the condition variable. */
		SPI_commit();
		rs_wait_for_publisher(until);
	}
	rs_wait_for_publisher_end();
	SPI_finish();
	PG_RETURN_VOID();
}
