/*-------------------------------------------------------------------------
 *
 * pull_up.c
 *	  Merge simple views and subqueries into the query that aggregates their rows.
 *
 * Their tables can then be a part of its block.  The planner does the same later, but it has
 * placeholders for values that an outer join or a ROLLUP replaces by NULL.  A query tree cannot
 * have those, so we skip such cases.
 *
 * All entries of the range tables remain, so the rewritten view checks the same privileges for the
 * same roles.  A partial aggregate reads its tables as the subscription's owner, who must be
 * allowed to read all rows of each source anyway.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/redirect.h"

#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "rewrite/rewriteManip.h"

#define MOST_ENTRIES 50

void
rs_flatten_level(Query *level)
{
	List **groups = rs_grouping_step(level);

	level->targetList = (List *) rs_flatten_joins(level, (Node *) level->targetList);
	level->havingQual = rs_flatten_joins(level, level->havingQual);
	level->jointree = (FromExpr *) rs_flatten_joins(level, (Node *) level->jointree);
	if (groups != NULL)
		*groups = (List *) rs_flatten_joins(level, (Node *) *groups);
	for (int index = 1; index <= list_length(level->rtable); index++)
	{
		RangeTblEntry *entry = rt_fetch(index, level->rtable);

		entry->functions = (List *) rs_flatten_joins(level, (Node *) entry->functions);
	}
}

/*
 * Return true for a subquery that only joins, filters and computes columns.  A security barrier
 * promises that no condition of the outer query sees the rows that it hides.
 */
static bool
is_simple(const RangeTblEntry *entry)
{
	const Query *query = entry->subquery;

	if (entry->rtekind != RTE_SUBQUERY || entry->lateral || entry->security_barrier)
		return false;
	return !query->hasAggs && !query->hasWindowFuncs && !query->hasTargetSRFs &&
		   !query->hasSubLinks && query->groupClause == NIL && query->groupingSets == NIL &&
		   query->havingQual == NULL && query->distinctClause == NIL && query->cteList == NIL &&
		   query->limitCount == NULL && query->limitOffset == NULL && query->rowMarks == NIL &&
		   query->setOperations == NULL && query->jointree->fromlist != NIL;
}

/* Return true if each output is a different column, which a ROLLUP can replace separately. */
static bool
has_plain_outputs(const Query *query)
{
	List *seen = NIL;
	ListCell *cell;

	foreach (cell, query->targetList)
	{
		Expr *value = lfirst_node(TargetEntry, cell)->expr;

		if (!IsA(value, Var) || ((Var *) value)->varlevelsup > 0 || list_member(seen, value))
			return false;
		seen = lappend(seen, value);
	}
	return true;
}

typedef struct Outputs
{
	List *entries;
	bool is_row_read; /* the query reads the subquery's whole row */
} Outputs;

static Node *
output_for(RsReplacedVar *var, replace_rte_variables_context *context)
{
	Outputs *outputs = context->callback_arg;
	Node *value;

	if (var->varattno == InvalidAttrNumber)
	{
		outputs->is_row_read = true;
		return (Node *) rs_copy_node(var);
	}
	value = (Node *) rs_copy_node(get_tle_by_resno(outputs->entries, var->varattno)->expr);
	IncrementVarSublevelsUp(value, var->varlevelsup, 0);
	return value;
}

/* Return a copy of a query into which one simple item of its FROM is merged, or NULL. */
static Query *
pull_up_item(const Query *original, const RsFromItems *from, RangeTblRef *item)
{
	Query *level = rs_copy_node(original);
	RangeTblEntry *entry = rt_fetch(item->rtindex, level->rtable);
	Query *inner = entry->subquery;
	List *items = list_delete_ptr(list_copy(from->items), item);
	List *conditions = from->conditions;
	Outputs outputs = {0};

	rs_flatten_level(inner);
	if (level->groupingSets != NIL && !has_plain_outputs(inner))
		return NULL;
	OffsetVarNodes((Node *) inner, list_length(level->rtable), 0);
	IncrementVarSublevelsUp((Node *) inner, -1, 1);
	rs_append_range_table(level, inner);
	level->hasRowSecurity |= inner->hasRowSecurity;
	/* From PostgreSQL 16 on, this entry checks the privileges on the view itself. */
	entry->subquery = rs_select_end(rs_select_begin());
	if (!RS_DEFECT("ignore_inner_where"))
		conditions = list_concat(rs_conjuncts(inner->jointree->quals), conditions);
	level->jointree = makeFromExpr(list_concat(items, inner->jointree->fromlist),
								   (Node *) make_ands_explicit(conditions));
	outputs.entries = inner->targetList;
	level = (Query *) replace_rte_variables((Node *) level, item->rtindex, 0, output_for, &outputs,
											NULL);
	return outputs.is_row_read ? NULL : level;
}

Query *
rs_pull_up(const Query *level, const RsFromItems *from)
{
	ListCell *cell;

	/* Nested views can be exponentially large, and each step copies the query. */
	if (from->has_outer_join || list_length(level->rtable) > MOST_ENTRIES)
		return NULL;
	foreach (cell, from->items)
	{
		RangeTblRef *item = lfirst(cell);
		Query *merged = NULL;

		if (is_simple(rt_fetch(item->rtindex, level->rtable)))
			merged = pull_up_item(level, from, item);
		if (merged != NULL)
			return merged;
	}
	return NULL;
}
