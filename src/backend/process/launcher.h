/*-------------------------------------------------------------------------
 *
 * launcher.h
 *	  The state of the launcher: the processes of the roles that own subscriptions.
 *
 * owners.c starts and stops the processes with the functions of child.c.  This state is private to
 * the launcher and is in TopMemoryContext.  A new launcher builds it again from shared memory.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_LAUNCHER_H
#define RUSTSTREAM_LAUNCHER_H

#include "postmaster/bgworker.h"

#include "backend/shmem/shared.h"

/* A worker or heartbeat that this launcher has registered, or has found in shared memory. */
typedef struct RsChild
{
	RsEntry *entry; /* NULL: there is no process */
	uint64 cookie;
	Oid database;
	Oid owner;                      /* the role as which it is connected */
	BackgroundWorkerHandle *handle; /* NULL: it was found in shared memory */
	TimestampTz started_at;
	bool attached;
	bool stopping;    /* it was told to exit */
	bool was_stopped; /* it may exit without a failure, even if that request was withdrawn */
} RsChild;

/* What the launcher finds in one cycle over all databases and roles. */
typedef struct RsLauncherCycle
{
	TimestampTz now;
	TimestampTz until;       /* the time at which to check again */
	rs_slot_request request; /* the first that could not get a process */
	bool lacks_process;      /* all of max_worker_processes are in use */
	bool has_started;        /* a process was registered */
} RsLauncherCycle;

/* ----------------------------------------------------------------- child.c */

/*
 * Take over the process that an earlier launcher has left in this entry.  Return false
 * if there is none.  If the process has not attached yet, free its entry, so that it can
 * no longer attach.  The caller holds RsShared.lock exclusively.
 */
extern bool rs_child_adopt(RsChild *child, RsEntry *entry);
/*
 * Register a process for an entry with this cookie.  The caller has set its names and
 * arguments.  Return false and free the entry if no worker process is available.
 */
extern bool rs_child_register(RsChild *child, RsEntry *entry, uint64 cookie, Oid database,
							  Oid owner, BackgroundWorker *process);
/* Return true if the process has exited or could not be started. */
extern bool rs_child_is_gone(RsChild *child);
/* Tell the process to exit after its running delivery, or, if stop is false, that it may stay. */
extern void rs_child_set_stop(RsChild *child, bool stop);
/* Clear the struct after the process has gone. */
extern void rs_child_forget(RsChild *child);

/* ---------------------------------------------------------------- owners.c */

/* Take over the workers and heartbeats of an earlier launcher. */
extern void rs_owners_adopt(void);

/* Start missing workers and heartbeats, stop unneeded ones, and tell status what is missing. */
extern void rs_owners_serve(RsLauncherCycle *cycle);

#endif /* RUSTSTREAM_LAUNCHER_H */
