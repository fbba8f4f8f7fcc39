/*-------------------------------------------------------------------------
 *
 * wake.c
 *	  Wake workers and supervisors after a commit.
 *
 * A transaction that publishes marks the queue.  After it has committed and released its locks,
 * it announces that the queue may have due rows (subscriptions.c).  This takes no lock, so
 * publishers do not wait for each other, and a woken worker does not find locks of the publisher.
 *
 * A wake-up is only a hint.  Workers also find rows without an announcement when their poll
 * interval ends.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/xact.h"
#include "catalog/namespace.h"
#include "miscadmin.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/resowner.h"

#include "backend/compat.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/subscriptions.h"

/* If a transaction publishes to more queues than this, wake the workers of all queues. */
#define MAX_MARKED 16

/* A queue, or one subscription.  The queue of a subscription with runs is InvalidOid. */
typedef struct Mark
{
	Oid queue;
	int32 subscription; /* 0: all of them */
} Mark;

/*
 * The marks of this transaction.  A rollback to a savepoint keeps them, which only causes needless
 * wake-ups.
 */
static Mark marked[MAX_MARKED];
static int nmarked = 0;
static bool marked_all = false;
static bool marked_supervisor = false;
static bool marked_pruner = false;
static List *marked_databases = NIL; /* in TopTransactionContext */

void
rs_wake_at_commit(Oid queue)
{
	rs_wake_subscription_at_commit(queue, 0);
}

/*
 * Citus names a shard after its shell, and appends "_" and a number.  It shortens a name that would
 * be too long.  Other tables can have such names too, but a needless wake-up is harmless.
 */
void
rs_wake_table_at_commit(Oid relid)
{
	char *name = get_rel_name(relid);
	char *suffix = name != NULL ? strrchr(name, '_') : NULL;

	rs_wake_at_commit(relid);
	if (suffix == NULL || !isdigit((unsigned char) suffix[1]))
		return;
	marked_all |= strlen(name) == NAMEDATALEN - 1;
	*suffix = '\0';
	relid = get_relname_relid(name, get_rel_namespace(relid));
	if (OidIsValid(relid))
		rs_wake_at_commit(relid);
}

void
rs_wake_subscription_at_commit(Oid queue, int32 subscription)
{
	if (marked_all)
		return;
	for (int i = 0; i < nmarked; i++)
	{
		if (marked[i].queue == queue && marked[i].subscription == subscription)
			return;
	}
	if (nmarked < MAX_MARKED)
		marked[nmarked++] = (Mark){.queue = queue, .subscription = subscription};
	else
		marked_all = true;
}

/* Return true if the supervisor depends on a table.  That includes the shard of the definitions. */
static bool
concerns_supervisor(Oid relid, Oid our_schema)
{
	static const char *const prefixes[] = {"queue", "subscription", "node_definition"};
	const char *name = get_rel_namespace(relid) == our_schema ? get_rel_name(relid) : NULL;

	for (int i = 0; name != NULL && i < (int) lengthof(prefixes); i++)
	{
		if (strncmp(name, prefixes[i], strlen(prefixes[i])) == 0)
			return true;
	}
	return false;
}

/*
 * The marks of a prepared transaction are lost, because any session can commit it, even after a
 * restart.  But its locks show the tables that it has written.  Mark those of all prepared
 * transactions, because a needless wake-up is harmless.
 */
void
rs_wake_prepared_at_commit(void)
{
	const LockData *data = GetLockStatusData();
	Oid our_schema = get_namespace_oid(RS_INTERNAL_SCHEMA, true);

	for (int i = 0; i < data->nelements; i++)
	{
		const LockInstanceData *lock = &data->locks[i];

		if (lock->pid != 0 || lock->locktag.locktag_type != LOCKTAG_RELATION ||
			lock->locktag.locktag_field1 != MyDatabaseId)
			continue;
		if ((lock->holdMask & LOCKBIT_ON(RowExclusiveLock)) != 0)
		{
			rs_wake_table_at_commit(lock->locktag.locktag_field2);
			/* Our own tables hold the work of the subscriptions that have no queue. */
			if (OidIsValid(our_schema) &&
				get_rel_namespace(lock->locktag.locktag_field2) == our_schema)
				marked_all = true;
		}
		if (lock->holdMask >= LOCKBIT_ON(RowExclusiveLock) &&
			concerns_supervisor(lock->locktag.locktag_field2, our_schema))
			rs_wake_supervisor_at_commit();
	}
}

bool
rs_wake_is_marked(Oid queue)
{
	for (int i = 0; i < nmarked; i++)
	{
		if (marked[i].queue == queue)
			return true;
	}
	return marked_all;
}

void
rs_wake_supervisor_at_commit(void)
{
	marked_supervisor = true;
}

void
rs_wake_pruner_at_commit(void)
{
	marked_pruner = true;
}

void
rs_announce_at_commit(Oid dboid)
{
	MemoryContext save = MemoryContextSwitchTo(TopTransactionContext);

	marked_databases = list_append_unique_oid(marked_databases, dboid);
	MemoryContextSwitchTo(save);
}

/*
 * Without shared memory, and on a standby, no process wakes a waiting session.  So check again
 * after this time.
 */
#define RS_MAX_SETTLEMENT_WAIT 100 /* milliseconds */

void
rs_wait_for_settlement_begin(void)
{
	if (rs_shared != NULL)
		ConditionVariablePrepareToSleep(&rs_shared->settled);
}

void
rs_wait_for_settlement(TimestampTz until)
{
	long timeout =
		Min(TimestampDifferenceMilliseconds(rs_steady_now(), until) + 1, RS_MAX_SETTLEMENT_WAIT);

	if (rs_shared != NULL)
	{
		(void) ConditionVariableTimedSleep(&rs_shared->settled, timeout, rs_wait_event_idle());
		return;
	}
	(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, timeout,
					 rs_wait_event_idle());
	ResetLatch(MyLatch);
	CHECK_FOR_INTERRUPTS();
}

void
rs_wait_for_settlement_end(void)
{
	if (rs_shared != NULL)
		(void) ConditionVariableCancelSleep();
}

void
rs_wake_waiting(void)
{
	if (rs_shared != NULL)
		ConditionVariableBroadcast(&rs_shared->settled);
}

void
rs_wake_supervisor(Oid dboid)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_get(dboid);
	if (database != NULL)
		rs_database_want(database);
	LWLockRelease(rs_shared->lock);
}

/* Count a failure.  If it is the first since the history was pruned, ask for a supervisor. */
static void
wake_pruner(void)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(MyDatabaseId);
	if (database != NULL && pg_atomic_fetch_add_u32(&database->failures, 1) == 0)
	{
		if (database->pid != 0)
			SetLatch(database->latch);
		else
			rs_database_want_by(database,
								TimestampTzPlusMilliseconds(rs_steady_now(), RS_PRUNE_MSEC));
	}
	LWLockRelease(rs_shared->lock);
}

/* Wake the workers and the waiting sessions of the marked queues. */
static void
announce_marks(void)
{
	if (marked_all)
	{
		rs_sub_announce(InvalidOid, 0);
		rs_wake_all_listeners();
		return;
	}
	for (int i = 0; i < nmarked; i++)
	{
		rs_sub_announce(marked[i].queue, marked[i].subscription);
		rs_wake_listeners(marked[i].queue);
	}
}

static void
forget_marks(void)
{
	nmarked = 0;
	marked_all = false;
	marked_supervisor = false;
	marked_pruner = false;
	marked_databases = NIL;
}

/*
 * Called after the locks of a transaction were released.  This must not raise errors.
 */
static void
resource_release(ResourceReleasePhase phase, bool isCommit, bool isTopLevel, void *arg)
{
	ListCell *cell;

	if (phase != RESOURCE_RELEASE_AFTER_LOCKS || !isTopLevel)
		return;

	if (isCommit && rs_shared != NULL)
	{
		announce_marks();
		if (marked_supervisor)
			rs_wake_supervisor(MyDatabaseId);
		if (marked_pruner)
			wake_pruner();
		foreach (cell, marked_databases)
			rs_wake_supervisor(lfirst_oid(cell));
	}
	forget_marks();
}

/*
 * PREPARE TRANSACTION releases its resources like a commit, but other sessions do not see its rows
 * yet.  So wake no worker until COMMIT PREPARED.
 */
static void
xact_callback(XactEvent event, void *arg)
{
	if (event == XACT_EVENT_PREPARE)
		forget_marks();
}

void
rs_wake_init(void)
{
	RegisterResourceReleaseCallback(resource_release, NULL);
	RegisterXactCallback(xact_callback, NULL);
}
