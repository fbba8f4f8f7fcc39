/*-------------------------------------------------------------------------
 *
 * user_code.c
 *	  Find out whether a write may defer a trigger, and whether a partition key runs users' code.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/relation.h"
#include "access/transam.h"
#include "catalog/namespace.h"
#include "catalog/pg_partitioned_table.h"
#include "commands/trigger.h"
#include "nodes/nodeFuncs.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/syscache.h"

#include "backend/catalog/catalog.h"

/* -------------------------------------------------------- deferred triggers */

static bool
trigger_may_defer(const Trigger *trigger)
{
	Oid schema;

	if (trigger->tgdeferrable)
		return true;
	if (trigger->tgisinternal)
		return false;
	/* Our own triggers write no table of a user. */
	schema = get_func_namespace(trigger->tgfoid);
	return schema != rs_objects(false)->schema && schema != get_namespace_oid("ruststream", false);
}

bool
rs_write_may_defer(Oid relid)
{
	Relation relation = relation_open(relid, NoLock);
	/* Each partition can have its own triggers, and to open all of them would be expensive. */
	bool result = relation->rd_rel->relkind == RELKIND_PARTITIONED_TABLE;
	int count = relation->trigdesc != NULL ? relation->trigdesc->numtriggers : 0;

	/* A catalog lookup can rebuild the relation's descriptor, so read it again each time. */
	for (int i = 0; i < count && !result; i++)
		result = trigger_may_defer(&relation->trigdesc->triggers[i]);
	relation_close(relation, NoLock);
	return result;
}

/* ----------------------------------------------------------- partition keys */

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

bool
rs_partition_key_runs_code(Oid relid)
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
