/*-------------------------------------------------------------------------
 *
 * launcher.c
 *	  The launcher, one per server: starts a supervisor in each database that has
 *	  the extension.
 *
 * It is not connected to a database, so it cannot know which databases have the
 * extension.  When it starts, it starts a supervisor in each database, one after
 * another.  A supervisor exits immediately if its database does not have the
 * extension.
 *
 * Afterwards the launcher sleeps until its latch is set: by a transaction that has
 * installed the extension or changed a subscription, by a supervisor that exits, or
 * after a command that needed a database without sessions.  It never polls.
 *
 * The postmaster starts the launcher only after recovery, so there are no workers on
 * a standby until it is promoted.  It also restarts the launcher whenever it ends.
 * Supervisors continue without a launcher, and a new one finds them in shared memory.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/genam.h"
#include "access/heapam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "catalog/pg_database.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "postmaster/bgworker.h"
#include "storage/ipc.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"

#include "backend/compat.h"
#include "backend/process/process.h"
#include "backend/shmem/shared.h"

/* Wait at most this long for a new supervisor before starting the next one. */
#define SETTLE_TIMEOUT_MSEC 5000

/* The shortest interval between two log messages about missing worker processes. */
#define COMPLAIN_MSEC 60000

/*
 * A supervisor that this launcher has registered, and that has not attached yet.  The
 * handle shows whether it failed to start.  The array has the order of
 * RsShared.database.
 */
typedef struct Registration
{
	uint64 cookie;
	BackgroundWorkerHandle *handle; /* NULL: none */
} Registration;

static Registration registration[RS_MAX_DATABASES];

/* The databases for which this launcher has not started a supervisor yet. */
static List *unseen = NIL;

static TimestampTz last_complaint = 0;

void
rs_launcher_register(void)
{
	BackgroundWorker worker = {0};

	strlcpy(worker.bgw_name, "ruststream launcher", BGW_MAXLEN);
	strlcpy(worker.bgw_type, "ruststream launcher", BGW_MAXLEN);
	strlcpy(worker.bgw_library_name, "ruststream", BGW_MAXLEN);
	strlcpy(worker.bgw_function_name, "rs_launcher_main", BGW_MAXLEN);
	worker.bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION;
	worker.bgw_start_time = BgWorkerStart_RecoveryFinished;
	worker.bgw_restart_time = 1;
	RegisterBackgroundWorker(&worker);
}

/* -------------------------------------------------------------- pg_database */

/*
 * Earlier minor releases of 15 do not define this value, which marks a database whose DROP has
 * failed.
 */
#ifndef DATCONNLIMIT_INVALID_DB
#define DATCONNLIMIT_INVALID_DB (-2)
#endif

static bool
accepts_connections(Form_pg_database database)
{
	return database->datallowconn && database->datconnlimit != DATCONNLIMIT_INVALID_DB;
}

/*
 * List the databases that accept connections.  If "only" is a valid OID, check only that database.
 */
static List *
list_databases(Oid only)
{
	List *databases = NIL;
	Relation relation;
	TableScanDesc scan;
	HeapTuple tuple;

	pgstat_report_activity(STATE_RUNNING, "reading pg_database");
	SetCurrentStatementStartTimestamp();
	StartTransactionCommand();
	(void) GetTransactionSnapshot();

	relation = table_open(DatabaseRelationId, AccessShareLock);
	scan = table_beginscan_catalog(relation, 0, NULL);
	while (HeapTupleIsValid(tuple = heap_getnext(scan, ForwardScanDirection)))
	{
		Form_pg_database database = (Form_pg_database) GETSTRUCT(tuple);
		MemoryContext save;

		if (!accepts_connections(database) || (OidIsValid(only) && database->oid != only))
			continue;
		save = MemoryContextSwitchTo(TopMemoryContext);
		databases = lappend_oid(databases, database->oid);
		MemoryContextSwitchTo(save);
	}
	table_endscan(scan);
	table_close(relation, AccessShareLock);
	CommitTransactionCommand();
	return databases;
}

static bool
can_connect(Oid dboid)
{
	List *found = list_databases(dboid);
	bool result = (found != NIL);

	list_free(found);
	return result;
}

/* -------------------------------------------------------------- supervisors */

/* Note that this database's supervisor could not be started.  The caller holds the lock. */
static void
start_failed(RsDatabase *database)
{
	database->cookie = 0;
	database->wanted = true;
	database->restarts++;
	database->next_start =
		TimestampTzPlusMilliseconds(rs_steady_now(), rs_restart_delay(database->restarts));
}

/* Check which registered supervisors have attached, and which have failed to start. */
static void
check_registrations(void)
{
	for (int i = 0; i < RS_MAX_DATABASES; i++)
	{
		RsDatabase *database = &rs_shared->database[i];
		Registration *mine = &registration[i];
		pid_t pid;
		bool stopped;

		if (mine->handle == NULL)
			continue;
		stopped = (GetBackgroundWorkerPid(mine->handle, &pid) == BGWH_STOPPED);

		LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
		if (database->cookie != mine->cookie || database->pid != 0)
			stopped = true; /* it has attached or exited, or may no longer attach */
		else if (stopped)
			start_failed(database);
		LWLockRelease(rs_shared->lock);

		if (stopped)
		{
			pfree(mine->handle);
			mine->handle = NULL;
		}
	}
}

/*
 * Return the database that should get a supervisor now, or InvalidOid.  *until is the
 * latest time at which to look again.
 */
static Oid
choose_database(TimestampTz *until)
{
	TimestampTz now = rs_steady_now();
	Oid chosen = InvalidOid;
	bool unsettled = false;

	*until = DT_NOEND;
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	for (int i = 0; i < RS_MAX_DATABASES; i++)
	{
		RsDatabase *database = &rs_shared->database[i];

		if (!OidIsValid(database->dboid))
			continue;
		if (database->cookie != 0)
		{
			TimestampTz settles =
				TimestampTzPlusMilliseconds(database->started_at, SETTLE_TIMEOUT_MSEC);

			if (!database->settled && settles > now)
			{
				unsettled = true;
				*until = Min(*until, settles);
			}
		}
		else if (database->wanted && database->closing == 0)
		{
			if (database->next_start <= now)
				chosen = database->dboid;
			else
				*until = Min(*until, database->next_start);
		}
	}

	/* Start one supervisor at a time. */
	if (unsettled)
		chosen = InvalidOid;
	while (!unsettled && !OidIsValid(chosen) && unseen != NIL)
	{
		RsDatabase *database = rs_database_get(llast_oid(unseen));

		unseen = list_delete_last(unseen);
		if (database == NULL || database->cookie != 0 || database->wanted)
			continue;
		database->wanted = true;
		if (database->closing == 0)
			chosen = database->dboid;
	}
	LWLockRelease(rs_shared->lock);
	return chosen;
}

/* Free the entry of a database that does not exist any more, or accepts no connections. */
static void
forget_database(Oid dboid)
{
	RsDatabase *database;

	rs_subscriptions_forget(dboid, NULL, 0);
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(dboid);
	if (database != NULL)
	{
		database->wanted = false;
		rs_database_release(database);
	}
	LWLockRelease(rs_shared->lock);
}

static void
complain(void)
{
	TimestampTz now = rs_steady_now();

	if (!TimestampDifferenceExceeds(last_complaint, now, COMPLAIN_MSEC))
		return;
	last_complaint = now;
	ereport(
		LOG,
		(errmsg("ruststream cannot start a supervisor: all worker processes are in use"),
		 errhint("Raise max_worker_processes. ruststream needs one process for its launcher, one "
				 "for each database that uses it, one for each worker, and one for each role "
				 "that owns subscriptions to queues of the lease form.")));
}

static void
start_supervisor(Oid dboid)
{
	BackgroundWorker worker = {0};
	BackgroundWorkerHandle *handle;
	RsSupervisorArgs args = {0};
	RsDatabase *database;
	MemoryContext save;
	bool registered;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(dboid);
	if (database == NULL || !database->wanted || database->cookie != 0 || database->closing > 0)
	{
		LWLockRelease(rs_shared->lock);
		return;
	}
	args.database = dboid;
	args.cookie = ++rs_shared->last_cookie;
	database->cookie = args.cookie;
	database->pid = 0;
	database->settled = false;
	database->lacks_process = false;
	database->started_at = rs_steady_now();
	LWLockRelease(rs_shared->lock);

	snprintf(worker.bgw_name, BGW_MAXLEN, "ruststream supervisor of database %u", dboid);
	strlcpy(worker.bgw_type, "ruststream supervisor", BGW_MAXLEN);
	strlcpy(worker.bgw_library_name, "ruststream", BGW_MAXLEN);
	strlcpy(worker.bgw_function_name, "rs_supervisor_main", BGW_MAXLEN);
	worker.bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION;
	worker.bgw_start_time = BgWorkerStart_RecoveryFinished;
	worker.bgw_restart_time = BGW_NEVER_RESTART;
	worker.bgw_notify_pid = MyProcPid;
	StaticAssertStmt(sizeof(args) <= BGW_EXTRALEN, "arguments must fit");
	memcpy(worker.bgw_extra, &args, sizeof(args));

	save = MemoryContextSwitchTo(TopMemoryContext);
	registered = RegisterDynamicBackgroundWorker(&worker, &handle);
	MemoryContextSwitchTo(save);

	if (registered)
	{
		Registration *mine = &registration[database - rs_shared->database];

		if (mine->handle != NULL)
			pfree(mine->handle);
		mine->handle = handle;
		mine->cookie = args.cookie;
		return;
	}

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	if (database->dboid == dboid && database->cookie == args.cookie)
	{
		start_failed(database);
		database->lacks_process = true;
	}
	LWLockRelease(rs_shared->lock);
	complain();
}

/* -------------------------------------------------------------------- main */

static void
launcher_exit(int code, Datum arg)
{
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	rs_shared->launcher = NULL;
	LWLockRelease(rs_shared->lock);
}

static void
launcher_attach(void)
{
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	rs_shared->launcher = MyLatch;

	/*
	 * Clear the cookies of supervisors that an earlier launcher has registered and that have not
	 * attached yet.  They can then no longer attach, and this launcher starts new ones.
	 */
	for (int i = 0; i < RS_MAX_DATABASES; i++)
	{
		RsDatabase *database = &rs_shared->database[i];

		if (database->cookie != 0 && database->pid == 0)
		{
			database->cookie = 0;
			database->wanted = true;
		}
	}
	LWLockRelease(rs_shared->lock);
	before_shmem_exit(launcher_exit, (Datum) 0);
}

/*
 * After a crash, log the delivery whose process has crashed, and wait.
 *
 * A row whose deliveries keep crashing becomes a dead letter or is set aside (give_up.c).
 * But a handler may crash with every row.  The growing delay lets other sessions use the
 * server in between.
 */
static void
recover_from_crash(void)
{
	const RsCrash *crash = &rs_shared->crash;
	const RsCrashed *crashed = &crash->delivery;
	TimestampTz now = rs_steady_now();
	bool logged;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	logged = rs_shared->crash_logged;
	rs_shared->crash_logged = true;
	LWLockRelease(rs_shared->lock);

	if (crash->in_a_row > 0 && !logged)
	{
		if (crashed->pid != 0)
			ereport(LOG,
					(errmsg("the server crashed while ruststream was delivering row %s of %s for "
							"subscription \"%s\"",
							crashed->id, crashed->queue_name, crashed->subscription_name),
					 errdetail("Attempt " INT64_FORMAT ", process %d, database %u.",
							   crashed->attempt, (int) crashed->pid, crashed->database)));
		ereport(LOG,
				(errmsg_plural(
					"ruststream starts again in %ld ms, after %d crash of the server",
					"ruststream starts again in %ld ms, after %d consecutive crashes of the server",
					crash->in_a_row, TimestampDifferenceMilliseconds(now, rs_shared->quiet_until),
					crash->in_a_row)));
	}

	while (rs_steady_now() < rs_shared->quiet_until)
	{
		rs_process_interrupts_or_exit(1);
		rs_process_wait(rs_shared->quiet_until);
	}
}

void
rs_launcher_main(Datum arg)
{
	/* The launcher runs no statement that could be cancelled. */
	rs_process_signals(SIG_IGN);
	BackgroundWorkerInitializeConnection(NULL, NULL, 0);
	rs_process_name("ruststream launcher");

	launcher_attach();
	recover_from_crash();
	unseen = list_databases(InvalidOid);

	for (;;)
	{
		TimestampTz until;
		Oid dboid;

		rs_process_interrupts_or_exit(1);
		check_registrations();
		dboid = choose_database(&until);
		if (!OidIsValid(dboid))
			rs_process_wait(until);
		else if (can_connect(dboid))
			start_supervisor(dboid);
		else
			forget_database(dboid);
	}
}
