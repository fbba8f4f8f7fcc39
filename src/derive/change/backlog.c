/*-------------------------------------------------------------------------
 *
 * backlog.c
 *	  Replace the waiting keys by a refresh if their batches prove too slow.
 *
 * limit.c bounds one run, and this file all batches of a change.  The run that has found the keys
 * cannot know their cost: each batch may compute the same large partition of a window again.  So
 * the batches measure the CPU time of their lookups, and core/strategy.c judges it.  Writes do not
 * count, because a refresh would have to do them too.
 *
 * While a key fails, so does a refresh.  A very large batch then takes its place.  If that has the
 * failing key, its halves are judged in the same way, so the cost is logarithmic in its size.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"

/* Note the microseconds for the lookup of this many keys, and judge the rest of their lane. */
static bool
is_lane_too_slow(RsRun *run, RsLane lane, int64 keys, int64 lookup_time)
{
	RsRunProgress *progress = &run->progress;
	rs_backlog backlog = {.key_time = (double) lookup_time / keys,
						  .lookup_time = progress->lookup_time + lookup_time,
						  .whole_time = rs_time_of_fallback(run)};

	progress->lookup_time = backlog.lookup_time;
	progress->is_changed = true;
	/* In the live lane, count what one change can leave.  Many small changes may cost more. */
	if (lane == RS_LANE_LIVE)
		backlog.keys = rs_waiting_count(run, lane, RS_LIVE_KEYS);
	else if (lane == RS_LANE_SPLIT)
		backlog.keys = rs_waiting_count(run, lane, run->compiled->methods->largest_batch);
	else
		backlog.keys = progress->added - progress->handled - run->handled;
	return rs_backlog_is_too_slow(&backlog);
}

/*
 * Handle all keys instead of those that wait in a lane.  Prefer a refresh in ranges, because new
 * changes can pass it.  But the fallback keeps the waiting keys if it fails, so it is used:
 *
 * - for the live lane, because small changes must not wait for a refresh and its cooldown;
 * - for the keys of a failed range, which each refresh would add again, without end;
 * - in place of a single range, whose failure would add all keys of the view.
 *
 * Return false if the keys still wait.
 */
static bool
replace_lane(RsRun *run, RsLane lane, FullTransactionId origin_xid)
{
	RsRunProgress *progress = &run->progress;

	/* The whole view would meet the same error as the batch that was split. */
	if (lane == RS_LANE_SPLIT || !rs_falls_back_after(run, RS_SHORTCUT_SLOW))
		return false;
	progress->lookup_time = 0;
	if (lane == RS_LANE_BULK && !progress->added_by_range && rs_refresh_has_ranges(run))
	{
		rs_refresh_request(run, rs_older_xid(origin_xid, rs_waiting_clear(run, true)),
						   !progress->added_by_request);
		rs_note_reason(run, RS_REFRESH_SLOW);
		return true;
	}
	run->shortcut = RS_SHORTCUT_SLOW;
	return rs_fall_back(run, origin_xid, NULL) == NULL;
}

/*
 * Write as many keys of a lane as a batch can have, because a lookup of many keys need enter the
 * view only once.  "key_time" is the microseconds that a key has just taken.
 *
 * The pace cannot find this size: a lookup of a few keys enters the view once for each, so they
 * seem to share no cost.  Nor could it keep the size for a later run, as any slow write lowers it.
 */
static void
write_large_batch(RsRun *run, RsLane lane, double key_time)
{
	int64 timeout = run->compiled->subscription->timeout;
	int limit = RS_LIMITED(run->compiled->methods->largest_batch);
	List *items;

	/* The keys may really share nothing. */
	if (timeout > 0)
		limit = Min(limit, timeout / 2.0 / Max(key_time, 1));
	items = rs_waiting_pick(run, lane, limit);
	if (items == NIL)
		return;
	/* Show this run's writes, but no later commit, which the partial aggregates would lack. */
	rs_scope_advance(&run->scope);
	run->due_keys += list_length(items);
	rs_write_batch(run, items);
}

void
rs_backlog_write(RsRun *run, List *items)
{
	/* Copy it, because an error moves the items to another lane. */
	RsWaitingKey first = *(RsWaitingKey *) linitial(items);
	TimestampTz began = rs_steady_now();
	int64 time_before = run->lookup_time;
	int64 keys_before = run->result.keys;
	int64 written;
	double key_time;

	rs_write_batch(run, items);
	written = run->result.keys - keys_before;
	if (!OidIsValid(run->compiled->target) || written == 0 || run->has_written_all)
		return;
	/* Failed keys are tried alone, so only cooldowns limit them. */
	if (first.lane == RS_LANE_FAILED)
		return;
	key_time = (double) (rs_steady_now() - began) / written;
	if (!is_lane_too_slow(run, first.lane, written, run->lookup_time - time_before))
		return;
	if (!replace_lane(run, first.lane, first.tries.origin_xid))
		write_large_batch(run, first.lane, key_time);
}
