/*-------------------------------------------------------------------------
 *
 * process.h
 *	  The directory process/: our background processes.
 *
 * postmaster
 *   |-- launcher		one per server; not connected to a database; registers the other three
 *   |-- supervisor	copies the subscriptions of a database to shared memory
 *   |-- worker		started on demand; connected as a role; serves the subscriptions of that role
 *   |-- heartbeat		extends the leases of a role, while the role has workers or a session drains
 *
 * The launcher starts workers from shared memory alone, so a database needs no process while
 * nothing is due.  All lasting state is in shared memory and the catalogs.  So the launcher and the
 * supervisors may exit at any time, and their successors continue.
 *
 * Heartbeats count towards max_worker_processes, but not towards ruststream.max_workers.
 *
 * autonomous_session.c is the helper of ruststream.autonomous.  database.c stops our processes
 * before a command that needs a database without sessions.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_PROCESS_H
#define RUSTSTREAM_PROCESS_H

#include "backend/backend.h"

extern PGDLLEXPORT void rs_launcher_main(Datum arg);
extern PGDLLEXPORT void rs_supervisor_main(Datum arg);
extern PGDLLEXPORT void rs_worker_main(Datum arg);
extern PGDLLEXPORT void rs_autonomous_main(Datum arg);

/* Install the signal handlers of our processes, and unblock signals.  on_cancel handles SIGINT. */
extern void rs_process_signals(pqsigfunc on_cancel);

/*
 * Connect this process to a database as an owner.  Override settings of the role and the database
 * that would change the role of the session.  Then call rs_complete_session.
 */
extern void rs_connect_as_owner(Oid database, Oid owner);

/*
 * Create MessageContext, and load session_preload_libraries.  The server does this only for the
 * session of a client, but other extensions rely on it wherever SQL runs.  Also install the hooks
 * that let sslinfo work without a client.  Call this once, in a transaction.
 *
 * Extensions also expect a query text.  So set debug_query_string before a user's code can run, and
 * call rs_end_query after the transaction.  That clears the text, and resets MessageContext.
 */
extern void rs_complete_session(void);
extern void rs_end_query(void);

/* Set the name that pg_stat_activity shows. */
extern void rs_process_name(const char *name);

/*
 * Override settings of the role and the database that would disturb the transactions of this
 * process.  For processes that do not run handlers.
 */
extern void rs_process_settings(void);

/*
 * Handle interrupts that have arrived.  If the process was terminated,
 * rs_process_interrupts_or_exit exits without an error message.  rs_process_wait waits for the
 * latch, at most until the given time, outside any transaction.
 */
extern void rs_process_interrupts(void);
extern void rs_process_interrupts_or_exit(int exit_code);
extern void rs_process_wait(TimestampTz until);

/*
 * Remove everything that users' code has left in this process's session.  Call this outside any
 * transaction.
 */
extern void rs_session_clean(void);

/* Install the hook of database.c, and register the launcher.  Called by _PG_init. */
extern void rs_database_init(void);
extern void rs_launcher_register(void);

/* The arguments of a supervisor, in its bgw_extra. */
typedef struct RsSupervisorArgs
{
	Oid database;
	uint64 cookie;
} RsSupervisorArgs;

#endif /* RUSTSTREAM_PROCESS_H */
