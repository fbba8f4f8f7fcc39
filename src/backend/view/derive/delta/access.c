/*-------------------------------------------------------------------------
 *
 * access.c
 *	  Keep readers, writers and REFRESH away from the hidden relation of a partial aggregate.
 *
 * A member of pg_read_all_data may read any relation, but a partial aggregate can contain values
 * that the policies of its tables hide.  So create_partial marks it for row-level security.
 * pg_stats and COPY respect that mark, but the rewriter ignores it on a materialized view.  We
 * enforce it while a query is planned, before the planner can pass the statistics to an operator of
 * the reader.
 *
 * Many applications refresh all of pg_matviews, and have never asked for a partial aggregate.  Its
 * REFRESH would fail, or for a superuser empty it.  So that command does nothing, for any role.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/view/derive/delta/delta.h"
#include "backend/utility.h"

#include "catalog/namespace.h"
#include "executor/executor.h"
#include "optimizer/pathnode.h"
#include "optimizer/plancat.h"
#include "utils/lsyscache.h"
#include "utils/rls.h"

static void (*previous_hook)(RS_RELATION_PARAMETERS);
static ExecutorStart_hook_type next_start_hook;

static void
check_reader(RS_RELATION_PARAMETERS)
{
	const RangeTblEntry *table = root->simple_rte_array[rel->relid];

	if (previous_hook != NULL)
		previous_hook(RS_RELATION_VALUES);
	if (table->rtekind != RTE_RELATION || table->relkind != RELKIND_MATVIEW)
		return;
	/*
	 * No command sets the mark on a materialized view.  Runs read a partial aggregate as a
	 * superuser.
	 */
	if (check_enable_rls(table->relid, rel->userid, true) == RLS_ENABLED)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied for materialized view %s", get_rel_name(table->relid)),
				errdetail("It can contain values that row-level security hides."),
				errhint("Read the target of ruststream.derive instead."));
}

/*
 * Refuse a statement that writes a partial aggregate.  PostgreSQL allows that for any materialized
 * view while REFRESH .. CONCURRENTLY writes another one, whose indexes can call a user's function.
 */
static void
check_writer(QueryDesc *query, int flags)
{
	ListCell *cell;

	foreach (cell, query->plannedstmt->rtable)
	{
		const RangeTblEntry *table = lfirst(cell);

		if (table->rellockmode == RowExclusiveLock && table->relkind == RELKIND_MATVIEW &&
			check_enable_rls(table->relid, InvalidOid, true) != RLS_NONE)
			ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
					errmsg("cannot change materialized view \"%s\"", get_rel_name(table->relid)),
					errhint("Write the sources of ruststream.derive instead."));
	}
	next_start_hook(query, flags);
}

/* Return true if a command refreshes a partial aggregate, other than WITH NO DATA. */
static bool
refreshes_partial(const Node *command)
{
	const RefreshMatViewStmt *refresh = (const RefreshMatViewStmt *) command;
	const RangeVar *name;

	if (!IsA(command, RefreshMatViewStmt) || refresh->skipData)
		return false;
	name = refresh->relation;
	/* Our schema has no other materialized views.  This one may be gone since it was listed. */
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
	rs_relation_hook = check_reader;
	next_start_hook = ExecutorStart_hook != NULL ? ExecutorStart_hook : standard_ExecutorStart;
	ExecutorStart_hook = check_writer;
}
