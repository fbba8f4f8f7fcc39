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

#include "access/xact.h"
#include "funcapi.h"
#include "miscadmin.h"
#include "utils/array.h"
#include "utils/builtins.h"

PG_FUNCTION_INFO_V1(rs_sql_wait);
PG_FUNCTION_INFO_V1(rs_sql_wait_several);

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

/* Check the call, and return the end of its timeout. */
static TimestampTz
check_call(FunctionCallInfo fcinfo, const char *first_argument)
{
	if (rs_call_is_atomic(fcinfo))
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("ruststream.wait cannot be called inside a transaction block"),
				errdetail("It would hold the transaction open while it waits."),
				errhint("COMMIT first, then CALL it outside a transaction block."));
	if (PG_ARGISNULL(0) || PG_ARGISNULL(1))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null",
					   PG_ARGISNULL(0) ? first_argument : "timeout"));
	return rs_steady_now() +
		   rs_interval_microseconds(PG_GETARG_INTERVAL_P(1), "timeout", 0, RS_MAX_INTERVAL);
}

static bool
look(const char *name, bool raises, TimestampTz *until)
{
	MemoryContext context = CurrentMemoryContext;
	ResourceOwner owner = CurrentResourceOwner;
	volatile bool is_due = true;

	BeginInternalSubTransaction(NULL);
	PG_TRY();
	{
		if (until == NULL)
			rs_claim_prune(name);
		is_due = until != NULL && rs_claim_is_due(name, until);
	}
	PG_CATCH();
	{
		if (raises || geterrcode() == ERRCODE_QUERY_CANCELED)
		{
			ErrorData *error;

			MemoryContextSwitchTo(context);
			error = CopyErrorData();
			FlushErrorState();
			RollbackAndReleaseCurrentSubTransaction();
			ReThrowError(error);
		}
		MemoryContextSwitchTo(context);
		FlushErrorState();
	}
	PG_END_TRY();
	if (is_due)
		RollbackAndReleaseCurrentSubTransaction();
	else
		ReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(context);
	CurrentResourceOwner = owner;
	return is_due;
}

/* Wait for some subscriptions.  Move the due names to the front, and return their number. */
static int
wait_for_rows(Datum *names, int count, TimestampTz deadline, bool raises)
{
	int due = 0;

	SPI_connect_ext(SPI_OPT_NONATOMIC);
	rs_claim_prune_failures();
	for (;;)
	{
		TimestampTz until = deadline;

		/* The caller's transaction has a snapshot, so start a new transaction without one. */
		SPI_commit();
		rs_set_isolation(RS_ISOLATION_READ_COMMITTED);
		rs_wait_for_publisher_begin();
		for (int i = 0; i < count; i++)
		{
			char *name = TextDatumGetCString(names[i]);

			if (look(name, raises, NULL) || look(name, raises, &until))
				names[due++] = names[i];
			pfree(name);
		}
		SPI_commit();
		if (due > 0 || rs_steady_now() >= deadline)
			break;
		rs_wait_for_publisher(until);
	}
	rs_wait_for_publisher_end();
	SPI_finish();
	return due;
}

/*
 * ruststream.wait(subscription text, timeout interval): return when a row may be due, or after the
 * timeout.  Errors: those of claim, and 25001 inside a transaction block.
 */
Datum
rs_sql_wait(PG_FUNCTION_ARGS)
{
	TimestampTz deadline = check_call(fcinfo, "subscription");
	Datum name = PointerGetDatum(PG_GETARG_TEXT_P_COPY(0));

	(void) wait_for_rows(&name, 1, deadline, /* raises */ true);
	PG_RETURN_VOID();
}

/*
 * ruststream.wait(subscriptions text[], timeout interval, INOUT due text[]): return the names for
 * which a claim may find a row or would fail, or no name after the timeout.  Errors: 25001 inside a
 * transaction block, 22004 an argument or a name is NULL.
 */
Datum
rs_sql_wait_several(PG_FUNCTION_ARGS)
{
	TimestampTz deadline = check_call(fcinfo, "subscriptions");
	ArrayType *array = PG_GETARG_ARRAYTYPE_P_COPY(0);
	TupleDesc columns;
	Datum *names;
	Datum due;
	int count;
	bool isnull = false;

	if (array_contains_nulls(array))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not contain nulls", "subscriptions"),
				errhint("Remove them with array_remove."));
	if (get_call_result_type(fcinfo, NULL, &columns) != TYPEFUNC_COMPOSITE)
		elog(ERROR, "return type must be a row type");
	deconstruct_array(array, TEXTOID, -1, false, TYPALIGN_INT, &names, NULL, &count);
	count = wait_for_rows(names, count, deadline, /* raises */ false);
	due = PointerGetDatum(construct_array(names, count, TEXTOID, -1, false, TYPALIGN_INT));
	PG_RETURN_DATUM(HeapTupleGetDatum(heap_form_tuple(BlessTupleDesc(columns), &due, &isnull)));
}
