/*-------------------------------------------------------------------------
 *
 * reconcile.c
 *	  Let triggers and writers follow our catalog, without holding up the application.
 *
 * CREATE TRIGGER blocks the writers of a table until the commit, and DROP TRIGGER also its readers.
 * A migration may go on for minutes.  So derive, unsubscribe and the drop of a target change only
 * our catalog, and add a row to ruststream_internal.pending for each table concerned.  While a
 * source is pending, its subscription has no runs.  A trigger that waits to be dropped records
 * nothing, and a new subscription with the same name takes it over.
 *
 * A pending row is carried out (derive/sql/source_reconcile.sql) by the first of these:
 *
 * - The commit of its transaction, if the lock is free.  It never waits for a lock.
 * - The supervisor, one row per transaction.  It waits briefly, as lock_tree.c describes.
 * - run_pending, which needs the triggers now, and waits like any statement.
 *
 * Why no change is missed
 *
 * The definition asks for a refresh, which begins when no source is pending.  A row ends only after
 * each transaction that may write the table without the trigger or the new definition has ended.
 * So the refresh sees what these have written, and all later writers record their changes.
 *
 * If we have locked the table to create the trigger, there is no such transaction.  If the trigger
 * exists, as for a changed view, we need no lock.  A session reads the invalidations of our catalog
 * when it locks the table.  So only the transactions that held a writer's lock when the definition
 * committed can be old writers.  We list the writers once after that commit, and outlast them.
 * CREATE INDEX CONCURRENTLY relies on the same argument.
 *
 * A new source of on_change cannot wait in this way, and so takes its lock in the call.  It has no
 * target in which a refresh could find the keys that were deleted before the trigger existed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/entrance.h"
#include "derive/change/change.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"
#include "backend/utility.h"

#include "utils/syscache.h"
#include "utils/builtins.h"
#include "nodes/nodeFuncs.h"
#include "catalog/pg_partitioned_table.h"
#include "access/transam.h"
#include "access/xact.h"
#include "catalog/objectaccess.h"
#include "catalog/pg_inherits.h"
#include "miscadmin.h"
#include "storage/lmgr.h"
#include "utils/acl.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/portal.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_reconcile_at_commit);

static bool reconciles_at_commit = false;
static int32 named_subscription = 0; /* by this transaction's last rs_reconcile_at_commit */
static bool is_in_step = false;      /* of the supervisor, in rs_reconcile_step */
static object_access_hook_type next_access_hook;

/* ------------------------------------------------------------ at the commit */

void
rs_reconcile_at_commit(int32 subscription)
{
	named_subscription = subscription;
	reconciles_at_commit = true;
}

/* ruststream_internal.reconcile_at_commit() */
Datum
rs_sql_reconcile_at_commit(PG_FUNCTION_ARGS)
{
	reconciles_at_commit = true;
	rs_wake_supervisor_at_commit();
	PG_RETURN_VOID();
}

/*
 * Leave the work to the supervisor at PREPARE TRANSACTION, which would keep the locks, and if the
 * transaction's snapshot may hide triggers or sources.
 */
static void
end_transaction(XactEvent event, void *arg)
{
	bool is_wanted = reconciles_at_commit;
	NullableDatum subscription = {Int32GetDatum(named_subscription)};

	named_subscription = 0;
	reconciles_at_commit = false;
	if (is_wanted && event == XACT_EVENT_PRE_COMMIT && !IsolationUsesXactSnapshot() &&
		!XactReadOnly && rs_has_derive())
	{
		(void) rs_derive_call_as_extension("reconcile_free_tables", 1, &subscription);
		/*
		 * Creating a trigger has called the functions in its table's PARTITION BY clause.  The
		 * server closed the cursors before that, so any new one would outlast its snapshot.
		 */
		(void) PreCommit_Portals(false);
	}
}

/* -------------------------------------------------------- in the background */

static bool
is_users(Oid function, void *context)
{
	return function >= FirstNormalObjectId;
}

static bool
calls_users(Node *node, void *context)
{
	if (node == NULL)
		return false;
	return IsA(node, CoerceToDomain) || check_functions_in_node(node, is_users, context) ||
		   expression_tree_walker(node, calls_users, context);
}

/*
 * Return true if a table's PARTITION BY clause has a user's function or a cast to a domain.  This
 * reads the catalog, because the relation cache would simplify the clause.
 */
static bool
partition_key_runs_code(Oid relid)
{
	HeapTuple tuple = SearchSysCache1(PARTRELID, ObjectIdGetDatum(relid));
	Datum stored;
	bool isnull;
	bool result;

	if (!HeapTupleIsValid(tuple))
		return false;
	stored = SysCacheGetAttr(PARTRELID, tuple, Anum_pg_partitioned_table_partexprs, &isnull);
	result = !isnull && calls_users(stringToNode(TextDatumGetCString(stored)), NULL);
	ReleaseSysCache(tuple);
	return result;
}

/* The message contains the remedy, because status shows no hint of this error. */
static void
refuse_key(void)
{
	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("a partition key calls a function, so the transaction of "
				   "ruststream.derive must lock the table in SHARE ROW EXCLUSIVE mode"));
}

/*
 * Creating a trigger simplifies the PARTITION BY clause.  The supervisor serves all roles, and a
 * timeout cannot protect it from users' functions.  They can catch the error, and the server checks
 * for no interrupt while it inlines nested SQL functions.  So refuse them before the key is loaded.
 * Also refuse them in a stranger's session, which could make them run its own code as the role.
 */
void
rs_reconcile_check_key(Oid table, Oid role)
{
	if ((is_in_step || !is_member_of_role(GetSessionUserId(), role)) &&
		partition_key_runs_code(table))
		refuse_key();
}

/*
 * Simplifying also calls the server's own functions if their arguments are constant, and some of
 * them can take very long.  So allow only leakproof ones, which include the usual casts.
 */
static void
refuse_slow_calls(ObjectAccessType access, Oid class, Oid object, int column, void *arg)
{
	if (next_access_hook != NULL)
		next_access_hook(access, class, object, column, arg);
	if (access == OAT_FUNCTION_EXECUTE && rs_entrance() != NULL && !get_func_leakproof(object))
		refuse_key();
}

int
rs_reconcile_step(void)
{
	static int32 previous = 0; /* the row of the previous step; 0: a new pass begins */
	NullableDatum result;

	/* Most databases have no such row, and need not compile the functions. */
	if (!rs_hold_derive() || !rs_has_pending_rows())
		return -1;

	/* An error ends the process, and so need not restore the hook or the flag. */
	next_access_hook = object_access_hook;
	object_access_hook = refuse_slow_calls;
	is_in_step = true;
	result =
		rs_derive_call_as_extension("reconcile_next", 1, &(NullableDatum){Int32GetDatum(previous)});
	is_in_step = false;
	object_access_hook = next_access_hook;
	if (!result.isnull)
	{
		previous = DatumGetInt32(result.value);
		return 0;
	}
	previous = 0;
	result = rs_derive_call_as_extension("reconcile_delay", 0, NULL);
	return result.isnull ? -1 : DatumGetInt32(result.value);
}

/* ----------------------------------------------------------- DROP EXTENSION */

/* Return true if a command drops the views' extension, and has the privilege for that. */
static bool
drops_extension(const Node *command)
{
	const DropStmt *drop = (const DropStmt *) command;

	if (!IsA(command, DropStmt) || drop->removeType != OBJECT_EXTENSION || XactReadOnly ||
		!rs_has_derive() || !has_privs_of_role(GetUserId(), rs_objects()->owner))
		return false;
	return list_member(drop->objects, makeString(pstrdup(RS_DERIVE_EXTENSION))) ||
		   (drop->behavior == DROP_CASCADE &&
			list_member(drop->objects, makeString(pstrdup("ruststream"))));
}

/* Lock the tables that a column of one of our tables names, with their partitions. */
static void
lock_listed_tables(const char *list, AttrNumber column)
{
	ListCell *cell;

	foreach (cell, rs_catalog_find_by_name(list, column, F_OIDNE, ObjectIdGetDatum(InvalidOid)))
	{
		Oid table = DatumGetObjectId(rs_row_get(lfirst(cell), column));

		/* A materialized view has no triggers. */
		if (get_rel_relkind(table) == RELKIND_MATVIEW)
			continue;
		LockRelationOid(table, AccessExclusiveLock);
		if (get_rel_relkind(table) == RELKIND_PARTITIONED_TABLE)
			(void) find_all_inheritors(table, AccessExclusiveLock, NULL);
	}
}

/*
 * Take the locks of DROP EXTENSION in the order in which other sessions take them: the sources, the
 * table of subscriptions, and then the members.  The server would lock the members first.  It would
 * then deadlock with each writer of a source, and with the calls of the queue.
 */
static void
prepare_drop(DropBehavior behavior)
{
	if (behavior == DROP_CASCADE)
	{
		lock_listed_tables("source", RS_SOURCE_RELATION);
		lock_listed_tables("pending", RS_PENDING_RELATION);
	}
	else if (rs_has_pending_rows())
		(void) rs_derive_call_as_extension("drop_pending_triggers", 0, NULL);
	LockRelationOid(rs_objects()->subscription, AccessExclusiveLock);
}

static void
before_command(Node *command, ProcessUtilityContext context, RsUtilityCall *call)
{
	if (drops_extension(command))
		prepare_drop(castNode(DropStmt, command)->behavior);
	rs_utility_continue(call);
}

void
rs_reconcile_init(void)
{
	RegisterXactCallback(end_transaction, NULL);
	rs_utility_wrap(before_command);
}
