/*-------------------------------------------------------------------------
 *
 * aggregate.c
 *	  Build the queries that aggregate the rows of a block, or their changes.
 *
 * Each is SELECT groups, classes, sign, aggregates FROM (SELECT values FROM block OFFSET 0) GROUP
 * BY groups, classes, sign.  The subquery computes a value once for its class and its sum.
 *
 * Classes make it possible to subtract from a sum.  A numeric sum has the largest scale of its
 * values, and is NaN if one of them is.  Subtracting that value would undo neither.  So each class
 * of values has a row of its own, which disappears with the last of them.
 *
 * A change is also grouped by the argument of each minimum and maximum.  So the count of a result
 * says how many rows have come or gone with exactly that value, which merge.c needs.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/delta/delta.h"
#include "derive/trace/trace.h"

#include "catalog/pg_collation_d.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"

/* ------------------------------------------------------------- the subquery */

typedef struct Subquery
{
	RsSelect *select;
	const RsBlock *block;
	const TupleDesc *changed;
} Subquery;

/* Signed rows have each column under its number in the table. */
static Node *
bind_columns(Node *node, Subquery *subquery)
{
	if (node != NULL && IsA(node, Var))
		return rs_column(subquery->select, ((Var *) node)->varno, ((Var *) node)->varattno);
	return expression_tree_mutator(node, bind_columns, subquery);
}

/* Add the tables or their changes.  Return the sign of a joined row; delta/update.c explains it. */
static Node *
join_tables(Subquery *subquery)
{
	Node *sign = NULL;
	ListCell *cell;

	foreach (cell, subquery->block->tables)
	{
		TupleDesc changed = subquery->changed[foreach_current_index(cell)];
		Node *own;

		if (changed == NULL)
		{
			(void) rs_from_relation(subquery->select, lfirst_oid(cell), true);
			continue;
		}
		own = rs_column(
			subquery->select,
			rs_from_input(subquery->select, rs_input_names[foreach_current_index(cell)], changed),
			changed->natts);
		if (sign == NULL)
			sign = own;
		else
		{
			Node *product = rs_term_call(F_INT4MUL, INT4OID, list_make2(sign, own));

			/* Each changed table after the first negates the term. */
			sign = rs_term_call(F_INT4UM, INT4OID, list_make1(product));
		}
	}
	foreach (cell, subquery->block->calls)
		(void) rs_from_call(subquery->select, bind_columns(lfirst(cell), subquery));
	foreach (cell, subquery->block->conditions)
		rs_select_where(subquery->select, bind_columns(lfirst(cell), subquery));
	for (int i = 0; i < list_length(subquery->block->bounds); i++)
		rs_select_where(
			subquery->select,
			bind_columns(rs_bound_condition(subquery->block, i, false, false), subquery));
	return sign;
}

/*
 * Restrict the subquery to the group of a result.  It still returns all classes of that group, and
 * all values of a set-returning function, which WHERE cannot call.
 */
static void
select_group(Subquery *subquery, const TupleTableSlot *group)
{
	for (int i = 0; i < subquery->block->groups; i++)
	{
		Node *value = bind_columns(rs_partial_column(subquery->block, i)->value, subquery);
		Const *given = makeNullConst(getBaseType(exprType(value)), -1, exprCollation(value));

		if (expression_returns_set(value))
			continue;
		given->constisnull = false;
		given->constvalue = group->tts_values[i];
		if (group->tts_isnull[i])
			rs_select_where(subquery->select, rs_null_test(value));
		else
			rs_select_where(subquery->select,
							rs_comparison(value, BTEqualStrategyNumber, (Node *) given));
	}
}

/* ---------------------------------------------------------------- the query */

/* Return the column of the subquery that has one of these values. */
static Node *
column_for(const RsSelect *select, const List *values, const Node *value)
{
	int position = 0;

	while (!equal(list_nth(values, position), value))
		position++;
	return rs_column(select, 1, position + 1);
}

/*
 * Return the expression for a value's class.  A boolean class only tells NULL from other values.
 * Otherwise it is COALESCE(scale(value), value) as double precision: scale returns NULL for NaN and
 * the infinities, which then stand for themselves.
 */
static Node *
class_of(Node *value, Oid type)
{
	CoalesceExpr *class;

	if (RS_DEFECT("ignore_scale") && type == FLOAT8OID)
		return rs_cast(rs_cast(rs_null_test(value), INT4OID), FLOAT8OID);
	if (type == BOOLOID)
		return rs_null_test(value);
	value = rs_relabel(value, NUMERICOID, InvalidOid);
	class = makeNode(CoalesceExpr);
	class->coalescetype = FLOAT8OID;
	class->args = list_make2(rs_cast(rs_term_call(F_SCALE, INT4OID, list_make1(value)), FLOAT8OID),
							 rs_cast(value, FLOAT8OID));
	return (Node *) class;
}

static Node *
compute(const RsPartialColumn *column, Node *value)
{
	switch (column->kind)
	{
		case RS_PARTIAL_GROUP:
			return rs_relabel(value, column->type, column->collation);
		case RS_PARTIAL_CLASS:
			return class_of(value, column->type);
		case RS_PARTIAL_COUNT:
			return rs_aggregate(value == NULL ? F_COUNT_ : F_COUNT_ANY, INT8OID, value);
		case RS_PARTIAL_SUM:
			return rs_cast(
				rs_aggregate(column->function, get_func_rettype(column->function), value),
				NUMERICOID);
		default:
			Assert(rs_is_extreme_kind(column->kind));
			return rs_aggregate(column->function, column->type, value);
	}
}

/* Keep equal extremes such as 1.0 and 1.00 apart, by grouping a change by their hidden texts. */
static void
group_by_texts(RsSelect *select, const RsBlock *block, const List *values)
{
	for (int i = block->width; i < list_length(block->columns); i++)
	{
		const RsPartialColumn *column = rs_partial_column(block, i);
		CoerceViaIO *text;

		if (!rs_is_extreme_kind(column->kind) || rs_equal_is_identical(column->value))
			continue;
		text = makeNode(CoerceViaIO);
		text->arg = (Expr *) column_for(select, values, column->value);
		text->resulttype = TEXTOID;
		text->resultcollid = C_COLLATION_OID;
		text->location = -1;
		rs_select_grouped_value(select, (Node *) text);
		llast_node(TargetEntry, select->query->targetList)->resjunk = true;
	}
}

static Query *
build_query(const RsBlock *block, const TupleDesc *changed, const TupleTableSlot *group,
			bool is_crossing)
{
	Subquery subquery = {rs_select_begin(), block, changed};
	RsSelect *select = rs_select_begin();
	Node *sign = join_tables(&subquery);
	bool is_change = sign != NULL || is_crossing;
	List *values = NIL;
	ListCell *cell;

	foreach (cell, block->columns)
	{
		if (((RsPartialColumn *) lfirst(cell))->value != NULL)
			values = list_append_unique(values, ((RsPartialColumn *) lfirst(cell))->value);
	}
	foreach (cell, values)
		rs_select_value(subquery.select, bind_columns(lfirst(cell), &subquery));
	if (sign != NULL)
		rs_select_value(subquery.select, sign);
	if (group != NULL)
		select_group(&subquery, group);
	subquery.select->query->hasTargetSRFs = expression_returns_set((Node *) values);
	if (RS_DEFECT("merge_equal_elements") &&
		(subquery.select->query->hasTargetSRFs || block->calls != NIL))
		rs_select_distinct(subquery.select);
	rs_select_limit(subquery.select, 0, -1);
	(void) rs_from_subquery(select, rs_select_end(subquery.select), false);
	foreach (cell, block->columns)
	{
		const RsPartialColumn *column = lfirst(cell);
		Node *argument = NULL;

		/*
		 * The aggregates begin here, so group by all columns so far and the sign.  Without changed
		 * tables the sign is the constant 1, which needs no grouping.
		 */
		if (foreach_current_index(cell) == block->width)
		{
			if (sign != NULL)
				rs_select_value(select, rs_column(select, 1, list_length(values) + 1));
			rs_select_group(select);
			if (sign == NULL)
				rs_select_value(select, rs_cast(rs_bigint(1), INT4OID));
		}
		if (column->value != NULL)
			argument = column_for(select, values, column->value);
		if (is_change && rs_is_extreme_kind(column->kind))
			rs_select_grouped_value(select, rs_relabel(argument, column->type, column->collation));
		else
			rs_select_value(select, compute(column, argument));
	}
	if (is_change)
		group_by_texts(select, block, values);
	return rs_select_end(select);
}

Query *
rs_partial_query(const RsBlock *block, const TupleDesc *changed, const TupleTableSlot *group)
{
	return build_query(block, changed, group, false);
}

Query *
rs_crossing_query(const RsBlock *block, int index, int sign)
{
	RsBlock crossing = *block;
	Query *query;

	/* The rows fail the narrower value of this bound, but pass its wider one and all others. */
	crossing.bounds = NIL;
	crossing.conditions =
		lappend(list_copy(block->conditions), rs_bound_condition(block, index, sign < 0, true));
	for (int i = 0; i < list_length(block->bounds); i++)
		crossing.conditions = lappend(crossing.conditions,
									  rs_bound_condition(block, i, i == index && sign > 0, false));
	query = build_query(&crossing, (TupleDesc[RS_INPUTS]){NULL}, NULL, true);
	list_nth_node(TargetEntry, query->targetList, block->width)->expr =
		(Expr *) rs_cast(rs_bigint(sign), INT4OID);
	return query;
}

TupleDesc
rs_partial_result(const RsBlock *block)
{
	List *values = NIL;
	ListCell *cell;

	foreach (cell, block->columns)
	{
		const RsPartialColumn *column = lfirst(cell);

		values = lappend(values, makeNullConst(column->type, -1, column->collation));
	}
	return rs_columns_like(
		list_insert_nth(values, block->width, makeNullConst(INT4OID, -1, InvalidOid)));
}
