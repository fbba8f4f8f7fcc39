/*-------------------------------------------------------------------------
 *
 * holder.c
 *	  Find the session whose advisory lock keeps rows from being claimed.
 *
 * Groups, partition keys and rows have ordinary advisory locks, because other programs that claim
 * from the table must take them too.  So any role can take such a lock and hold it as long as it
 * likes.
 *
 * Twin: src/sql/plain/api/observe/why.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/holder.h"
#include "backend/api/observe/inspect.h"
#include "backend/delivery/delivery.h"
#include "backend/shmem/shared.h"

#include "lib/stringinfo.h"
#include "miscadmin.h"
#include "utils/backend_status.h"
#include "utils/lsyscache.h"

/* Return true for a worker, or a session that drains.  A prepared transaction has the pid 0. */
static bool
is_delivering(int pid)
{
	bool found = false;

	if (rs_shared == NULL || pid == 0)
		return false;
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = 0; i < rs_shared->slots && !found; i++)
		found = rs_shared->slot[i].entry.pid == pid;
	LWLockRelease(rs_shared->lock);
	return found;
}

List *
rs_held_locks(void)
{
	LockData *data = GetLockStatusData();
	List *result = NIL;

	for (int i = 0; i < data->nelements; i++)
	{
		LockInstanceData *lock = &data->locks[i];

		if (lock->locktag.locktag_type == LOCKTAG_ADVISORY &&
			lock->locktag.locktag_field1 == MyDatabaseId && lock->holdMask != 0 &&
			!is_delivering(lock->pid))
			result = lappend(result, lock);
	}
	return result;
}

/* Return the tag of a queue's mark.  SQL can take only advisory locks of the kinds 1 and 2. */
static LOCKTAG
claiming_tag(Oid queue)
{
	LOCKTAG tag;

	SET_LOCKTAG_ADVISORY(tag, MyDatabaseId, queue, 0, 3);
	return tag;
}

void
rs_mark_claiming(Oid queue)
{
	LOCKTAG tag = claiming_tag(queue);

	(void) LockAcquire(&tag, ShareLock, false, true);
}

bool
rs_is_claiming(const List *locks, int pid, Oid queue)
{
	LOCKTAG tag = claiming_tag(queue);
	ListCell *cell;

	foreach (cell, locks)
	{
		const LockInstanceData *lock = lfirst(cell);

		if (pid != 0 && lock->pid == pid && memcmp(&lock->locktag, &tag, sizeof(LOCKTAG)) == 0)
			return true;
	}
	return false;
}

/* Append a column's value as text to the name of a lock.  Return false if it is NULL. */
static bool
append_column(StringInfo name, TupleTableSlot *slot, const char *column)
{
	AttrNumber attnum = get_attnum(slot->tts_tableOid, column);
	bool isnull;
	Datum value = slot_getattr(slot, attnum, &isnull);
	Oid output;
	bool is_varlena;

	if (isnull)
		return false;
	getTypeOutputInfo(TupleDescAttr(slot->tts_tupleDescriptor, attnum - 1)->atttypid, &output,
					  &is_varlena);
	appendStringInfoString(name, OidOutputFunctionCall(output, value));
	return true;
}

char *
rs_row_key(const char *template, TupleTableSlot *slot)
{
	StringInfoData key;
	const char *start;
	size_t length;
	bool is_column;

	initStringInfo(&key);
	while (rs_key_next(&template, &is_column, &start, &length))
	{
		if (is_column)
			(void) append_column(&key, slot, pnstrdup(start, length));
		else
			appendBinaryStringInfo(&key, start, (int) length);
	}
	return key.data;
}

/* Return a description of the session that holds a lock of the set, or NULL. */
static char *
name_holder(const List *locks, Oid queue, const RsLockSet *lock_set, const char *what)
{
	ListCell *cell;

	foreach (cell, locks)
	{
		const LockInstanceData *lock = lfirst(cell);

		for (int i = 0; i < lock_set->count; i++)
		{
			if (memcmp(&lock->locktag, &lock_set->tags[i], sizeof(LOCKTAG)) != 0 ||
				rs_is_claiming(locks, lock->pid, queue))
				continue;
			if (lock->pid == 0)
				return psprintf("a prepared transaction holds the advisory lock of %s", what);
			return psprintf("process %d holds the advisory lock of %s", lock->pid, what);
		}
	}
	return NULL;
}

char *
rs_row_holder(const List *locks, const RsQueue *queue, TupleTableSlot *slot)
{
	const rs_table *table = &queue->table;
	bool is_group = rs_table_ordering(table) == RS_ORDERING_FIFO_GROUP;
	char *holder = NULL;
	StringInfoData name;
	RsLockSet lock_set = {0};

	initStringInfo(&name);
	if (rs_table_ordering(table) != RS_ORDERING_NONE &&
		append_column(&name, slot, table->column[rs_ordering_group_role(table)]))
	{
		int number = 0;

		/* The ordering group is blocked only if all its group locks are. */
		do
		{
			lock_set.count = 0;
			rs_lock_set_add_group_lock(&lock_set, queue, name.data, number++);
			holder = name_holder(locks, queue->relid, &lock_set,
								 is_group ? "a group" : "a partition key");
		} while (holder != NULL && number < rs_group_lock_count(queue));
	}
	if (holder == NULL && table->lock_key != NULL)
	{
		lock_set.count = 0;
		rs_lock_set_add(&lock_set, rs_row_key(table->lock_key, slot));
		holder = name_holder(locks, queue->relid, &lock_set, "a row");
	}
	return holder;
}

/* A session that waits for a table counts too, because claims queue up behind it. */
#define HOLDER(condition)                                                                          \
	"SELECT l.pid, (SELECT x.gid FROM pg_prepared_xacts AS x JOIN pg_locks AS t"                   \
	" ON t.transactionid = x.transaction WHERE t.virtualtransaction = l.virtualtransaction),"      \
	" concat(ruststream_internal.session_details(l.pid)),"                                         \
	" CASE WHEN l.pid = pg_backend_pid() THEN true END,"                                           \
	" w.row_id,"                                                                                   \
	" (SELECT d.queue::oid FROM ruststream.running_delivery AS d"                                  \
	" WHERE d.pid = l.pid AND d.id = w.row_id)"                                                    \
	" FROM pg_locks AS l"                                                                          \
	" LEFT JOIN ruststream_internal.workers() AS w ON w.pid = l.pid AND w.state <> 'claimed'"      \
	" WHERE (l.granted OR l.locktype = 'relation') AND " condition " ORDER BY l.granted DESC"

static const char *const holders[] = {
	[RS_LOCK_TRANSACTION] =
		HOLDER("l.locktype = 'transactionid' AND l.transactionid = $1::text::xid"),
	[RS_LOCK_RELATION] =
		HOLDER("l.locktype = 'relation' AND l.relation = $1::oid AND l.mode IN ('ShareLock',"
			   " 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock') AND l.database ="
			   " (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())"),
	[RS_LOCK_NAME] =
		HOLDER("l.locktype = 'advisory' AND l.objsubid = 1 AND"
			   " (l.classid::int8 << 32) | l.objid::int8 = $1 AND l.database ="
			   " (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())"),
};

bool
rs_find_holder(RsLock lock, int64 what, RsHolder *holder)
{
	char *answers[RS_MAX_ANSWERS] = {NULL};

	/* Clear pg_stat_activity's snapshot, which otherwise lasts until the transaction ends. */
	pgstat_clear_backend_activity_snapshot();
	(void) rs_ask(holders[lock], what, NULL, answers);
	*holder = (RsHolder){.pid = answers[0],
						 .gid = answers[1],
						 .details = answers[2],
						 .is_own = answers[3],
						 .task = answers[4],
						 .queue = answers[5]};
	/* A worker also holds locks while it claims and commits, when the views show no delivery. */
	holder->is_worker = holder->pid != NULL && is_delivering(atoi(holder->pid));
	/* The views can disagree, because a delivery or a prepared transaction can end at any time. */
	if (holder->queue == NULL)
		holder->task = NULL;
	return holder->pid != NULL || holder->gid != NULL;
}
