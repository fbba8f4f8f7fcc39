/*-------------------------------------------------------------------------
 *
 * user_code.c
 *	  Confine the code that users have attached to a table, and find out whether there is any.
 *
 * Triggers, policies, defaults, constraints and index expressions run in the session of our caller.
 * SET ROLE does not protect that session, because the code can run RESET ROLE, or leave a setting
 * or a temporary object for later.  So it runs in a security-restricted operation, unless its role
 * has logged in itself.  Handlers need more than that allows, so drain refuses instead.
 *
 * A process that is about to exit must run no such code at all.  It can no longer be interrupted,
 * so a function that waits or does not end would block its exit forever.  The server's own
 * functions are trusted.  So foreign keys and ordinary CHECK constraints do not count.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/relation.h"
#include "access/transam.h"
#include "catalog/namespace.h"
#include "catalog/objectaccess.h"
#include "catalog/pg_index.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_trigger.h"
#include "catalog/pg_type.h"
#include "commands/trigger.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"
#include "utils/syscache.h"

#include "backend/catalog/catalog.h"

/* Our flag in the security context, beside that of distrust.c.  Each abort restores it. */
#define IS_CONFINED 0x80000

static object_access_hook_type previous_hook;

/* ---------------------------------------------------------------- confining */

bool
rs_must_confine(Oid role)
{
	if (role != GetUserId())
		return true;
	/* The role's own code has called us, as in a SECURITY DEFINER function, and cannot leave it. */
	if (InLocalUserIdChange() || InSecurityRestrictedOperation())
		return false;
	return role != GetAuthenticatedUserId();
}

void
rs_become_confined(Oid role, RsIdentity *before)
{
	bool must_confine = rs_must_confine(role);

	rs_become(role, before);
	if (must_confine)
		SetUserIdAndSecContext(role, before->sec_context | SECURITY_LOCAL_USERID_CHANGE |
										 SECURITY_RESTRICTED_OPERATION | IS_CONFINED);
}

/* Return true if a type that the running command has created is temporary. */
static bool
is_temporary_type(Oid type)
{
	Relation catalog = relation_open(TypeRelationId, AccessShareLock);
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple tuple;
	bool result;

	ScanKeyInit(&key, Anum_pg_type_oid, BTEqualStrategyNumber, F_OIDEQ, ObjectIdGetDatum(type));
	scan = systable_beginscan(catalog, TypeOidIndexId, true, SnapshotSelf, 1, &key);
	tuple = systable_getnext(scan);
	result =
		HeapTupleIsValid(tuple) && isTempNamespace(((Form_pg_type) GETSTRUCT(tuple))->typnamespace);
	systable_endscan(scan);
	relation_close(catalog, AccessShareLock);
	return result;
}

/*
 * Refuse temporary types in confined code.  The server refuses only temporary relations.  But a
 * domain named "text" would hide that type too, and the caller would later run its constraint.
 */
static void
object_access(ObjectAccessType access, Oid class, Oid object, int column, void *arg)
{
	Oid role;
	int context;

	if (previous_hook != NULL)
		previous_hook(access, class, object, column, arg);
	if (access != OAT_POST_CREATE || class != TypeRelationId)
		return;
	GetUserIdAndSecContext(&role, &context);
	if ((context & IS_CONFINED) != 0 && is_temporary_type(object))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("cannot create temporary type within security-restricted operation"),
				errhint("Connect as role \"%s\".", GetUserNameFromId(role, false)));
}

void
rs_user_code_init(void)
{
	previous_hook = object_access_hook;
	object_access_hook = object_access;
}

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
