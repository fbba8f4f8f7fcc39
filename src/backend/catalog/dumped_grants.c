/*-------------------------------------------------------------------------
 *
 * dumped_grants.c
 *	  Apply the GRANT and REVOKE of an earlier release's dump to the routines of this release.
 *
 * pg_dump names a routine with its arguments, and a release may add some.  The restore would then
 * fail, or leave open a function that the administrator had closed.  So such a command applies to
 * the routine that has the name now, like in an update (src/sql/upgrade/privileges.sql).  It skips
 * a routine that no longer exists.
 *
 * Only the scripts of pg_dump get this leniency, because it would hide a user's typing error.  They
 * turn check_function_bodies off.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/utility.h"

#include "catalog/namespace.h"
#include "catalog/pg_proc.h"
#include "commands/extension.h"
#include "parser/parse_func.h"
#include "utils/catcache.h"
#include "utils/guc.h"
#include "utils/syscache.h"

/* Return true if a name is in one of our schemas, and no routine has it with these arguments. */
static bool
is_outdated(ObjectWithArgs *routine)
{
	const char *schema = strVal(linitial(routine->objname));

	return list_length(routine->objname) == 2 && !routine->args_unspecified &&
		   (strcmp(schema, "ruststream") == 0 || strcmp(schema, RS_INTERNAL_SCHEMA) == 0) &&
		   !OidIsValid(LookupFuncWithArgs(OBJECT_ROUTINE, routine, /* missing_ok */ true));
}

/* Return true if some routine has this qualified name. */
static bool
has_routine(List *name)
{
	Oid schema = get_namespace_oid(strVal(linitial(name)), false);
	CatCList *list = SearchSysCacheList1(PROCNAMEARGSNSP, CStringGetDatum(strVal(lsecond(name))));
	bool found = false;

	for (int i = 0; i < list->n_members && !found; i++)
		found = ((Form_pg_proc) GETSTRUCT(&list->members[i]->tuple))->pronamespace == schema;
	ReleaseSysCacheList(list);
	return found;
}

/* Return the routine of a GRANT or REVOKE that may come from a dump, or NULL. */
static ObjectWithArgs *
dumped_routine(Node *command)
{
	GrantStmt *grant = (GrantStmt *) command;

	if (!IsA(command, GrantStmt) || check_function_bodies || creating_extension)
		return NULL;
	if (grant->targtype != ACL_TARGET_OBJECT || list_length(grant->objects) != 1 ||
		(grant->objtype != OBJECT_FUNCTION && grant->objtype != OBJECT_PROCEDURE))
		return NULL;
	return linitial_node(ObjectWithArgs, grant->objects);
}

static void
adapt_grant(Node *command, ProcessUtilityContext context, RsUtilityCall *call)
{
	ObjectWithArgs *routine = dumped_routine(command);

	if (routine != NULL && rs_objects_if_installed() != NULL && is_outdated(routine))
	{
		if (!has_routine(routine->objname))
			return;
		routine = dumped_routine(rs_utility_edit(call));
		routine->objargs = routine->objfuncargs = NIL;
		routine->args_unspecified = true;
	}
	rs_utility_continue(call);
}

void
rs_dumped_grants_init(void)
{
	rs_utility_wrap(adapt_grant);
}
