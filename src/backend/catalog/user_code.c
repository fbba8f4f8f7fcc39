/*-------------------------------------------------------------------------
 *
 * user_code.c
 *	  Find out whether a write to a table, or its partition key, would run users' code.
 *
 * A process that is about to exit must run no such code at all.  It can no longer be interrupted,
 * so a function that waits or does not end would block its exit forever.  The server's own
 * functions are trusted.  So foreign keys and ordinary CHECK constraints do not count.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/relation.h"
#include "access/transam.h"
#include "catalog/namespace.h"
#include "catalog/pg_index.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_partitioned_table.h"
#include "catalog/pg_trigger.h"
#include "catalog/pg_type.h"
#include "commands/trigger.h"
#include "nodes/nodeFuncs.h"
#include "storage/lmgr.h"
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

/* ----------------------------------------------------------- exiting processes */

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

/* Return true if a stored expression calls users' functions.  stored may be NULL. */
static bool
expression_runs_code(const char *stored)
{
	return stored != NULL && calls_users(stringToNode(stored), NULL);
}

static bool
triggers_run_code(const TriggerDesc *triggers)
{
	for (int i = 0; triggers != NULL && i < triggers->numtriggers; i++)
	{
		const Trigger *trigger = &triggers->triggers[i];

		if (TRIGGER_FOR_UPDATE(trigger->tgtype) && trigger->tgenabled != TRIGGER_DISABLED &&
			is_users(trigger->tgfoid, NULL))
			return true;
	}
	return false;
}

/*
 * Return true if an update of this column would run users' code in a CHECK constraint, a domain or
 * a generated column.
 */
static bool
columns_run_code(TupleDesc descriptor, const char *column)
{
	const TupleConstr *constraints = descriptor->constr;

	for (int i = 0; i < descriptor->natts; i++)
	{
		Form_pg_attribute attribute = TupleDescAttr(descriptor, i);
		bool written =
			attribute->attgenerated != '\0' || strcmp(NameStr(attribute->attname), column) == 0;

		if (!attribute->attisdropped && written &&
			get_typtype(attribute->atttypid) == TYPTYPE_DOMAIN)
			return true;
	}
	for (int i = 0; constraints != NULL && i < constraints->num_check; i++)
	{
		if (expression_runs_code(constraints->check[i].ccbin))
			return true;
	}
	for (int i = 0; constraints != NULL && i < constraints->num_defval; i++)
	{
		const AttrDefault *value = &constraints->defval[i];

		if (TupleDescAttr(descriptor, value->adnum - 1)->attgenerated != '\0' &&
			expression_runs_code(value->adbin))
			return true;
	}
	return false;
}

static bool
index_runs_code(Oid index)
{
	HeapTuple tuple = SearchSysCache1(INDEXRELID, ObjectIdGetDatum(index));
	static const AttrNumber columns[] = {Anum_pg_index_indexprs, Anum_pg_index_indpred};
	bool result = false;

	if (!HeapTupleIsValid(tuple))
		return true;
	for (int i = 0; i < (int) lengthof(columns) && !result; i++)
	{
		bool isnull;
		Datum stored = SysCacheGetAttr(INDEXRELID, tuple, columns[i], &isnull);

		result = !isnull && expression_runs_code(TextDatumGetCString(stored));
	}
	ReleaseSysCache(tuple);
	return result;
}

static bool
relation_runs_code(Relation relation, const char *column)
{
	ListCell *cell;

	if (relation->rd_rel->relrowsecurity || relation->rd_rules != NULL ||
		triggers_run_code(relation->trigdesc) ||
		columns_run_code(RelationGetDescr(relation), column))
		return true;
	foreach (cell, RelationGetIndexList(relation))
	{
		if (index_runs_code(lfirst_oid(cell)))
			return true;
	}
	return false;
}

static bool
partition_runs_code(Oid partition, const char *column)
{
	Relation relation;
	bool result;

	if (!ConditionalLockRelationOid(partition, RowExclusiveLock))
		return true;
	relation = try_relation_open(partition, NoLock);
	if (relation == NULL)
		return true;
	result = relation_runs_code(relation, column);
	relation_close(relation, NoLock);
	return result;
}

bool
rs_update_runs_code(Relation relation, const char *column)
{
	ListCell *cell;

	if (relation->rd_rel->relkind != RELKIND_PARTITIONED_TABLE)
		return relation_runs_code(relation, column);
	foreach (cell, find_all_inheritors(RelationGetRelid(relation), NoLock, NULL))
	{
		if (partition_runs_code(lfirst_oid(cell), column))
			return true;
	}
	return false;
}

/* ----------------------------------------------------------- partition keys */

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
	result = !isnull && expression_runs_code(TextDatumGetCString(stored));
	ReleaseSysCache(tuple);
	return result;
}
