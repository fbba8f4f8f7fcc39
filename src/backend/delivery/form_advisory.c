/*-------------------------------------------------------------------------
 *
 * form_advisory.c
 *	  The claim and the keys of the advisory lock form.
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

/* ---------------------------------------------------------------------- keys */

/* Lock the key of a row, and the guard of its partition key, without waiting. */
static bool
lock_key(const RsEngine *engine, const RsDelivery *delivery)
{
	bool locked = rs_guard_try(&delivery->guard, true);

	rs_trace_step(engine, RS_STEP_LOCK, locked ? "" : "0");
	return locked;
}

bool
rs_lock_key_again(const RsEngine *engine, const RsDelivery *delivery)
{
	if (delivery->guard.count == 0)
		return false;
	rs_guard_release(&delivery->guard, true);
	return lock_key(engine, delivery);
}

void
rs_unlock_key(const RsEngine *engine, RsDelivery *delivery)
{
	if (delivery->guard.count == 0)
		return;
	rs_trace_step(engine, RS_STEP_UNLOCK, "");
	rs_guard_release(&delivery->guard, true);
	delivery->guard.count = 0;
}

/* -------------------------------------------------------------------- taking */

/* Take the rows whose keys are locked, if they can still be claimed.  Return their number. */
static int
take_rows(RsEngine *engine, RsWork *rows, int count)
{
	static const rs_operation take[3] = {RS_OP_TAKE_ROW, RS_OP_TAKE_PAYLOAD};
	int taken = 0;

	RS_FAILPOINT("after_lock");
	rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
	rs_lock_queue(engine);
	for (int i = 0; i < count; i++)
	{
		RsWork row = rows[i];
		RsValues values;
		bool is_taken;

		rs_delivery_values(engine, &row.delivery, &values);
		is_taken = rs_find(engine, take, false, &values, &row) > 0;
		rs_trace_step(engine, RS_STEP_TAKE, is_taken ? "" : "0");
		if (!is_taken)
			continue;
		rows[i] = rows[taken];
		rows[taken++] = row;
	}
	/* If a row was taken, the delivery loop commits. */
	if (taken == 0)
		rs_engine_commit(engine, true);
	for (int i = taken; i < count; i++)
		rs_unlock_key(engine, &rows[i].delivery);
	return taken;
}

/*
 * Commit the search for candidates.  Then lock the keys of up to "limit" candidates, and take their
 * rows.  If no row is taken, repeat with the remaining candidates.
 */
static int
take_candidates(RsEngine *engine, RsWork *rows, int limit, const RsWork *candidates, int count)
{
	int next = 0;
	int taken = 0;

	rs_trace_step(engine, RS_STEP_CLAIM, psprintf("%d", count));
	rs_engine_commit(engine, true);
	while (taken == 0 && next < count)
	{
		int locked = 0;

		for (; next < count && locked < limit; next++)
		{
			const RsDelivery *candidate = &candidates[next].delivery;

			/* Of two rows with one key, take only the earlier one. */
			if (rs_is_repeated(candidates, next))
				continue;
			if (lock_key(engine, candidate))
				rows[locked++].delivery = *candidate;
			else
				engine->was_blocked |= candidate->has_series;
		}
		if (locked > 0)
			taken = take_rows(engine, rows, locked);
	}
	return taken;
}

/* ------------------------------------------------------------------ the form */

/*
 * Take a row of another partition key, because the first due rows could not be taken.  Try only a
 * few times, because a partition key's guard may be free while its first row's lock_key is held.
 */
static int
take_of_other_key(RsEngine *engine, RsWork *rows, TimestampTz began)
{
	for (int i = 0; i < RS_MAX_CANDIDATES; i++)
	{
		RsWork candidate = {0};
		bool found;
		int taken;

		rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
		found = rs_find_series_candidate(engine, &candidate);
		if (!found)
			rs_look_ahead(engine, began);
		taken = take_candidates(engine, rows, 1, &candidate, found);
		if (taken > 0 || !found)
			return taken;
	}
	engine->was_blocked = true;
	return 0;
}

/*
 * Claim rows.
 *
 * The first search does not exclude locked keys and rows, because that would read all locks of the
 * server.  If none of its rows can be taken, a second search excludes them.
 */
static int
claim(RsEngine *engine, RsWork *rows, int limit)
{
	static const rs_operation free_candidates[3] = {[2] = RS_OP_FREE_CANDIDATES};
	bool has_keys = rs_table_series(&engine->subscription->queue.table) != RS_SERIES_NONE;
	int most = Min(limit, RS_MAX_GUARDS);
	/* If the first rows belong to busy partition keys, the following rows may also be busy. */
	int sought = Max(most, has_keys && most == 1 ? 4 : RS_MAX_CANDIDATES);
	RsWork *candidates = palloc0(sizeof(RsWork) * sought);
	TimestampTz began = GetCurrentTimestamp();
	int count = rs_find_first(engine, true, candidates, sought);
	int taken = take_candidates(engine, rows, most, candidates, count);
	RsValues values;

	if (count == 0 || taken > 0)
		return taken;
	if (has_keys)
		return take_of_other_key(engine, rows, began);

	rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
	rs_claim_values(engine, sought, &values);
	count = rs_find(engine, free_candidates, true, &values, candidates);
	if (count == 0)
		rs_look_ahead(engine, DatumGetTimestampTz(values.value[RS_PARAM_NOW]));
	return take_candidates(engine, rows, most, candidates, count);
}

const RsForm rs_advisory_lock_form = {.claim = claim};
