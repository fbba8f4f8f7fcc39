/*-------------------------------------------------------------------------
 *
 * clock.c
 *	  Find the uses of the clock in a view, and the rows for which each one matters.
 *
 * Take "at > now() - interval '7 days'", and think of its result as a hidden column of the table
 * that has "at".  If the right side moves, that column changes only in the rows between the two
 * values.  So these count as changed rows, and the table's mappings find their keys.
 *
 * That needs a left side which is NULL, or else comes from a real row of one table (facts.c).  For
 * any other use, we can only tell if its value has changed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/stratnum.h"
#include "catalog/pg_type_d.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "rewrite/rewriteManip.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/typcache.h"

#include "backend/compat.h"
#include "derive/trace/trace.h"

typedef struct Search
{
	const RsTree *tree;
	const RsPart *part; /* the one whose expressions are searched */
	List *uses;
} Search;

/* ------------------------------------------------------- values of the clock */

static bool
depends_on_rows(Node *node, void *arg)
{
	if (node == NULL)
		return false;
	switch (nodeTag(node))
	{
		case T_Var:
		case T_Param:
		case T_CaseTestExpr:
		case T_Aggref:
		case T_WindowFunc:
		case T_GroupingFunc:
			return true;
		case T_Query:
			return ((Query *) node)->rtable != NIL ||
				   query_tree_walker((Query *) node, depends_on_rows, arg, 0);
		default:
			return expression_tree_walker(node, depends_on_rows, arg);
	}
}

/* Return true if a node can be selected alone, and has the same value during a whole run. */
bool
rs_is_clock_value(Node *node)
{
	return (IsA(node, FuncExpr) || IsA(node, OpExpr) || IsA(node, SQLValueFunction) ||
			IsA(node, CoerceViaIO) || IsA(node, RelabelType) || IsA(node, CaseExpr) ||
			IsA(node, CoalesceExpr) || IsA(node, MinMaxExpr) || IsA(node, NullIfExpr) ||
			IsA(node, SubLink)) &&
		   rs_has_clock(node) && !depends_on_rows(node, NULL) && !expression_returns_set(node) &&
		   !contain_volatile_functions(node);
}

/* Return a value that changes whenever the clock inside a function such as age() does. */
static Node *
hidden_value(const Node *node)
{
	Oid function = IsA(node, FuncExpr) ? ((const FuncExpr *) node)->funcid : InvalidOid;
	Node *now = rs_term_call(F_NOW, TIMESTAMPTZOID, NIL);

	if (function == F_AGE_TIMESTAMP || function == F_AGE_TIMESTAMPTZ)
		return rs_term_call(F_DATE_TIMESTAMPTZ, DATEOID, list_make1(now));
	return now;
}

/* --------------------------------------------------------------------- uses */

static void
add_use(Search *search, RsClockUse use)
{
	ListCell *cell;

	foreach (cell, search->uses)
	{
		const RsClockUse *old = lfirst(cell);

		if (equal(old->value, use.value) && old->table == use.table &&
			old->inherits == use.inherits && equal(old->term, use.term))
			return;
	}
	search->uses = lappend(search->uses, memcpy(palloc(sizeof(use)), &use, sizeof(use)));
}

/* Add the uses of a comparison of an expression with a value.  Return false if it has none. */
static bool
add_comparison(Search *search, const OpExpr *test, Node *expression, Node *value)
{
	Oid family = lookup_type_cache(exprType(value), TYPECACHE_BTREE_OPFAMILY)->btree_opf;
	Oid type = getBaseType(exprType(expression));
	RsClockUse use = {value};
	List *terms;
	ListCell *cell;

	if (!rs_is_clock_value(value) || exprCollation(value) != test->inputcollid ||
		!(op_in_opfamily(test->opno, family) || op_in_opfamily(get_negator(test->opno), family)))
		return false;
	/* A later local time can be an earlier moment, in the hour that summer time skips. */
	if (exprType(value) == TIMESTAMPOID && type == TIMESTAMPTZOID)
		use.value = rs_term_call(F_TIMESTAMPTZ_TIMESTAMP, TIMESTAMPTZOID, list_make1(value));
	use.at_least =
		get_opfamily_member(family, type, exprType(use.value), BTGreaterEqualStrategyNumber);
	use.at_most = get_opfamily_member(family, type, exprType(use.value), BTLessEqualStrategyNumber);
	terms = rs_trace_origins(search->tree, search->part, expression);
	if (terms == NIL || !OidIsValid(use.at_least) || !OidIsValid(use.at_most))
		return false;
	foreach (cell, terms)
	{
		int id = bms_singleton_member(rs_term_relations(lfirst(cell)));

		use.table = rs_trace_table(search->tree, id)->relid;
		use.inherits = rs_trace_table(search->tree, id)->inh;
		use.term = rs_copy_node(lfirst(cell));
		ChangeVarNodes(use.term, id, 1, 0);
		add_use(search, use);
	}
	return true;
}

static void search_part(Search *search, const RsPart *part);

static void
search_sublink(Search *search, const SubLink *sublink)
{
	ListCell *cell;

	foreach (cell, search->part->children)
	{
		if (((RsPart *) lfirst(cell))->sublink == sublink)
			search_part(search, lfirst(cell));
	}
}

static bool
search_expression(Node *node, Search *search)
{
	const OpExpr *test = (OpExpr *) node;

	if (node == NULL)
		return false;
	if (rs_is_clock_value(node))
	{
		add_use(search, (RsClockUse){node});
		return false;
	}
	for (int side = 0; side < 2 && IsA(node, OpExpr) && list_length(test->args) == 2; side++)
	{
		if (add_comparison(search, test, list_nth(test->args, side),
						   list_nth(test->args, 1 - side)))
			return search_expression(list_nth(test->args, side), search);
	}
	if (rs_reads_clock(node))
		add_use(search, (RsClockUse){hidden_value(node)});
	if (IsA(node, SubLink))
		search_sublink(search, (SubLink *) node);
	return expression_tree_walker(node, search_expression, search);
}

static void
search_part(Search *search, const RsPart *part)
{
	const RsPart *outer = search->part;
	const Query *query = (Query *) part->node;
	ListCell *cell;

	search->part = part;
	if (IsA(part->node, Query))
		(void) search_expression((Node *) list_make5(query->targetList, query->havingQual,
													 query->windowClause, query->limitOffset,
													 query->limitCount),
								 search);
	else if (IsA(part->node, RangeTblEntry))
		(void) range_table_entry_walker((RangeTblEntry *) part->node, search_expression, search, 0);
	else
		(void) search_expression(rs_part_condition(part), search);
	foreach (cell, part->children)
	{
		if (((RsPart *) lfirst(cell))->sublink == NULL)
			search_part(search, lfirst(cell));
	}
	search->part = outer;
}

List *
rs_trace_clock(const RsTree *tree)
{
	Search search = {tree};

	search_part(&search, linitial(search.tree->parts));
	return search.uses;
}
