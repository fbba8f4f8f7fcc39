/*-------------------------------------------------------------------------
 *
 * redirect.c
 *	  Rewrite expressions to read a partial aggregate, and collect the columns that it needs.
 *
 * Rows of a block that agree in all that the rest of their query reads from them are joined,
 * filtered and grouped alike.  So one row of the partial aggregate can stand for them, if each
 * aggregate takes its partial results: count(x) becomes sum(count), sum(x) becomes sum(sum), and
 * avg is their ratio.  An aggregate with DISTINCT ignores how many rows have a value, so it stays
 * as it is, and its arguments become groups.
 *
 * The sum of numeric values has their largest scale, and no subtraction removes a NaN.  So a
 * partial aggregate is also grouped by the class of each summed value.  The results then have
 * PostgreSQL's own digits.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/redirect.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/clauses.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/regproc.h"
#include "utils/typcache.h"

void
rs_cut_refuse(RsCut *cut, const char *reason)
{
	if (cut->block->refusal == NULL)
		cut->block->refusal = reason;
}

bool
rs_cut_contains(const RsCut *cut, int index)
{
	return bms_is_member(index, cut->tables) || bms_is_member(index, cut->from->calls);
}

/* -------------------------------------------------------------- expressions */

/* Return true if an expression needs more than a row of the block. */
static bool
is_foreign(Node *node, RsCut *cut)
{
	if (node == NULL)
		return false;
	if (IsA(node, Var))
		return ((Var *) node)->varlevelsup > 0 || !rs_cut_contains(cut, ((Var *) node)->varno);
	return IsA(node, SubLink) || IsA(node, Param) || expression_tree_walker(node, is_foreign, cut);
}

/* Return true if a part of an expression reads the value of a CASE around it. */
static bool
reads_case_value(Node *node, void *arg)
{
	return node != NULL && !IsA(node, CaseExpr) &&
		   (IsA(node, CaseTestExpr) || expression_tree_walker(node, reads_case_value, arg));
}

/*
 * Return true if a node is a value that a column can replace.  A mutator also visits clauses, such
 * as WHEN or the RETURNING of a JSON constructor.  To miss a kind of value is safe, because the
 * partial aggregate then stores its inputs.
 */
static bool
is_value(const Node *node)
{
	switch (nodeTag(node))
	{
		case T_ArrayCoerceExpr:
		case T_ArrayExpr:
		case T_BoolExpr:
		case T_BooleanTest:
		case T_CaseExpr:
		case T_CoalesceExpr:
		case T_CoerceToDomain:
		case T_CoerceViaIO:
		case T_CollateExpr:
		case T_DistinctExpr:
		case T_FieldSelect:
		case T_FuncExpr:
		case T_MinMaxExpr:
		case T_NullIfExpr:
		case T_NullTest:
		case T_OpExpr:
		case T_RelabelType:
		case T_RowCompareExpr:
		case T_ScalarArrayOpExpr:
		case T_SubscriptingRef:
		case T_Var:
		case T_XmlExpr:
#if PG_VERSION_NUM >= 160000
		case T_JsonIsPredicate:
#endif
#if PG_VERSION_NUM >= 170000
		case T_JsonExpr:
#endif
			return true;
		default:
			return false;
	}
}

bool
rs_cut_is_local(Node *node, RsCut *cut)
{
	return is_value(node) && contain_var_clause(node) && !is_foreign(node, cut) &&
		   !reads_case_value(node, NULL) && !rs_has_clock(node) &&
		   (cut->stores_sets || !expression_returns_set(node));
}

/*
 * Return true if the block can evaluate the set-returning functions of GROUP BY.  They advance
 * together, so it must take all or none.  Below an outer join, an empty set would turn a row into
 * NULLs, and not remove it.
 */
static bool
can_store_sets(RsCut cut)
{
	ListCell *cell;

	cut.stores_sets = true;
	foreach (cell, cut.groups)
	{
		Node *group = lfirst(cell);

		if (expression_returns_set(group) && !rs_cut_is_local(group, &cut))
			return false;
	}
	return cut.nulled_by == NULL;
}

static bool
is_user_defined(Oid function, void *arg)
{
	return function >= FirstNormalObjectId;
}

Node *
rs_cut_into_block(Node *node, RsCut *cut)
{
	const Var *var = (Var *) node;
	int position;

	if (node == NULL)
		return NULL;
	if (!IsA(node, CoerceViaIO) && check_functions_in_node(node, is_user_defined, NULL))
		rs_cut_refuse(cut, "they need a function that is not built in");
	if (IsA(node, FuncExpr) && ((FuncExpr *) node)->funcid == F_PG_COLUMN_SIZE)
		rs_cut_refuse(cut, "they depend on how a value is stored");
	if (rs_reads_clock(node))
		rs_cut_refuse(cut, "they depend on the clock");
	if (!IsA(node, Var))
		return expression_tree_mutator(node, rs_cut_into_block, cut);
	if (bms_is_member(var->varno, cut->from->calls))
		position = bms_num_members(cut->tables) + bms_member_index(cut->from->calls, var->varno);
	else
	{
		Oid table = rt_fetch(var->varno, cut->level->rtable)->relid;

		if (var->varattno <= 0 || get_attgenerated(table, var->varattno) == 'v')
			rs_cut_refuse(cut, "they read a whole row or a virtual column");
		position = bms_member_index(cut->tables, var->varno);
	}
	return (Node *) makeVar(position + 1, var->varattno, var->vartype, var->vartypmod,
							var->varcollid, 0);
}

/* Add the bound "term test value", or return false. */
static bool
add_bound(RsCut *cut, Node *term, Oid test, Node *value)
{
	Oid family = lookup_type_cache(exprType(value), TYPECACHE_BTREE_OPFAMILY)->btree_opf;
	int strategy = get_op_opfamily_strategy(test, family);
	RsBlockBound *bound;

	if (strategy == InvalidStrategy || strategy == BTEqualStrategyNumber ||
		test >= FirstNormalObjectId || exprType(value) >= FirstNormalObjectId ||
		!rs_is_clock_value(value) || !rs_cut_is_local(term, cut))
		return false;
	/* Values must sort as the test sees them, but a later local time can be an earlier moment. */
	if (exprType(term) == TIMESTAMPTZOID && exprType(value) == TIMESTAMPOID)
	{
		value = rs_cast(value, TIMESTAMPTZOID);
		test = get_opfamily_member(family, TIMESTAMPTZOID, TIMESTAMPTZOID, strategy);
	}
	bound = palloc(sizeof(RsBlockBound));
	*bound = (RsBlockBound){rs_cut_into_block(term, cut), test, value,
							.is_lower = strategy > BTEqualStrategyNumber};
	cut->block->bounds = lappend(cut->block->bounds, bound);
	return true;
}

bool
rs_cut_add_bound(RsCut *cut, Node *condition)
{
	const OpExpr *test = (OpExpr *) condition;

	if (!IsA(condition, OpExpr) || list_length(test->args) != 2 || OidIsValid(test->inputcollid) ||
		bms_num_members(cut->tables) > RS_BOUNDS_INPUT)
		return false;
	return add_bound(cut, linitial(test->args), test->opno, lsecond(test->args)) ||
		   add_bound(cut, lsecond(test->args), get_commutator(test->opno), linitial(test->args));
}

static Node *
null_like(Node *value)
{
	return (Node *) makeNullConst(exprType(value), exprTypmod(value), exprCollation(value));
}

/* Return a copy of an expression with NULL for each column, as an outer join supplies it. */
static Node *
for_nulls(Node *node, void *arg)
{
	if (node != NULL && IsA(node, Var))
		return null_like(node);
	return expression_tree_mutator(node, for_nulls, arg);
}

/* CASE WHEN condition THEN value ELSE otherwise END */
static Node *
choice(Node *condition, Node *value, Node *otherwise)
{
	CaseExpr *result = makeNode(CaseExpr);
	CaseWhen *when = makeNode(CaseWhen);

	when->expr = (Expr *) condition;
	when->result = (Expr *) value;
	result->casetype = exprType(value);
	result->casecollid = exprCollation(value);
	result->args = list_make1(when);
	result->defresult = (Expr *) otherwise;
	return (Node *) result;
}

/* ---------------------------------------- columns of the partial aggregate */

/*
 * Return the number of a column, which is added if it is new.  Columns are sorted by kind, so that
 * can invalidate numbers that were returned earlier.
 */
static AttrNumber
number_of(RsCut *cut, RsPartialColumn column)
{
	RsBlock *block = cut->block;
	int position = 0;

	for (; position < list_length(block->columns); position++)
	{
		const RsPartialColumn *old = rs_partial_column(block, position);

		if (old->kind == column.kind && equal(old->value, column.value))
			return position + 1;
		if (old->kind > column.kind)
			break;
	}
	block->columns = list_insert_nth(block->columns, position,
									 memcpy(palloc(sizeof(column)), &column, sizeof(column)));
	if (column.kind == RS_PARTIAL_GROUP)
		block->groups++;
	if (column.kind <= RS_PARTIAL_CLASS)
		block->width++;
	return position + 1;
}

static Node *
read_column(RsCut *cut, RsPartialColumn column, const Bitmapset *nulled_by)
{
	Var *var = makeVar(cut->partial, number_of(cut, column), column.type, -1, column.collation,
					   cut->depth);

	rs_set_nulling_joins(var, bms_copy(nulled_by));
	return (Node *) var;
}

/* Also group by the class of a value.  An integer has only two classes: NULL and not NULL. */
static void
add_class(RsCut *cut, Node *value)
{
	RsPartialColumn column = {RS_PARTIAL_CLASS, value, .type = BOOLOID};

	if (getBaseType(exprType(value)) == NUMERICOID)
		column.type = FLOAT8OID;
	(void) number_of(cut, column);
}

static const RsPartialColumn all_rows = {RS_PARTIAL_COUNT, .type = INT8OID};

/* contain_nonstrict_functions overlooks constructs in some releases, such as NULL <> ALL ('{}'). */
static bool
has_more_than_calls(Node *node, void *arg)
{
	if (node == NULL || IsA(node, Var) || IsA(node, Const))
		return false;
	if (IsA(node, FuncExpr) || IsA(node, OpExpr) || IsA(node, RelabelType) || IsA(node, List))
		return expression_tree_walker(node, has_more_than_calls, arg);
	return true;
}

/*
 * Correct a stored value for the case that an outer join finds no row of the partial aggregate.
 * The value is then NULL, but the view evaluates "original" for NULLs, and coalesce(x, 0) gives 0.
 * A real row always has a count, so a NULL count identifies that case.
 */
static Node *
or_unmatched(RsCut *cut, Node *stored, Node *original, const Bitmapset *nulled_by)
{
	if (cut->nulled_by == NULL)
		return stored;
	/* A strict expression of a column is NULL there anyway. */
	if (contain_var_clause(original) && !has_more_than_calls(original, NULL) &&
		!contain_nonstrict_functions(original))
		return stored;
	return choice(rs_null_test(read_column(cut, all_rows, nulled_by)),
				  rs_cast(for_nulls(original, NULL), exprType(stored)), stored);
}

/*
 * Make a local expression a group of the partial aggregate, and return the expression that reads
 * it.
 */
static Node *
read_group(RsCut *cut, Node *original)
{
	const Var *first =
		IsA(original, Var) ? (Var *) original : linitial(pull_var_clause(original, 0));
	Node *value = rs_cut_into_block(original, cut);
	Oid type = getBaseType(exprType(value));
	RsPartialColumn column = {RS_PARTIAL_GROUP, value, .type = type,
							  .collation = exprCollation(value)};

	/* The rewritten view can compare a group with the clock, but only dates repeat often enough. */
	if (cut->is_beside_clock && type != DATEOID && type != BOOLOID)
		rs_cut_refuse(cut, "they depend on the clock");

	/* Store the OID of a label, so as not to depend on the user's type. */
	if (type_is_enum(type))
		column.type = OIDOID;

	/*
	 * ROLLUP would set the relabeled value to NULL, but not the stored column.  A subquery reads
	 * that column, and so does a cast of a domain to its base type.
	 */
	if (cut->level->groupingSets != NIL && column.type != exprType(value) &&
		(cut->depth > 0 || (type != exprType(value) && list_member(cut->groups, original))))
		rs_cut_refuse(cut,
					  "they have grouping sets of a domain, or of an enum that a subquery reads");

	/*
	 * One stored value stands for all that are equal to it, so they must be indistinguishable.
	 * Equal numbers are so if they have the same scale.
	 */
	if (type == NUMERICOID)
		add_class(cut, value);
	else if (!rs_equal_is_identical(value) || column.type >= FirstNormalObjectId ||
			 column.collation >= FirstNormalObjectId ||
			 type_is_collatable(type) != OidIsValid(column.collation))
		rs_cut_refuse(
			cut,
			psprintf(
				"they group or join by a value of type %s, and a partial aggregate cannot store "
				"its type or collation exactly",
				format_type_be(type)));
	if (get_typlen(type) < 0 &&
		(type_is_array(type) || rs_hash_of(value, column.collation) == NULL))
		rs_cut_refuse(cut, psprintf("they group or join by a value of type %s, which can be too "
									"long for an index",
									format_type_be(type)));
	return or_unmatched(cut,
						rs_relabel(read_column(cut, column, rs_nulling_joins(first)),
								   exprType(value), column.collation),
						value, rs_nulling_joins(first));
}

/* --------------------------------------------------------------- aggregates */

/* Return count(value), or count(*) for NULL, as the sum of the stored counts. */
static Node *
count_of(RsCut *cut, Node *value)
{
	RsPartialColumn column = {RS_PARTIAL_COUNT, value, .type = INT8OID};
	Node *stored = read_column(cut, column, cut->nulled_by);
	Node *single = rs_bigint(1); /* what one row adds to the count */
	CoalesceExpr *count = makeNode(CoalesceExpr);
	Node *sum;

	if (value != NULL)
		single = choice(rs_null_test(value), rs_bigint(0), single);
	sum = rs_aggregate(F_SUM_INT8, NUMERICOID, or_unmatched(cut, stored, single, cut->nulled_by));
	/* The sum of no rows is NULL, but their count is 0. */
	count->coalescetype = INT8OID;
	count->args = list_make2(rs_cast(sum, INT8OID), rs_bigint(0));
	return (Node *) count;
}

/* Return the sum of the stored sums.  It is numeric, whatever the type of the value is. */
static Node *
sum_of(RsCut *cut, Node *value, Oid function)
{
	RsPartialColumn column = {RS_PARTIAL_SUM, value, function, NUMERICOID};

	add_class(cut, value);
	return rs_aggregate(
		F_SUM_NUMERIC, NUMERICOID,
		or_unmatched(cut, read_column(cut, column, cut->nulled_by), value, cut->nulled_by));
}

/* Return the min of the stored minima, or the max of the maxima. */
static Node *
extreme_of(RsCut *cut, Node *value, const Aggref *call)
{
	RsPartialColumn column = {RS_PARTIAL_MAX, value, call->aggfnoid, call->aggtype,
							  call->aggcollid};

	Assert(value != NULL);
	if (strcmp(get_func_name(call->aggfnoid), "min") == 0)
		column.kind = RS_PARTIAL_MIN;

	if (column.type >= FirstNormalObjectId || column.collation >= FirstNormalObjectId ||
		get_typtype(column.type) == TYPTYPE_PSEUDO ||
		!OidIsValid(lookup_type_cache(column.type, TYPECACHE_LT_OPR)->lt_opr))
		rs_cut_refuse(cut, "min or max has a type or a collation that is not built in");
	return rs_aggregate(
		column.function, column.type,
		or_unmatched(cut, read_column(cut, column, cut->nulled_by), value, cut->nulled_by));
}

/*
 * Return the sum that a sum or avg needs, or InvalidOid.  Floating-point sums are left out, because
 * their rounding errors would accumulate.
 */
static Oid
exact_sum(Oid aggregate)
{
	static const Oid pairs[][2] = {{F_SUM_INT2, F_AVG_INT2},
								   {F_SUM_INT4, F_AVG_INT4},
								   {F_SUM_INT8, F_AVG_INT8},
								   {F_SUM_NUMERIC, F_AVG_NUMERIC}};

	for (int i = 0; i < (int) lengthof(pairs); i++)
	{
		if (aggregate == pairs[i][0] || aggregate == pairs[i][1])
			return pairs[i][0];
	}
	return InvalidOid;
}

/* Return the expression that computes an aggregate from the partial aggregate. */
static Node *
split_aggregate(RsCut *cut, Aggref *call)
{
	Oid sum = exact_sum(call->aggfnoid);
	Node *value = NULL; /* remains so for count(*) */

	/* It does not matter to min and max how often a row of another table is joined. */
	if (rs_is_extreme(call) &&
		!bms_overlap(pull_varnos(NULL, (Node *) call), bms_union(cut->tables, cut->from->calls)))
		return (Node *) call;
	if (call->args != NIL)
		value = (Node *) linitial_node(TargetEntry, call->args)->expr;
	/* All aggregates that we accept ignore NULL, so FILTER can become a CASE in the argument. */
	if (call->aggfilter != NULL)
	{
		if (value == NULL)
			value = rs_bigint(1);
		value = choice((Node *) call->aggfilter, value, null_like(value));
	}
	if (call->aggfnoid != F_COUNT_ && call->aggfnoid != F_COUNT_ANY && !OidIsValid(sum) &&
		!rs_is_extreme(call))
		rs_cut_refuse(cut,
					  psprintf("%s is not count, min, max, or a sum or avg of integers or numeric",
							   format_procedure(call->aggfnoid)));
	else if (is_foreign(value, cut))
		rs_cut_refuse(cut, "an aggregate has a subquery, or reads another query");
	if (cut->block->refusal != NULL)
		return (Node *) call;
	value = rs_cut_into_block(value, cut);
	if (rs_is_extreme(call))
		return extreme_of(cut, value, call);
	if (!OidIsValid(sum))
		return count_of(cut, value);
	if (sum == call->aggfnoid)
		return rs_cast(sum_of(cut, value, sum), call->aggtype);
	/* This is avg.  If the count is 0, the sum is NULL, so nothing is divided by zero. */
	return rs_term_call(
		F_NUMERIC_DIV, NUMERICOID,
		list_make2(sum_of(cut, value, sum), rs_cast(count_of(cut, value), NUMERICOID)));
}

/* Return an expression that reads the partial aggregate in place of the block. */
static Node *
redirect(Node *node, RsCut *cut)
{
	RsCut inner = *cut;

	if (node == NULL)
		return NULL;
	if (IsA(node, Aggref) && (int) ((Aggref *) node)->agglevelsup == cut->depth)
	{
		if (cut->depth > 0)
			rs_cut_refuse(cut, "one of them is inside a subquery");
		if (((Aggref *) node)->aggdistinct == NIL || rs_is_extreme((Aggref *) node) ||
			RS_DEFECT("ignore_distinct"))
			return split_aggregate(cut, (Aggref *) node);
		inner.is_before_groups = true;
		return expression_tree_mutator(node, redirect, &inner);
	}
	if (IsA(node, Query))
	{
		inner.depth++;
		return (Node *) query_tree_mutator((Query *) node, redirect, &inner, 0);
	}
	inner.is_before_groups |= cut->depth == 0 && list_member(cut->groups, node);
	if (IsA(node, Var))
	{
		const Var *var = (Var *) node;

		if ((int) var->varlevelsup == cut->depth && rs_cut_contains(cut, var->varno))
			return read_group(cut, node);
	}
	else if (cut->depth == 0 && inner.is_before_groups && rs_cut_is_local(node, cut))
	{
		/* Store the largest expression: date(at) makes far fewer groups than "at" does. */
		return read_group(cut, node);
	}
	if (inner.is_before_groups && is_value(node) && !IsA(node, BoolExpr) && rs_has_clock(node))
		inner.is_beside_clock = true;
	return expression_tree_mutator(node, redirect, &inner);
}

RsClauses
rs_cut_redirect(RsCut *cut, RsClauses original)
{
	RsClauses result = {0};

	cut->stores_sets = can_store_sets(*cut);
	(void) number_of(cut, all_rows);
	/* A new column changes the numbers of others, so only the second pass gets them right. */
	for (int pass = 0; pass < 2; pass++)
	{
		cut->is_before_groups = true;
		result.from = (FromExpr *) redirect((Node *) original.from, cut);
		result.groups = (List *) redirect((Node *) original.groups, cut);
		cut->is_before_groups = false;
		result.outputs = (List *) redirect((Node *) original.outputs, cut);
		result.having = redirect(original.having, cut);
		/* The index on the groups needs a column, so group by a constant if there is none. */
		if (cut->block->groups == 0)
			(void) number_of(cut, (RsPartialColumn){RS_PARTIAL_GROUP, makeBoolConst(true, false),
													.type = BOOLOID});
	}
	return result;
}
