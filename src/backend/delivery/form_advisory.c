/*-------------------------------------------------------------------------
 *
 * form_advisory.c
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
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

/* -------------------------------------------------------------------- taking */

/* Take the rows whose keys are locked, if they can still be claimed.  Return their number. */
static int
take_rows(RsEngine *engine, RsDelivery *deliveries, int count)
{
	static const rs_operation take[3] = {RS_OP_TAKE_ROW, RS_OP_TAKE_PAYLOAD};
	int taken = 0;

	RS_FAILPOINT("after_lock");
	rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
	rs_lock_queue(engine);
	for (int i = 0; i < count; i++)
	{
		RsDelivery delivery = deliveries[i];
		RsValues values;
		bool is_taken;

		rs_delivery_values(engine, &delivery, &values);
		is_taken = rs_find(engine, take, false, &values, &delivery) > 0;
		rs_trace_step(engine, RS_STEP_TAKE, is_taken ? "" : "0");
		if (!is_taken)
			continue;
		/* Counting the attempt would have met a twin.  The handler could hide it from the ack. */
		if (engine->subscription->queue.id_may_repeat &&
			engine->table->table.column[RS_ROLE_ATTEMPT] == NULL)
			rs_refuse_twin(engine->plans, delivery.row.id, false);
		deliveries[i] = deliveries[taken];
		deliveries[taken++] = delivery;
	}
	/* If a row was taken, the delivery loop commits. */
	if (taken == 0)
		rs_engine_commit(engine, true);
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

	rs_trace_step(engine, RS_STEP_CLAIM, psprintf("%d", count));
	rs_engine_commit(engine, true);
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

static bool
has_keys(const RsEngine *engine)
{
	return rs_table_series(&engine->subscription->queue.table) != RS_SERIES_NONE;
}

/* Find up to "sought" candidates whose keys are not locked, or one of a free partition key. */
static int
find_free_candidates(RsClaim *claim, RsDelivery *candidates, int sought)
{
	static const rs_operation search[3] = {[2] = RS_OP_FREE_CANDIDATES};
	RsValues values;

	memset(candidates, 0, sizeof(RsDelivery) * sought);
	if (has_keys(claim->engine))
		return rs_find_series_candidate(claim, candidates);
	rs_claim_values(claim->engine, sought, &values);
	return rs_find(claim->engine, search, true, &values, candidates);
}

/*
 * Claim rows.
 *
 * The first search does not exclude locked keys and rows, because that would read all locks of the
 * server.  If none of its rows can be taken, further searches exclude them.  Their candidates can
 * fail, too: another session was faster, a schedule has moved to a later time (schedule.c), or the
 * search does not see the lock.  Only a search without a candidate shows that nothing is due.
 */
static int
claim_rows(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	int most = Min(claim->capacity, RS_MAX_GUARDS);
	/* If the first rows belong to busy partition keys, the following rows may also be busy. */
	int sought = Max(most, has_keys(engine) && most == 1 ? 4 : RS_MAX_CANDIDATES);
	RsDelivery *candidates = palloc0(sizeof(RsDelivery) * sought);
	TimestampTz began = GetCurrentTimestamp();
	int count = rs_find_first(claim, true, candidates, sought);

	for (int searches = 0;; searches++)
	{
		int taken = take_candidates(claim, most, candidates, count);

		if (taken > 0 || count == 0)
			return taken;
		if (searches == RS_MAX_CANDIDATES)
			break;
		rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
		count = find_free_candidates(claim, candidates, sought);
		if (count == 0)
			rs_look_ahead(claim, began);
	}
	claim->outlook.was_blocked = true;
	return 0;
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
