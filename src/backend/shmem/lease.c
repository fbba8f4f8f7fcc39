/*-------------------------------------------------------------------------
 *
 * lease.c
 *	  Take and end the leases of deliveries in shared memory, and manage the heartbeats' entries.
 *
 * Taking a lease needs only the lease's own lock.  The delivery first writes the lease, and
 * then reads when the heartbeat will look at the leases again.  The heartbeat first writes
 * that time, and then reads the leases.  So either the heartbeat sees the new lease, or the
 * delivery sees that the heartbeat would look too late, and wakes it.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <signal.h>

#include "datatype/timestamp.h"
#include "miscadmin.h"
#include "storage/ipc.h"
#include "utils/memutils.h"

#include "backend/compat.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/slots.h"

/* The leases that this process has reserved but does not hold yet.  The last one is used next. */
static int *reserved = NULL;
static int reserved_count = 0;
static int reserved_size = 0;

/* The entry of this process, if it is a heartbeat. */
static RsHeartbeat *my_heartbeat = NULL;
static uint64 my_cookie = 0;

/* -------------------------------------------------------------- heartbeats */

RsHeartbeat *
rs_heartbeat_allocate(Oid database, Oid owner, uint64 *cookie)
{
	RsHeartbeat *found = NULL;
	RsDatabase *entry;
	bool may_start;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	entry = rs_database_find(database);
	may_start = entry != NULL && entry->closing == 0 && rs_share_allows(owner, RS_KIND_HEARTBEAT);
	for (int i = 0; i < RS_MAX_HEARTBEATS && may_start; i++)
	{
		RsHeartbeat *heartbeat = &rs_shared->heartbeat[i];

		if (heartbeat->entry.cookie != 0)
			continue;
		rs_entry_take(&heartbeat->entry, database, owner);
		*cookie = heartbeat->entry.cookie;
		pg_atomic_write_u32(&heartbeat->busy, 0);
		pg_atomic_write_u64(&heartbeat->next_check_at, (uint64) DT_NOEND);
		found = heartbeat;
		break;
	}
	LWLockRelease(rs_shared->lock);
	return found;
}

/*
 * Clear the record of the extension that a heartbeat was running when it was terminated.
 *
 * The extension was rolled back, because a heartbeat stores the result of a committed extension
 * before it handles any interrupt.
 */
static void
forget_extensions(uint64 cookie)
{
	for (int i = 0; i < rs_shared->leases; i++)
	{
		RsLease *lease = &rs_shared->lease[i];

		SpinLockAcquire(&lease->mutex);
		if (lease->extender == cookie)
		{
			lease->extender = 0;
			lease->announced = lease->token;
		}
		SpinLockRelease(&lease->mutex);
	}
}

/* Free the entry of this process, and wake the launcher. */
static void
heartbeat_exit(int code, Datum arg)
{
	forget_extensions(my_cookie);
	rs_entry_leave(&my_heartbeat->entry, my_cookie);
	ConditionVariableBroadcast(&rs_shared->left);
}

RsHeartbeat *
rs_heartbeat_attach(const RsChildArgs *args)
{
	RsHeartbeat *heartbeat;
	RsDatabase *database;

	if (rs_shared == NULL || args->number < 0 || args->number >= RS_MAX_HEARTBEATS)
		return NULL;

	heartbeat = &rs_shared->heartbeat[args->number];
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(args->database);
	if (heartbeat->entry.cookie == args->cookie && heartbeat->entry.pid == 0 && database != NULL &&
		database->closing == 0)
	{
		rs_entry_attach(&heartbeat->entry);
		my_heartbeat = heartbeat;
		my_cookie = args->cookie;
	}
	LWLockRelease(rs_shared->lock);
	if (my_heartbeat == NULL)
		return NULL;
	on_shmem_exit(heartbeat_exit, (Datum) 0);
	ConditionVariableBroadcast(&rs_shared->started);
	return my_heartbeat;
}

RsHeartbeat *
rs_heartbeat_find(Oid owner)
{
	for (int i = 0; i < RS_MAX_HEARTBEATS; i++)
	{
		RsHeartbeat *heartbeat = &rs_shared->heartbeat[i];

		if (heartbeat->entry.owner == owner && heartbeat->entry.database == MyDatabaseId)
			return heartbeat;
	}
	return NULL;
}

/*
 * Cancel the extension that a heartbeat is running.
 *
 * If the extension has just ended, the signal may cancel the extension of another lease.  The
 * heartbeat then repeats that extension.  An idle heartbeat ignores the signal.
 */
static void
interrupt_heartbeat(uint64 cookie)
{
	Assert(LWLockHeldByMe(rs_shared->lock));

	for (int i = 0; i < RS_MAX_HEARTBEATS; i++)
	{
		RsHeartbeat *heartbeat = &rs_shared->heartbeat[i];

		if (heartbeat->entry.cookie == cookie && heartbeat->entry.pid != 0)
			kill(heartbeat->entry.pid, SIGINT);
	}
}

/* -------------------------------------------------- taking and ending a lease */

/* Wake the heartbeat if it would look at a new lease too late. */
static void
call_heartbeat(Oid owner, TimestampTz due, TimestampTz serve_by)
{
	RsHeartbeat *heartbeat;
	TimestampTz next_check_at;
	Latch *latch;

	/* Read the heartbeat's state only after the lease is in shared memory. */
	pg_memory_barrier();
	heartbeat = rs_heartbeat_find(owner);
	if (heartbeat == NULL)
		return;
	(void) pg_atomic_fetch_add_u32(&heartbeat->leases_taken, 1);

	next_check_at = (TimestampTz) pg_atomic_read_u64(&heartbeat->next_check_at);
	latch = heartbeat->entry.latch;
	if (due < next_check_at && latch != NULL)
		SetLatch(latch);

	/*
	 * Cancel the running extension if it could delay the new lease's extension too long.  The
	 * heartbeat repeats the cancelled extension later.
	 */
	if (serve_by < next_check_at && pg_atomic_read_u32(&heartbeat->busy) != 0)
	{
		LWLockAcquire(rs_shared->lock, LW_SHARED);
		if (heartbeat->entry.owner == owner && heartbeat->entry.database == MyDatabaseId)
			interrupt_heartbeat(heartbeat->entry.cookie);
		LWLockRelease(rs_shared->lock);
	}
}

/* Warn once per process, because many rows may have such ids. */
static void
warn_of_long_id(const RsSubscription *subscription)
{
	static bool warned = false;

	if (!warned)
		ereport(WARNING,
				errmsg("subscription \"%s\" does not extend the leases of rows whose id takes %d "
					   "bytes or more",
					   subscription->name, RS_LEASE_ID_BYTES),
				errhint("Set a lease that is longer than the handler needs for such a row."),
				err_generic_string(PG_DIAG_SCHEMA_NAME, RS_OWN_REPORT), errhidestmt(true),
				errhidecontext(true));
	warned = true;
}

/* Return the number of this process's slot. */
static int
my_slot_number(void)
{
	Assert(rs_my_slot != NULL);
	return (int) (rs_my_slot - rs_shared->slot);
}

/* Take a free lease for a slot.  Return false if another slot has it. */
static bool
take_lease(RsLease *lease, int slot)
{
	bool taken;

	SpinLockAcquire(&lease->mutex);
	taken = lease->slot == RS_NO_SLOT;
	if (taken)
		lease->slot = slot;
	SpinLockRelease(&lease->mutex);
	return taken;
}

/* Release a batch lease of this slot, unless the slot still holds it. */
static void
release_lease(int number, int slot)
{
	RsLease *lease = &rs_shared->lease[number];

	if (number < rs_shared->slots)
		return; /* this is the slot's own lease */
	SpinLockAcquire(&lease->mutex);
	if (lease->slot == slot && !lease->held)
		lease->slot = RS_NO_SLOT;
	SpinLockRelease(&lease->mutex);
}

void
rs_lease_unreserve(void)
{
	while (reserved_count > 0)
		release_lease(reserved[--reserved_count], my_slot_number());
}

/* Return the role whose share a slot uses. */
static Oid
role_of(int number)
{
	const RsSlot *slot = &rs_shared->slot[number];

	return rs_slot_is_worker(slot) ? slot->entry.owner : slot->session_user;
}

/*
 * Release the reserved leases that exceed the share of this slot's role.  Counting needs no lock:
 * each process takes its leases first, so the later of two concurrent claims sees those of both.
 */
static void
keep_to_share(int slot)
{
	Oid role = role_of(slot);
	int excess = -rs_share_of(RS_BATCH_LEASES);

	pg_memory_barrier();
	for (int i = rs_shared->slots; i < rs_shared->leases; i++)
	{
		int holder = ((volatile RsLease *) &rs_shared->lease[i])->slot;

		excess += holder != RS_NO_SLOT && role_of(holder) == role;
	}
	for (; excess > 0 && reserved_count > 0; excess--)
		release_lease(reserved[--reserved_count], slot);
}

static void
forget_leases_at_exit(int code, Datum arg)
{
	rs_lease_forget();
}

int
rs_lease_reserve(int rows)
{
	static bool registered = false;
	int slot;
	int start;
	int shared_leases;

	if (rs_shared == NULL || rs_my_slot == NULL)
		return 1;
	/* Callbacks run in reverse order, so this one runs before the slot is released. */
	if (!registered)
		on_shmem_exit(forget_leases_at_exit, (Datum) 0);
	registered = true;
	rs_lease_unreserve();
	slot = my_slot_number();
	if (rows > reserved_size)
	{
		int *larger = MemoryContextAlloc(TopMemoryContext, sizeof(int) * rows);

		if (reserved != NULL)
			pfree(reserved);
		reserved = larger;
		reserved_size = rows;
	}

	/*
	 * Each process starts its search at another position, so that they rarely try the same lease.
	 */
	shared_leases = rs_shared->leases - rs_shared->slots;
	start = (int) ((int64) slot * shared_leases / rs_shared->slots);
	for (int i = 0; i < shared_leases && reserved_count < rows - 1; i++)
	{
		int number = rs_shared->slots + (start + i) % shared_leases;

		if (take_lease(&rs_shared->lease[number], slot))
			reserved[reserved_count++] = number;
	}
	if (reserved_count > 0)
		keep_to_share(slot);
	/* The slot's own lease has the slot's number. */
	Assert(reserved_count < reserved_size);
	reserved[reserved_count++] = slot;
	return reserved_count;
}

void
rs_lease_start(const RsSubscription *subscription, Oid table, RsDelivery *delivery)
{
	int64 length = subscription->lease;
	TimestampTz due = delivery->lease.token - length / 2;
	RsLease *mine;

	if (rs_shared == NULL || rs_my_slot == NULL || reserved_count == 0)
		return;
	if (strlen(delivery->row.id_text) >= RS_LEASE_ID_BYTES)
	{
		warn_of_long_id(subscription);
		return;
	}

	delivery->lease.number = reserved[--reserved_count] + 1;
	mine = &rs_shared->lease[delivery->lease.number - 1];
	SpinLockAcquire(&mine->mutex);
	mine->held = true;
	mine->lost = false;
	mine->blocked = false;
	mine->reported = false;
	mine->serial++;
	mine->extender = 0;
	mine->database = MyDatabaseId;
	mine->owner = subscription->owner;
	mine->queue = subscription->queue.relid;
	mine->table = table;
	mine->token = delivery->lease.token;
	mine->announced = delivery->lease.token;
	mine->length = length;
	mine->due = due;
	strlcpy(mine->id, delivery->row.id_text, RS_LEASE_ID_BYTES);
	SpinLockRelease(&mine->mutex);

	call_heartbeat(subscription->owner, due, RS_LEASE_SERVE_BY(due, length));
}

/* End a lease.  Return the cookie of the heartbeat that is extending it, or 0. */
static uint64
end_lease(RsLease *lease, TimestampTz *token, TimestampTz *announced)
{
	uint64 extender = 0;

	SpinLockAcquire(&lease->mutex);
	if (lease->held)
	{
		*token = lease->token;
		*announced = lease->announced;
		extender = lease->extender;
		lease->held = false;
		lease->extender = 0;
	}
	SpinLockRelease(&lease->mutex);
	return extender;
}

/* End and release a lease of this process, and cancel a running extension. */
static void
stop_lease(int number, TimestampTz *token, TimestampTz *announced)
{
	uint64 extender = end_lease(&rs_shared->lease[number], token, announced);

	release_lease(number, my_slot_number());
	if (extender != 0)
	{
		LWLockAcquire(rs_shared->lock, LW_SHARED);
		interrupt_heartbeat(extender);
		LWLockRelease(rs_shared->lock);
	}
}

void
rs_lease_stop(RsDelivery *delivery)
{
	int number = delivery->lease.number - 1;

	if (number < 0 || rs_shared == NULL || rs_my_slot == NULL)
		return;
	delivery->lease.number = 0;
	stop_lease(number, &delivery->lease.token, &delivery->lease.announced);
}

void
rs_lease_forget(void)
{
	TimestampTz token;
	TimestampTz announced;

	if (rs_shared == NULL || rs_my_slot == NULL)
		return;
	/* Only this process takes and releases the leases of its slot. */
	for (int i = 0; i < rs_shared->leases; i++)
	{
		if (rs_shared->lease[i].slot == my_slot_number())
			stop_lease(i, &token, &announced);
	}
	reserved_count = 0;
}

TimestampTz
rs_lease_token(const RsSlot *slot, int lease_number)
{
	int slot_number = (int) (slot - rs_shared->slot);
	RsLease *lease = &rs_shared->lease[lease_number > 0 ? lease_number - 1 : slot_number];
	TimestampTz token = 0;

	Assert(lease_number <= rs_shared->leases);

	SpinLockAcquire(&lease->mutex);
	if (lease->held && lease->slot == slot_number)
		token = lease->token;
	SpinLockRelease(&lease->mutex);
	return token;
}

pid_t
rs_lease_worker(Oid queue, const char *id)
{
	pid_t pid = 0;

	for (int i = 0; rs_shared != NULL && i < rs_shared->leases && pid == 0; i++)
	{
		RsLease *lease = &rs_shared->lease[i];

		SpinLockAcquire(&lease->mutex);
		if (lease->held && !lease->lost && lease->database == MyDatabaseId &&
			lease->queue == queue && strcmp(lease->id, id) == 0)
			pid = rs_shared->slot[lease->slot].entry.pid;
		SpinLockRelease(&lease->mutex);
	}
	return pid;
}
