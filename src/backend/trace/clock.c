/*-------------------------------------------------------------------------
 *
 * clock.c
 *	  Find the expressions that read the clock.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "catalog/pg_type_d.h"
#include "nodes/nodeFuncs.h"
#include "parser/parse_coerce.h"
#include "utils/fmgroids.h"

#include "backend/trace/trace.h"

static bool
is_clock_function(Oid function, void *arg)
{
	switch (function)
	{
		case F_NOW:
		case F_TRANSACTION_TIMESTAMP:
		case F_STATEMENT_TIMESTAMP:
		case F_CLOCK_TIMESTAMP:
		case F_TIMEOFDAY:
		case F_AGE_TIMESTAMP:
		case F_AGE_TIMESTAMPTZ:
		case F_TIMETZ_TIME: /* a time without a date gets today's offset */
		case F_TIMEZONE_TEXT_TIMETZ:
			return true;
		default:
			return false;
	}
}

/* Return true if a node itself reads the clock.  Old dumps write that as 'now'::text::date. */
bool
rs_reads_clock(Node *node)
{
	if (IsA(node, SQLValueFunction) ||
		(IsA(node, CoerceViaIO) && IsA(((CoerceViaIO *) node)->arg, Const)))
		return TypeCategory(exprType(node)) == TYPCATEGORY_DATETIME;
	return check_functions_in_node(node, is_clock_function, NULL);
}

static bool
find_clock(Node *node, void *arg)
{
	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, find_clock, arg, 0);
	return rs_reads_clock(node) || expression_tree_walker(node, find_clock, arg);
}

/* Return true if an expression, or one of its subqueries, reads the clock. */
bool
rs_has_clock(Node *node)
{
	return find_clock(node, NULL);
}
