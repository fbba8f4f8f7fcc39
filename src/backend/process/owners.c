/*-------------------------------------------------------------------------
 *
 * owners.c
 *	  Start and stop workers for the roles that own subscriptions, and a heartbeat for
 *	  those with leases.
 *
 * Normally each role has at least one worker.  If all workers of a role have been busy
 * for GRACE_USEC and there may be more to do, the supervisor starts another one.  Idle workers exit
 * automatically.
 *
 * If there are not enough slots for all roles, workers exit so that a waiting role gets
 * a slot (rs_slot_gives_way).  A role can lose its last worker this way.  It gets a new
 * one when a row is due, or after a rest, because some rows may not have been
 * announced.  Meanwhile the role has no heartbeat either, unless a session drains, because
 * the heartbeats of idle roles could otherwise take all processes.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "utils/memutils.h"

#include "backend/compat.h"
#include "backend/process/supervisor.h"
#include "backend/shmem/shared.h"

#define GRACE_USEC INT64CONST(10000)

#define WORKER_FAILS "its worker ended as soon as it had started: see the server's log"
#define WAITING_FOR_PROCESS "waiting for a process for its heartbeat: raise max_worker_processes"
#define HEARTBEAT_FAILS "its heartbeat ended as soon as it had started: see the server's log"

/*
 * Return the time at which a role without a worker looks for rows that were not announced.  Each
 * look starts a process, so the rest depends on how soon idle processes should exit.
 */
static TimestampTz
end_of_rest(TimestampTz now)
{
	int64 rest = 6 * (int64) rs_idle_timeout;

	return TimestampTzPlusMilliseconds(now, Min(Max(rest, 1000), 60000));
}

/* The number of consecutive failed starts of one kind of process, and the time of the next try. */
typedef struct Starts
{
	int failures;
	TimestampTz next;
} Starts;

typedef struct Owner
{
	Oid role;

	bool has_leases;      /* it owns an enabled subscription of a lease queue */
	bool needs_heartbeat; /* it may hold leases now */
	RsChild heartbeat;
	Starts heartbeats;

	bool needs_workers;
	List *workers; /* of RsChild */
	Starts starts;
	TimestampTz waits_since; /* when it began to wait for a free worker, or DT_NOEND */
	TimestampTz rests_until; /* until then, it needs a worker only if a row is due */
	bool lacks_slot;         /* rows may be due, but there is no slot for its first worker */
} Owner;

/* In TopMemoryContext. */
static List *owners = NIL;

static Owner *
find_owner(Oid role)
{
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		if (owner->role == role)
			return owner;
	}
	return NULL;
}

static Owner *
get_owner(Oid role)
{
	Owner *owner = find_owner(role);
	MemoryContext save;

	if (owner != NULL)
		return owner;
	save = MemoryContextSwitchTo(TopMemoryContext);
	owner = palloc0(sizeof(Owner));
	owner->role = role;
	owner->waits_since = DT_NOEND;
	owners = lappend(owners, owner);
	MemoryContextSwitchTo(save);
	return owner;
}

static void
add_worker(Owner *owner, const RsChild *child)
{
	MemoryContext save = MemoryContextSwitchTo(TopMemoryContext);
	RsChild *worker = palloc(sizeof(RsChild));

	*worker = *child;
	owner->workers = lappend(owner->workers, worker);
	MemoryContextSwitchTo(save);
}

/* --------------------------------------------------------- existing processes */

static bool
adopt(RsChild *child, RsEntry *entry)
{
	bool adopted;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	adopted = rs_child_adopt(child, entry);
	LWLockRelease(rs_shared->lock);
	return adopted;
}

void
rs_owners_adopt(void)
{
	RsChild found;

	for (int i = 0; i < RS_MAX_HEARTBEATS; i++)
	{
		if (adopt(&found, &rs_shared->heartbeat[i].entry))
			get_owner(found.owner)->heartbeat = found;
	}
	for (int i = 0; i < rs_shared->worker_slots; i++)
	{
		if (adopt(&found, &rs_shared->slot[i].entry))
			add_worker(get_owner(found.owner), &found);
	}
}

/* Note that a process has ended.  Return true if it had failed to start. */
static bool
note_end(Starts *starts, const RsChild *child, bool started, TimestampTz now)
{
	if (started || child->was_stopped)
	{
		*starts = (Starts){0};
		return false;
	}
	if (now >= starts->next)
	{
		starts->failures++;
		starts->next = TimestampTzPlusMilliseconds(now, rs_restart_delay(starts->failures));
	}
	return true;
}

static bool
reap_workers(Owner *owner, TimestampTz now)
{
	bool failed = false;
	ListCell *cell;

	foreach (cell, owner->workers)
	{
		RsChild *worker = lfirst(cell);
		const RsSlot *slot = (const RsSlot *) worker->entry;
		bool is_gone = rs_child_is_gone(worker);
		/*
		 * Read this after the check for the exit, because the worker can connect and exit in
		 * between.  A larger cookie belongs to the slot's next worker.  In that case, assume that
		 * this worker had connected.
		 */
		bool connected = slot->connected >= worker->cookie;

		if (!is_gone)
		{
			if (connected)
				owner->starts = (Starts){0};
			continue;
		}
		failed |= note_end(&owner->starts, worker, connected, now);
		owner->rests_until = slot->gave_way == worker->cookie ? end_of_rest(now) : 0;
		rs_child_forget(worker);
		pfree(worker);
		owner->workers = foreach_delete_current(owner->workers, cell);
	}
	return failed;
}

bool
rs_owners_reap(void)
{
	TimestampTz now = rs_steady_now();
	bool failed = false;
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		failed |= reap_workers(owner, now);
		if (owner->heartbeat.entry == NULL || !rs_child_is_gone(&owner->heartbeat))
			continue;
		failed |= note_end(&owner->heartbeats, &owner->heartbeat,
						   now - owner->heartbeat.started_at >= USECS_PER_SEC, now);
		rs_child_forget(&owner->heartbeat);
	}
	return failed;
}

static void
stop_workers(Owner *owner)
{
	ListCell *cell;

	foreach (cell, owner->workers)
		rs_child_tell(lfirst(cell), true);
}

void
rs_owners_want(List *subscriptions)
{
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		owner->has_leases = false;
		owner->needs_workers = false;
	}
	foreach (cell, subscriptions)
	{
		RsSupervised *subscription = lfirst(cell);

		if (subscription->leases)
			get_owner(subscription->owner)->has_leases = true;
		if (subscription->places > 0)
			get_owner(subscription->owner)->needs_workers = true;
	}

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		if (!owner->needs_workers)
			stop_workers(owner);
		if (!owner->has_leases && !owner->needs_workers && owner->heartbeat.entry == NULL &&
			owner->workers == NIL)
		{
			pfree(owner);
			owners = foreach_delete_current(owners, cell);
		}
	}
}

/* -------------------------------------------------------------- new processes */

/*
 * Start a "worker" or a "heartbeat" for the entry with this number.  Return false if no worker
 * process is available.
 */
static bool
start_child(Oid role, const char *kind, int number, RsEntry *entry, uint64 cookie, RsChild *child)
{
	BackgroundWorker process = {0};
	RsChildArgs args = {
		.database = MyDatabaseId, .owner = role, .number = number, .cookie = cookie};

	snprintf(process.bgw_name, BGW_MAXLEN, "ruststream %s of role %u", kind, role);
	snprintf(process.bgw_type, BGW_MAXLEN, "ruststream %s", kind);
	/* rs_worker_main, rs_heartbeat_main */
	snprintf(process.bgw_function_name, BGW_MAXLEN, "rs_%s_main", kind);
	StaticAssertStmt(sizeof(args) <= BGW_EXTRALEN, "arguments must fit");
	memcpy(process.bgw_extra, &args, sizeof(args));
	return rs_child_register(child, entry, cookie, role, &process);
}

/* Start a heartbeat.  Return false if there is no process for it. */
static bool
start_heartbeat(Owner *owner)
{
	uint64 cookie;
	RsHeartbeat *heartbeat = rs_heartbeat_allocate(MyDatabaseId, owner->role, &cookie);

	return heartbeat != NULL &&
		   start_child(owner->role, "heartbeat", heartbeat - rs_shared->heartbeat,
					   &heartbeat->entry, cookie, &owner->heartbeat);
}

/* Start a worker.  Return false if there is no slot or no process for it. */
static bool
start_worker(Owner *owner)
{
	uint64 cookie;
	RsSlot *slot = rs_slot_allocate(MyDatabaseId, owner->role, &cookie);
	RsChild worker;

	if (slot == NULL ||
		!start_child(owner->role, "worker", slot - rs_shared->slot, &slot->entry, cookie, &worker))
		return false;
	add_worker(owner, &worker);
	return true;
}

/*
 * Find out whether a role waits for a worker, and since when.  If it does not, lower *until to the
 * time at which its next row is due.
 */
static void
look_at_owner(Owner *owner, TimestampTz now, TimestampTz *until)
{
	bool rests = owner->workers == NIL && owner->rests_until > now;
	TimestampTz next = rests ? owner->rests_until : DT_NOEND;

	/*
	 * If a worker is idle, starting, or between two deliveries, the role does not wait.  When that
	 * worker is busy, it sets our latch.
	 */
	if (!owner->needs_workers || rs_duty_places_taken(owner->role) < list_length(owner->workers))
		owner->waits_since = DT_NOEND;
	else if (rs_duty_is_waiting(owner->role, !rests, now, &next))
		owner->waits_since = Min(owner->waits_since, now);
	else
	{
		owner->waits_since = DT_NOEND;
		*until = Min(*until, next);
	}
}

/* Sort roles with the fewest workers first, and among these the one that has waited longest. */
static int
compare_owners(const ListCell *a, const ListCell *b)
{
	const Owner *one = lfirst(a);
	const Owner *other = lfirst(b);

	if (list_length(one->workers) != list_length(other->workers))
		return list_length(one->workers) - list_length(other->workers);
	return (one->waits_since > other->waits_since) - (one->waits_since < other->waits_since);
}

/*
 * Return true if this role should get a worker now.  If it needs one later, lower *until to that
 * time.
 */
static bool
needs_worker(const Owner *owner, TimestampTz now, TimestampTz *until)
{
	bool waits = owner->waits_since != DT_NOEND;
	TimestampTz from = owner->starts.next;

	if (owner->workers != NIL ? !waits
							  : !owner->needs_workers || (!waits && owner->rests_until > now))
		return false;
	if (owner->workers != NIL)
		from = Max(from, owner->waits_since + GRACE_USEC);
	if (from <= now)
		return true;
	*until = Min(*until, from);
	return false;
}

/*
 * Start a worker for each role that has none.  If "further" is true, start additional workers for
 * the other roles instead.  Return false if a role has rows to deliver, but there was no slot.
 */
static bool
start_workers(bool further, TimestampTz now, TimestampTz *until, RsWaiting *waiting)
{
	bool found_slots = true;
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		if ((owner->workers != NIL) != further)
			continue;
		owner->lacks_slot = false;
		if (!needs_worker(owner, now, until))
			continue;
		if (found_slots && start_worker(owner))
		{
			owner->waits_since = DT_NOEND;
			continue;
		}
		if (owner->waits_since == DT_NOEND)
		{
			/* The role needs no worker until a row is due. */
			owner->rests_until = end_of_rest(now);
			continue;
		}
		owner->lacks_slot = !further;
		found_slots = false;
		if (waiting->since == 0)
			*waiting = (RsWaiting){.database = MyDatabaseId,
								   .owner = owner->role,
								   .workers = list_length(owner->workers),
								   .since = owner->waits_since};
	}
	return found_slots;
}

/*
 * Return true if a worker or a draining session serves this role.  If a session is only about to
 * drain, lower *until to the time at which its request ends.
 */
static bool
is_served(const Owner *owner, TimestampTz now, TimestampTz *until)
{
	TimestampTz wanted_until;

	if (owner->workers != NIL || rs_slot_is_draining(owner->role))
		return true;
	wanted_until = rs_duty_heartbeat_wanted_until(owner->role);
	if (wanted_until <= now)
		return false;
	*until = Min(*until, wanted_until);
	return true;
}

/* Start the missing heartbeats of roles whose workers or drains may take leases right now. */
static void
start_urgent_heartbeats(TimestampTz now, TimestampTz *until)
{
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		if (owner->has_leases && owner->heartbeat.entry == NULL && owner->heartbeats.next <= now &&
			is_served(owner, now, until))
			(void) start_heartbeat(owner);
	}
}

/* Start missing heartbeats and stop unneeded ones.  Return false if one of them got no process. */
static bool
adjust_heartbeats(TimestampTz now, TimestampTz *until, RsWaiting *waiting)
{
	bool found_slots = true;
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);
		bool may_lease = owner->has_leases && is_served(owner, now, until);

		owner->needs_heartbeat = may_lease || (owner->has_leases && !owner->needs_workers);
		/* Ask it to exit, or withdraw that request.  It exits when no delivery holds a lease. */
		if (owner->heartbeat.entry != NULL && owner->heartbeat.stopping == owner->needs_heartbeat)
			rs_child_tell(&owner->heartbeat, !owner->needs_heartbeat);
		if (!owner->needs_heartbeat || owner->heartbeat.entry != NULL)
			continue;
		if (owner->heartbeats.next > now)
			*until = Min(*until, owner->heartbeats.next);
		else if (!start_heartbeat(owner))
		{
			found_slots = false;
			/* Let a worker of another role give way, as it would for a worker. */
			if (may_lease && waiting->since == 0)
				*waiting = (RsWaiting){.database = MyDatabaseId,
									   .owner = owner->role,
									   .workers = list_length(owner->workers),
									   .since = now};
		}
	}
	return found_slots;
}

bool
rs_owners_start(TimestampTz now, TimestampTz *until, RsWaiting *waiting)
{
	bool found_slots;
	ListCell *cell;

	foreach (cell, owners)
		look_at_owner(lfirst(cell), now, until);
	list_sort(owners, compare_owners);

	/*
	 * A worker may have exited to free a process for an urgent heartbeat, so its role must not take
	 * that process back.  Other heartbeats come after the first workers, because they have no work.
	 */
	start_urgent_heartbeats(now, until);
	found_slots = start_workers(false, now, until, waiting);
	found_slots &= adjust_heartbeats(now, until, waiting);
	found_slots &= start_workers(true, now, until, waiting);
	return found_slots;
}

const char *
rs_owner_problem(Oid role, bool leases)
{
	const Owner *owner = find_owner(role);

	if (owner == NULL)
		return "";
	if (leases && owner->needs_heartbeat && owner->heartbeat.entry == NULL)
		return owner->heartbeats.failures > 0 ? HEARTBEAT_FAILS : WAITING_FOR_PROCESS;
	return owner->starts.failures > 0 ? WORKER_FAILS : "";
}

bool
rs_owner_lacks_slot(Oid role)
{
	const Owner *owner = find_owner(role);

	return owner != NULL && owner->lacks_slot;
}
