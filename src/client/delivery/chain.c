/*-------------------------------------------------------------------------
 *
 * chain.c
 *	  Chains on MySQL: the request that acks a task also claims the next one.
 *
 * A worker with row locks begins a chain if its last delivery was an ack, and its next claim has
 * found a row.  The chain ends at any other outcome, at a stop, and when periodic work is due.  Its
 * end releases a row that was claimed ahead, which costs no attempt, because the claim has only
 * locked the row.  So the rest of the worker never sees such a row or its transaction.
 *
 * The driver may also send the handler in that request (driver/mysql/join.c).  If it does not
 * commit, the task can start once more without being counted.  To keep that to once per worker, a
 * handler joins only in a task's first attempt, and not again for the same task.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* While pruning is behind, it waits this long for a chain, and then gets as much time itself. */
#define PRUNING_WAITS (250 * RS_MILLISECOND)

/* A test can put off all periodic work, so that its chains do not depend on the machine's speed. */
#ifdef RUSTSTREAM_FAILPOINTS
#define IS_ENDLESS (getenv("RUSTSTREAM_ENDLESS_CHAINS") != NULL)
#else
#define IS_ENDLESS false
#endif

/* Return true if a decoded claim can begin a chain. */
static bool
may_begin(const rs_claim *claim)
{
	const ruststream_worker *worker = claim->worker;
	const rs_plan *plan = &worker->plan;

	if (worker->handle->driver->begin_chain == NULL || !worker->chaining.is_allowed ||
		!worker->chaining.follows_ack)
		return false;
	if (worker->sql == NULL || !claim->one_transaction || claim->is_batch ||
		plan->subscription.schedule != NULL || rs_table_ordering(&plan->table) != RS_ORDERING_NONE)
		return false;
	/* The chain's claim cannot skip rows. */
	if (rs_is_skipping(&worker->skipped) || worker->skipped.yield.kind != RS_NULL)
		return false;
	/* A trace and these failpoints need each step by itself. */
	return worker->handle->trace == NULL && !RS_HAS_FAILPOINT("after_claim") &&
		   !RS_HAS_FAILPOINT("after_handler") && !RS_HAS_FAILPOINT("after_settle") &&
		   !RS_HAS_FAILPOINT("before_commit");
}

/* Return the monotonic time at which a chain that begins now must make way for periodic work. */
static int64_t
end_of_chain(const ruststream_worker *worker)
{
	int64_t pruning = MAX(rs_prune_due(worker), rs_monotonic() + PRUNING_WAITS);

	if (IS_ENDLESS)
		return INT64_MAX;
	return MIN(MIN(worker->next_reload, worker->next_flush), pruning);
}

/* Return true if the row's handler may join the request of its ack. */
static bool
may_join(const rs_row *row)
{
	const rs_chaining *chaining = &row->worker->chaining;
	uint64_t hash = rs_hash_of_attempt(row);

	if (chaining->never_joins || row->attempt > 1)
		return false;
	for (int i = 0; i < RS_MAX_UNDONE_JOINS; i++)
	{
		if (chaining->undone[i] == hash)
			return false;
	}
	return true;
}

/* Learn from a request with a handler that has not committed. */
static void
note_undone_join(const rs_row *row, const rs_chain *chain)
{
	ruststream_worker *worker = row->worker;
	rs_chaining *chaining = &worker->chaining;

	chaining->undone[chaining->next_undone] = rs_hash_of_attempt(row);
	chaining->next_undone = (chaining->next_undone + 1) % RS_MAX_UNDONE_JOINS;
	if (!chain->is_unjoinable || rs_watch_is_cancelled(&worker->watch))
		return;
	chaining->never_joins = true;
	rs_notice(&worker->handle->notices,
			  "subscription \"%s\": row %s was rolled back and starts again, because the server "
			  "could not ack it in the handler's request. The handler may have set an outcome, "
			  "changed its session, hidden the queue by a temporary table or finished its own row. "
			  "This worker now takes two round trips per task.",
			  worker->name, row->delivery.id);
}

/* Deliver the claim's row, and note whether it was acked. */
static rs_progress
deliver_row(rs_claim *claim, rs_delivery_function deliver)
{
	const rs_row *row = claim->rows;
	rs_progress progress = deliver(claim);

	claim->worker->chaining.follows_ack = progress == RS_PROGRESS_DELIVERED &&
										  row->settlement.outcome == RS_OUTCOME_ACK &&
										  !rs_has_failed(row);
	return progress;
}

/* Replace the claim's row by the one that the last request has claimed.  Return true to go on. */
static bool
take_next(rs_claim *claim, rs_chain *chain)
{
	ruststream_worker *worker = claim->worker;
	rs_arena used = worker->arena;

	if (!chain->is_committed || chain->next.count == 0)
		return false;
	/* A slow handler may have outlasted the settings, and a user may have paused them meanwhile. */
	if (atomic_load(&worker->stops) || rs_watch_is_cancelled(&worker->watch) ||
		rs_monotonic() >= chain->until)
		return false;
	worker->arena = *chain->next.arena;
	*chain->next.arena = used;
	rs_arena_reset(chain->next.arena);
	*claim = (rs_claim){.worker = worker, .one_transaction = true, .purpose = RS_FOR_DELIVERY};
	if (!rs_create_rows(claim, &chain->next))
		return false;
	worker->claimed_at = rs_monotonic();
	rs_decode(claim);
	return claim->given_count == 1;
}

/* Deliver a decoded claim with the given function, and if a chain is possible, further rows. */
rs_progress
rs_deliver_chain(rs_claim *claim, rs_delivery_function deliver)
{
	ruststream_worker *worker = claim->worker;
	ruststream *handle = worker->handle;
	rs_arena arena = {0};
	rs_progress progress;
	rs_binding with;
	rs_chain chain;
	int64_t until;

	if (!may_begin(claim) || !handle->driver->begin_chain(handle->session, &worker->plan))
		return deliver_row(claim, deliver);
	until = end_of_chain(worker);
	handle->session->chain = &chain;
	do
	{
		with = rs_binding_of_row(claim->rows);
		chain = (rs_chain){.with = &with,
						   .until = until,
						   .may_join = may_join(claim->rows),
						   .next = {.arena = &arena}};
		progress = deliver_row(claim, deliver);
		if (chain.is_unjoinable || (chain.is_joined && !chain.is_committed))
			note_undone_join(claim->rows, &chain);
	} while (take_next(claim, &chain));
	rs_arena_free(&arena);

	/* A recovery may have replaced the session. */
	if (handle->session != NULL && handle->session->chain != NULL)
	{
		handle->driver->end_chain(handle->session);
		handle->session->chain = NULL;
	}
	return progress;
}
