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
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view/change/run.h"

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
 */
static void
replace_lane(RsRun *run, RsLane lane, FullTransactionId origin_xid)
{
	RsRunProgress *progress = &run->progress;

	progress->lookup_time = 0;
	if (lane == RS_LANE_BULK && !progress->added_by_range && rs_refresh_has_ranges(run))
	{
		rs_refresh_request(run, rs_older_xid(origin_xid, rs_waiting_clear(run, true)),
						   !progress->added_by_request);
		rs_note_reason(run, RS_REFRESH_SLOW);
		return;
	}
	run->shortcut = RS_SHORTCUT_SLOW;
	(void) rs_fall_back(run, origin_xid, NULL);
}

void
rs_backlog_write(RsRun *run, List *items)
{
	/* Copy it, because an error moves the items to another lane. */
	RsWaitingKey first = *(RsWaitingKey *) linitial(items);
	int64 time_before = run->shortcut_time;
	int64 keys_before = run->result.keys;
	int64 written;

	rs_write_batch(run, items);
	written = run->result.keys - keys_before;
	/* The whole view would meet the same errors as these keys, so only cooldowns limit them. */
	if (written == 0 || first.lane == RS_LANE_SPLIT || first.lane == RS_LANE_FAILED)
		return;
	if (run->has_written_all || !rs_falls_back_after(run, RS_SHORTCUT_SLOW))
		return;
	if (is_lane_too_slow(run, first.lane, written, run->shortcut_time - time_before))
		replace_lane(run, first.lane, first.tries.origin_xid);
}
