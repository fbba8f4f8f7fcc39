/*-------------------------------------------------------------------------
 *
 * supervisor.h
 *	  The state of a supervisor: the subscriptions, and the processes of their
 *	  owners.
 *
 * supervisor.c reads the subscriptions.  owners.c starts and stops the processes
 * with the functions of child.c.  This state is private to the supervisor and is in
 * TopMemoryContext.  A new supervisor builds it again from the catalog and shared
 * memory.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SUPERVISOR_H
#define RUSTSTREAM_SUPERVISOR_H

#include "postmaster/bgworker.h"

#include "backend/shmem/shared.h"

/* A worker or heartbeat that this supervisor has registered, or has found in shared memory. */
typedef struct RsChild
{
	RsEntry *entry; /* NULL: there is no process */
	uint64 cookie;
	Oid owner;                      /* the role as which it is connected */
	BackgroundWorkerHandle *handle; /* NULL: it was found in shared memory */
	TimestampTz started_at;
	bool attached;
	bool stopping;    /* it was told to exit */
	bool was_stopped; /* it may exit without a failure, even if that request was withdrawn */
} RsChild;

typedef struct RsSupervised
{
	int32 id;
	Oid owner;
	Oid queue;
	TransactionId version; /* xmin of its row, which shows changes */
	bool is_new;           /* the row has changed since the last look */
	bool listed;           /* the row exists */
	int places;            /* how many workers may serve it in parallel */
	bool leases;           /* its deliveries hold leases, so the owner needs a heartbeat */

	char problem[RS_REASON_BYTES];  /* the reason why it cannot be served, or empty */
	char reported[RS_REASON_BYTES]; /* the reason that ruststream.status shows */
	bool reported_no_slot;          /* ruststream.status shows that no process is free */
} RsSupervised;

/* ----------------------------------------------------------------- child.c */

/*
 * Take over the process that an earlier supervisor has left in this entry.  Return false
 * if there is none.  If the process has not attached yet, free its entry, so that it can
 * no longer attach.  The caller holds RsShared.lock exclusively.
 */
extern bool rs_child_adopt(RsChild *child, RsEntry *entry);
/*
 * Register a process for an entry with this cookie.  The caller has set its names and
 * arguments.  Return false and free the entry if no worker process is available.
 */
extern bool rs_child_register(RsChild *child, RsEntry *entry, uint64 cookie, Oid owner,
							  BackgroundWorker *process);
/* Return true if the process has exited or could not be started. */
extern bool rs_child_is_gone(RsChild *child);
/* Tell the process to exit after its running delivery, or, if stop is false, that it may stay. */
extern void rs_child_tell(RsChild *child, bool stop);
/* Clear the struct after the process has gone. */
extern void rs_child_forget(RsChild *child);

/* ---------------------------------------------------------------- owners.c */

extern void rs_owners_adopt(void);

/*
 * Remove the records of processes that have exited.  Return true if one has failed to start, for
 * example because a privilege was revoked.
 */
extern bool rs_owners_reap(void);

/* Find out which owners need workers or have leases, and tell the other workers to exit. */
extern void rs_owners_want(List *subscriptions);

/*
 * Start missing processes, and stop unneeded heartbeats.  Return false if there was no slot for a
 * process.  *waiting is the first role that waits for one, if any.  Lower *until to the time at
 * which to look again.
 */
extern bool rs_owners_start(TimestampTz now, TimestampTz *until, RsWaiting *waiting);

/* Return the reason why subscriptions of this owner are not served, or an empty string. */
extern const char *rs_owner_problem(Oid owner, bool leases);

/* Return true if this owner needs a worker, but no process is free. */
extern bool rs_owner_lacks_slot(Oid role);

#endif /* RUSTSTREAM_SUPERVISOR_H */
