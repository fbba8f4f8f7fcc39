/*-------------------------------------------------------------------------
 *
 * expired.c
 *	  Record the attempts whose leases have expired.
 *
 * A worker that has crashed reports nothing.  So the claim that replaces or revokes its lease
 * records the failure, in the same transaction.  A rollback brings the lease back for the next
 * claim, so the counters in shared memory change only at the commit.
 *
 * Twin: src/sql/plain/delivery/settle/settle.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/search/search.h"
#include "backend/shmem/shmem.h"

#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "utils/builtins.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"

/* A lost attempt that this transaction has recorded. */
typedef struct Expired
{
	int32 subscription_id;
	rs_health_event event;
	SubTransactionId recorded_by;
} Expired;

/* Both the list and its members are in TopTransactionContext. */
static List *uncounted = NIL;

/* Count the lost attempts after a commit.  An error here would restart the server. */
static void
end_transaction(XactEvent event, void *arg)
{
	ListCell *cell;

	if (event == XACT_EVENT_ABORT || event == XACT_EVENT_PREPARE)
		uncounted = NIL;
	if (event != XACT_EVENT_COMMIT)
		return;
	foreach (cell, uncounted)
	{
		const Expired *expired = lfirst(cell);

		rs_stats_count_for(expired->subscription_id);
		rs_stats_count(RS_COUNT_FAILED);
		rs_stats_score(expired->subscription_id, expired->event, /* is_schedule */ false);
	}
	uncounted = NIL;
}

/* Forget the records of an aborted subtransaction, and of its children, which have higher ids. */
static void
end_subtransaction(SubXactEvent event, SubTransactionId ended, SubTransactionId parent, void *arg)
{
	if (event != SUBXACT_EVENT_ABORT_SUB)
		return;
	while (uncounted != NIL && ((Expired *) llast(uncounted))->recorded_by >= ended)
		uncounted = list_delete_last(uncounted);
}

static void
count_at_commit(const RsSubscription *subscription, int64 attempt)
{
	static bool registered = false;
	MemoryContext save = MemoryContextSwitchTo(TopTransactionContext);
	Expired *expired = palloc(sizeof(Expired));

	if (!registered)
	{
		RegisterXactCallback(end_transaction, NULL);
		RegisterSubXactCallback(end_subtransaction, NULL);
		registered = true;
	}
	expired->subscription_id = subscription->id;
	expired->event = rs_health_event_of_expiry(attempt, subscription->policy.max_attempts);
	expired->recorded_by = GetCurrentSubTransactionId();
	uncounted = lappend(uncounted, expired);
	MemoryContextSwitchTo(save);
}

/* Return true if a worker had the row's old lease.  ruststream.release leaves one to no worker. */
static bool
was_running(const RsQueue *queue, const RsClaimedRow *row)
{
	NullableDatum arguments[] = {{0}, {TimestampTzGetDatum(row->old_lease)}};
	bool is_released;

	/* A worker's claim would have counted an attempt. */
	if (queue->attnum[RS_ROLE_ATTEMPT] != 0 && row->attempt == 1)
		return false;
	if (row->headers_isnull)
		return true;
	arguments[0].value =
		CStringGetTextDatum(rs_datum_text(row->headers, queue->type[RS_ROLE_HEADERS]));
	PushActiveSnapshot(GetTransactionSnapshot());
	is_released = !rs_call_own("release_reason", 2, arguments).isnull;
	PopActiveSnapshot();
	return !is_released;
}

void
rs_record_expired(RsEngine *engine, RsClaimedRow *row)
{
	static const ErrorData error = {
		.sqlerrcode = RS_ERRCODE_LEASE_LOST,
		.message = "the lease expired before the task was settled",
		.hint = "Check whether its worker has crashed, or needs a longer lease.",
	};
	RsDelivery lost;

	if (row->old_lease == DT_NOBEGIN || !was_running(&engine->subscription->queue, row))
		return;
	lost = (RsDelivery){.engine = engine, .row = *row};
	lost.row.attempt = Max(row->attempt - 1, 1);
	/* If we know what has happened to the worker, give_up.c accounts for that. */
	if (rs_crashes_has_loss(engine->subscription_id, row->id_text, lost.row.attempt))
		return;
	row->has_expired = true;
	rs_failure_record(engine->subscription, &lost, &error);
	engine->has_recorded_failures = true;
	count_at_commit(engine->subscription, lost.row.attempt);
}

List *
rs_revoke_expired(RsEngine *engine, const RsValues *values)
{
	int count = (int) rs_query(engine->plans, RS_OP_REVOKE, values);
	List *revoked = NIL;
	ListCell *cell;

	/* Read all rows first, because a record replaces SPI_tuptable. */
	for (int i = 0; i < count; i++)
	{
		RsClaimedRow *row = palloc0(sizeof(RsClaimedRow));

		rs_read_row(engine, i, row);
		revoked = lappend(revoked, row);
	}
	SPI_freetuptable(SPI_tuptable);
	foreach (cell, revoked)
		rs_record_expired(engine, lfirst(cell));
	return revoked;
}

void
rs_show_revoked_lease(RsEngine *engine, const List *revoked, RsClaimedRow *row)
{
	MemoryContext save;
	ListCell *cell;

	save = MemoryContextSwitchTo(engine->claim_context);
	foreach (cell, revoked)
	{
		const RsClaimedRow *old = lfirst(cell);

		if (strcmp(old->id_text, row->id_text) != 0)
			continue;
		row->has_expired = old->has_expired;
		if (engine->subscription->handler.input != RS_INPUT_PAYLOAD)
			row->input = rs_replace_column(row->input,
										   engine->subscription->queue.attnum[RS_ROLE_LOCKED_UNTIL],
										   TIMESTAMPTZOID, TimestampTzGetDatum(old->old_lease));
	}
	MemoryContextSwitchTo(save);
}
