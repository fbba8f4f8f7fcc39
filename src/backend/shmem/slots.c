/*-------------------------------------------------------------------------
 *
 * slots.c
 *	  The slots of workers and of sessions that drain, and what they have in common
 *	  with heartbeats: the entries of processes in shared memory.
 *
 * A slot is free, allocated or attached.  The launcher allocates it with a new cookie
 * (rs_slot_allocate), and frees it if the worker does not start.  The worker attaches to it
 * (rs_slot_attach), and frees it under the lock when it exits.
 *
 * To signal a worker or a heartbeat, a process takes RsShared.lock, checks that the cookie is
 * unchanged, and then uses the pid.  So it never signals another process that has got the same pid.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"
#include "storage/ipc.h"

#include "backend/compat.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/slots.h"

/* After a worker has yielded, the next one does so after this time at the latest. */
#define ROOM_USEC (2 * USECS_PER_SEC)

/* A role that has used its last worker within this time would probably soon want it back. */
#define IN_USE_USEC (2 * USECS_PER_SEC)

RsSlot *rs_my_slot = NULL;

static uint64 my_slot_cookie = 0;

/* ----------------------------------------------------------------- entries */

void
rs_entry_take(RsEntry *entry, Oid database, Oid owner)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	entry->cookie = ++rs_shared->last_cookie;
	entry->pid = 0;
	entry->attached_at = 0;
	entry->database = database;
	entry->owner = owner;
	pg_atomic_write_u32(&entry->stop, 0);
}

void
rs_entry_attach(RsEntry *entry)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	entry->pid = MyProcPid;
	entry->latch = MyLatch;
	entry->attached_at = rs_steady_now();
}

void
rs_entry_free(RsEntry *entry)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	entry->cookie = 0;
	entry->pid = 0;
	entry->database = InvalidOid;
	entry->owner = InvalidOid;
}

void
rs_entry_leave(RsEntry *entry, uint64 cookie)
{
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	if (entry->cookie == cookie)
	{
		rs_entry_free(entry);
		rs_wake_launcher();
	}
	LWLockRelease(rs_shared->lock);
}

/*
 * Terminate the process of an entry.  Return true if a process other than the caller is attached to
 * the entry.
 */
static bool
evict(RsEntry *entry, Oid database, bool signal)
{
	if (entry->cookie == 0 || entry->database != database || entry->pid == MyProcPid)
		return false;
	if (entry->pid == 0)
	{
		rs_entry_free(entry);
		return false;
	}
	if (signal)
		kill(entry->pid, SIGTERM);
	return true;
}

int
rs_entries_evict(Oid database, bool signal)
{
	int present = 0;

	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	for (int i = 0; i < rs_shared->worker_slots; i++)
		present += evict(&rs_shared->slot[i].entry, database, signal);
	for (int i = 0; i < RS_MAX_HEARTBEATS; i++)
		present += evict(&rs_shared->heartbeat[i].entry, database, signal);
	return present;
}

/* ------------------------------------------------------------------- slots */

/* Take a free slot in a range, and reset it.  Return NULL if there is none. */
static RsSlot *
take_slot(int from, int to, Oid database, Oid owner)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	for (int i = from; i < to; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		if (slot->entry.cookie != 0)
			continue;
		rs_entry_take(&slot->entry, database, owner);
		slot->queue_name[0] = '\0';
		slot->state = RS_WORKER_STARTING;
		slot->since = GetCurrentTimestamp();
		slot->delivering = false;
		pg_atomic_write_u32(&slot->idle, 0);
		pg_atomic_write_u64(&slot->busy_since, (uint64) rs_steady_now());
		pg_atomic_write_u64(&slot->used_at, 0);
		return slot;
	}
	return NULL;
}

RsSlot *
rs_slot_allocate(Oid database, Oid owner, uint64 *cookie)
{
	RsSlot *slot = NULL;
	RsDatabase *entry;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	entry = rs_database_find(database);
	if (entry != NULL && entry->closing == 0 && rs_share_allows(owner, RS_KIND_WORKER))
		slot = take_slot(0, rs_shared->worker_slots, database, owner);
	if (slot != NULL)
	{
		*cookie = slot->entry.cookie;
		slot->subscription = 0;
		slot->queue = InvalidOid;
	}
	LWLockRelease(rs_shared->lock);
	return slot;
}

static bool
is_of(const RsSlot *slot, Oid database, Oid owner)
{
	return slot->entry.cookie != 0 && slot->entry.database == database &&
		   slot->entry.owner == owner;
}

/* Return true if the exit of this slot's worker would help the waiting role. */
static bool
is_in_the_way(const RsSlot *slot, const RsWaiting *waiting)
{
	return waiting->since != 0 && !is_of(slot, waiting->database, waiting->owner) &&
		   (!waiting->is_at_share || slot->entry.owner == waiting->owner);
}

/* Count the workers of this slot's role in its database, including its own. */
static int
count_workmates(const RsSlot *slot)
{
	int count = 0;

	for (int i = 0; i < rs_shared->worker_slots; i++)
		count += is_of(&rs_shared->slot[i], slot->entry.database, slot->entry.owner);
	return count;
}

/* Return the time at which a role last needed this idle worker, or 0 if it has another one. */
static TimestampTz
needed_at(RsSlot *slot)
{
	return count_workmates(slot) > 1 ? 0 : (TimestampTz) pg_atomic_read_u64(&slot->used_at);
}

static bool
is_spare(RsSlot *slot, bool idle, const RsWaiting *waiting, TimestampTz now)
{
	if (idle)
		return needed_at(slot) <= now - IN_USE_USEC;
	return count_workmates(slot) - 1 > waiting->workers;
}

bool
rs_slots_have_spare(const RsWaiting *waiting, TimestampTz now)
{
	bool found = false;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = 0; i < rs_shared->worker_slots && !found; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		found = is_in_the_way(slot, waiting) &&
				is_spare(slot, pg_atomic_read_u32(&slot->idle) != 0, waiting, now);
	}
	LWLockRelease(rs_shared->lock);
	return found;
}

void
rs_slots_missing(const RsWaiting *waiting, bool has_started)
{
	RsSlot *least_needed = NULL;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	rs_shared->waiting = *waiting;
	if (has_started || waiting->since == 0)
		rs_shared->room_until = 0;
	for (int i = 0; i < rs_shared->worker_slots; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		if (pg_atomic_read_u32(&slot->idle) == 0 || !is_in_the_way(slot, waiting))
			continue;
		if (least_needed == NULL || needed_at(slot) < needed_at(least_needed))
			least_needed = slot;
	}
	if (least_needed != NULL)
		SetLatch(least_needed->entry.latch);
	LWLockRelease(rs_shared->lock);
}

bool
rs_slot_yields(bool idle, TimestampTz now)
{
	const RsWaiting *waiting = &rs_shared->waiting;
	bool gives = false;

	if (!is_in_the_way(rs_my_slot, waiting))
		return false;
	if (!idle && (now - rs_my_slot->entry.attached_at < USECS_PER_SEC ||
				  count_workmates(rs_my_slot) <= waiting->workers))
		return false;
	if (!waiting->is_urgent && !is_spare(rs_my_slot, idle, waiting, now))
		return false;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	/* Only one worker yields at a time. */
	if (is_in_the_way(rs_my_slot, waiting) && rs_shared->room_until <= now)
	{
		rs_shared->room_until = now + ROOM_USEC;
		rs_my_slot->yielded = my_slot_cookie;
		gives = true;
	}
	LWLockRelease(rs_shared->lock);
	return gives;
}

bool
rs_slot_can_be_spared(void)
{
	bool others = false;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	for (int i = 0; i < rs_shared->worker_slots && !others; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		others = slot != rs_my_slot && is_of(slot, MyDatabaseId, rs_my_slot->entry.owner) &&
				 pg_atomic_read_u32(&slot->entry.stop) == 0;
	}
	/* Mark this worker as leaving, so that the others do not leave, too. */
	if (others)
		pg_atomic_write_u32(&rs_my_slot->entry.stop, 1);
	LWLockRelease(rs_shared->lock);
	return others;
}

void
rs_slot_connected(void)
{
	rs_my_slot->connected = my_slot_cookie;
	/* Wake the launcher, because it may have reported that workers fail. */
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	rs_wake_launcher();
	LWLockRelease(rs_shared->lock);
}

/* Free the slot of this process, and wake the launcher. */
static void
slot_exit(int code, Datum arg)
{
	if (rs_my_slot == NULL)
		return;

	/* The process may exit while a handler is running. */
	pg_atomic_write_u32(&rs_my_slot->run, 0);
	pg_atomic_write_u32(&rs_my_slot->idle, 0);
	rs_my_slot->delivering = false;
	rs_entry_leave(&rs_my_slot->entry, my_slot_cookie);
	rs_my_slot = NULL;
	ConditionVariableBroadcast(&rs_shared->left);
}

/* Make this process the owner of the slot.  The caller holds the lock. */
static void
own_slot(RsSlot *slot)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	rs_entry_attach(&slot->entry);
	rs_my_slot = slot;
	my_slot_cookie = slot->entry.cookie;
}

/* Register slot_exit once per process. */
static void
free_slot_at_exit(void)
{
	static bool registered = false;

	if (!registered)
		on_shmem_exit(slot_exit, (Datum) 0);
	registered = true;
}

bool
rs_slot_attach(const RsChildArgs *args)
{
	RsSlot *slot;
	RsDatabase *database;
	bool attached = false;

	if (rs_shared == NULL || args->number < 0 || args->number >= rs_shared->worker_slots)
		return false;

	free_slot_at_exit();
	slot = &rs_shared->slot[args->number];
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(args->database);
	if (slot->entry.cookie == args->cookie && slot->entry.pid == 0 && database != NULL &&
		database->closing == 0)
	{
		own_slot(slot);
		attached = true;
	}
	LWLockRelease(rs_shared->lock);
	return attached;
}

void
rs_slot_attach_session(void)
{
	Oid user = GetSessionUserId();
	RsSlot *slot = NULL;
	int taken = 0;

	if (rs_my_slot != NULL)
		return;

	free_slot_at_exit();
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	for (int i = rs_shared->worker_slots; i < rs_shared->slots; i++)
		taken += rs_shared->slot[i].entry.cookie != 0 && rs_shared->slot[i].session_user == user;
	if (taken < rs_share_of(RS_SESSION_SLOTS))
		slot = take_slot(rs_shared->worker_slots, rs_shared->slots, MyDatabaseId, InvalidOid);
	if (slot != NULL)
	{
		slot->session_user = user;
		slot->subscription = 0;
		slot->queue = InvalidOid;
		own_slot(slot);
	}
	LWLockRelease(rs_shared->lock);
}

void
rs_slot_detach_session(void)
{
	if (rs_my_slot != NULL && !rs_slot_is_worker(rs_my_slot))
		slot_exit(0, (Datum) 0);
}

bool
rs_slot_is_draining(Oid database, Oid owner)
{
	bool found = false;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = rs_shared->worker_slots; i < rs_shared->slots && !found; i++)
		found = is_of(&rs_shared->slot[i], database, owner);
	LWLockRelease(rs_shared->lock);
	return found;
}

bool
rs_slot_is_worker(const RsSlot *slot)
{
	return slot < &rs_shared->slot[rs_shared->worker_slots];
}

bool
rs_slot_stop_requested(void)
{
	return rs_my_slot != NULL && pg_atomic_read_u32(&rs_my_slot->entry.stop) != 0;
}
