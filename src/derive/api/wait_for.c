/*-------------------------------------------------------------------------
 *
 * wait_for.c
 *	  ruststream.wait_for: wait until the changes that were committed before have been handled.
 *
 * src/derive/sql/change_wait.sql decides what to wait for.  This loop sleeps without a snapshot
 * until a run has committed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/drain/drain.h"
#include "derive/api/member.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/pg_type_d.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"
#include "utils/xid8.h"

/* While it waits, look this often whether the subscription has become broken or paused. */
#define EXPLAIN_USEC USECS_PER_SEC

/* If nothing serves a subscription, wait this long for a session that is between two calls. */
#define UNSERVED_USEC (USECS_PER_SEC / 4)

static void
refuse_without_workers(const char *name)
{
	const char *reason = "ruststream and ruststream_derive are not in shared_preload_libraries.";
	const char *remedy = "Add them and restart the server";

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

void
rs_wait_for_runs(NullableDatum subscription, Interval *timeout)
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

	deadline = rs_steady_now() + rs_interval_microseconds(timeout, "timeout", 0, RS_MAX_INTERVAL);
	if (!rs_has_derive() && subscription.isnull)
		return;
	rs_require_derive();

	SPI_connect_ext(SPI_OPT_NONATOMIC);
	restart_transaction();
	(void) rs_hold_derive(); /* the next call reports if they were dropped */
	awaited[0] = rs_derive_call("awaited", 1, (NullableDatum[]){rs_resolve_name(subscription)});
	MemoryContextSwitchTo(lasting);
	awaited[0].value = datumCopy(awaited[0].value, false, -1);
	links = DatumGetInt32(DirectFunctionCall1(array_cardinality, awaited[0].value)) - 1;
	(void) rs_derive_call_as_extension(
		"check_awaited", 2, (NullableDatum[]){awaited[0], {ObjectIdGetDatum(GetUserId())}});
	/* Read the horizon after the check, which may have asked for a refresh. */
	restart_transaction();
	awaited[1].value = FullTransactionIdGetDatum(ReadNextFullTransactionId());
	for (;;)
	{
		NullableDatum name;
		bool is_late;

		(void) rs_hold_derive();
		/* Prepare before looking, so that no commit in between is missed. */
		rs_wait_for_settlement_begin();
		name = rs_derive_call_as_extension("first_awaited", 2, awaited);
		if (name.isnull)
		{
			/* A run may have passed awaited work down a chain, under a newer origin_xid. */
			if (links <= 0)
				break;
			links--;
			awaited[1].value = FullTransactionIdGetDatum(ReadNextFullTransactionId());
			continue;
		}
		is_late = rs_steady_now() >= deadline;
		lacks_workers = lacks_workers && !rs_may_be_served(TextDatumGetCString(name.value));
		if (lacks_workers && !is_late && rs_steady_now() >= refuse_at)
			refuse_without_workers(TextDatumGetCString(name.value));
		if (is_late || rs_steady_now() >= explain_at)
		{
			(void) rs_derive_call("explain_wait", 2,
								  (NullableDatum[]){name, {IntervalPGetDatum(timeout), !is_late}});
			explain_at = rs_steady_now() + EXPLAIN_USEC;
		}
		await(&current, rs_subscription_id(TextDatumGetCString(name.value), true));
		restart_transaction();
		rs_wait_for_settlement(deadline);
	}
	await(&current, 0);
	rs_wait_for_settlement_end();
	SPI_finish();
}
