/*-------------------------------------------------------------------------
 *
 * background.c
 *	  Keep runs and schedules from taking all workers of a role that also has tasks.
 *
 * Schedules and the subscriptions of derive and on_change run in the background.  They often take
 * seconds, and a running one cannot be interrupted.  So if workers serve a queue of the role, its
 * background subscriptions have one permit less than the role can have workers.  A role that can
 * have only one worker has no such limit.
 *
 * The permits count in all databases together, because the role's share of workers does.  They
 * have no counter of their own, which an exiting worker could leave wrong.  Instead, a worker takes
 * its subscription, counts the taken subscriptions, and steps back if there are too many
 * (rs_sub_take).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/background.h"
#include "backend/shmem/due.h"
#include "backend/shmem/slots.h"

/* A shorter wait is not worth a new worker in another database, or a mention in status. */
#define LONG_WAIT USECS_PER_SEC

static TimestampTz
next_slice_of(RsSharedSub *sub)
{
	return (TimestampTz) pg_atomic_read_u64(&sub->next_slice_at);
}

/* Return true if a subscription would use a permit now. */
static bool
wants_permit(RsSharedSub *sub, TimestampTz now)
{
	return rs_sub_is_due(sub, now) &&
		   pg_atomic_read_u32(&sub->hindrance) != RS_HINDRANCE_WORKER_FAILS;
}

RsBackground
rs_background_read(Oid owner, TimestampTz now)
{
	RsBackground background = {0};
	bool has_queue = false;
	bool has_leases = false;
	int running = 0;
	int workers;

	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];
		int taken;

		if (sub->owner != owner)
			continue;
		has_leases |= sub->leases;
		if (!sub->is_background)
		{
			has_queue |= sub->permits > 0;
			continue;
		}
		taken = (int) pg_atomic_read_u32(&sub->taken);
		running += taken;
		if (taken > 0)
			background.taken_at =
				Max(background.taken_at, (TimestampTz) pg_atomic_read_u64(&sub->taken_at));
		if (wants_permit(sub, now) &&
			(background.next == NULL || next_slice_of(sub) < next_slice_of(background.next)))
			background.next = sub;
	}
	workers = rs_share_of_workers(has_leases ? 1 : 0);
	background.is_limited = has_queue && workers >= 2;
	background.permits = workers - 1 - running;
	return background;
}

bool
rs_background_allows(Oid database, Oid owner, TimestampTz now)
{
	RsBackground background = rs_background_read(owner, now);

	if (!background.is_limited || background.permits > 1)
		return true;
	if (background.permits < 1)
		return false;

	/*
	 * The worker that has just released the last permit could always take it again first.  So leave
	 * the permit to another database whose time slice is overdue.
	 */
	return background.next == NULL || background.next->database == database ||
		   now - next_slice_of(background.next) < LONG_WAIT;
}

bool
rs_background_is_stuck(RsSharedSub *sub)
{
	TimestampTz now = rs_steady_now();
	RsBackground background;

	if (!sub->is_background || !rs_sub_is_due(sub, now))
		return false;
	background = rs_background_read(sub->owner, now);
	return background.is_limited && background.permits < 1 &&
		   now - background.taken_at >= LONG_WAIT;
}
