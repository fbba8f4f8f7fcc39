/*-------------------------------------------------------------------------
 *
 * due.h
 *	  Decide from a subscription's shared state when a worker should check it.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DUE_H
#define RUSTSTREAM_DUE_H

#include "backend/shmem/shared.h"

static inline bool
rs_sub_has_permit(RsSharedSub *sub)
{
	return (int) pg_atomic_read_u32(&sub->taken) < sub->permits;
}

/*
 * Return the microseconds after which a poll is overdue.  Most polls find nothing, so only an
 * overdue one takes a slot or a permit from another role or database.  That can start a process, so
 * the delay depends on how soon idle processes should exit.
 */
static inline int64
rs_sub_poll_delay(void)
{
	int64 delay = 6 * (int64) rs_idle_timeout * 1000;

	return Min(Max(delay, USECS_PER_SEC), USECS_PER_MINUTE);
}

/*
 * Return the time at which a worker should check a subscription.  If that time has passed, the
 * worker should check now.  If "polls" is false, a poll counts only when it is overdue.
 */
static inline TimestampTz
rs_sub_next_check(RsSharedSub *sub, bool polls)
{
	TimestampTz at = (TimestampTz) pg_atomic_read_u64(&sub->due_at);
	TimestampTz poll_at = (TimestampTz) pg_atomic_read_u64(&sub->poll_at);

	if (pg_atomic_read_u32(&sub->announced) != 0)
		at = 0;
	else if (poll_at != DT_NOEND)
		at = Min(at, polls ? poll_at : poll_at + rs_sub_poll_delay());
	return Max(at, (TimestampTz) pg_atomic_read_u64(&sub->cooldown_until));
}

/* Return true if a subscription has a free permit, and work or an overdue poll. */
static inline bool
rs_sub_is_due(RsSharedSub *sub, TimestampTz now)
{
	return rs_sub_has_permit(sub) && rs_sub_next_check(sub, /* polls */ false) <= now;
}

#endif /* RUSTSTREAM_DUE_H */
