/*-------------------------------------------------------------------------
 *
 * subscriptions.c
 *	  Decide which subscription a worker serves next, and how many workers may serve it in
 *	  parallel.
 *
 * Each subscription that workers serve has an RsSharedSub.  A worker serves all subscriptions of
 * its role, one delivery after another.  No row is missed, because each side writes before it
 * reads:
 *
 * - A publisher commits, sets "announced", and then looks for an idle worker.  If there is
 *	 none, it wakes the launcher, which may start one.
 * - A worker clears "announced" before it takes the snapshot of its claim.  Before it sleeps,
 *	 it marks itself as idle, and then checks all subscriptions once more.
 * - A worker that has claimed a row makes the subscription due again, because there may be more
 *	 rows.
 *
 * A subscription has one permit for each worker that may serve it at the same time.  If all permits
 * are taken, a publisher wakes no worker.  The worker that releases a permit checks all
 * subscriptions afterwards.  If it exits instead, it wakes another worker.
 *
 * When a worker begins a delivery, it makes sure that an idle worker or the launcher knows the
 * time at which the next subscription is due.
 *
 * The round robin shares time, not deliveries.  After a delivery, each other waiting subscription
 * may use as much time as that delivery took, before the same subscription has its next time slice.
 * All subscriptions that wait only for a poll count as one.  So a task does not wait for a round of
 * polls, and a busy queue still leaves time for polls and pruning.  poll_budget.c limits how often
 * idle queues are polled.
 *
 * A background subscription also needs one of its role's background permits (background.c).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"
#include "storage/ipc.h"

#include "backend/compat.h"
#include "backend/shmem/background.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/poll_budget.h"
#include "backend/shmem/slots.h"
#include "backend/shmem/subscriptions.h"

/* The subscription that this worker has taken, and when the worker took it. */
static RsSharedSub *my_sub = NULL;
static TimestampTz taken_at;
static bool is_poll;

/*
 * The number of other subscriptions that were waiting at that time, and the time at which the next
 * one is due.
 */
static int others_waiting = 0;
static TimestampTz next_at;

/* True if only its poll was due.  Unlike is_poll, this also holds if a row is due later. */
static bool is_slice_of_polls;

/* The counterpart of RsSharedSub.next_slice_at for all polls of this worker. */
static TimestampTz polls_next_slice_at = 0;

/* True if the role has so many subscriptions that the budget applies to its polls. */
static bool has_poll_budget;

/* When the next time slice is computed, a delivery's duration is capped at this value. */
#define LONGEST_SLICE USECS_PER_SEC

/*
 * A claim that finds a row sees only the first due rows, and not the rows that come due later.  So
 * if the delivery takes longer than this, another worker looks for more rows, even if the claim saw
 * none.
 */
#define LONG_DELIVERY INT64CONST(10000) /* microseconds */

/*
 * A worker that releases a background subscription passes its background permit on.  But such a
 * permit also becomes free without a wake-up, for example if the role's queue is paused.  So ask
 * again after this time.
 */
#define PERMIT_RETRY INT64CONST(100000) /* microseconds */

/*
 * During the cooldown of a derived table, a check for each commit would cost more than the runs.
 * But a commit may have requested a refresh, so a worker still looks this often if there are any.
 */
#define COOLDOWN_CHECK_USEC INT64CONST(100000) /* microseconds */

/* ----------------------------------------------------- waiting subscriptions */

static bool
is_of(const RsSharedSub *sub, Oid database, Oid owner)
{
	return sub->database == database && sub->owner == owner;
}

/* The answer of rs_background_allows, for which one scan of the subscriptions asks at most once. */
typedef enum BackgroundPermit
{
	PERMIT_UNKNOWN,
	PERMIT_FREE,
	PERMIT_MISSING
} BackgroundPermit;

/*
 * Return the time of rs_sub_next_check, or a later one if the subscription must wait for a
 * background permit.
 */
static TimestampTz
next_permitted_check(RsSharedSub *sub, bool polls, TimestampTz now, BackgroundPermit *permit)
{
	TimestampTz at = rs_sub_next_check(sub, polls);

	if (at > now || !sub->is_background || !rs_sub_has_permit(sub))
		return at;
	if (*permit == PERMIT_UNKNOWN)
		*permit =
			rs_background_allows(sub->database, sub->owner, now) ? PERMIT_FREE : PERMIT_MISSING;
	return *permit == PERMIT_FREE ? at : now + PERMIT_RETRY;
}

bool
rs_sub_is_waiting(Oid database, Oid owner, bool polls, TimestampTz now, TimestampTz *until)
{
	BackgroundPermit permit = PERMIT_UNKNOWN;

	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];
		TimestampTz at;

		if (!is_of(sub, database, owner) || !rs_sub_has_permit(sub))
			continue;
		at = next_permitted_check(sub, polls, now, &permit);
		if (at <= now)
			return true;
		*until = Min(*until, at);
	}
	return false;
}

bool
rs_sub_expects_rows(Oid database, Oid owner, TimestampTz now)
{
	BackgroundPermit permit = PERMIT_UNKNOWN;

	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];

		if (!is_of(sub, database, owner) || !rs_sub_has_permit(sub) ||
			next_permitted_check(sub, /* polls */ false, now, &permit) > now)
			continue;
		if (pg_atomic_read_u32(&sub->announced) != 0 || pg_atomic_read_u32(&sub->taken) == 0)
			return true;
	}
	return false;
}

int
rs_sub_permits_taken(Oid database, Oid owner)
{
	int taken = 0;

	for (int i = 0; i < rs_shared->subs; i++)
	{
		if (is_of(&rs_shared->sub[i], database, owner))
			taken += (int) pg_atomic_read_u32(&rs_shared->sub[i].taken);
	}
	return taken;
}

/* ---------------------------------------------------------------------- waking */

void
rs_wake_idle(bool idle)
{
	pg_atomic_write_u64(&rs_my_slot->next_check_at, (uint64) DT_NOEND);
	pg_atomic_write_u32(&rs_my_slot->idle, idle ? 1 : 0);
	/* Make the flag visible to other processes before the caller reads the subscriptions. */
	pg_memory_barrier();
}

/*
 * Return true if this worker was woken or told to exit since rs_wake_idle(true).  The latch does
 * not show that, because waiting for a lock also resets it.
 */
bool
rs_wake_pending(void)
{
	return pg_atomic_read_u32(&rs_my_slot->idle) == 0 || rs_slot_stop_requested();
}

/*
 * Wake an idle worker of a role.  Return false if there is none.
 *
 * The process that clears a worker's idle flag also sets its latch.  So several publishers wake
 * several workers.
 */
static bool
wake_worker(Oid database, Oid owner)
{
	for (int i = 0; i < rs_shared->worker_slots; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];
		uint32 idle = 1;

		if (pg_atomic_read_u32(&slot->idle) == 0)
			continue;
		pg_read_barrier();
		if (slot->entry.database != database || slot->entry.owner != owner ||
			!pg_atomic_compare_exchange_u32(&slot->idle, &idle, 0))
			continue;
		/* The slot may get another worker here.  See RsEntry.latch. */
		RS_FAILPOINT("before_wake");
		SetLatch(slot->entry.latch);
		return true;
	}
	return false;
}

/*
 * Tell the launcher that all workers of the subscription's owner are busy.
 *
 * The launcher then starts another worker if they stay busy, and watches the times at which rows
 * are due.  One call is enough until the launcher has checked the subscriptions (rs_sub_watch).
 */
static void
call_launcher(RsSharedSub *sub)
{
	uint32 called = 0;

	if (!pg_atomic_compare_exchange_u32(&sub->called, &called, 1))
		return;
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	rs_wake_launcher();
	LWLockRelease(rs_shared->lock);
}

static void
announce(RsSharedSub *sub)
{
	/* This is a barrier, so we look for a worker only after the flag was written. */
	bool was_announced = pg_atomic_exchange_u32(&sub->announced, 1) != 0;
	TimestampTz cooldown_until = (TimestampTz) pg_atomic_read_u64(&sub->cooldown_until);

	/* Since the first announcement, a worker or the launcher waits for the end of the cooldown. */
	if (was_announced && cooldown_until != 0 && pg_atomic_read_u32(&sub->failures) == 0 &&
		cooldown_until > rs_steady_now())
		return;
	if (rs_sub_has_permit(sub) && !wake_worker(MyDatabaseId, sub->owner))
		call_launcher(sub);
}

void
rs_sub_announce(Oid queue, int32 subscription)
{
	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];

		if ((sub->queue == queue || !OidIsValid(queue)) &&
			(sub->subscription == subscription || subscription == 0) &&
			sub->database == MyDatabaseId && OidIsValid(sub->owner))
			announce(sub);
	}
}

/* Return true if an idle worker of this role will look at its subscriptions by the time "at". */
static bool
is_watched(Oid owner, TimestampTz at)
{
	for (int i = 0; i < rs_shared->worker_slots && at != DT_NOEND; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		if (pg_atomic_read_u32(&slot->idle) != 0 && slot->entry.database == MyDatabaseId &&
			slot->entry.owner == owner &&
			(TimestampTz) pg_atomic_read_u64(&slot->next_check_at) <= at)
			return true;
	}
	return at == DT_NOEND;
}

void
rs_wake_neighbour(void)
{
	TimestampTz needed_at = others_waiting > 0 ? 0 : next_at;

	if (my_sub == NULL || is_watched(my_sub->owner, needed_at))
		return;
	if (!wake_worker(MyDatabaseId, my_sub->owner))
		call_launcher(my_sub);
}

/* ---------------------------------------------------- supervisor and launcher */

RsSharedSub *
rs_sub_find(int32 subscription)
{
	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];

		if (sub->database == MyDatabaseId && sub->subscription == subscription)
			return sub;
	}
	return NULL;
}

static RsTrouble *
trouble_of(const RsSharedSub *sub)
{
	return &rs_shared->trouble[sub - rs_shared->sub];
}

static bool
has_used_share(Oid owner)
{
	int share = rs_share_of(RS_MAX_SHARED_SUBS);
	int count = 0;

	if (rs_shared->subs < share)
		return false;
	for (int i = 0; i < rs_shared->subs; i++)
		count += rs_shared->sub[i].owner == owner;
	return count >= share;
}

/* Return a free entry.  Skip entries in which a worker still serves an earlier subscription. */
static RsSharedSub *
find_free_sub(void)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	for (int i = 0; i < RS_MAX_SHARED_SUBS; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];

		if (OidIsValid(sub->database) || pg_atomic_read_u32(&sub->taken) != 0)
			continue;
		memset(trouble_of(sub), 0, sizeof(RsTrouble));
		pg_atomic_write_u32(&sub->hindrance, RS_HINDRANCE_NONE);
		rs_shared->subs = Max(rs_shared->subs, i + 1);
		return sub;
	}
	return NULL;
}

bool
rs_sub_set(int32 subscription, Oid owner, Oid queue, int permits, bool leases, bool is_background,
		   const char *problem, bool is_new)
{
	RsSharedSub *sub;
	bool has_more;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	sub = rs_sub_find(subscription);
	if (sub == NULL && !has_used_share(owner))
		sub = find_free_sub();
	if (sub == NULL)
	{
		LWLockRelease(rs_shared->lock);
		return false;
	}
	is_new |= sub->database != MyDatabaseId || sub->owner != owner;
	has_more = permits > sub->permits;
	if (is_new)
	{
		pg_atomic_write_u32(&sub->failures, 0);
		pg_atomic_write_u64(&sub->cooldown_until, 0);
		pg_atomic_write_u64(&sub->poll_paid_at, 0);
	}
	sub->database = MyDatabaseId;
	sub->subscription = subscription;
	sub->owner = owner;
	sub->queue = queue;
	sub->permits = permits;
	sub->leases = leases;
	sub->is_background = is_background;
	rs_copy_clipped(trouble_of(sub)->problem, problem, RS_REASON_BYTES);
	LWLockRelease(rs_shared->lock);
	if (is_new || has_more)
		announce(sub);
	return true;
}

void
rs_sub_watch(void)
{
	for (int i = 0; i < rs_shared->subs; i++)
		pg_atomic_write_u32(&rs_shared->sub[i].called, 0);
	pg_memory_barrier();
}

/* ------------------------------------------------------ heartbeats for drains */

void
rs_sub_want_heartbeat(int32 subscription, TimestampTz until)
{
	RsSharedSub *sub = rs_sub_find(subscription);

	if (sub == NULL)
		return;
	pg_atomic_write_u64(&sub->drains_until, (uint64) until);
	call_launcher(sub);
}

TimestampTz
rs_sub_heartbeat_wanted_until(Oid database, Oid owner)
{
	TimestampTz until = 0;

	for (int i = 0; i < rs_shared->subs; i++)
	{
		if (is_of(&rs_shared->sub[i], database, owner))
			until = Max(until, (TimestampTz) pg_atomic_read_u64(&rs_shared->sub[i].drains_until));
	}
	return until;
}

void
rs_sub_shorten_cooldown(int32 subscription_id)
{
	uint64 latest = (uint64) TimestampTzPlusMilliseconds(rs_steady_now(), rs_restart_delay(1));
	RsSharedSub *sub;

	if (rs_shared == NULL)
		return;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	sub = rs_sub_find(subscription_id);
	if (sub != NULL && pg_atomic_read_u32(&sub->failures) == 0)
		latest = 0;
	if (sub != NULL && pg_atomic_read_u64(&sub->cooldown_until) > latest)
		pg_atomic_write_u64(&sub->cooldown_until, latest);
	LWLockRelease(rs_shared->lock);
}

bool
rs_sub_has_trouble(int32 subscription_id)
{
	const RsSharedSub *sub;
	bool has_trouble;

	if (rs_shared == NULL)
		return false;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	sub = rs_sub_find(subscription_id);
	has_trouble =
		sub != NULL && (trouble_of(sub)->broken[0] != '\0' || trouble_of(sub)->problem[0] != '\0');
	LWLockRelease(rs_shared->lock);
	return has_trouble;
}

/* -------------------------------------------------------- called by workers */

void
rs_sub_broken(int32 subscription_id, const char *reason, const char *needed_setting)
{
	const RsSharedSub *sub;

	if (rs_shared == NULL)
		return;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	sub = rs_sub_find(subscription_id);
	if (sub != NULL)
	{
		rs_copy_clipped(trouble_of(sub)->broken, reason, RS_REASON_BYTES);
		strlcpy(trouble_of(sub)->needed_setting, needed_setting, NAMEDATALEN);
	}
	LWLockRelease(rs_shared->lock);
}

/* Attach to the memory of the handovers, which the first call creates.  Needs the lock. */
static dsa_area *
attach_handovers(void)
{
	dsa_area *area;

	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	if (rs_shared->has_handover_area)
		return dsa_attach(rs_shared->handover_area);
	area = dsa_create(rs_shared->lock->tranche);
	dsa_pin(area);
	rs_shared->handover_area = dsa_get_handle(area);
	rs_shared->has_handover_area = true;
	return area;
}

void
rs_sub_leave_handover(int32 subscription_id, const void *bytes, Size size)
{
	const RsSharedSub *sub;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	sub = rs_sub_find(subscription_id);
	if (sub != NULL)
	{
		dsa_pointer *handover = &rs_shared->handover[sub - rs_shared->sub];
		dsa_area *area = attach_handovers();
		dsa_pointer old = *handover;

		*handover = dsa_allocate(area, size);
		memcpy(dsa_get_address(area, *handover), bytes, size);
		trouble_of(sub)->handover_size = size;
		if (DsaPointerIsValid(old))
			dsa_free(area, old);
		dsa_detach(area);
	}
	LWLockRelease(rs_shared->lock);
}

void *
rs_sub_take_handover(int32 subscription_id)
{
	const RsSharedSub *sub;
	void *bytes = NULL;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	sub = rs_sub_find(subscription_id);
	if (sub != NULL && trouble_of(sub)->handover_size > 0)
	{
		Size size = trouble_of(sub)->handover_size;
		dsa_area *area;

		/* Do this first, so that an error does not repeat in each worker. */
		trouble_of(sub)->handover_size = 0;
		area = attach_handovers();
		bytes = palloc(size);
		memcpy(bytes, dsa_get_address(area, rs_shared->handover[sub - rs_shared->sub]), size);
		dsa_detach(area);
	}
	LWLockRelease(rs_shared->lock);
	return bytes;
}

bool
rs_sub_is_broken(void)
{
	/* This needs no lock.  If it misses a new reason, the next call sees it. */
	return trouble_of(my_sub)->broken[0] != '\0';
}

static bool
take_permit(RsSharedSub *sub)
{
	uint32 taken = pg_atomic_read_u32(&sub->taken);

	while ((int) taken < sub->permits)
	{
		if (pg_atomic_compare_exchange_u32(&sub->taken, &taken, taken + 1))
			return true;
	}
	return false;
}

/*
 * Keep the permit that this worker has just taken in a background subscription.  If another worker
 * has taken the role's last background permit at the same time, release ours and return false.
 */
static bool
confirm_background_permit(RsSharedSub *sub, TimestampTz now)
{
	RsBackground background = rs_background_read(sub->owner, now);

	if (background.is_limited && background.permits < 0)
	{
		(void) pg_atomic_fetch_sub_u32(&sub->taken, 1);
		return false;
	}
	pg_atomic_write_u64(&sub->taken_at, (uint64) now);
	return true;
}

/*
 * Wake the database that waits for the released background permit.  In our own, this worker looks
 * next.
 */
static void
pass_background_permit(TimestampTz now)
{
	Oid owner = rs_my_slot->entry.owner;
	RsBackground background = rs_background_read(owner, now);
	RsSharedSub *next = background.next;

	if (!background.is_limited || next == NULL || next->database == MyDatabaseId)
		return;
	if (!wake_worker(next->database, owner))
		call_launcher(next);
}

/*
 * Release the subscription of an exiting worker, and wake another worker.  That worker takes over
 * the role's subscriptions, and finds out when the next one is due.
 */
static void
give_up_subs(int code, Datum arg)
{
	if (my_sub != NULL)
		rs_sub_release(/* check_again */ true, DT_NOEND, DT_NOEND);
	rs_wake_idle(false);
	(void) wake_worker(MyDatabaseId, rs_my_slot->entry.owner);
}

static void
give_up_at_exit(void)
{
	static bool registered = false;

	if (!registered)
		on_shmem_exit(give_up_subs, (Datum) 0);
	registered = true;
}

static TimestampTz
next_slice_at(RsSharedSub *sub)
{
	return (TimestampTz) pg_atomic_read_u64(&sub->next_slice_at);
}

/* Return the subscription whose time slice comes first.  "best" may be NULL. */
static RsSharedSub *
earlier_of(RsSharedSub *best, RsSharedSub *sub)
{
	return best == NULL || next_slice_at(sub) < next_slice_at(best) ? sub : best;
}

/* Return true if a subscription was announced, or a known row is due. */
static bool
has_work(RsSharedSub *sub, TimestampTz now)
{
	return pg_atomic_read_u32(&sub->announced) != 0 ||
		   (TimestampTz) pg_atomic_read_u64(&sub->due_at) <= now;
}

/*
 * Return the subscription that is next, or NULL.  Lower *until to the time at which the next
 * subscription is due.
 */
static RsSharedSub *
choose_sub(TimestampTz now, TimestampTz *until)
{
	Oid owner = GetSessionUserId();
	RsSharedSub *work = NULL;
	RsSharedSub *poll = NULL;
	BackgroundPermit permit = PERMIT_UNKNOWN;
	int served = 0;
	int with_work = 0;
	int polls = 0;

	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];
		TimestampTz at;

		if (!is_of(sub, MyDatabaseId, owner))
			continue;
		served += sub->permits > 0;
		at = next_permitted_check(sub, /* polls */ true, now, &permit);
		if (at > now)
		{
			*until = Min(*until, at);
			continue;
		}
		if (!rs_sub_has_permit(sub))
			continue;
		if (has_work(sub, now))
		{
			with_work++;
			work = earlier_of(work, sub);
		}
		else
		{
			polls++;
			poll = earlier_of(poll, sub);
		}
	}
	has_poll_budget = rs_has_poll_budget(served);
	is_slice_of_polls = poll != NULL && (work == NULL || polls_next_slice_at < next_slice_at(work));
	others_waiting = with_work + (poll != NULL) - 1;
	/* If this poll takes long, another worker must take the remaining ones. */
	if (polls > 1)
		*until = now;
	return is_slice_of_polls ? poll : work;
}

RsSharedSub *
rs_sub_take(TimestampTz now, TimestampTz *until)
{
	Oid owner = GetSessionUserId();
	RsSharedSub *sub;

	Assert(my_sub == NULL);
	give_up_at_exit();
	*until = DT_NOEND;
	while ((sub = choose_sub(now, until)) != NULL)
	{
		if (!take_permit(sub) || (sub->is_background && !confirm_background_permit(sub, now)))
			continue;
		my_sub = sub;
		taken_at = now;
		next_at = *until;
		/* The entry may have been reused for another subscription in the meantime. */
		if (!is_of(sub, MyDatabaseId, owner))
		{
			rs_sub_release(/* check_again */ true, DT_NOEND, DT_NOEND);
			continue;
		}
		/* Clear the due and poll times.  The claim that follows determines them again. */
		pg_atomic_write_u64(&sub->poll_at, (uint64) DT_NOEND);
		is_poll = pg_atomic_exchange_u64(&sub->due_at, (uint64) DT_NOEND) == (uint64) DT_NOEND;
		is_poll &= pg_atomic_exchange_u32(&sub->announced, 0) == 0;
		pg_memory_barrier();
		rs_poll_budget_begin_slice(/* is_metered */ has_poll_budget && is_slice_of_polls);
		return sub;
	}
	return NULL;
}

bool
rs_sub_is_poll(void)
{
	return is_poll;
}

TimestampTz
rs_sub_earliest_poll(bool is_empty)
{
	TimestampTz paid_at = (TimestampTz) pg_atomic_read_u64(&my_sub->poll_paid_at);

	if (!has_poll_budget)
		return 0;
	if (is_empty && is_slice_of_polls && paid_at <= taken_at)
	{
		paid_at = rs_poll_budget_charge(rs_steady_now());
		pg_atomic_write_u64(&my_sub->poll_paid_at, (uint64) paid_at);
	}
	return paid_at;
}

/* Lower a time, unless another worker has found an earlier one in the meantime. */
static void
lower(pg_atomic_uint64 *time, TimestampTz to)
{
	uint64 found = pg_atomic_read_u64(time);

	while (to < (TimestampTz) found && !pg_atomic_compare_exchange_u64(time, &found, (uint64) to))
		;
}

void
rs_sub_claimed(bool may_be_more)
{
	TimestampTz at = may_be_more ? 0 : taken_at + LONG_DELIVERY;

	if (my_sub == NULL)
		return;
	lower(&my_sub->due_at, at);
	pg_memory_barrier();
	if (rs_sub_has_permit(my_sub))
		next_at = Min(next_at, at);
	rs_wake_neighbour();
}

/* End this worker's time slice, and free its permit. */
static void
release(bool check_again, TimestampTz due_at, TimestampTz poll_at)
{
	RsSharedSub *sub = my_sub;
	TimestampTz now = rs_steady_now();
	int64 spent = Min(now - taken_at, LONGEST_SLICE);

	Assert(sub != NULL && pg_atomic_read_u32(&sub->taken) > 0);

	my_sub = NULL;
	if (check_again)
		pg_atomic_write_u32(&sub->announced, 1);
	if (check_again || !is_poll)
		pg_atomic_write_u64(&rs_my_slot->used_at, (uint64) now);
	lower(&sub->due_at, due_at);
	lower(&sub->poll_at, poll_at);
	pg_atomic_write_u64(&sub->next_slice_at, (uint64) (now + spent * others_waiting));
	if (is_slice_of_polls)
		polls_next_slice_at = now + spent * others_waiting;
	(void) pg_atomic_fetch_sub_u32(&sub->taken, 1);
	if (sub->is_background)
		pass_background_permit(now);
}

void
rs_sub_release(bool check_again, TimestampTz due_at, TimestampTz poll_at)
{
	pg_atomic_write_u32(&my_sub->failures, 0);
	release(check_again, due_at, poll_at);
}

void
rs_sub_cool_down(TimestampTz until)
{
	TimestampTz latest = rs_steady_now() + COOLDOWN_CHECK_USEC;

	/* A session in ruststream.work has taken no subscription. */
	if (my_sub != NULL)
		pg_atomic_write_u64(&my_sub->cooldown_until, (uint64) Min(until, latest));
}

void
rs_sub_fail(void)
{
	int failures = (int) pg_atomic_add_fetch_u32(&my_sub->failures, 1);

	pg_atomic_write_u64(&my_sub->cooldown_until, (uint64) TimestampTzPlusMilliseconds(
													 rs_steady_now(), rs_restart_delay(failures)));
	release(/* check_again */ true, DT_NOEND, DT_NOEND);
}

const char *
rs_database_obstacle(int32 subscription)
{
	const RsDatabase *database;
	const RsSharedSub *sub;
	const char *obstacle = NULL;
	bool is_full;

	if (rs_shared == NULL)
		return NULL;
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	database = rs_database_find(MyDatabaseId);
	sub = rs_sub_find(subscription);
	is_full = database != NULL ? database->lacks_subs : rs_shared->databases_full_logged;
	if (sub == NULL && is_full)
		obstacle = "too_many";
	else if ((sub == NULL || sub->permits == 0) && rs_shared->lacks_supervisor)
		obstacle = "no_supervisor";
	LWLockRelease(rs_shared->lock);
	return obstacle;
}
