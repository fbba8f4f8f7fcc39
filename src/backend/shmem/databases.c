/*-------------------------------------------------------------------------
 *
 * databases.c
 *	  The entries of databases in shared memory, and of their supervisors.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"
#include "storage/ipc.h"

#include "backend/compat.h"
#include "backend/shmem/databases.h"

#define MAX_RESTART_MSEC 30000

/* The entry of this process, if it is a supervisor. */
static Oid my_database = InvalidOid;
static uint64 my_database_cookie = 0;

/* True if this supervisor exits on purpose, and the time at which the next one is needed. */
static bool has_finished = false;
static TimestampTz next_needed_at = DT_NOEND;

int64
rs_restart_delay(int failures)
{
	int64 delay = 1000;

	if (failures <= 0)
		return 0;
	while (--failures > 0 && delay < MAX_RESTART_MSEC)
		delay *= 2;
	return Min(delay, MAX_RESTART_MSEC);
}

RsDatabase *
rs_database_find(Oid dboid)
{
	Assert(LWLockHeldByMe(rs_shared->lock));

	for (int i = 0; i < RS_MAX_DATABASES; i++)
	{
		if (rs_shared->database[i].dboid == dboid)
			return &rs_shared->database[i];
	}
	return NULL;
}

RsDatabase *
rs_database_get(Oid dboid)
{
	RsDatabase *database = rs_database_find(dboid);

	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	if (database != NULL)
		return database;
	database = rs_database_find(InvalidOid);
	if (database == NULL)
	{
		/* A commit callback can get here, so send nothing to the client. */
		if (!rs_shared->databases_full_logged)
			ereport(LOG_SERVER_ONLY,
					(errmsg("ruststream serves at most %d databases per server", RS_MAX_DATABASES),
					 errdetail("Subscriptions of further databases get no workers.")));
		rs_shared->databases_full_logged = true;
		return NULL;
	}

	database->dboid = dboid;
	database->wanted = false;
	database->closing = 0;
	database->has_subs = false;
	database->awaited = RS_AWAITS_NOTHING;
	database->lacks_subs = false;
	database->opens_connections = false;
	database->started_at = 0;
	database->cookie = 0;
	database->pid = 0;
	database->latch = NULL;
	database->settled = false;
	database->restarts = 0;
	database->next_start = 0;
	pg_atomic_write_u32(&database->failures, 0);
	return database;
}

void
rs_database_want(RsDatabase *database)
{
	Latch *latch = database->pid != 0 ? database->latch : rs_shared->launcher;

	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	database->wanted = true;
	database->next_start = 0;
	database->restarts = 0;
	if (latch != NULL)
		SetLatch(latch);
}

void
rs_database_want_by(RsDatabase *database, TimestampTz time)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	if (!database->wanted || time < database->next_start)
		database->next_start = time;
	database->wanted = true;
	rs_wake_launcher();
}

void
rs_database_release(RsDatabase *database)
{
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	if (!database->wanted && database->closing == 0 && database->cookie == 0 && !database->has_subs)
		database->dboid = InvalidOid;
}

/* ------------------------------------------------------------- supervisors */

/* Free the entry of this supervisor at its exit, and let the launcher start another one. */
static void
supervisor_exit(int code, Datum arg)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(my_database);
	if (database != NULL && database->cookie == my_database_cookie)
	{
		TimestampTz now = rs_steady_now();

		database->cookie = 0;
		database->pid = 0;
		database->latch = NULL;
		database->settled = false;

		/* A failure may have been recorded since this supervisor last looked. */
		if (pg_atomic_read_u32(&database->failures) != 0 && database->has_subs)
			next_needed_at = Min(next_needed_at, TimestampTzPlusMilliseconds(now, RS_PRUNE_MSEC));
		if (has_finished && next_needed_at != DT_NOEND)
			rs_database_want_by(database, next_needed_at);

		/*
		 * Replace a supervisor that has not finished.  If it has run for a while, it was probably
		 * terminated, so start immediately.  If it keeps failing, wait longer each time.
		 */
		if (!has_finished)
		{
			database->wanted = true;
			if (now - database->started_at > USECS_PER_SEC)
				database->restarts = 0;
			else
				database->restarts++;
			database->next_start = now + rs_restart_delay(database->restarts) * 1000;
		}
		rs_database_release(database);
		rs_wake_launcher();
	}
	LWLockRelease(rs_shared->lock);
	ConditionVariableBroadcast(&rs_shared->left);
}

bool
rs_supervisor_attach(Oid dboid, uint64 cookie)
{
	RsDatabase *database;
	bool attached = false;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(dboid);
	if (database != NULL && database->cookie == cookie && database->closing == 0)
	{
		database->pid = MyProcPid;
		database->latch = MyLatch;
		database->started_at = rs_steady_now();
		my_database = dboid;
		my_database_cookie = cookie;
		attached = true;
	}
	LWLockRelease(rs_shared->lock);
	if (attached)
		on_shmem_exit(supervisor_exit, (Datum) 0);
	return attached;
}

void
rs_supervisor_absent(void)
{
	has_finished = true;
}

void
rs_supervisor_begin_cycle(void)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(my_database);
	if (database != NULL && database->cookie == my_database_cookie)
		database->wanted = false;
	LWLockRelease(rs_shared->lock);
}

bool
rs_supervisor_wanted(void)
{
	RsDatabase *database;
	bool wanted;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	database = rs_database_find(my_database);
	wanted = (database != NULL && database->cookie == my_database_cookie && database->wanted);
	LWLockRelease(rs_shared->lock);
	return wanted;
}

void
rs_supervisor_settled(bool has_subs, bool lacks_subs)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(my_database);
	if (database != NULL && database->cookie == my_database_cookie)
	{
		database->has_subs = has_subs;
		database->lacks_subs = lacks_subs;
		database->settled = true;
		rs_wake_launcher();
	}
	LWLockRelease(rs_shared->lock);
}

bool
rs_supervisor_awaits(RsAwaitedUpdate awaited)
{
	RsDatabase *database;
	bool is_new = false;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(my_database);
	if (database != NULL && database->cookie == my_database_cookie)
	{
		is_new = database->awaited != awaited;
		database->awaited = awaited;
	}
	LWLockRelease(rs_shared->lock);
	return is_new;
}

bool
rs_supervisor_leaves(bool idle_for_long, TimestampTz returns_at)
{
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = 0; i < RS_MAX_DATABASES; i++)
	{
		const RsDatabase *database = &rs_shared->database[i];

		if (database->pid == MyProcPid)
			has_finished |= database->yields;
		else if (database->pid != 0 && database->settled)
			has_finished |= idle_for_long; /* we are not the server's last supervisor */
	}
	LWLockRelease(rs_shared->lock);
	if (has_finished)
		next_needed_at = returns_at;
	return has_finished;
}
