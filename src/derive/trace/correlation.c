/*-------------------------------------------------------------------------
 *
 * correlation.c
 *	  Find the values of a subquery that the query around it determines.
 *
 * In LATERAL (SELECT * FROM reading WHERE device_id = d.id ORDER BY at DESC LIMIT 1), all rows that
 * compete for the LIMIT agree in device_id.  So that column can be traced (facts.c), and it
 * identifies the outer row as well as d.id does (unique.c).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "catalog/pg_opfamily_d.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"

#include "backend/backend.h"
#include "backend/compat.h"
#include "derive/trace/trace.h"

static bool
has_column(Node *node, void *arg)
{
	return node != NULL && (IsA(node, Var) || expression_tree_walker(node, has_column, arg));
}

/* A constant does not count, because a key with only one value would save no work. */
static bool
is_outer_value(Node *value)
{
	return has_column(value, NULL) && !contain_vars_of_level(value, 0);
}

/*
 * Return true if the values of an argument that match one outer value are equal to each other.
 * That can fail across types: two timestamps match one timestamptz when the clocks go forward.
 */
static bool
matches_one_value(const OpExpr *test, Node *argument)
{
	Oid left;
	Oid right;

	op_input_types(test->opno, &left, &right);
	return rs_is_equality_of(test, argument) &&
		   (left == right || op_in_opfamily(test->opno, INTEGER_BTREE_FAM_OID));
}

static List *
add_condition(List *correlations, Node *condition)
{
	const OpExpr *test = (OpExpr *) condition;

	if (!IsA(condition, OpExpr) || list_length(test->args) != 2)
		return correlations;
	for (int i = 0; i < 2; i++)
	{
		Node *inner = rs_term_without_collate(list_nth(test->args, i));
		Node *outer = rs_term_without_collate(list_nth(test->args, 1 - i));
		RsCorrelation *correlation;

		if (!is_outer_value(outer) || checkExprHasSubLink(condition) ||
			contain_volatile_functions(condition) || rs_has_clock(condition))
			continue;
		if (!matches_one_value(test, inner) && !RS_DEFECT("any_correlation"))
			continue;
		correlation = palloc(sizeof(RsCorrelation));
		*correlation = (RsCorrelation){test, rs_term_bare(inner), outer};
		correlations = lappend(correlations, correlation);
	}
	return correlations;
}

/*
 * Return the RsCorrelations that hold for each row of a part of FROM.  The FROM of a ROLLUP is
 * optional, so no output can have NULL in place of a correlated value.
 */
List *
rs_find_correlations(const RsPart *part)
{
	List *correlations = NIL;
	ListCell *cell;

	if (part->optional || IsA(part->node, Query))
		return NIL;
	foreach (cell, part->children)
		correlations = list_concat(correlations, rs_find_correlations(lfirst(cell)));
	if (IsA(part->node, JoinExpr) && ((JoinExpr *) part->node)->jointype != JOIN_INNER)
		return correlations;
	foreach (cell, rs_conjuncts(rs_part_condition(part)))
		correlations = add_condition(correlations, lfirst(cell));
	return correlations;
}
