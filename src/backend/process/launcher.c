/*-------------------------------------------------------------------------
 *
 * launcher.c
 *	  The launcher, one per server: starts the supervisors, and through owners.c the workers and
 *	  heartbeats of all databases.
 *
 * It is not connected to a database, so it cannot know which databases have the
 * extension.  When it starts, it starts a supervisor in each database, one after
 * another.  A supervisor exits immediately if its database does not have the
 * extension.
 *
 * Afterwards the launcher sleeps until a row of a role without an idle worker is due, or until its
 * latch is set: by a transaction that has changed a subscription or found no idle worker, by a
 * process that exits, or after a command that needed a database without sessions.
 *
 * If no process is free, the launcher asks idle supervisors and autonomous sessions to exit, and
 * lets a worker yield.
 *
 * The postmaster starts the launcher only after recovery, so there are no workers on
 * a standby until it is promoted.  It also restarts the launcher whenever it ends.
 * The other processes continue without a launcher, and a new one finds them in shared memory.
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
#include "backend/process/launcher.h"
#include "backend/process/process.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/slots.h"

/* Wait at most this long for a new supervisor before starting the next one. */
#define SETTLE_TIMEOUT_MSEC 5000

/* The shortest interval between two log messages about missing worker processes. */
#define COMPLAIN_MSEC 60000

/* Try again after this time if a process was missing, or earlier if one of ours exits. */
#define RETRY_MSEC 1000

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

	SetCurrentStatementStartTimestamp();
	pgstat_report_activity(STATE_RUNNING, "reading pg_database");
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
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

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
 * Return the database that should get a supervisor now, or InvalidOid.  Lower *until to the time at
 * which to check again.
 */
static Oid
choose_database(TimestampTz now, TimestampTz *until)
{
	Oid chosen = InvalidOid;
	TimestampTz oldest = DT_NOEND;
	bool unsettled = false;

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
			if (database->next_start > now)
				*until = Min(*until, database->next_start);
			else if (database->started_at < oldest)
			{
				chosen = database->dboid;
				oldest = database->started_at;
			}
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

/*
 * Start a database's supervisor, if it is still wanted.  If no process is free, return false, and
 * set *last_start to the start of the previous supervisor.
 */
static bool
start_supervisor(Oid dboid, TimestampTz *last_start)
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
		return true;
	}
	args.database = dboid;
	args.cookie = ++rs_shared->last_cookie;
	database->cookie = args.cookie;
	database->pid = 0;
	database->settled = false;
	database->yields = false;
	*last_start = database->started_at;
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
		return true;
	}

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	if (database->dboid == dboid && database->cookie == args.cookie)
	{
		database->cookie = 0;
		database->started_at = *last_start;
	}
	LWLockRelease(rs_shared->lock);
	return false;
}

/* Start the next supervisor, if one is needed.  Return false if no process is free for it. */
static bool
serve_databases(RsLauncherCycle *cycle)
{
	Oid dboid = choose_database(cycle->now, &cycle->until);
	TimestampTz last_start = 0;

	if (!OidIsValid(dboid))
		return true;
	if (!can_connect(dboid))
		forget_database(dboid);
	else if (start_supervisor(dboid, &last_start))
		cycle->has_started = true;
	else
	{
		TimestampTz urgent_at = last_start + RS_ROTATION_USEC;
		rs_slot_request request = {
			.database = dboid, .is_urgent = urgent_at <= cycle->now, .since = cycle->now};

		cycle->lacks_process = true;
		if (!request.is_urgent)
			cycle->until = Min(cycle->until, urgent_at);
		if (request.is_urgent || rs_slots_have_spare(&request, cycle->now))
			cycle->request = request;
		return false;
	}
	/* Check again immediately, because waiting for a lock may have reset our latch. */
	cycle->until = cycle->now;
	return true;
}

/* Let all databases copy their subscriptions again, including those without a supervisor. */
static void
want_all_databases(void)
{
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	for (int i = 0; i < RS_MAX_DATABASES; i++)
	{
		RsDatabase *database = &rs_shared->database[i];

		if (OidIsValid(database->dboid) && database->has_subs)
			rs_database_want(database);
	}
	LWLockRelease(rs_shared->lock);
}

/* ---------------------------------------------------------------- shortages */

/* Log that a process is missing, at most once a minute. */
static void
complain(TimestampTz now)
{
	if (!TimestampDifferenceExceeds(last_complaint, now, COMPLAIN_MSEC))
		return;
	last_complaint = now;
	ereport(LOG, errmsg("ruststream has waited more than a second for a free process"),
			errhint("Raise max_worker_processes or ruststream.max_workers."));
}

/* Ask an idle autonomous session of this role to exit.  InvalidOid withdraws the last request. */
static void
dismiss_helper(Oid role)
{
	static Oid asked = InvalidOid;

	if (OidIsValid(role))
	{
		pg_atomic_write_u32(&rs_shared->lacks_helper, role);
		ConditionVariableBroadcast(&rs_shared->helper_wanted);
	}
	else if (OidIsValid(asked))
		(void) pg_atomic_compare_exchange_u32(&rs_shared->lacks_helper, &asked, InvalidOid);
	asked = role;
}

/* Ask other processes to exit for the one that is missing, or withdraw the requests. */
static void
make_room(RsLauncherCycle *cycle, bool lacks_supervisor)
{
	const rs_slot_request *request = &cycle->request;
	bool caller_waits;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	rs_shared->lacks_supervisor = lacks_supervisor;
	caller_waits = rs_shared->caller_waits_until > cycle->now;
	if (caller_waits)
		cycle->until = Min(cycle->until, rs_shared->caller_waits_until);
	for (int i = 0; i < RS_MAX_DATABASES && (cycle->lacks_process || caller_waits); i++)
	{
		RsDatabase *database = &rs_shared->database[i];

		if (database->pid == 0)
			continue;
		database->yields = true;
		SetLatch(database->latch);
	}
	LWLockRelease(rs_shared->lock);

	if (cycle->lacks_process)
		dismiss_helper(RS_ANY_ROLE);
	else
		dismiss_helper(request->is_at_share ? request->owner : InvalidOid);

	/* Only idle workers yield to an autonomous session. */
	if (caller_waits && (!request->is_urgent || request->is_at_share))
		cycle->request =
			(rs_slot_request){.workers = PG_INT32_MAX, .is_urgent = true, .since = cycle->now};
	rs_slots_set_request(request, cycle->has_started);
	if (request->since == 0)
		return;
	cycle->until = Min(cycle->until, TimestampTzPlusMilliseconds(cycle->now, RETRY_MSEC));
	/* Do not complain if the role has workers and only waits for a further one. */
	if (request->workers == 0 && cycle->now - request->since > USECS_PER_SEC)
		complain(cycle->now);
}

/* Start and stop processes.  Return the time at which to check again. */
static TimestampTz
run_cycle(void)
{
	/* If processes are scarce, supervisors alternate with workers, so that neither starves. */
	static bool workers_go_first = false;
	RsLauncherCycle cycle = {.now = rs_steady_now(), .until = DT_NOEND};
	bool lacks_supervisor = false;
	bool has_new_supervisor;

	check_registrations();
	if (!workers_go_first)
		lacks_supervisor = !serve_databases(&cycle);
	has_new_supervisor = cycle.has_started;
	cycle.has_started = false;

	rs_owners_serve(&cycle);
	if (has_new_supervisor)
		workers_go_first = true;
	else if (workers_go_first &&
			 (cycle.has_started || !cycle.lacks_process || !cycle.request.is_urgent))
	{
		workers_go_first = false;
		cycle.until = cycle.now;
	}
	cycle.has_started |= has_new_supervisor;
	make_room(&cycle, lacks_supervisor || (workers_go_first && cycle.lacks_process));
	return cycle.until;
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
 * A row whose deliveries keep crashing becomes a dead letter or is quarantined (give_up.c).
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
	rs_process_signals(PG_SIG_IGN);
	BackgroundWorkerInitializeConnection(NULL, NULL, 0);
	rs_process_name("ruststream launcher");

	launcher_attach();
	recover_from_crash();
	unseen = list_databases(InvalidOid);
	rs_owners_adopt();

	for (;;)
	{
		bool had_workers = rs_workers_enabled;

		rs_process_interrupts_or_exit(1);
		if (rs_workers_enabled != had_workers)
			want_all_databases();
		rs_process_wait(run_cycle());
	}
}
