/*-------------------------------------------------------------------------
 *
 * process.h
 *	  The entry points of our background processes, and the functions that they share.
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
 * that would change the role of the session.
 */
extern void rs_connect_as_owner(Oid database, Oid owner);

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

#endif /* RUSTSTREAM_PROCESS_H */
