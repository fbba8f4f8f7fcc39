/*-------------------------------------------------------------------------
 *
 * owners.c
 *	  In the launcher: start and stop workers for the roles that own subscriptions, and a heartbeat
 *	  for those with leases.  A role counts separately in each database, except for its share.
 *
 * This file collects the facts about each role, and core/pool.c decides whether it gets a worker.
 *
 * A role without a worker has no heartbeat either, unless a session drains, because the heartbeats
 * of idle roles could otherwise take all processes.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "utils/memutils.h"

#include "backend/compat.h"
#include "backend/process/launcher.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/poll_budget.h"
#include "backend/shmem/slots.h"
#include "backend/shmem/subscriptions.h"

StaticAssertDecl(RS_NEVER == DT_NOEND, "times are passed to the core unchanged");

/* The shortest interval between two checks for roles whose workers are all busy. */
#define WATCH_USEC INT64CONST(10000)

/* The number of consecutive failed starts of one kind of process, and the time of the next try. */
typedef struct Starts
{
	int failures;
	TimestampTz next;
} Starts;

typedef struct Owner
{
	Oid database;
	Oid role;

	bool has_leases;      /* it owns an enabled subscription of a lease queue */
	bool needs_heartbeat; /* it may hold leases now */
	RsChild heartbeat;
	Starts heartbeats;
	TimestampTz needs_heartbeat_since;

	bool needs_workers;
	int subscriptions; /* the number that workers may serve */
	List *workers;     /* of RsChild */
	Starts starts;
	TimestampTz waits_since;    /* when it began to wait for a free worker, or DT_NOEND */
	TimestampTz cooldown_until; /* until then, it needs a worker only if a row is due */
	TimestampTz yielded_at;     /* when one of its workers last yielded */
	bool lacks_slot;            /* rows may be due, but no worker can take them */
} Owner;

/* In TopMemoryContext. */
static List *owners = NIL;

/* The latest yielded_at of all roles. */
static TimestampTz any_yielded_at = 0;

static Owner *
find_owner(Oid database, Oid role)
{
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		if (owner->database == database && owner->role == role)
			return owner;
	}
	return NULL;
}

static Owner *
get_owner(Oid database, Oid role)
{
	Owner *owner = find_owner(database, role);
	MemoryContext save;

	if (owner != NULL)
		return owner;
	save = MemoryContextSwitchTo(TopMemoryContext);
	owner = palloc0(sizeof(Owner));
	owner->database = database;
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
			get_owner(found.database, found.owner)->heartbeat = found;
	}
	for (int i = 0; i < rs_shared->worker_slots; i++)
	{
		if (adopt(&found, &rs_shared->slot[i].entry))
			add_worker(get_owner(found.database, found.owner), &found);
	}
}

/* Note that a process has ended.  Return true if it had failed to start. */
static bool
note_exit(Starts *starts, const RsChild *child, bool started, TimestampTz now)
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

/* Note that a worker of this role has yielded. */
static void
note_yield(Owner *owner, TimestampTz now)
{
	/* This needs no lock, because only the launcher writes it. */
	const Owner *requester = find_owner(rs_shared->request.database, rs_shared->request.owner);

	owner->cooldown_until = now + rs_sub_poll_delay();
	owner->yielded_at = any_yielded_at = now;

	/*
	 * If a worker and its heartbeat exit for another heartbeat, one process stays free.  A new
	 * worker could take it at once, but its own heartbeat would then evict the next role.
	 */
	if (owner->has_leases && requester != NULL && requester->needs_heartbeat &&
		requester->heartbeat.entry == NULL)
		owner->starts.next = now + RS_ROTATION_USEC;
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
		failed |= note_exit(&owner->starts, worker, connected, now);
		owner->cooldown_until = 0;
		if (slot->yielded == worker->cookie)
			note_yield(owner, now);
		rs_child_forget(worker);
		pfree(worker);
		owner->workers = foreach_delete_current(owner->workers, cell);
	}
	return failed;
}

/* Remove the records of an owner's processes that have exited. */
static void
reap(Owner *owner, TimestampTz now)
{
	bool failed = reap_workers(owner, now);

	if (owner->heartbeat.entry != NULL && rs_child_is_gone(&owner->heartbeat))
	{
		failed |= note_exit(&owner->heartbeats, &owner->heartbeat,
							now - owner->heartbeat.started_at >= USECS_PER_SEC, now);
		rs_child_forget(&owner->heartbeat);
	}
	/* Let the supervisor check the owner again, because a privilege may have been revoked. */
	if (failed)
		rs_wake_supervisor(owner->database);
}

static void
stop_workers(Owner *owner)
{
	ListCell *cell;

	foreach (cell, owner->workers)
	{
		RsChild *worker = lfirst(cell);

		if (!worker->stopping)
			rs_child_set_stop(worker, /* stop */ true);
	}
}

static bool
is_closing(Oid dboid)
{
	const RsDatabase *database;
	bool closing;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	database = rs_database_find(dboid);
	closing = database == NULL || database->closing > 0;
	LWLockRelease(rs_shared->lock);
	return closing;
}

/*
 * Find out which owners need workers or have leases, and tell the other workers to exit.
 *
 * This reads the subscriptions without the lock.  If it meets one that is being changed, the
 * supervisor wakes the launcher again afterwards.
 */
static void
read_subs(TimestampTz now)
{
	ListCell *cell;

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		owner->has_leases = false;
		owner->needs_workers = false;
		owner->subscriptions = 0;
	}
	for (int i = 0; i < rs_shared->subs; i++)
	{
		const RsSharedSub *sub = &rs_shared->sub[i];
		Oid database = sub->database;
		Oid role = sub->owner;
		Owner *owner;

		if (!OidIsValid(database) || !OidIsValid(role) || (sub->permits == 0 && !sub->leases))
			continue;
		owner = get_owner(database, role);
		owner->has_leases |= sub->leases;
		owner->needs_workers |= sub->permits > 0;
		owner->subscriptions += sub->permits > 0;
	}

	foreach (cell, owners)
	{
		Owner *owner = lfirst(cell);

		if (is_closing(owner->database))
			owner->has_leases = owner->needs_workers = false;
		if (!owner->needs_workers)
			stop_workers(owner);
		reap(owner, now);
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
start_child(const Owner *owner, const char *kind, int number, RsEntry *entry, uint64 cookie,
			RsChild *child, RsLauncherCycle *cycle)
{
	BackgroundWorker process = {0};
	RsChildArgs args = {
		.database = owner->database, .owner = owner->role, .number = number, .cookie = cookie};
	bool registered;

	snprintf(process.bgw_name, BGW_MAXLEN, "ruststream %s of role %u", kind, owner->role);
	snprintf(process.bgw_type, BGW_MAXLEN, "ruststream %s", kind);
	/* rs_worker_main, rs_heartbeat_main */
	snprintf(process.bgw_function_name, BGW_MAXLEN, "rs_%s_main", kind);
	StaticAssertStmt(sizeof(args) <= BGW_EXTRALEN, "arguments must fit");
	memcpy(process.bgw_extra, &args, sizeof(args));
	registered = rs_child_register(child, entry, cookie, owner->database, owner->role, &process);
	cycle->has_started |= registered;
	cycle->lacks_process |= !registered;
	return registered;
}

/* Start a heartbeat.  Return false if there is no process for it. */
static bool
start_heartbeat(Owner *owner, RsLauncherCycle *cycle)
{
	uint64 cookie;
	RsHeartbeat *heartbeat = rs_heartbeat_allocate(owner->database, owner->role, &cookie);

	return heartbeat != NULL && start_child(owner, "heartbeat", heartbeat - rs_shared->heartbeat,
											&heartbeat->entry, cookie, &owner->heartbeat, cycle);
}

/* Start a worker.  Return false if there is no slot or no process for it. */
static bool
start_worker(Owner *owner, RsLauncherCycle *cycle)
{
	uint64 cookie;
	RsSlot *slot = rs_slot_allocate(owner->database, owner->role, &cookie);
	RsChild worker;

	if (slot == NULL ||
		!start_child(owner, "worker", slot - rs_shared->slot, &slot->entry, cookie, &worker, cycle))
		return false;
	add_worker(owner, &worker);
	return true;
}

/* Note that a role has got no process, so that a worker yields to it. */
static void
request_slot(const Owner *owner, RsKind kind, TimestampTz since, bool is_urgent,
			 RsLauncherCycle *cycle)
{
	rs_slot_request request = {.database = owner->database,
							   .owner = owner->role,
							   .workers = list_length(owner->workers),
							   .is_urgent = is_urgent,
							   .since = since};

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	request.is_at_share = !rs_share_allows(owner->role, kind);
	LWLockRelease(rs_shared->lock);
	if (!is_urgent)
	{
		/* Our latch is not set when a worker becomes spare, or the need becomes urgent. */
		cycle->until = Min(cycle->until, cycle->now + RS_REPLACEMENT_USEC);
		if (!rs_slots_have_spare(&request, cycle->now))
			return;
	}
	if (cycle->request.since == 0 || rs_request_precedes(&request, &cycle->request))
		cycle->request = request;
}

/*
 * Find out whether a role waits for a worker, and since when.  If it does not, lower *until to the
 * time at which its next row is due.
 */
static void
check_owner(Owner *owner, TimestampTz now, TimestampTz *until)
{
	bool in_cooldown = owner->workers == NIL && owner->cooldown_until > now;
	TimestampTz next = in_cooldown ? owner->cooldown_until : DT_NOEND;

	/*
	 * If a worker is idle, starting, or between two deliveries, the role does not wait.  When that
	 * worker is busy, it sets our latch.
	 */
	if (!owner->needs_workers ||
		rs_sub_permits_taken(owner->database, owner->role) < list_length(owner->workers))
		owner->waits_since = DT_NOEND;
	else if (rs_sub_is_waiting(owner->database, owner->role, !in_cooldown, now, &next))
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

/* Measure how busy the workers of a waiting role are, and what it waits for. */
static void
measure_load(const Owner *owner, TimestampTz now, rs_pool_demand *demand)
{
	TimestampTz wall_clock = GetCurrentTimestamp();
	TimestampTz ignored = DT_NOEND;
	ListCell *cell;

	demand->has_due_work =
		rs_sub_is_waiting(owner->database, owner->role, /* polls */ false, now, &ignored);
	demand->expects_rows = rs_sub_expects_rows(owner->database, owner->role, now);
	demand->shortest_delivery = RS_NEVER;
	foreach (cell, owner->workers)
	{
		/* Read without the change count, because the next cycle corrects a wrong answer. */
		RsSlot *slot = (RsSlot *) ((RsChild *) lfirst(cell))->entry;
		int64 busy = now - (TimestampTz) pg_atomic_read_u64(&slot->busy_since);
		int64 delivery = slot->delivering ? wall_clock - slot->delivery_since : 0;

		demand->longest_busy = Max(demand->longest_busy, busy);
		demand->shortest_delivery = Min(demand->shortest_delivery, delivery);
	}
}

/* Collect the facts about the next worker of a role. */
static rs_pool_facts
facts_of(const Owner *owner, TimestampTz now)
{
	rs_pool_facts facts = {
		.now = now,
		.workers = list_length(owner->workers),
		.demand.has_subscriptions = owner->needs_workers,
		.demand.has_poll_budget = rs_has_poll_budget(owner->subscriptions),
		.demand.waits_since = owner->waits_since,
		.demand.start_after = owner->starts.next,
		.demand.cooldown_until = owner->cooldown_until,
		.demand.yielded_at = owner->yielded_at,
		.demand.any_yielded_at = any_yielded_at,
	};

	if (owner->workers != NIL && owner->waits_since != DT_NOEND)
		measure_load(owner, now, &facts.demand);
	return facts;
}

/* Start a worker for a role that needs one, or request a slot for it. */
static void
adjust_workers(Owner *owner, RsLauncherCycle *cycle)
{
	rs_pool_facts facts = facts_of(owner, cycle->now);
	rs_pool_choice choice = rs_choose_pool_action(&facts);

	if (choice.action == RS_POOL_START && !start_worker(owner, cycle))
	{
		facts.demand.was_refused = true;
		choice = rs_choose_pool_action(&facts);
	}
	owner->lacks_slot = choice.lacks_slot;
	cycle->until = Min(cycle->until, choice.ask_again_at);
	switch (choice.action)
	{
		case RS_POOL_START:
			owner->waits_since = DT_NOEND;
			break;
		case RS_POOL_COOL_DOWN:
			owner->cooldown_until = cycle->now + rs_sub_poll_delay();
			cycle->until = Min(cycle->until, owner->cooldown_until);
			break;
		case RS_POOL_REQUEST_SPARE:
		case RS_POOL_REQUEST_URGENTLY:
			request_slot(owner, RS_KIND_WORKER, owner->waits_since,
						 choice.action == RS_POOL_REQUEST_URGENTLY, cycle);
			break;
		default:
			Assert(choice.action == RS_POOL_NO_CHANGE);
			break;
	}
}

/*
 * Return true if a worker or a draining session serves this role.  If a session is only about to
 * drain, lower *until to the time at which its request ends.
 */
static bool
is_served(const Owner *owner, TimestampTz now, TimestampTz *until)
{
	TimestampTz wanted_until;

	if (owner->workers != NIL || rs_slot_is_draining(owner->database, owner->role))
		return true;
	wanted_until = rs_sub_heartbeat_wanted_until(owner->database, owner->role);
	if (wanted_until <= now)
		return false;
	*until = Min(*until, wanted_until);
	return true;
}

/* Start a role's heartbeat if the role may take leases now, and stop it otherwise. */
static void
adjust_heartbeat(Owner *owner, RsLauncherCycle *cycle)
{
	if (!owner->needs_heartbeat)
		owner->needs_heartbeat_since = cycle->now;
	owner->needs_heartbeat = owner->has_leases && is_served(owner, cycle->now, &cycle->until);
	/* Ask it to exit, or withdraw that request.  It exits when no delivery holds a lease. */
	if (owner->heartbeat.entry != NULL && owner->heartbeat.stopping == owner->needs_heartbeat)
		rs_child_set_stop(&owner->heartbeat, !owner->needs_heartbeat);
	if (!owner->needs_heartbeat || owner->heartbeat.entry != NULL)
		return;
	if (owner->heartbeats.next > cycle->now)
		cycle->until = Min(cycle->until, owner->heartbeats.next);
	else if (!start_heartbeat(owner, cycle))
	{
		/* At first, a supervisor or the heartbeat of an evicted role may be about to exit. */
		bool is_urgent = cycle->now - owner->needs_heartbeat_since >= RS_REPLACEMENT_USEC;

		request_slot(owner, RS_KIND_HEARTBEAT, cycle->now, is_urgent, cycle);
	}
}

static RsHindrance
hindrance_of(const RsSharedSub *sub)
{
	const Owner *owner;

	if (sub->permits == 0 && !sub->leases)
		return RS_HINDRANCE_NONE;
	owner = find_owner(sub->database, sub->owner);
	if (owner == NULL)
		return RS_HINDRANCE_NONE;
	if (sub->leases && owner->needs_heartbeat && owner->heartbeat.entry == NULL)
	{
		if (owner->heartbeats.failures > 0)
			return RS_HINDRANCE_HEARTBEAT_FAILS;
		return RS_HINDRANCE_NO_HEARTBEAT;
	}
	if (owner->starts.failures > 0)
		return RS_HINDRANCE_WORKER_FAILS;
	if (owner->lacks_slot && sub->permits > 0)
		return RS_HINDRANCE_NO_SLOT;
	return RS_HINDRANCE_NONE;
}

void
rs_owners_serve(RsLauncherCycle *cycle)
{
	static TimestampTz watched_at = 0;
	ListCell *cell;

	/* Let busy workers set our latch again, but at most once per WATCH_USEC. */
	if (cycle->now - watched_at < WATCH_USEC)
		cycle->until = Min(cycle->until, watched_at + WATCH_USEC);
	else
	{
		rs_sub_watch();
		watched_at = cycle->now;
	}
	read_subs(cycle->now);
	foreach (cell, owners)
		check_owner(lfirst(cell), cycle->now, &cycle->until);
	list_sort(owners, compare_owners);

	/* Heartbeats come first, because a worker may have exited to free a process for one. */
	foreach (cell, owners)
		adjust_heartbeat(lfirst(cell), cycle);
	foreach (cell, owners)
	{
		adjust_workers(lfirst(cell), cycle);
		adjust_heartbeat(lfirst(cell), cycle);
	}

	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];
		RsHindrance hindrance = hindrance_of(sub);

		/* Avoid needless writes, because publishers read the same cache line. */
		if (pg_atomic_read_u32(&sub->hindrance) != hindrance)
			pg_atomic_write_u32(&sub->hindrance, hindrance);
	}
}
