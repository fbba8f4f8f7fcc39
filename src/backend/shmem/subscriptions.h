/*-------------------------------------------------------------------------
 *
 * subscriptions.h
 *	  The shared state from which workers choose their next subscription.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SUBSCRIPTIONS_H
#define RUSTSTREAM_SUBSCRIPTIONS_H

#include "backend/shmem/shared.h"

/* --------------------------------------------------------- subscriptions.c */

/*
 * Let up to "permits" workers of the owner serve this subscription in parallel.  The supervisor
 * calls this.  "problem" is the reason for status if it allows no workers, or empty.  If is_new is
 * true, the subscription has changed, so earlier failures do not count.  Return false if there is
 * no free entry, or if the owner has used up its share.
 */
extern bool rs_sub_set(int32 subscription, Oid owner, Oid queue, int permits, bool leases,
					   bool is_background, const char *problem, bool is_new);

/* Return the shared state of a subscription in this database, or NULL. */
extern RsSharedSub *rs_sub_find(int32 subscription);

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

/* Return true if the subscription that this worker has taken is reported as broken. */
extern bool rs_sub_is_broken(void);

/*
 * Return true if an additional worker of this role could have work now.  If "polls" is false, a
 * poll counts as work only when it is overdue.  If the result is false, lower *until to the
 * earliest time at which there may be work.
 */
extern bool rs_sub_is_waiting(Oid database, Oid owner, bool polls, TimestampTz now,
							  TimestampTz *until);

/*
 * Return true if a due subscription of this role was announced, or has no worker.  Any other may be
 * due only because each claim assumes that there are more rows (rs_sub_claimed).
 */
extern bool rs_sub_expects_rows(Oid database, Oid owner, TimestampTz now);

/*
 * Clear RsSharedSub.called, so that workers and publishers can wake the launcher again.  The
 * launcher calls this before it checks the subscriptions.
 */
extern void rs_sub_watch(void);

/*
 * Take a permit of the subscription that is next in round robin, and return its shared state.  If
 * none is due, return NULL and set *until to the time at which to check again.
 */
extern RsSharedSub *rs_sub_take(TimestampTz now, TimestampTz *until);

/*
 * Return true if the taken subscription was not announced, and no claim had left a time for its
 * next row.
 */
extern bool rs_sub_is_poll(void);

/*
 * Release the taken subscription.  If check_again is true, more rows may be due now.  Otherwise,
 * workers check again at due_at or poll_at, whichever is earlier.
 */
extern void rs_sub_release(bool check_again, TimestampTz due_at, TimestampTz poll_at);

/*
 * Release the taken subscription after an error.  Workers skip it for a delay that grows with each
 * consecutive failure.
 */
extern void rs_sub_fail(void);

/* Ask the launcher for a heartbeat, because this session is about to drain a lease queue. */
extern void rs_sub_want_heartbeat(int32 subscription, TimestampTz until);

/* Return the latest time until which a session has asked for this role's heartbeat. */
extern TimestampTz rs_sub_heartbeat_wanted_until(Oid database, Oid owner);

/* Return the number of busy workers of this role. */
extern int rs_sub_permits_taken(Oid database, Oid owner);

/*
 * Wake workers after rows were committed to a queue.  InvalidOid means any queue, and subscription
 * 0 means all subscriptions of the queue.
 */
extern void rs_sub_announce(Oid queue, int32 subscription);

/*
 * Return why workers do not know a subscription of this database that should run: "no_supervisor"
 * or "too_many".  Return NULL if they know it, or soon will.
 */
extern const char *rs_database_obstacle(int32 subscription);

/* ------------------------------------------------------------ background.c */

/* The background subscriptions of one role, in all databases. */
typedef struct RsBackground
{
	bool is_limited;   /* they must leave a worker for tasks; otherwise ignore the other members */
	int permits;       /* how many more workers may serve them; negative if too many do */
	RsSharedSub *next; /* the waiting one whose time slice is next, or NULL */
	TimestampTz taken_at; /* when the latest of their workers began */
} RsBackground;

/*
 * Read the state of a role's background subscriptions.  This scans all subscriptions, without the
 * lock.
 */
extern RsBackground rs_background_read(Oid owner, TimestampTz now);

/* Return true if a worker of this role and database may take a background subscription now. */
extern bool rs_background_allows(Oid database, Oid owner, TimestampTz now);

/*
 * Return true if this is a background subscription that waits, because long runs use all permits.
 */
extern bool rs_background_is_stuck(RsSharedSub *sub);

#endif /* RUSTSTREAM_SUBSCRIPTIONS_H */
