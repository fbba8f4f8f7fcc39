/*-------------------------------------------------------------------------
 *
 * wait_for.c
 *	  ruststream.wait_for: wait until the changes that were committed before have been handled.
 *
 * src/sql/shared/change_wait.sql decides what to wait for.  This loop sleeps without a snapshot
 * until a run has committed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/change/change.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "executor/spi.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"
#include "utils/xid8.h"

PG_FUNCTION_INFO_V1(rs_sql_wait_for);

/* While it waits, look this often whether the subscription has become broken or paused. */
#define EXPLAIN_USEC USECS_PER_SEC

/* End the transaction.  The next one sees each new commit. */
static void
begin_anew(void)
{
	SPI_commit();
	XactIsoLevel = XACT_READ_COMMITTED;
	MemoryContextSwitchTo(CurTransactionContext);
}

static NullableDatum
call_as_extension(const char *name, int count, const NullableDatum *arguments)
{
	RsIdentity caller;
	NullableDatum result;

	rs_become(rs_objects(false)->owner, &caller);
	result = rs_call_own(name, count, arguments);
	rs_become_again(&caller);
	return result;
}

/*
 * ruststream.wait_for(subscription, timeout).  Errors: 25001 inside a transaction block, 42704 no
 * such subscription, 42809 it does not follow tables, 55000 it is paused or broken, or the timeout
 * has passed.
 */
Datum
rs_sql_wait_for(PG_FUNCTION_ARGS)
{
	MemoryContext lasting = CurrentMemoryContext;
	NullableDatum awaited[2] = {{0}}; /* the ids of the subscriptions, and the horizon */
	TimestampTz explain_at = rs_steady_now() + EXPLAIN_USEC;
	TimestampTz deadline;
	int links; /* the further horizons: see first_awaited() */

	if (rs_call_is_atomic(fcinfo))
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("ruststream.wait_for cannot be called inside a transaction block"),
				errdetail("Changes are handled after their commit."),
				errhint("COMMIT first, or use ruststream.run_pending."));
	if (PG_ARGISNULL(1))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null", "timeout"));
	deadline = rs_steady_now() +
			   rs_interval_microseconds(PG_GETARG_INTERVAL_P(1), "timeout", 0, RS_MAX_INTERVAL);

	SPI_connect_ext(SPI_OPT_NONATOMIC);
	begin_anew();
	awaited[0] = rs_call_own("awaited", 1, fcinfo->args);
	MemoryContextSwitchTo(lasting);
	awaited[0].value = datumCopy(awaited[0].value, false, -1);
	links = DatumGetInt32(DirectFunctionCall1(array_cardinality, awaited[0].value)) - 1;
	(void) call_as_extension("check_awaited", 1, awaited);
	/* Read the horizon after the check, which may have asked for a refresh. */
	begin_anew();
	awaited[1].value = FullTransactionIdGetDatum(ReadNextFullTransactionId());
	for (;;)
	{
		NullableDatum name;
		bool is_late;

		/* Prepare before looking, so that no commit in between is missed. */
		rs_wait_for_settlement_begin();
		name = call_as_extension("first_awaited", 2, awaited);
		if (name.isnull && links-- <= 0)
			break;
		if (name.isnull)
		{
			awaited[1].value = FullTransactionIdGetDatum(ReadNextFullTransactionId());
			continue;
		}
		is_late = rs_steady_now() >= deadline;
		if (is_late || rs_steady_now() >= explain_at)
		{
			(void) rs_call_own("explain_wait", 2,
							   (NullableDatum[]){name, {PG_GETARG_DATUM(1), !is_late}});
			explain_at = rs_steady_now() + EXPLAIN_USEC;
		}
		begin_anew();
		rs_wait_for_settlement(deadline);
	}
	rs_wait_for_settlement_end();
	SPI_finish();
	PG_RETURN_VOID();
}
