/*-------------------------------------------------------------------------
 *
 * fence.c
 *	  Keep the conditions of a statement out of its views.
 *
 * The planner can refuse a view with a FULL JOIN only because of our conditions.  From PostgreSQL
 * 16 on, "k = $1" on a merged column replaces the equality of the join by one on each side.  If the
 * join has a further condition, no method of joining remains.  Below OFFSET 0, the view is planned
 * as it is alone.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/query/query.h"

#include "access/relation.h"
#include "catalog/pg_class.h"
#include "nodes/nodeFuncs.h"
#include "rewrite/rewriteHandler.h"
#include "utils/rel.h"

static bool
is_view(const RangeTblEntry *entry)
{
	return entry->rtekind == RTE_RELATION && entry->relkind == RELKIND_VIEW;
}

static bool
find_full_join(Node *node, List **seen)
{
	const RangeTblEntry *entry = (RangeTblEntry *) node;
	Relation view;
	Query *query;

	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, find_full_join, seen, QTW_EXAMINE_RTES_BEFORE);
	if (!IsA(node, RangeTblEntry))
		return expression_tree_walker(node, find_full_join, seen);
	if (!is_view(entry) || list_member_oid(*seen, entry->relid))
		return entry->rtekind == RTE_JOIN && entry->jointype == JOIN_FULL;
	*seen = lappend_oid(*seen, entry->relid);
	view = relation_open(entry->relid, AccessShareLock);
	query = rs_copy_node(get_view_query(view));
	relation_close(view, NoLock);
	return find_full_join((Node *) query, seen);
}

bool
rs_has_full_join(Query *query)
{
	List *seen = NIL;

	return find_full_join((Node *) query, &seen);
}

/* Return the entry for (SELECT * FROM view). */
static RangeTblEntry *
as_subquery(const RangeTblEntry *view)
{
	RsSelect *outer = rs_select_begin();
	RsSelect *inner = rs_select_begin();
	int item = rs_from_relation(inner, view->relid, true);

	for (int i = 1; i <= list_length(view->eref->colnames); i++)
		rs_select_value(inner, rs_column(inner, item, i));
	(void) rs_from_subquery(outer, rs_select_end(inner), false);
	return linitial(outer->state->p_rtable);
}

void
rs_fence(Query *query)
{
	ListCell *cell;

	foreach (cell, query->rtable)
	{
		RangeTblEntry *entry = lfirst(cell);

		if (is_view(entry))
			*entry = *as_subquery(entry);
		if (entry->rtekind != RTE_SUBQUERY)
			continue;
		/* Such a subquery can be one of ours, which has our conditions. */
		if (entry->subquery->limitOffset != NULL)
			rs_fence(entry->subquery);
		else if (entry->subquery->limitCount == NULL)
			rs_select_limit(&(RsSelect){.query = entry->subquery}, 0, -1);
	}
}
