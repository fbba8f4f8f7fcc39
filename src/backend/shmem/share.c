/*-------------------------------------------------------------------------
 *
 * share.c
 *	  The share of processes and of shared memory that one role may use.
 *
 * A running handler cannot be made to yield.  So one role never gets the last quarter of
 * anything that the whole server shares, even if no other role needs it yet.  The share counts in
 * all databases together, because a role can connect to several.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"

#include "backend/shmem/slots.h"

/* Our launcher and that of logical replication always use a process each. */
#define LAUNCHERS 2

/* One delivery can need a worker, a heartbeat and an autonomous session at the same time. */
#define PROCESSES_OF_DELIVERY 3

int
rs_share_of(int total)
{
	/* Leave at least one to other roles, unless there is only one. */
	return total <= 1 ? total : total - Max(total / 4, 1);
}

static int
share_of_processes(void)
{
	return Max(rs_share_of(max_worker_processes - LAUNCHERS), PROCESSES_OF_DELIVERY);
}

int
rs_share_of_workers(int heartbeats)
{
	int processes = Min(share_of_processes(), max_worker_processes - LAUNCHERS);

	return Min(rs_share_of(rs_shared->worker_slots), processes - heartbeats);
}

void
rs_note_lack_of_workers(const char *subscription, int workers)
{
	int available = Max(rs_share_of_workers(/* heartbeats */ 0), 0);
	int slots = workers;

	if (workers <= available)
		return;
	while (rs_share_of(slots) < workers)
		slots++;
	/* By default, the workers get half of the processes.  That leaves enough for a heartbeat. */
	ereport(NOTICE,
			errmsg("subscription \"%s\" can get only %d of its %d workers on this server",
				   subscription, available, workers),
			errhint("Set max_worker_processes to at least %d, and ruststream.max_workers, if you "
					"have set it, to at least %d. Then restart the server.",
					Max(2 * slots, LAUNCHERS + PROCESSES_OF_DELIVERY), slots));
}

static bool
is_of(const RsEntry *entry, Oid role)
{
	return entry->cookie != 0 && entry->owner == role;
}

bool
rs_share_allows(Oid role, RsKind kind)
{
	int workers = 0;
	int heartbeats = 0;
	int sessions = 0;

	Assert(LWLockHeldByMe(rs_shared->lock));

	for (int i = 0; i < rs_shared->worker_slots; i++)
		workers += is_of(&rs_shared->slot[i].entry, role);
	for (int i = 0; i < RS_MAX_HEARTBEATS; i++)
		heartbeats += is_of(&rs_shared->heartbeat[i].entry, role);
	for (int i = 0; i < RS_MAX_AUTONOMOUS; i++)
		sessions += is_of(&rs_shared->autonomous[i], role);

	if (workers + heartbeats + sessions >= share_of_processes())
		return false;
	if (kind == RS_KIND_WORKER)
		return workers < rs_share_of(rs_shared->worker_slots);
	if (kind == RS_KIND_HEARTBEAT)
		return heartbeats < rs_share_of(RS_MAX_HEARTBEATS);
	return sessions < rs_share_of(Min(max_worker_processes / 2, RS_MAX_AUTONOMOUS));
}
