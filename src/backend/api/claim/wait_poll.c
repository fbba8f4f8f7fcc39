/*-------------------------------------------------------------------------
 *
 * wait_poll.c
 *	  One look for a due row, for ruststream.wait, and the time of the next look.
 *
 * Twin: src/sql/plain/api/drain/wait.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/claim.h"
#include "backend/api/claim/claim_call.h"
#include "backend/api/claim/claimed.h"
#include "backend/api/claim/wait_poll.h"
#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/shmem/shared.h"
#include "backend/shmem/shmem.h"
#include "backend/subtransaction.h"

#include "miscadmin.h"
#include "utils/snapmgr.h"

/* A waiting worker looks at least this often, because status misses it after a minute. */
#define MAX_SLEEP (20 * USECS_PER_SEC)

#define AFTER_COLLISION INT64CONST(50000) /* microseconds */

/* No wake-up follows the release of a table's lock. */
#define WHILE_LOCKED INT64CONST(100000)

/* Try a claim for one row.  The caller rolls it back. */
static bool
peek(void *arg)
{
	RsClaim *claim = arg;

	*claim = rs_claim_for_caller(claim->engine, 1, /* only_peeks */ true);
	return true;
}

/* Return true if a claim would find a row.  Try a claim only if the index cannot tell. */
static bool
has_due_row(RsEngine *engine, Relation queue, RsRemainingRows *remaining)
{
	RsClaim claim = {.engine = engine};
	RsProbeResult result;
	ErrorData *error;

	/* The worker's claims may run in other sessions, which skip the refused rows. */
	if (rs_has_leases(engine))
		rs_refused_load(engine, NULL);
	result = rs_probe_queue(engine, queue, remaining);
	if (result == RS_PROBE_NONE)
		return false;
	if (result == RS_PROBE_CERTAIN)
	{
		remaining->limited_until = rs_rate_reserve(engine->subscription, 0);
		return remaining->limited_until == 0;
	}
	error = rs_in_subtransaction(peek, &claim);
	/* Only a real claim can record the failure of a row. */
	if (error != NULL && rs_has_leases(engine) && rs_may_be_refused(engine, error))
		return true;
	if (error != NULL)
		ReThrowError(error);
	rs_note_due(&claim.remaining, remaining->next_due);
	*remaining = claim.remaining;
	return claim.count > 0;
}

void
rs_claim_poll(RsAwaited *awaited)
{
	const char *name = awaited->name;
	const RsRow *row = rs_claim_find_subscription(name);
	Oid queue = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE));
	TimestampTz now = rs_steady_now();
	RsRemainingRows remaining = {0};
	RsClaimCall call;
	RsEngine *engine;

	PreventCommandIfReadOnly("ruststream.wait()");
	*awaited = (RsAwaited){.name = name, .next_poll = now + USECS_PER_SEC};
	rs_listen(queue);
	/* Read the row again, because a resume may have committed before we listened. */
	if (DatumGetBool(rs_row_get(row, RS_SUBSCRIPTION_PAUSED)) && rs_claim_is_paused(name))
		return;
	/* A locked table must delay neither the other subscriptions nor the timeout. */
	if (OidIsValid(rs_try_lock_table(queue, RowExclusiveLock)))
	{
		rs_stats_served(DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID)));
		awaited->next_poll = now + WHILE_LOCKED;
		return;
	}
	PushActiveSnapshot(GetTransactionSnapshot());
	engine = rs_claim_begin_call(name, /* settles */ false, &call);
	awaited->is_due = has_due_row(engine, call.queue, &remaining);
	if (!awaited->is_due)
		rs_rest_count(&engine->prune_rest, 0);
	awaited->must_prune = rs_prune_due_at(engine) <= now || rs_refused_needs_review(engine);
	awaited->next_poll = Min(rs_next_poll(engine, &remaining), now + MAX_SLEEP);
	rs_claim_end_call(&call);
	PopActiveSnapshot();
}

TimestampTz
rs_next_poll(RsEngine *engine, const RsRemainingRows *remaining)
{
	TimestampTz next = rs_steady_now() + engine->subscription->poll_interval;
	TimestampTz skipped_until =
		remaining->skipped_until != 0 ? remaining->skipped_until : rs_next_skipped(engine);

	next = Min(next, rs_prune_due_at(engine));
	if (remaining->limited_until != 0)
		return Min(next, remaining->limited_until);
	/*
	 * The claim that had the key's group lock may have left a free permit, and no wake-up follows.
	 */
	if (remaining->was_blocked && engine->subscription->workers_per_key > 1 &&
		rs_has_leases(engine))
		next = Min(next, rs_steady_now() + AFTER_COLLISION);
	if (remaining->next_due != 0)
		next = Min(next, rs_steady_time(remaining->next_due));
	if (skipped_until != 0)
		next = Min(next, skipped_until);
	return next;
}
