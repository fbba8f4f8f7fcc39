/*-------------------------------------------------------------------------
 *
 * slots.h
 *	  The slots of processes, and each role's share of them.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SLOTS_H
#define RUSTSTREAM_SLOTS_H

#include "backend/shmem/shared.h"

/* ----------------------------------------------------------------- slots.c */

/* The caller of the following functions holds RsShared.lock exclusively. */

/* Allocate a free entry, and give it a new cookie. */
extern void rs_entry_take(RsEntry *entry, Oid database, Oid owner);

/* Attach this process to the entry. */
extern void rs_entry_attach(RsEntry *entry);

/* Free the entry, and remove its cookie. */
extern void rs_entry_free(RsEntry *entry);

/*
 * Stop the workers and heartbeats of a database.  Free the entries of processes that have not
 * attached yet.  If "signal" is true, terminate the attached processes.  Return the number of
 * attached processes, not counting the caller.
 */
extern int rs_entries_evict(Oid database, bool signal);

/* The functions below take the lock themselves. */

/* Free the entry of this process at its exit, and wake the launcher. */
extern void rs_entry_leave(RsEntry *entry, uint64 cookie);

/*
 * Allocate a worker's slot with a new cookie.  Return NULL if none is free, if the owner has used
 * up its share, or if the database is closing.
 */
extern RsSlot *rs_slot_allocate(Oid database, Oid owner, uint64 *cookie);

/* Return true if a spare worker could yield to a request that is not urgent. */
extern bool rs_slots_have_spare(const rs_slot_request *request, TimestampTz now);

/*
 * Record which role waits for a process, if any, and wake an idle worker so that it yields.
 * has_started says that the launcher has just started a process, so the next worker may yield.
 */
extern void rs_slots_set_request(const rs_slot_request *request, bool has_started);

/*
 * Return true if this worker must exit, because it yields or is no longer needed (core/pool.h).
 * has_timed_out says that it has been idle for ruststream.idle_timeout.
 */
extern bool rs_slot_must_exit(bool is_idle, bool has_timed_out, TimestampTz now);

/* Record that this worker has connected, so that its exit does not count as a failed start. */
extern void rs_slot_connected(void);

/* When this session begins to drain, take a slot if its share allows.  Release it afterwards. */
extern void rs_slot_attach_session(void);
extern void rs_slot_detach_session(void);

/* Return true if a session drains a subscription of this role. */
extern bool rs_slot_is_draining(Oid database, Oid owner);

/* Return true for the slot of a worker, and false for that of a session that drains. */
extern bool rs_slot_is_worker(const RsSlot *slot);

/* ----------------------------------------------------------------- share.c */

typedef enum RsKind
{
	RS_KIND_WORKER,
	RS_KIND_HEARTBEAT,
	RS_KIND_AUTONOMOUS
} RsKind;

/* Return how many of "total" things one role may have: about three quarters. */
extern int rs_share_of(int total);

/* Return true if a role may have another process of this kind.  The caller holds RsShared.lock. */
extern bool rs_share_allows(Oid role, RsKind kind);

/* Return how many workers one role can have beside this many heartbeats, if no other has any. */
extern int rs_share_of_workers(int heartbeats);

/* Raise a notice with the necessary settings if one role cannot have this many workers. */
extern void rs_note_lack_of_workers(const char *subscription, int workers);

#endif /* RUSTSTREAM_SLOTS_H */
