/*-------------------------------------------------------------------------
 *
 * wait_for.c
 *	  ruststream.wait_for: wait until the changes that were committed before have been handled.
 *
 * src/sql/extension/change_wait.sql decides what to wait for.  This loop sleeps without a snapshot
 * until a run has committed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view/api/member.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/pg_type_d.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "storage/lock.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"
#include "utils/xid8.h"

PG_FUNCTION_INFO_V1(rs_sql_wait_for);

/* While it waits, look this often whether the subscription has become broken or paused. */
#define EXPLAIN_USEC USECS_PER_SEC

/* If nothing serves a subscription, wait this long for a session that is between two calls. */
#define UNSERVED_USEC (USECS_PER_SEC / 4)

/* Sessions in drain or work show that by a lock, because there may be no shared memory of ours. */
static LOCKTAG
serving_lock(Oid owner)
{
	return (LOCKTAG){.locktag_field1 = MyDatabaseId,
					 .locktag_field2 = owner,
					 .locktag_type = LOCKTAG_USERLOCK,
					 .locktag_lockmethodid = USER_LOCKMETHOD};
}

void
rs_set_serving(bool is_serving)
{
	LOCKTAG tag = serving_lock(GetAuthenticatedUserId());

	if (is_serving)
		(void) LockAcquire(&tag, ShareLock, true, false);
	else if (rs_lock_held_by_me(&tag, ShareLock)) /* a handler may have released it */
		(void) LockRelease(&tag, ShareLock, true);
}

/* Return true if the subscription asks for no workers, or if a session stands in for them. */
static bool
may_be_served(const char *name)
{
	const RsRow *row = rs_subscription_row(name);
	LOCKTAG tag;
	int sessions;

	if (row == NULL || DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_WORKERS)) == 0)
		return true;
	tag = serving_lock(rs_subscription_owner(row));
	(void) GetLockConflicts(&tag, ExclusiveLock, &sessions);
	return sessions > 0;
}

static void
refuse_without_workers(const char *name)
{
	const char *reason = "The library is not in shared_preload_libraries.";
	const char *remedy = "Add it and restart the server";

	if (rs_preloaded())
	{
		reason = "The setting ruststream.workers is off.";
		remedy = "Turn it on";
	}
	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("no worker can serve subscription \"%s\"", name), errdetail("%s", reason),
			errhint("%s, or use ruststream.drain instead of wait_for.", remedy));
}

/*
 * Make this the subscription that the session waits for, or none if it is 0.  Its runs then skip
 * their cooldowns.  The caller's next commit wakes a worker for it.
 */
static void
await(int32 *current, int32 subscription)
{
	if (*current == subscription)
		return;
	if (*current != 0)
		rs_set_awaited(*current, false);
	*current = subscription;
	if (subscription == 0)
		return;
	rs_set_awaited(subscription, true);
	/* The cause of a failure may have been fixed just before the call. */
	rs_sub_shorten_cooldown(subscription);
	rs_wake_subscription_at_commit(InvalidOid, subscription);
}

/* End the transaction.  The next one sees each new commit. */
static void
restart_transaction(void)
{
	SPI_commit();
	XactIsoLevel = XACT_READ_COMMITTED;
	MemoryContextSwitchTo(CurTransactionContext);
}

/*
 * ruststream.wait_for(subscription, timeout).  Errors: 25001 inside a transaction block, 42704 no
 * such subscription, 42809 it does not follow tables, 55000 it is paused or broken, no worker can
 * serve it, or the timeout has passed.
 */
Datum
rs_sql_wait_for(PG_FUNCTION_ARGS)
{
	MemoryContext lasting = CurrentMemoryContext;
	NullableDatum awaited[2] = {{0}}; /* the ids of the subscriptions, and the horizon */
	TimestampTz explain_at = rs_steady_now() + EXPLAIN_USEC;
	/* A standby waits for the primary's workers. */
	bool lacks_workers = !(rs_preloaded() && rs_workers_enabled) && !RecoveryInProgress();
	TimestampTz refuse_at = rs_steady_now() + UNSERVED_USEC;
	TimestampTz deadline;
	int32 current = 0;
	int links; /* how often the horizon is still to be renewed: see first_awaited() */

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
	restart_transaction();
	awaited[0] = rs_call_own("awaited", 1, (NullableDatum[]){rs_resolve_name(fcinfo->args[0])});
	MemoryContextSwitchTo(lasting);
	awaited[0].value = datumCopy(awaited[0].value, false, -1);
	links = DatumGetInt32(DirectFunctionCall1(array_cardinality, awaited[0].value)) - 1;
	(void) rs_call_as_extension("check_awaited", 2,
								(NullableDatum[]){awaited[0], {ObjectIdGetDatum(GetUserId())}});
	/* Read the horizon after the check, which may have asked for a refresh. */
	restart_transaction();
	awaited[1].value = FullTransactionIdGetDatum(ReadNextFullTransactionId());
	for (;;)
	{
		NullableDatum name;
		bool is_late;

		/* Prepare before looking, so that no commit in between is missed. */
		rs_wait_for_settlement_begin();
		name = rs_call_as_extension("first_awaited", 2, awaited);
		if (name.isnull)
		{
			/* A run may have passed awaited work down a chain, under a newer cause. */
			if (links <= 0)
				break;
			links--;
			awaited[1].value = FullTransactionIdGetDatum(ReadNextFullTransactionId());
			continue;
		}
		is_late = rs_steady_now() >= deadline;
		lacks_workers = lacks_workers && !may_be_served(TextDatumGetCString(name.value));
		if (lacks_workers && !is_late && rs_steady_now() >= refuse_at)
			refuse_without_workers(TextDatumGetCString(name.value));
		if (is_late || rs_steady_now() >= explain_at)
		{
			(void) rs_call_own("explain_wait", 2,
							   (NullableDatum[]){name, {PG_GETARG_DATUM(1), !is_late}});
			explain_at = rs_steady_now() + EXPLAIN_USEC;
		}
		await(&current, rs_subscription_id(TextDatumGetCString(name.value), true));
		restart_transaction();
		rs_wait_for_settlement(deadline);
	}
	await(&current, 0);
	rs_wait_for_settlement_end();
	SPI_finish();
	PG_RETURN_VOID();
}
