/*-------------------------------------------------------------------------
 *
 * lock_set.c
 *	  Advisory locks: the group locks of FIFO groups and partition keys, and the keys of rows.
 *
 * They are the locks of pg_try_advisory_lock(hashtextextended(name, 0)) and
 * pg_try_advisory_xact_lock, so other programs can take them, too.  We call the lock manager
 * directly, because a statement would take the transaction's snapshot.  At repeatable read, a
 * snapshot that is older than the group lock would not see what the group lock's last holder has
 * committed.
 *
 * In the row lock form, a partition key has one group lock for each of workers_per_key.  They have
 * the same name, and their numbers, counted from 0, are the seeds of the hash.
 *
 * Releasing a group lock wakes no worker, because the session that held it goes on to claim the
 * next row.  A worker that could not get a group lock tries again soon
 * (RsRemainingRows.was_blocked).
 *
 * Twin: src/sql/plain/delivery/base/keys.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/delivery/base/base.h"

#include "common/hashfn.h"
#include "miscadmin.h"

static void
add_lock(RsLockSet *lock_set, const char *name, int seed)
{
	/* This equals hashtextextended with any deterministic collation. */
	uint64 hash = hash_bytes_extended((const unsigned char *) name, strlen(name), seed);

	Assert(lock_set->count < (int) lengthof(lock_set->tags));
	SET_LOCKTAG_ADVISORY(lock_set->tags[lock_set->count], MyDatabaseId, (uint32) (hash >> 32),
						 (uint32) hash, 1);
	lock_set->count++;
}

void
rs_lock_set_add(RsLockSet *lock_set, const char *name)
{
	add_lock(lock_set, name, 0);
}

int
rs_group_lock_count(const RsQueue *queue)
{
	if (rs_table_form(&queue->table) != RS_FORM_ROW_LOCK)
		return 1;
	return Max(queue->table.workers_per_key, 1);
}

void
rs_lock_set_add_group_lock(RsLockSet *lock_set, const RsQueue *queue, const char *name, int number)
{
	const rs_table *table = &queue->table;
	bool is_key = rs_table_ordering(table) == RS_ORDERING_PARTITION_KEY;
	char *text = psprintf("%s.%s:%s%s", table->schema, table->name, is_key ? "key:" : "", name);

	add_lock(lock_set, text, number);
	/* The lock of a FIFO group has a second name, which omits the schema. */
	if (!is_key)
		rs_lock_set_add(lock_set, text + strlen(table->schema) + 1);
	pfree(text);
}

/*
 * SQL can take only advisory locks of the kinds 1 and 2, so no role can stop a schedule with one.
 *
 * The first lock keeps the runs of a schedule from overlapping, even if its owner changes.  The
 * second makes a schedule that was deleted and created again wait for the old run.  It includes the
 * owner, so that a run of another role cannot delay the schedule.
 */
void
rs_lock_set_add_schedule(RsLockSet *lock_set, const RsSubscription *subscription)
{
	const char *name = subscription->name;

	Assert(lock_set->count == 0);
	SET_LOCKTAG_ADVISORY(lock_set->tags[0], MyDatabaseId, InvalidOid, subscription->id, 4);
	SET_LOCKTAG_ADVISORY(lock_set->tags[1], MyDatabaseId, subscription->owner,
						 hash_bytes((const unsigned char *) name, strlen(name)), 4);
	lock_set->count = 2;
}

bool
rs_is_repeated(const RsDelivery *deliveries, int number)
{
	const RsLockSet *lock_set = &deliveries[number].lock.set;

	for (int i = 0; i < number; i++)
	{
		const RsLockSet *earlier = &deliveries[i].lock.set;

		for (int j = 0; j < Min(lock_set->count, earlier->count); j++)
		{
			if (memcmp(&lock_set->tags[j], &earlier->tags[j], sizeof(LOCKTAG)) == 0)
				return true;
		}
	}
	return false;
}

bool
rs_lock_set_try(const RsLockSet *lock_set, bool for_session)
{
	for (int i = 0; i < lock_set->count; i++)
	{
		if (LockAcquire(&lock_set->tags[i], ExclusiveLock, for_session, true) !=
			LOCKACQUIRE_NOT_AVAIL)
			continue;
		while (--i >= 0)
			(void) LockRelease(&lock_set->tags[i], ExclusiveLock, for_session);
		return false;
	}
	return true;
}

bool
rs_lock_set_is_held(const RsLockSet *lock_set)
{
	for (int i = 0; i < lock_set->count; i++)
	{
		if (!rs_lock_held_by_me(&lock_set->tags[i], ExclusiveLock))
			return false;
	}
	return true;
}

void
rs_lock_set_release(const RsLockSet *lock_set, bool for_session)
{
	for (int i = 0; i < lock_set->count; i++)
	{
		/* A handler may have released the session's locks. */
		if (rs_lock_held_by_me(&lock_set->tags[i], ExclusiveLock))
			(void) LockRelease(&lock_set->tags[i], ExclusiveLock, for_session);
	}
}

/* ---------------------------------------------------------------------- keys */

bool
rs_lock_key(const RsEngine *engine, const RsDelivery *delivery)
{
	bool locked = rs_lock_set_try(&delivery->lock.set, /* for_session */ true);

	rs_trace_step(engine, RS_STEP_LOCK, locked ? "" : "0");
	return locked;
}

bool
rs_lock_key_again(const RsEngine *engine, const RsDelivery *delivery)
{
	if (delivery->lock.set.count == 0)
		return false;
	rs_lock_set_release(&delivery->lock.set, /* for_session */ true);
	return rs_lock_key(engine, delivery);
}

void
rs_unlock_key(const RsEngine *engine, RsDelivery *delivery)
{
	if (delivery->lock.set.count == 0)
		return;
	rs_trace_step(engine, RS_STEP_UNLOCK, "");
	rs_lock_set_release(&delivery->lock.set, /* for_session */ true);
	delivery->lock.set.count = 0;
}
