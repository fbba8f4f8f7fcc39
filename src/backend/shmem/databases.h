/*-------------------------------------------------------------------------
 *
 * databases.h
 *	  The entries of databases, through which supervisors are started and woken.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DATABASES_H
#define RUSTSTREAM_DATABASES_H

#include "backend/shmem/shared.h"

/* Callers hold RsShared.lock exclusively.  For rs_database_find, a shared lock is enough. */

/* Return the entry of a database, or NULL. */
extern RsDatabase *rs_database_find(Oid dboid);

/* Return the entry of a database, or a new one.  Return NULL if all entries are in use. */
extern RsDatabase *rs_database_get(Oid dboid);

/*
 * Ask the database's supervisor to read the subscriptions again.  If there is no supervisor, wake
 * the launcher to start one.
 */
extern void rs_database_want(RsDatabase *database);

/* Free the entry if it is not needed any more. */
extern void rs_database_release(RsDatabase *database);

/* Let a supervisor check the database by the given time, without waking a running one. */
extern void rs_database_want_by(RsDatabase *database, TimestampTz time);

/* The functions below take the lock themselves. */

/*
 * Attach this process to the entry that the launcher has allocated for it.  Return false if the
 * entry is no longer reserved for this process.  The process must then exit.
 *
 * When a supervisor exits, the launcher starts another one, unless the supervisor has called
 * rs_supervisor_absent because the extension does not exist, or rs_supervisor_leaves.
 */
extern bool rs_supervisor_attach(Oid dboid, uint64 cookie);
extern void rs_supervisor_absent(void);

/*
 * A supervisor calls rs_supervisor_begin_cycle before it reads the subscriptions.
 * rs_supervisor_wanted returns true if the supervisor has since been asked to read them again.  The
 * supervisor must check this before it sleeps, because a lock wait may have reset its latch and
 * lost the wake-up.
 */
extern void rs_supervisor_begin_cycle(void);
extern bool rs_supervisor_wanted(void);

/*
 * Report that the subscriptions are in shared memory, and whether some did not fit.  The launcher
 * then starts their workers, and may go on to the next database.
 */
extern void rs_supervisor_settled(bool has_subs, bool lacks_subs);

/* Store the awaited update.  Return true if it has changed, even since an earlier supervisor. */
extern bool rs_supervisor_awaits(RsAwaitedUpdate awaited);

/*
 * Return true if this idle supervisor must exit: its process is needed, or it has been idle for
 * long and is not the server's last one.  The launcher starts the next one at "returns_at", or when
 * a subscription changes.
 */
extern bool rs_supervisor_leaves(bool idle_for_long, TimestampTz returns_at);

/*
 * Return the delay before a process is started again after consecutive failures: 1 s, doubling to
 * 30 s.
 */
extern int64 rs_restart_delay(int failures);

#endif /* RUSTSTREAM_DATABASES_H */
