/*-------------------------------------------------------------------------
 *
 * child.c
 *	  Register, watch and stop workers and heartbeats.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <signal.h>

#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "utils/memutils.h"

#include "backend/process/launcher.h"
#include "backend/shmem/slots.h"

bool
rs_child_adopt(RsChild *child, RsEntry *entry)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	if (entry->cookie == 0)
		return false;
	/* The process has not started.  Without its handle, we cannot know whether it ever will. */
	if (entry->pid == 0)
	{
		rs_entry_free(entry);
		return false;
	}
	*child = (RsChild){.entry = entry,
					   .cookie = entry->cookie,
					   .database = entry->database,
					   .owner = entry->owner,
					   .started_at = entry->attached_at,
					   .attached = true,
					   .stopping = (pg_atomic_read_u32(&entry->stop) != 0)};
	child->was_stopped = child->stopping;
	return true;
}

bool
rs_child_register(RsChild *child, RsEntry *entry, uint64 cookie, Oid database, Oid owner,
				  BackgroundWorker *process)
{
	BackgroundWorkerHandle *handle;
	MemoryContext save;
	bool registered;

	strlcpy(process->bgw_library_name, "ruststream", BGW_MAXLEN);
	process->bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION;
	process->bgw_start_time = BgWorkerStart_RecoveryFinished;
	process->bgw_restart_time = BGW_NEVER_RESTART;
	process->bgw_notify_pid = MyProcPid;

	save = MemoryContextSwitchTo(TopMemoryContext);
	registered = RegisterDynamicBackgroundWorker(process, &handle);
	MemoryContextSwitchTo(save);
	if (registered)
	{
		*child = (RsChild){.entry = entry,
						   .cookie = cookie,
						   .database = database,
						   .owner = owner,
						   .handle = handle,
						   .started_at = rs_steady_now()};
		return true;
	}

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	if (entry->cookie == cookie)
		rs_entry_free(entry);
	LWLockRelease(rs_shared->lock);
	return false;
}

bool
rs_child_is_gone(RsChild *child)
{
	RsEntry *entry = child->entry;
	pid_t pid;
	bool stopped = !child->attached && child->handle != NULL &&
				   GetBackgroundWorkerPid(child->handle, &pid) == BGWH_STOPPED;
	bool gone;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	gone = (entry->cookie != child->cookie);
	if (!gone && entry->pid != 0)
		child->attached = true;
	else if (!gone && stopped)
	{
		/* The process could not be started, or never attached. */
		rs_entry_free(entry);
		gone = true;
	}
	LWLockRelease(rs_shared->lock);
	return gone;
}

void
rs_child_set_stop(RsChild *child, bool stop)
{
	RsEntry *entry = child->entry;

	child->stopping = stop;
	child->was_stopped |= stop;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	if (entry->cookie == child->cookie)
	{
		pg_atomic_write_u32(&entry->stop, stop ? 1 : 0);
		if (stop && entry->pid == 0)
			rs_entry_free(entry);
		else if (stop)
			SetLatch(entry->latch);
	}
	LWLockRelease(rs_shared->lock);
}

void
rs_child_forget(RsChild *child)
{
	if (child->handle != NULL)
		pfree(child->handle);
	*child = (RsChild){0};
}
