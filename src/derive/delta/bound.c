/*-------------------------------------------------------------------------
 *
 * bound.c
 *	  Keep the values of the clock for which the partial aggregates are right.
 *
 * A block with "at > now() - interval '7 days'" has the rows above one value of the right side.
 * progress.partial_bounds stores that value, in the same commit as the partial aggregate.  A run
 * applies its changes with the stored value.  Then it moves the bound to its own value, and adds or
 * subtracts the present rows between the two.  That works in both directions, so it does not matter
 * if the clock goes back.
 *
 * Statements read the values from an input with one row, so that they keep their plans.  It has two
 * columns for each bound of the block: the applied value, and then the wanted one.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/delta/delta.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/datum.h"
#include "utils/fmgroids.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/timestamp.h"

/* ------------------------------------------------------------------- values */

static void
compile_values(RsPartials *partials)
{
	MemoryContext save = MemoryContextSwitchTo(partials->context);
	RsSelect *select = rs_select_begin();
	List *values = NIL;
	List *positions = NIL;
	ListCell *cell;

	foreach (cell, partials->bounds)
	{
		values = lappend(values, ((RsBlockBound *) lfirst(cell))->value);
		positions = lappend_int(positions, list_length(values));
		rs_select_value(select, llast(values));
	}
	partials->bound_codec = rs_codec_create(rs_columns_like(values), positions);
	partials->bound_values = rs_statement_of_tree(rs_select_end(select), NULL, NULL);
	MemoryContextSwitchTo(save);
}

static NullableDatum
copy_of(const TupleTableSlot *row, int index)
{
	Form_pg_attribute column = TupleDescAttr(row->tts_tupleDescriptor, index);

	if (row->tts_isnull[index])
		return (NullableDatum){.isnull = true};
	return (NullableDatum){datumCopy(row->tts_values[index], column->attbyval, column->attlen)};
}

Datum
rs_bounds_begin(const RsScope *scope, RsPartials *partials, Datum stored)
{
	const TupleTableSlot *row;
	RsRows *rows;
	Datum texts;
	int nest_level;
	ListCell *cell;

	if (partials->bounds == NIL)
		return 0;
	if (partials->bound_values == NULL)
		compile_values(partials);
	rows = rs_rows_create(scope, partials->bound_codec->columns);
	rs_statement_read(scope, "read the clock", partials->bound_values, NULL, NULL, rs_rows_add,
					  rows);
	if (stored != 0)
		rs_decode(partials->bound_codec, stored, rows);

	row = rs_rows_first(rows);
	foreach (cell, partials->bounds)
		((RsBlockBound *) lfirst(cell))->wanted = copy_of(row, foreach_current_index(cell));
	nest_level = rs_use_portable_styles();
	texts = rs_encode_key(row, list_length(partials->bounds));
	AtEOXact_GUC(false, nest_level);

	if (stored != 0)
		row = rs_rows_next(rows);
	foreach (cell, partials->bounds)
		((RsBlockBound *) lfirst(cell))->applied = copy_of(row, foreach_current_index(cell));
	rs_rows_free(rows);
	return texts;
}

int
rs_bound_direction(const RsBlockBound *bound)
{
	int order = ApplySortComparator(bound->wanted.value, bound->wanted.isnull, bound->applied.value,
									bound->applied.isnull,
									rs_key_order(rs_columns_like(list_make1(bound->value)), 1));

	Assert(bound->wanted.isnull == bound->applied.isnull);
	if (order == 0)
		return 0;
	return (order < 0) == bound->is_lower ? 1 : -1;
}

/* ---------------------------------------------------------------- the input */

static TupleDesc
input_columns(const RsBlock *block)
{
	List *values = NIL;
	ListCell *cell;

	foreach (cell, block->bounds)
	{
		Node *value = ((RsBlockBound *) lfirst(cell))->value;

		values = lappend(lappend(values, value), value);
	}
	return rs_columns_like(values);
}

RsStatement *
rs_block_statement(const RsBlock *block, Query *query, const TupleDesc *changed)
{
	TupleDesc inputs[RS_INPUTS] = {NULL};

	if (changed != NULL)
		memcpy(inputs, changed, sizeof(inputs));
	if (block->bounds != NIL)
		inputs[RS_BOUNDS_INPUT] = input_columns(block);
	return rs_statement_of_inputs(query, inputs);
}

static RsRows *
input_row(const RsScope *scope, const RsBlock *block)
{
	RsRows *row = rs_rows_create(scope, input_columns(block));
	Datum *values = palloc(sizeof(Datum) * row->columns->natts);
	bool *nulls = palloc(sizeof(bool) * row->columns->natts);

	for (int i = 0; i < row->columns->natts; i++)
	{
		const RsBlockBound *bound = list_nth(block->bounds, i / 2);
		NullableDatum value = i % 2 == 0 ? bound->applied : bound->wanted;

		values[i] = value.value;
		nulls[i] = value.isnull;
	}
	rs_rows_add_values(row, values, nulls);
	return row;
}

void
rs_block_read(const RsScope *scope, const char *step, const RsBlock *block, RsStatement *statement,
			  RsRows *const *changes, RsSink sink, void *arg)
{
	RsRows *inputs[RS_INPUTS] = {NULL};

	if (changes != NULL)
		memcpy(inputs, changes, sizeof(inputs));
	if (block->bounds != NIL)
		inputs[RS_BOUNDS_INPUT] = input_row(scope, block);
	rs_statement_read_inputs(scope, step, statement, inputs, sink, arg);
	if (block->bounds != NIL)
		rs_rows_free(inputs[RS_BOUNDS_INPUT]);
}

/* --------------------------------------------------------------- conditions */

/* Return (SELECT value FROM input), which the planner turns into a parameter. */
static Node *
parameter(RsSelect *input, Node *value)
{
	SubLink *link = makeNode(SubLink);

	rs_select_value(input, value);
	link->subLinkType = EXPR_SUBLINK;
	link->subselect = (Node *) rs_select_end(input);
	link->location = -1;
	return (Node *) link;
}

static RsSelect *
select_input(const RsBlock *block)
{
	RsSelect *input = rs_select_begin();

	(void) rs_from_input(input, rs_input_names[RS_BOUNDS_INPUT], input_columns(block));
	return input;
}

/* Return the local time of a moment, by the offset that the time zone has some days later. */
static Node *
local_time(Node *moment, int days)
{
	Interval *distance = palloc0(sizeof(Interval));
	Node *shift = (Node *) makeConst(INTERVALOID, -1, InvalidOid, sizeof(Interval),
									 IntervalPGetDatum(distance), false, false);
	Node *later =
		rs_term_call(F_TIMESTAMPTZ_PL_INTERVAL, TIMESTAMPTZOID, list_make2(moment, shift));

	distance->time = days * USECS_PER_DAY;
	return rs_term_call(F_TIMESTAMP_MI_INTERVAL, TIMESTAMPOID,
						list_make2(rs_cast(later, TIMESTAMPOID), shift));
}

Node *
rs_local_time_limit(Node *moment, bool is_lower)
{
	MinMaxExpr *limit = makeNode(MinMaxExpr);

	limit->minmaxtype = TIMESTAMPOID;
	limit->op = is_lower ? IS_LEAST : IS_GREATEST;
	limit->args = list_make2(local_time(moment, -1), local_time(moment, 1));
	return (Node *) limit;
}

Node *
rs_local_time_test(Expr *test, Node *term, Node *limit, bool is_lower)
{
	StrategyNumber strategy = is_lower ? BTGreaterEqualStrategyNumber : BTLessEqualStrategyNumber;
	BooleanTest *hidden = makeNode(BooleanTest);

	hidden->arg = test;
	hidden->booltesttype = IS_TRUE;
	return (Node *) make_andclause(list_make2(rs_comparison(term, strategy, limit), hidden));
}

/*
 * Apply rs_local_time_test to a bound that is a column of the input.  Otherwise an index scan could
 * miss a row in the hour that summer time skips, and the sums would stay wrong.
 */
static Node *
for_local_time(const RsBlock *block, Expr *test, Node *term, AttrNumber column, bool is_lower)
{
	RsSelect *input = select_input(block);
	Node *limit = rs_local_time_limit(rs_column(input, 1, column), is_lower);

	return rs_local_time_test(test, term, parameter(input, limit), is_lower);
}

Node *
rs_bound_condition(const RsBlock *block, int index, bool is_wanted, bool is_negated)
{
	const RsBlockBound *bound = list_nth(block->bounds, index);
	AttrNumber column = 2 * index + (is_wanted ? 2 : 1);
	RsSelect *input = select_input(block);
	Node *value = parameter(input, rs_column(input, 1, column));
	Expr *test = make_opclause(is_negated ? get_negator(bound->test) : bound->test, BOOLOID, false,
							   (Expr *) bound->term, (Expr *) value, InvalidOid, InvalidOid);

	if (exprType(bound->term) == TIMESTAMPOID && exprType(value) == TIMESTAMPTZOID)
		return for_local_time(block, test, bound->term, column, bound->is_lower != is_negated);
	return (Node *) test;
}
