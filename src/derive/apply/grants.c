/*-------------------------------------------------------------------------
 *
 * grants.c
 *	  Keep the default privileges of a new target from opening rows that its view hides.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "access/relation.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/rls.h"
#include "utils/syscache.h"

/* Return true if policies decide which rows of a relation a role sees. */
static bool
obeys_policies(Oid relid, Oid role)
{
	Relation relation = relation_open(relid, AccessShareLock);
	bool has_policies = relation->rd_rel->relrowsecurity;

	relation_close(relation, NoLock);
	/* check_enable_rls would take PUBLIC for the current user. */
	return has_policies &&
		   (role == ACL_ID_PUBLIC || check_enable_rls(relid, role, true) == RLS_ENABLED);
}

/*
 * Return true if a role has a privilege on all rows of a view.  It then also has the privilege on
 * all rows that the security_invoker views in the view read.
 */
static bool
has_privilege(const RsView *view, Oid role, AclMode mode)
{
	bool has = pg_class_aclcheck(view->oid, role, mode) == ACLCHECK_OK;
	ListCell *cell;

	foreach (cell, view->reads)
	{
		const RsRead *read = lfirst(cell);
		Relation reader = relation_open(read->reader, AccessShareLock);

		if (RelationHasSecurityInvoker(reader))
			has &= pg_class_aclcheck(read->relation, role, mode) == ACLCHECK_OK &&
				   !obeys_policies(read->relation, role);
		relation_close(reader, NoLock);
	}
	return has;
}

/* Return true if the target would show no more to a role than the view does. */
static bool
may_read(const RsView *view, Oid target, Oid role)
{
	Oid schema = get_rel_namespace(view->oid);
	ListCell *cell;

	/* A view calls its functions with the privileges of its reader. */
	foreach (cell, view->called)
	{
		if (rs_proc_aclcheck(lfirst_oid(cell), role, ACL_EXECUTE) != ACLCHECK_OK)
			return false;
	}
	return has_privilege(view, role, ACL_SELECT) &&
		   (schema == get_rel_namespace(target) ||
			rs_namespace_aclcheck(schema, role, ACL_USAGE) == ACLCHECK_OK);
}

/* Return the names of the privileges that a role has on the target, but lacks on the view. */
static List *
excess_privileges(const RsView *view, Oid target, Oid role)
{
	static const struct
	{
		AclMode mode;
		const char *name;
	} privileges[] = {{ACL_INSERT, "insert"},         {ACL_UPDATE, "update"},
					  {ACL_DELETE, "delete"},         {ACL_TRUNCATE, "truncate"},
					  {ACL_REFERENCES, "references"}, {ACL_TRIGGER, "trigger"}};
	List *names = NIL;

	for (size_t i = 0; i < lengthof(privileges); i++)
	{
		if (pg_class_aclcheck(target, role, privileges[i].mode) == ACLCHECK_OK &&
			!has_privilege(view, role, privileges[i].mode))
			names = lappend(names, makeString(pstrdup(privileges[i].name)));
	}
	return names;
}

static void
limit_grant(const RsView *view, Oid target, Oid role)
{
	const char *name = role == ACL_ID_PUBLIC ? "PUBLIC" : rs_role_label(role);
	bool is_reader = may_read(view, target, role);
	List *excess = is_reader ? excess_privileges(view, target, role) : NIL;

	if (is_reader && excess == NIL)
		return;
	rs_target_revoke(target, role, excess);
	ereport(NOTICE,
			errmsg("revoked default privileges of %s on table %s", name, rs_relation_label(target)),
			is_reader
				? errdetail("That role keeps only the privileges that it has through view %s.",
							rs_relation_label(view->oid))
				: errdetail("View %s does not show all its rows to that role.",
							rs_relation_label(view->oid)),
			errhint("Run GRANT if the role needs them."));
}

void
rs_limit_default_grants(const RsView *view, Oid target)
{
	bool isnull;
	Datum stored = SysCacheGetAttr(RELOID, SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(target)),
								   Anum_pg_class_relacl, &isnull);
	Oid *roles;
	int count;

	if (isnull)
		return;
	count = aclmembers(DatumGetAclP(stored), &roles);
	/* aclmembers leaves out PUBLIC.  It comes first, because each role has its privileges too. */
	if (pg_class_aclcheck(target, ACL_ID_PUBLIC, ACL_ALL_RIGHTS_RELATION) == ACLCHECK_OK)
		limit_grant(view, target, ACL_ID_PUBLIC);
	for (int i = 0; i < count; i++)
	{
		if (roles[i] != rs_relation_owner(target))
			limit_grant(view, target, roles[i]);
	}
}
