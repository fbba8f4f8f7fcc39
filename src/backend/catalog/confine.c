/*-------------------------------------------------------------------------
 *
 * confine.c
 *	  Keep another role's code from taking over the caller's session.
 *
 * Triggers, policies, defaults, constraints and index expressions run in the session of our caller.
 * SET ROLE does not protect that session, because the code can run RESET ROLE, or leave a setting
 * or a temporary object for later.  So it runs in a security-restricted operation, unless its role
 * has logged in itself.  Handlers need more than that allows, so drain refuses instead.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/relation.h"
#include "catalog/namespace.h"
#include "catalog/objectaccess.h"
#include "catalog/pg_type.h"
#include "miscadmin.h"
#include "utils/fmgroids.h"
#include "utils/snapmgr.h"

/* Our flag in the security context.  Each abort restores it. */
#define IS_CONFINED 0x80000

static object_access_hook_type previous_hook;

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
rs_confine_init(void)
{
	previous_hook = object_access_hook;
	object_access_hook = object_access;
}
