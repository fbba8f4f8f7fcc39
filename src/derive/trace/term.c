/*-------------------------------------------------------------------------
 *
 * term.c
 *	  Small functions on terms.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/nbtree.h"
#include "access/transam.h"
#include "catalog/pg_collation.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parse_coerce.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/typcache.h"

#include "backend/compat.h"
#include "derive/trace/trace.h"

/* Return the ids of the relations that a term reads. */
Bitmapset *
rs_term_relations(Node *term)
{
	Bitmapset *relations = NULL;
	ListCell *cell;

	foreach (cell, pull_var_clause(term, 0))
		relations = bms_add_member(relations, lfirst_node(Var, cell)->varno);
	return relations;
}

/* Return a term without the casts at its top that do not change the value. */
Node *
rs_term_bare(Node *term)
{
	if (IsA(term, RelabelType))
		return rs_term_bare((Node *) ((RelabelType *) term)->arg);
	if (IsA(term, CoerceToDomain))
		return rs_term_bare((Node *) ((CoerceToDomain *) term)->arg);
	return term;
}

/* Return true if two expressions are the same column of their level, apart from such casts. */
bool
rs_is_same_column(Node *left, Node *right)
{
	const Var *one = (Var *) rs_term_bare(left);
	const Var *other = (Var *) rs_term_bare(right);

	return IsA(one, Var) && IsA(other, Var) && one->varlevelsup == 0 && other->varlevelsup == 0 &&
		   one->varno == other->varno && one->varattno == other->varattno;
}

/* Return true if a call was written as a cast, or if the parser has added it as one. */
bool
rs_is_cast(const FuncExpr *call)
{
	return call->funcformat == COERCE_EXPLICIT_CAST || call->funcformat == COERCE_IMPLICIT_CAST;
}

/* Return a call of a function that needs no collation. */
Node *
rs_term_call(Oid function, Oid type, List *arguments)
{
	return (Node *) makeFuncExpr(function, type, arguments, InvalidOid, InvalidOid,
								 COERCE_EXPLICIT_CALL);
}

/* Return a term with a COLLATE clause, unless it already has that collation. */
Node *
rs_term_collate(Node *term, Oid collation)
{
	CollateExpr *clause;

	if (!OidIsValid(collation) || exprCollation(term) == collation)
		return term;
	clause = makeNode(CollateExpr);
	clause->arg = (Expr *) term;
	clause->collOid = collation;
	return (Node *) clause;
}

/* Return true if strings are equal in this collation only if their bytes are. */
bool
rs_collation_is_exact(Oid collation)
{
	return !OidIsValid(collation) || get_collation_isdeterministic(collation);
}

/* Return a term without a COLLATE at its top, unless that changes which values are equal. */
Node *
rs_term_without_collate(Node *term)
{
	const CollateExpr *clause = (CollateExpr *) term;

	if (IsA(term, CollateExpr) && rs_collation_is_exact(clause->collOid) &&
		rs_collation_is_exact(exprCollation((Node *) clause->arg)))
		return (Node *) clause->arg;
	return term;
}

/*
 * Return true if no expression can tell two equal values of a term apart.  That is false for 1.0
 * and 1.00, and for a type without equality.
 *
 * An operator class declares this for the deduplication of indexes.  The declaration is wrong for
 * character without a length, and in clusters from before November 2023 for interval.
 */
bool
rs_equal_is_identical(Node *term)
{
	int32 typmod = exprTypmod(term);
	Oid type = getBaseTypeAndTypmod(exprType(term), &typmod);
	TypeCacheEntry *cache = lookup_type_cache(type, TYPECACHE_BTREE_OPFAMILY);
	Oid declared = get_opfamily_proc(cache->btree_opf, cache->btree_opintype, cache->btree_opintype,
									 BTEQUALIMAGE_PROC);

	if (type == INTERVALOID || (type == BPCHAROID && typmod < 0))
		return false;
	return declared == F_BTEQUALIMAGE ||
		   (declared == F_BTVARSTREQUALIMAGE && rs_collation_is_exact(exprCollation(term)));
}

/*
 * Return true if an operator is the equality by which GROUP BY and indexes compare a value.  A
 * looser one, such as one that ignores case, can match several rows of a unique index.
 */
bool
rs_is_equality_of(const OpExpr *test, Node *value)
{
	Oid family =
		lookup_type_cache(exprType(rs_term_bare(value)), TYPECACHE_BTREE_OPFAMILY)->btree_opf;

	return get_op_opfamily_strategy(test->opno, family) == BTEqualStrategyNumber &&
		   rs_collation_is_exact(test->inputcollid);
}

/* Return the ON or WHERE of a part, or NULL. */
Node *
rs_part_condition(const RsPart *part)
{
	if (IsA(part->node, JoinExpr))
		return ((JoinExpr *) part->node)->quals;
	return IsA(part->node, FromExpr) ? ((FromExpr *) part->node)->quals : NULL;
}

/* Return the conditions that a condition combines with AND. */
List *
rs_conjuncts(Node *condition)
{
	List *result = NIL;
	ListCell *cell;

	check_stack_depth();
	if (!is_andclause(condition))
		return condition != NULL ? list_make1(condition) : NIL;
	foreach (cell, ((BoolExpr *) condition)->args)
		result = list_concat(result, rs_conjuncts(lfirst(cell)));
	return result;
}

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

/* Return true if the result of an aggregate, such as max, is its argument for one of the rows. */
bool
rs_is_extreme(const Aggref *aggregate)
{
	const char *name = get_func_name(aggregate->aggfnoid);

	return aggregate->aggfnoid < FirstNormalObjectId && aggregate->agglevelsup == 0 &&
		   (strcmp(name, "min") == 0 || strcmp(name, "max") == 0);
}
