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
#define YIELD_USEC (2 * USECS_PER_SEC)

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

/* Collect the facts about a running worker.  Without the lock, they can be inconsistent. */
static rs_pool_facts
facts_of(RsSlot *slot, const rs_slot_request *request, TimestampTz now)
{
	rs_pool_facts facts = {
		.now = now,
		.is_running = true,
		.worker.database = slot->entry.database,
		.worker.owner = slot->entry.owner,
		.worker.age = now - slot->entry.attached_at,
		.worker.used_at = (TimestampTz) pg_atomic_read_u64(&slot->used_at),
		.worker.is_idle = pg_atomic_read_u32(&slot->idle) != 0,
		.request = *request,
		.next_yield_at = rs_shared->next_yield_at,
	};

	Assert(rs_slot_is_worker(slot) && slot->entry.cookie != 0);

	for (int i = 0; i < rs_shared->worker_slots; i++)
	{
		RsSlot *other = &rs_shared->slot[i];

		if (!is_of(other, slot->entry.database, slot->entry.owner))
			continue;
		facts.workers++;
		if (other != slot && pg_atomic_read_u32(&other->entry.stop) == 0)
			facts.worker.another_stays = true;
	}
	return facts;
}

bool
rs_slots_have_spare(const rs_slot_request *request, TimestampTz now)
{
	bool found = false;

	Assert(!request->is_urgent);

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = 0; i < rs_shared->worker_slots && !found; i++)
	{
		rs_pool_facts facts;

		if (rs_shared->slot[i].entry.cookie == 0)
			continue;
		facts = facts_of(&rs_shared->slot[i], request, now);
		/* Ignore the two obstacles that end soon in any case. */
		facts.worker.age = RS_NEVER;
		facts.next_yield_at = 0;
		found = rs_choose_pool_action(&facts).action == RS_POOL_YIELD;
	}
	LWLockRelease(rs_shared->lock);
	return found;
}

void
rs_slots_set_request(const rs_slot_request *request, bool has_started)
{
	TimestampTz now = rs_steady_now();
	RsSlot *least_needed = NULL;
	int64 lowest_rank = RS_NEVER;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	rs_shared->request = *request;
	if (has_started || request->since == 0)
		rs_shared->next_yield_at = 0;
	for (int i = 0; i < rs_shared->worker_slots && request->since != 0; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];
		rs_pool_facts facts;

		if (slot->entry.cookie == 0)
			continue;
		facts = facts_of(slot, request, now);
		if (rs_yield_rank(&facts) < lowest_rank)
		{
			lowest_rank = rs_yield_rank(&facts);
			least_needed = slot;
		}
	}
	if (least_needed != NULL)
		SetLatch(least_needed->entry.latch);
	LWLockRelease(rs_shared->lock);
}

static rs_pool_action
choose_own_action(bool is_idle, bool has_timed_out, TimestampTz now)
{
	rs_pool_facts facts = facts_of(rs_my_slot, &rs_shared->request, now);

	facts.worker.is_idle = is_idle;
	facts.worker.has_timed_out = has_timed_out;
	return rs_choose_pool_action(&facts).action;
}

bool
rs_slot_must_exit(bool is_idle, bool has_timed_out, TimestampTz now)
{
	rs_pool_action action;

	Assert(is_idle || !has_timed_out);

	/* This runs before each delivery, so avoid the scan of the slots, and then the lock. */
	if (rs_shared->request.since == 0 && !has_timed_out)
		return false;
	if (choose_own_action(is_idle, has_timed_out, now) == RS_POOL_NO_CHANGE)
		return false;

	/* Decide again and record it under the lock, so that two workers never exit for one reason. */
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	action = choose_own_action(is_idle, has_timed_out, now);
	if (action == RS_POOL_YIELD)
	{
		rs_shared->next_yield_at = now + YIELD_USEC;
		rs_my_slot->yielded = my_slot_cookie;
	}
	else if (action == RS_POOL_STOP)
		pg_atomic_write_u32(&rs_my_slot->entry.stop, 1);
	LWLockRelease(rs_shared->lock);
	return action != RS_POOL_NO_CHANGE;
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
	pg_atomic_write_u32(&rs_my_slot->call, 0);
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
