/*-------------------------------------------------------------------------
 *
 * lock_table.c
 *	  Wait for a strong lock on a table without stopping the application.
 *
 * Other sessions queue behind a waiting request.  So each try lasts at most half of
 * deadlock_timeout, and is followed by a pause of the same length in which they can pass.
 *
 * Twin: src/sql/plain/catalog/table_lock.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/manage.h"
#include "backend/deadlock.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "storage/latch.h"
#include "storage/lmgr.h"
#include "storage/proc.h"
#include "utils/guc.h"
#include "utils/resowner.h"
#include "utils/wait_event.h"

#define POLL_MSEC 10

/* Wait in the lock's queue.  Return false at the given time.  Error: 40P01. */
static bool
request_lock(Oid relid, LOCKMODE mode, TimestampTz until)
{
	long msec = Max(TimestampDifferenceMilliseconds(rs_steady_now(), until), 1);
	MemoryContext context = CurrentMemoryContext;
	ResourceOwner owner = CurrentResourceOwner;
	volatile bool is_locked = false;

	BeginInternalSubTransaction(NULL);
	PG_TRY();
	{
		int nest_level = NewGUCNestLevel();

		(void) set_config_option("lock_timeout", psprintf("%ld", msec), PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
		/* Look for deadlocks in each try.  Other sessions look only once, perhaps in our pause. */
		(void) set_config_option("deadlock_timeout", "1", PGC_SUSET, PGC_S_SESSION, GUC_ACTION_SAVE,
								 true, 0, false);
		LockRelationOid(relid, mode);
		AtEOXact_GUC(false, nest_level);
		ReleaseCurrentSubTransaction();
		is_locked = true;
	}
	PG_CATCH();
	{
		ErrorData *error;

		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
		RollbackAndReleaseCurrentSubTransaction();
		CurrentResourceOwner = owner;
		if (error->sqlerrcode != ERRCODE_LOCK_NOT_AVAILABLE)
			ReThrowError(error);
		FreeErrorData(error);
	}
	PG_END_TRY();
	MemoryContextSwitchTo(context);
	CurrentResourceOwner = owner;
	return is_locked;
}

/* Take the lock when it is free, without entering its queue.  Return false at the given time. */
static bool
poll_lock(Oid relid, LOCKMODE mode, TimestampTz until)
{
	while (!ConditionalLockRelationOid(relid, mode))
	{
		if (rs_steady_now() >= until)
			return false;
		(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, POLL_MSEC,
						 PG_WAIT_EXTENSION);
		ResetLatch(MyLatch);
		CHECK_FOR_INTERRUPTS();
	}
	return true;
}

/* Return the end of a try or a pause that begins now. */
static TimestampTz
end_of_period(TimestampTz deadline)
{
	TimestampTz end = TimestampTzPlusMilliseconds(rs_steady_now(), rs_usual_deadlock_timeout() / 2);

	return Min(end, deadline);
}

void
rs_lock_in_tries(Oid relid, LOCKMODE mode)
{
	TimestampTz deadline =
		LockTimeout > 0 ? TimestampTzPlusMilliseconds(rs_steady_now(), LockTimeout) : DT_NOEND;

	if (ConditionalLockRelationOid(relid, mode))
		return;

	/* Outlast a vacuum or an index build first, in a mode behind which no writer queues. */
	LockRelationOid(relid, ShareUpdateExclusiveLock);
	UnlockRelationOid(relid, ShareUpdateExclusiveLock);

	while (!request_lock(relid, mode, end_of_period(deadline)) &&
		   !poll_lock(relid, mode, end_of_period(deadline)))
	{
		if (rs_steady_now() >= deadline)
			ereport(
				ERROR, errcode(ERRCODE_LOCK_NOT_AVAILABLE),
				errmsg("could not lock table %s within lock_timeout", rs_relation_label(relid)),
				errhint("End the transactions that use the table, or pause its subscriptions."));
	}
}
