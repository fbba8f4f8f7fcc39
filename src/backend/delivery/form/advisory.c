/*-------------------------------------------------------------------------
 *
 * advisory.c
 *	  The advisory lock form: a lock of the session keeps other claims away.
 *
 *		BEGIN, CLAIM, COMMIT; LOCK; BEGIN, TAKE, COMMIT; BEGIN(level), HANDLER
 *		  ack:              SETTLE, COMMIT; UNLOCK
 *		  anything else:    ROLLBACK; BEGIN, SETTLE, COMMIT; UNLOCK
 *
 * CLAIM only finds candidates: rows that are due, with their keys.  The session
 * locks a key before it takes the row, and releases it after the settlement is
 * committed.  So rows with the same key are processed one at a time, even across tables, and each
 * holder of the key sees the previous holder's commits.  That holder may have settled the
 * candidate, so TAKE checks that the row can still be claimed.  TAKE also counts the attempt.
 *
 * If the session ends, its keys are free, and its rows are due immediately.  A handler
 * that releases its own key has lost the row, so we check the key before each COMMIT.
 *
 * Twin: src/sql/plain/delivery/base/keys.sql
 * Twin: src/sql/plain/delivery/deliver.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/form/form.h"
#include "backend/subtransaction.h"

/* -------------------------------------------------------------------- taking */

/* Begin a further transaction of a claim.  A migration may have changed the queue meanwhile. */
static void
begin(RsEngine *engine)
{
	rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
	rs_lock_queue(engine);
}

/* Count the attempt of a candidate if it is still due, and ask for a rollback. */
static bool
try_count_attempt(void *arg)
{
	RsDelivery *candidate = arg;
	RsEngine *engine = candidate->engine;
	RsValues values;

	rs_claim_values(engine, 1, &values);
	rs_value_set(&values, RS_PARAM_ID, candidate->row.id);
	if (rs_execute(engine->plans, RS_OP_LOCK_DUE, &values) > 0 &&
		rs_execute(engine->plans, RS_OP_COUNT_ATTEMPT, &values) == 0)
		rs_report_ignored();
	return false;
}

/*
 * Fail the claim if a trigger has kept TAKE from a candidate.  After the other candidates had run,
 * no good row would show that this one is at fault (refusal.c).
 */
static void
check_not_ignored(RsDelivery *candidate)
{
	RsEngine *engine = candidate->engine;
	ErrorData *error = NULL;

	if (engine->claims.refused.may_be_ignored &&
		engine->table->table.column[RS_ROLE_ATTEMPT] != NULL)
		error = rs_in_subtransaction(try_count_attempt, candidate);
	engine->claims.refused.may_be_ignored = false;
	if (error != NULL)
		ReThrowError(error);
}

/* Take the rows whose keys are locked, if they can still be claimed.  Return their number. */
static int
take_rows(RsEngine *engine, RsDelivery *deliveries, int count)
{
	int taken = 0;

	RS_FAILPOINT("after_lock");
	begin(engine);
	for (int i = 0; i < count; i++)
	{
		RsDelivery delivery = deliveries[i];
		RsValues values;
		bool is_taken;

		rs_delivery_values(engine, &delivery, &values);
		is_taken =
			rs_query_claim(engine, RS_OP_TAKE_ROW, RS_OP_TAKE_PAYLOAD, &values, &delivery) > 0;
		rs_trace_step(engine, RS_STEP_TAKE, is_taken ? "" : "0");
		if (!is_taken)
		{
			check_not_ignored(&delivery);
			continue;
		}
		/*
		 * Without an attempt column, TAKE updates no row, so it does not notice a duplicate id.
		 * Check now, because the handler could hide the duplicate from the ack.
		 */
		if (engine->subscription->queue.id_may_repeat &&
			engine->table->table.column[RS_ROLE_ATTEMPT] == NULL)
			rs_refuse_duplicate_id(engine->plans, delivery.row.id, /* before_own_writes */ false);
		deliveries[i] = deliveries[taken];
		deliveries[taken++] = delivery;
	}
	/* If a row was taken, the delivery loop commits. */
	if (taken == 0)
		rs_engine_commit(engine, /* is_claim */ true);
	for (int i = taken; i < count; i++)
		rs_unlock_key(engine, &deliveries[i]);
	return taken;
}

/*
 * Commit the search for candidates.  Then lock the keys of up to "limit" candidates, and take their
 * rows.  If no row is taken, repeat with the remaining candidates.
 */
static int
take_candidates(RsClaim *claim, int limit, const RsDelivery *candidates, int count)
{
	RsEngine *engine = claim->engine;
	RsDelivery *deliveries = claim->deliveries;
	int next = 0;
	int taken = 0;

	Assert(limit > 0 && limit <= claim->capacity);

	rs_trace_step(engine, RS_STEP_CLAIM, psprintf("%d", count));
	rs_engine_commit(engine, /* is_claim */ true);
	while (taken == 0 && next < count)
	{
		int locked = 0;

		for (; next < count && locked < limit; next++)
		{
			const RsDelivery *candidate = &candidates[next];

			/* Of two rows with one key, take only the earlier one. */
			if (rs_is_repeated(candidates, next) || !rs_lock_key(engine, candidate))
				continue;
			deliveries[locked] = *candidate;
			deliveries[locked++].engine = engine;
		}
		if (locked > 0)
			taken = take_rows(engine, deliveries, locked);
	}
	return taken;
}

/* ------------------------------------------------------------------ the form */

/*
 * Take the first row of a partition key.  If that fails, begin a transaction for the next key.
 * Return true to end the search, also if it has tried enough keys.
 */
static bool
take_head(RsClaim *claim, const RsDelivery *candidate)
{
	if (take_candidates(claim, 1, candidate, 1) > 0)
		return true;
	begin(claim->engine);
	return --claim->heads_left == 0;
}

/* Take a row of any partition key, but give up after "heads" of them have failed. */
static int
take_of_other_key(RsClaim *claim, int heads, TimestampTz began)
{
	claim->heads_left = heads;
	begin(claim->engine);
	if (rs_take_ordering_group_candidate(claim, take_head) && claim->heads_left > 0)
		return 1;
	rs_find_next_due(claim, began);
	/* Without candidates, this only traces and commits the search. */
	return take_candidates(claim, 1, NULL, 0);
}

/*
 * Take up to "limit" rows whose keys are not locked.  The candidates of such a search can fail,
 * too: another session was faster, a schedule has moved to a later time (schedule.c), or they are
 * not the heads of their partition keys.  Return -1 if that has happened in all of the tries.
 */
static int
take_free_rows(RsClaim *claim, int limit, int tries, TimestampTz began)
{
	RsEngine *engine = claim->engine;
	int sought = Max(limit, RS_MAX_CANDIDATES);

	for (int i = 0; i < tries; i++)
	{
		RsDelivery *candidates = palloc0(sizeof(RsDelivery) * sought);
		int count;
		int taken;

		begin(engine);
		count = rs_find_free(claim, i < tries - 1, sought, candidates);
		if (count == 0)
			rs_find_next_due(claim, began);
		taken = take_candidates(claim, limit, candidates, count);
		if (taken > 0)
			rs_note_free_row(engine, &claim->deliveries->row);
		if (taken > 0 || count == 0)
			return taken;
	}
	claim->remaining.was_blocked = true;
	return -1;
}

/*
 * Take a row of a queue with partition keys, whose first rows are busy.
 *
 * The group scan (ordering_group.c) passes a busy partition key in one step, however many rows it
 * has. But it needs several transactions for each head whose lock key is held, and any number of
 * partition keys can share one.  So it soon yields to the search for free rows, and goes on only if
 * that fails.
 */
static int
take_beside_busy_keys(RsClaim *claim, bool begins_with_key, int limit, TimestampTz began)
{
	TimestampTz searched_at;
	int taken;

	if (begins_with_key)
	{
		taken = take_of_other_key(claim, RS_MAX_CANDIDATES, began);
		/* If tries are left, the group scan has seen all keys. */
		if (taken > 0 || claim->heads_left > 0)
			return taken;
	}
	searched_at = rs_steady_now();
	taken = take_free_rows(claim, limit, /* tries */ 2, began);
	if (taken >= 0)
		return taken;
	taken = take_of_other_key(claim, INT_MAX, began);
	if (taken == 0)
		rs_note_full_search(claim->engine, searched_at, /* found_nothing */ true);
	return taken;
}

/*
 * Claim rows.
 *
 * The first search does not exclude locked keys and rows, because that would read all locks of the
 * server.  If none of its rows can be taken, further searches pass over them.
 */
static int
claim_rows(RsClaim *claim)
{
	const RsQueue *queue = &claim->engine->subscription->queue;
	bool has_keys = rs_table_ordering(&queue->table) != RS_ORDERING_NONE;
	int most = Min(claim->capacity, RS_MAX_LOCK_SETS);
	/* If the first rows belong to busy partition keys, the following rows may also be busy. */
	int sought = Max(most, has_keys && most == 1 ? 4 : RS_MAX_CANDIDATES);
	RsDelivery *candidates = palloc0(sizeof(RsDelivery) * sought);
	TimestampTz began = GetCurrentTimestamp();
	int count = rs_find_first(claim, /* candidates */ true, candidates, sought);
	int taken = take_candidates(claim, most, candidates, count);

	if (count == 0 || taken > 0)
		return taken;
	/* The end of a lock wakes nobody, and a schedule is polled only once a minute. */
	claim->remaining.was_blocked |= queue->schedule != 0;
	if (has_keys)
		return take_beside_busy_keys(claim, candidates->row.has_ordering_group, most, began);
	taken = take_free_rows(claim, most, RS_MAX_CANDIDATES, began);
	return Max(taken, 0);
}

static void
keep(RsClaim *claim)
{
	rs_committed_keep(claim);
	RS_FAILPOINT("after_take");
}

const RsForm rs_advisory_lock_form = {
	.prepare = rs_committed_prepare,
	.claim = claim_rows,
	.keep = keep,
	.begin_call = rs_committed_begin_call,
	.settle = rs_committed_settle,
	.finish = rs_committed_finish,
	.locks_rows = false,
	.counted_attempts = 1,
};
