/*-------------------------------------------------------------------------
 *
 * access.c
 *	  Keep readers away from the hidden relation of a partial aggregate.
 *
 * A member of pg_read_all_data may read any relation, but a partial aggregate can contain values
 * that the policies of its tables hide.  So create_partial marks it for row-level security.
 * pg_stats and COPY respect that mark, but the rewriter ignores it on a materialized view.  We
 * enforce it while a query is planned, before the planner can pass the statistics to an operator of
 * the reader.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/derive/delta/delta.h"

#include "optimizer/pathnode.h"
#include "optimizer/plancat.h"
#include "utils/lsyscache.h"
#include "utils/rls.h"

static void (*previous_hook)(RS_RELATION_PARAMETERS);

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

void
rs_partial_init(void)
{
	previous_hook = rs_relation_hook;
	rs_relation_hook = check_reader;
}
