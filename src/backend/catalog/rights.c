/*-------------------------------------------------------------------------
 *
 * rights.c
 *	  Check the privileges of a subscription's owner, and prevent roles from running
 *	  code as a superuser or as another role.
 *
 * Twin: src/sql/plain/catalog/owner.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/compat.h"

#include "access/htup_details.h"
#include "catalog/pg_auth_members.h"
#include "catalog/pg_authid.h"
#include "catalog/pg_class.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_proc.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/catcache.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

Oid
rs_not_of_superuser(Oid relid)
{
	Oid owner;
	ListCell *cell;

	/* Track the table's invalidations before reading its owner, so that no change is missed. */
	rs_watch_relation(relid);
	owner = rs_relation_owner(relid);
	if (!OidIsValid(owner))
		return InvalidOid;
	if (!rs_may_be_superuser(owner))
		return relid;
	if (get_rel_relkind(relid) != RELKIND_PARTITIONED_TABLE)
		return InvalidOid;
	/* Include partitions that are being detached, because they still receive rows. */
	foreach (cell, find_inheritance_children_extended(relid, false, NoLock, NULL, NULL))
	{
		Oid found = rs_not_of_superuser(lfirst_oid(cell));

		if (OidIsValid(found))
			return found;
	}
	return InvalidOid;
}

bool
rs_owns_table(Oid relid)
{
	return SearchSysCacheExists1(RELOID, ObjectIdGetDatum(relid)) &&
		   rs_class_ownercheck(relid, GetUserId());
}

bool
rs_has_policies_for(Oid relid, Oid role)
{
	HeapTuple tuple = SearchSysCache1(RELOID, ObjectIdGetDatum(relid));
	Form_pg_class table;
	bool applies;

	if (!HeapTupleIsValid(tuple))
		return false;
	table = (Form_pg_class) GETSTRUCT(tuple);
	applies = table->relrowsecurity && !has_bypassrls_privilege(role) &&
			  (table->relforcerowsecurity || !has_privs_of_role(role, table->relowner));
	ReleaseSysCache(tuple);
	return applies;
}

/*
 * A delivery runs the triggers, defaults and policies of a table and of its partitions as the
 * subscription's owner.  If that role is a superuser, the table's owner could use them to run code
 * as a superuser.
 */
void
rs_check_superuser(Oid owner, Oid relid)
{
	Oid table;
	const char *of_table;

	if (!rs_may_be_superuser(owner))
		return;
	table = rs_not_of_superuser(relid);
	if (!OidIsValid(table))
		return;
	of_table = GetUserNameFromId(rs_relation_owner(table), false);
	if (get_rel_relkind(table) == RELKIND_MATVIEW)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("a superuser's subscription cannot use materialized view %s of role %s",
					   rs_relation_label(table), quote_identifier(of_table)),
				errhint("Give the view to a superuser, or repeat the call of ruststream.derive."));
	ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
			errmsg("a superuser can only subscribe to tables owned by superusers"),
			errdetail("Table %s is owned by %s, whose triggers and policies would run as %s%s.",
					  rs_relation_label(table), of_table, GetUserNameFromId(owner, false),
					  superuser_arg(owner) ? "" : ", who may SET ROLE to a superuser"),
			table == relid ? errhint("Unsubscribe if a subscription exists. Then log in as the "
									 "table's owner %s, and subscribe.",
									 quote_identifier(of_table))
						   : errhint("Subscribe as a role that cannot become a superuser, or "
									 "change the partition's owner to the table's owner."));
}

/*
 * Raise an error if the subscription's owner is or can become a superuser, but the handler's owner
 * cannot.  The handler's owner could otherwise replace the handler to run code as a superuser.
 */
void
rs_check_superuser_handler(const RsSubscription *subscription)
{
	const RsHandler *handler = &subscription->handler;
	Oid of_handler;

	if (!rs_may_be_superuser(subscription->owner))
		return;
	of_handler = rs_function_owner(handler->function);
	if (rs_may_be_superuser(of_handler))
		return;
	ereport(
		ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
		errmsg("a superuser can only subscribe with handlers owned by superusers"),
		errdetail("Function %s is owned by %s, who may replace it.", handler->name,
				  GetUserNameFromId(of_handler, false)),
		errhint(
			"Subscribe as a role that cannot become a superuser. Or read the function, and then "
			"run ALTER FUNCTION %s OWNER TO %s.",
			handler->name, quote_identifier(GetUserNameFromId(subscription->owner, false))));
}

void
rs_require_own_call(FunctionCallInfo fcinfo)
{
	Oid function = fcinfo->flinfo->fn_oid;
	Oid owner = GetSysCacheOid1(PROCOID, Anum_pg_proc_proowner, ObjectIdGetDatum(function));

	if (!has_privs_of_role(GetUserId(), owner))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("only ruststream itself can call function %s", get_func_name(function)),
				errhint("Use the functions of the schema ruststream."));
}

void
rs_check_schema_usage(Oid owner, Oid relid)
{
	Oid schema = get_rel_namespace(relid);

	if (rs_namespace_aclcheck(schema, owner, ACL_USAGE) != ACLCHECK_OK)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("role \"%s\" may not use schema \"%s\"", GetUserNameFromId(owner, false),
					   get_namespace_name(schema)),
				rs_errremedy(psprintf("GRANT USAGE ON SCHEMA %s TO %s",
									  quote_identifier(get_namespace_name(schema)),
									  quote_identifier(GetUserNameFromId(owner, false)))));
}

void
rs_check_right(Oid owner, Oid relid, AclMode right, const char *word, const char *needed)
{
	if (pg_class_aclcheck(relid, owner, right) != ACLCHECK_OK)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("role \"%s\" lacks the privilege to %s on table %s",
					   GetUserNameFromId(owner, false), word, rs_relation_label(relid)),
				rs_errremedy(psprintf("GRANT %s ON %s TO %s", needed, rs_relation_label(relid),
									  quote_identifier(GetUserNameFromId(owner, false)))));
}

void
rs_check_owner(const RsSubscription *subscription)
{
	static const char needed[] = "SELECT, UPDATE, DELETE";
	Oid owner = subscription->owner;
	Oid relid = subscription->queue.relid;

	if (!SearchSysCacheExists1(AUTHOID, ObjectIdGetDatum(owner)))
		ereport(
			ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
			errmsg("the owner of subscription \"%s\" does not exist any more", subscription->name),
			errhint("Subscribe again as another role, or unsubscribe."));
	if (subscription->has_runs)
		return;
	rs_check_superuser(owner, relid);
	/* The statements of a schedule run as the extension's owner. */
	if (subscription->kind == RS_FOR_SCHEDULE)
		return;
	rs_check_schema_usage(owner, relid);
	rs_check_right(owner, relid, ACL_SELECT, "SELECT", needed);
	rs_check_right(owner, relid, ACL_UPDATE, "UPDATE", needed);
	rs_check_right(owner, relid, ACL_DELETE, "DELETE", needed);
}

RsRefusal
rs_owner_refusal(Oid owner, char *reason, Size size)
{
	HeapTuple tuple = SearchSysCache1(AUTHOID, ObjectIdGetDatum(owner));
	const char *name;
	bool can_login;

	if (!HeapTupleIsValid(tuple))
	{
		strlcpy(reason, "the owning role no longer exists", size);
		return RS_REFUSAL_NO_ROLE;
	}
	name = pstrdup(NameStr(((Form_pg_authid) GETSTRUCT(tuple))->rolname));
	can_login = ((Form_pg_authid) GETSTRUCT(tuple))->rolcanlogin;
#if PG_VERSION_NUM >= 170000
	can_login = true; /* our processes connect with BGWORKER_BYPASS_ROLELOGINCHECK */
#endif
	ReleaseSysCache(tuple);

	if (!can_login)
	{
		snprintf(reason, size, "role \"%s\" lacks the LOGIN attribute", name);
		return RS_REFUSAL_NO_LOGIN;
	}
	if (rs_database_aclcheck(MyDatabaseId, owner, ACL_CONNECT) != ACLCHECK_OK)
	{
		snprintf(reason, size, "role \"%s\" lacks the CONNECT privilege on this database", name);
		return RS_REFUSAL_NO_CONNECT;
	}
	return RS_REFUSAL_NONE;
}

bool
rs_may_be_superuser(Oid role)
{
	bool result = superuser_arg(role);
	CatCList *grants;

	if (result)
		return true;
	grants = SearchSysCacheList1(AUTHMEMMEMROLE, ObjectIdGetDatum(role));
	for (int i = 0; i < grants->n_members && !result; i++)
	{
		Form_pg_auth_members grant = (Form_pg_auth_members) GETSTRUCT(&grants->members[i]->tuple);

#if PG_VERSION_NUM >= 160000
		if (!grant->set_option)
			continue;
#endif
		result = rs_may_be_superuser(grant->roleid);
	}
	ReleaseSysCacheList(grants);
	return result;
}

Oid
rs_role_for_table(Oid relid)
{
	Oid caller = GetUserId();
	Oid table = rs_not_of_superuser(relid);
	Oid owner;

	if (!OidIsValid(table))
		return caller;
	owner = rs_relation_owner(table);
	return rs_may_be_superuser(caller) || has_privs_of_role(caller, owner) ? owner : caller;
}
