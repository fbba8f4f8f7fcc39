/*-------------------------------------------------------------------------
 *
 * access.c
 *	  Keep readers, writers and REFRESH away from the hidden relation of a partial aggregate.
 *
 * A member of pg_read_all_data may read any relation, but a partial aggregate can contain values
 * that the policies of its tables hide.  A materialized view cannot have row-level security, so
 * hooks refuse the roles to which it would apply.  create.c keeps such values out of pg_stats.
 *
 * Many applications refresh all of pg_matviews, and have never asked for a partial aggregate.  Its
 * REFRESH would fail, or for a superuser empty it.  So that command does nothing, for any role.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/delta/delta.h"
#include "backend/shortcut.h"
#include "backend/utility.h"

#include "catalog/namespace.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "optimizer/pathnode.h"
#include "optimizer/plancat.h"
#include "utils/acl.h"
#include "utils/lsyscache.h"

static void (*previous_hook)(RS_RELATION_PARAMETERS);
static ExecutorCheckPerms_hook_type previous_check_hook;

/* Our schema has no other materialized views. */
bool
rs_is_partial(Oid relation)
{
	return get_rel_relkind(relation) == RELKIND_MATVIEW &&
		   get_rel_namespace(relation) == get_namespace_oid(RS_INTERNAL_SCHEMA, true) &&
		   rs_has_derive();
}

/* Each statement of the server gets here, so other kinds of relations must cost no lookup. */
static bool
is_partial_entry(const RangeTblEntry *entry)
{
	return entry->rtekind == RTE_RELATION && entry->relkind == RELKIND_MATVIEW &&
		   rs_is_partial(entry->relid);
}

/* InvalidOid stands for the current user.  Runs read a partial aggregate as a superuser. */
static void
check_reader(Oid partial, Oid role)
{
	if (!OidIsValid(role))
		role = GetUserId();
	if (!has_bypassrls_privilege(role) && !rs_class_ownercheck(partial, role))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied for materialized view %s", get_rel_name(partial)),
				errdetail("It can contain values that row-level security hides."),
				errhint("Read the target of ruststream.derive instead."));
}

/* Refuse a reader before the planner can pass the statistics to one of its operators. */
static void
check_planning(RS_RELATION_PARAMETERS)
{
	const RangeTblEntry *table = root->simple_rte_array[rel->relid];

	if (previous_hook != NULL)
		previous_hook(RS_RELATION_VALUES);
	if (is_partial_entry(table))
		check_reader(table->relid, rel->userid);
}

/*
 * Refuse a reader that needs no planner, because it uses COPY or a stored plan.
 *
 * Also refuse each writer.  PostgreSQL lets a statement write any materialized view while REFRESH
 * .. CONCURRENTLY writes another one, whose indexes can call a user's function.
 */
static bool
check_execution(RS_PERMISSION_PARAMETERS)
{
	ListCell *cell;

	foreach (cell, range_table)
	{
		RangeTblEntry *table = lfirst(cell);

		if (!is_partial_entry(table))
			continue;
		if (table->rellockmode == RowExclusiveLock)
			ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
					errmsg("cannot change materialized view \"%s\"", get_rel_name(table->relid)),
					errhint("Write the sources of ruststream.derive instead."));
		check_reader(table->relid, rs_permission_role(table));
	}
	return previous_check_hook == NULL || previous_check_hook(RS_PERMISSION_VALUES);
}

/* Return true if a command refreshes a partial aggregate, other than WITH NO DATA. */
static bool
refreshes_partial(const Node *command)
{
	const RefreshMatViewStmt *refresh = (const RefreshMatViewStmt *) command;
	const RangeVar *name;

	if (!IsA(command, RefreshMatViewStmt) || refresh->skipData || !rs_has_derive())
		return false;
	name = refresh->relation;
	/* The partial aggregate may be gone since it was listed. */
	if (name->schemaname != NULL)
		return strcmp(name->schemaname, RS_INTERNAL_SCHEMA) == 0;
	/* An application with only one schema may use matviewname alone. */
	return !OidIsValid(RelnameGetRelid(name->relname)) &&
		   get_rel_relkind(get_relname_relid(
			   name->relname, get_namespace_oid(RS_INTERNAL_SCHEMA, true))) == RELKIND_MATVIEW;
}

static void
skip_refresh(Node *command, ProcessUtilityContext context, RsUtilityCall *call)
{
	if (!refreshes_partial(command))
		rs_utility_continue(call);
}

void
rs_partial_init(void)
{
	rs_utility_wrap(skip_refresh);
	previous_hook = rs_relation_hook;
	rs_relation_hook = check_planning;
	rs_declare_harmless_hook(check_execution);
	previous_check_hook = ExecutorCheckPerms_hook;
	ExecutorCheckPerms_hook = check_execution;
}
