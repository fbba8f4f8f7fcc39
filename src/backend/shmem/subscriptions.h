/*-------------------------------------------------------------------------
 *
 * subscriptions.h
 *	  The shared state from which workers choose their next subscription.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SUBSCRIPTIONS_H
#define RUSTSTREAM_SUBSCRIPTIONS_H

#include "backend/shmem/due.h"
#include "backend/shmem/shared.h"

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
 * Return the earliest time at which the budget allows another poll of the taken subscription.  If
 * this time slice was a poll and is_empty is true, charge it to the budget first.
 */
extern TimestampTz rs_sub_earliest_poll(bool is_empty);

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

#endif /* RUSTSTREAM_SUBSCRIPTIONS_H */
