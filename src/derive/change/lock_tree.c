/*-------------------------------------------------------------------------
 *
 * lock_tree.c
 *	  Lock a table and its partitions so that the application cannot become a deadlock's victim.
 *
 * We wait for one relation at a time, and hold no lock on the others meanwhile.  So a session that
 * waits because of us only stands behind our request in a queue.  If that closes a cycle, the
 * server reorders the queue, and aborts no transaction (see its storage/lmgr/README).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"

#include "catalog/pg_inherits.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_lock_tree);

/* Lock all tables of a tree and return InvalidOid, or lock none and return one that is in use. */
static Oid
try_lock_all(Oid root, LOCKMODE mode)
{
	List *tables = list_make1_oid(root);

	/* The list grows, because only a locked table has a reliable list of partitions. */
	for (int i = 0; i < list_length(tables); i++)
	{
		Oid table = list_nth_oid(tables, i);

		if (!ConditionalLockRelationOid(table, mode))
		{
			for (int held = 0; held < i; held++)
				UnlockRelationOid(list_nth_oid(tables, held), mode);
			return table;
		}
		/* This also skips a table that has been dropped. */
		if (get_rel_relkind(table) == RELKIND_PARTITIONED_TABLE)
			tables = list_concat(tables, find_inheritance_children(table, NoLock));
	}
	return InvalidOid;
}

/* Lock one table.  Error: 55P03 at the deadline. */
static void
lock_until(Oid table, LOCKMODE mode, TimestampTz deadline)
{
	long msec = TimestampDifferenceMilliseconds(rs_steady_now(), deadline);

	if (msec <= 0)
		ereport(ERROR, errcode(ERRCODE_LOCK_NOT_AVAILABLE),
				errmsg("table %s is in use", rs_relation_label(table)));
	rs_use_setting("lock_timeout", psprintf("%ld", msec));
	LockRelationOid(table, mode);
}

static void
lock_all_until(Oid root, LOCKMODE mode, TimestampTz deadline)
{
	int nest_level = NewGUCNestLevel();
	Oid busy = try_lock_all(root, mode);

	/* Only the check for deadlocks cancels an autovacuum, so it must come before our deadline. */
	(void) set_config_option("deadlock_timeout", "10", PGC_SUSET, PGC_S_SESSION, GUC_ACTION_SAVE,
							 true, 0, false);
	while (OidIsValid(busy))
	{
		Oid awaited = busy;

		/* Outlast a vacuum first, in a mode behind which no writer queues. */
		lock_until(awaited, ShareUpdateExclusiveLock, deadline);
		UnlockRelationOid(awaited, ShareUpdateExclusiveLock);

		/* If all tables can be locked, this one is locked twice, and so stays locked. */
		lock_until(awaited, mode, deadline);
		busy = try_lock_all(root, mode);
		UnlockRelationOid(awaited, mode);
	}
	AtEOXact_GUC(false, nest_level);
}

/* ruststream_internal.lock_tree(root, mode, wait) */
Datum
rs_sql_lock_tree(PG_FUNCTION_ARGS)
{
	LOCKMODE mode = ShareRowExclusiveLock;
	Oid root;

	rs_require_own_call(fcinfo);
	if (PG_ARGISNULL(0) || PG_ARGISNULL(1))
		PG_RETURN_NULL();
	root = PG_GETARG_OID(0);
	if (strcmp(text_to_cstring(PG_GETARG_TEXT_PP(1)), "AccessExclusiveLock") == 0)
		mode = AccessExclusiveLock;
	if (PG_ARGISNULL(2))
	{
		LockRelationOid(root, mode);
		if (get_rel_relkind(root) == RELKIND_PARTITIONED_TABLE)
			(void) find_all_inheritors(root, mode, NULL);
	}
	else
		lock_all_until(root, mode,
					   TimestampTzPlusMilliseconds(rs_steady_now(), PG_GETARG_INT32(2)));
	PG_RETURN_VOID();
}
