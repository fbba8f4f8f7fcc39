/*-------------------------------------------------------------------------
 *
 * estimate.c
 *	  Estimate the work for one changed row, as a part of a REFRESH.
 *
 * A run joins the row to its keys, looks up each key in the view, and with deltas also joins the
 * row to the other tables of its blocks.  We plan each of these for an average row, and divide
 * their cost by that of the whole view.  Unlike the advice, the result depends on today's sizes.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"

typedef struct Lookup
{
	List *matched;
	List *nulls;
	Cost cost;
	double rows;
} Lookup;

typedef struct Estimator
{
	const RsDerived *derived;
	List *stand_ins;
	List *lookups; /* those planned so far, because many mappings share few lookups */
} Estimator;

/* ------------------------------------------------- from a changed row to keys */

/* A join of one changed row with other relations. */
typedef struct RowJoin
{
	RsSelect *select;
	List *relations; /* for each FROM item, the varno by which terms read it */
} RowJoin;

/* Translate a term for the join.  The columns of the changed row become parameters. */
static Node *
bind_columns(Node *node, RowJoin *join)
{
	const Var *var = (Var *) node;
	ListCell *cell;

	if (node == NULL || !IsA(node, Var))
		return expression_tree_mutator(node, bind_columns, join);
	foreach (cell, join->relations)
	{
		if (lfirst_int(cell) == var->varno)
			return rs_column(join->select, foreach_current_index(cell) + 1, var->varattno);
	}
	return rs_unknown_value(node, var->varattno);
}

static void
add_step(RowJoin *join, const RsStep *step)
{
	if (step->call != NULL)
		(void) rs_from_call(join->select, bind_columns(step->call, join));
	else
		(void) rs_from_relation(join->select, step->table, step->inherits);
	join->relations = lappend_int(join->relations, step->relation);
}

static void
add_conditions(RowJoin *join, const List *conditions)
{
	ListCell *cell;

	foreach (cell, conditions)
		rs_select_where(join->select, bind_columns(lfirst(cell), join));
}

/* Return a plan for the distinct keys to which a mapping leads from one row. */
static const Plan *
plan_mapping(const RsMapping *mapping)
{
	RowJoin join = {rs_select_begin()};
	ListCell *cell;

	for_each_from(cell, mapping->steps, 1)
	{
		add_step(&join, lfirst(cell));
		add_conditions(&join, ((RsStep *) lfirst(cell))->conditions);
	}
	foreach (cell, mapping->key)
	{
		if (lfirst(cell) != NULL)
			rs_select_value(join.select, bind_columns(lfirst(cell), &join));
	}
	rs_select_distinct(join.select);
	return rs_plan_with_stand_ins(join.select, NIL);
}

/* Plan the join of a block.  Table "changed", which counts from 1, is one row; 0 means none. */
static const Plan *
plan_block(const RsBlock *block, int changed, const List *conditions)
{
	RowJoin join = {rs_select_begin()};
	int id = 0;
	ListCell *cell;

	foreach (cell, block->tables)
	{
		if (++id != changed)
			add_step(&join, &(RsStep){.relation = id, .table = lfirst_oid(cell), .inherits = true});
	}
	foreach (cell, block->calls)
		add_step(&join, &(RsStep){.relation = ++id, .call = lfirst(cell)});
	add_conditions(&join, conditions);
	return rs_plan_with_stand_ins(join.select, NIL);
}

/* Return the cost of joining one row of a block's table with the rest, and of its rereads. */
static Cost
cost_of_delta(const RsBlock *block, int changed)
{
	const Plan *term = plan_block(block, changed, block->conditions);
	int extremes = rs_count_extremes(block);
	const Plan *group;

	if (extremes == 0)
		return term->total_cost;
	/* One row of each group holds an extreme. */
	group = plan_block(block, 0, rs_reread_conditions(block));
	return term->total_cost +
		   term->plan_rows * extremes / clamp_row_est(group->plan_rows) * group->total_cost;
}

/* ---------------------------------------------------- from a key to its rows */

static const Plan *
plan_on_side(const Estimator *estimator, RsSide side, List *matched, const List *nulls)
{
	RsSelect *select = rs_select_one_key(side, side.columns, matched, nulls);

	return rs_plan_with_stand_ins(select, estimator->stand_ins);
}

/* Estimate the lookup of the rows with one value in the "matched" columns, or of all for NIL. */
static const Lookup *
estimate_lookup(Estimator *estimator, List *matched, List *nulls)
{
	const RsDefinition *definition = &estimator->derived->definition;
	RsSide side = rs_real_side(definition);
	const Plan *plan;
	Lookup *lookup;
	ListCell *cell;

	foreach (cell, estimator->lookups)
	{
		lookup = lfirst(cell);
		if (equal(lookup->matched, matched) && equal(lookup->nulls, nulls))
			return lookup;
	}
	if (rs_blocks_of(estimator->derived) != NIL)
		side = rs_rewritten_side(definition->view, definition->columns, definition->partials);
	plan = plan_on_side(estimator, side, matched, nulls);
	lookup = palloc(sizeof(Lookup));
	*lookup = (Lookup){matched, nulls, plan->total_cost, clamp_row_est(plan->plan_rows)};
	/* A stand-in gets no filters, but its partial aggregate will get those of its tables. */
	if (estimator->stand_ins != NIL)
	{
		plan = plan_on_side(estimator, rs_real_side(definition), matched, nulls);
		lookup->cost = Min(lookup->cost, plan->total_cost);
	}
	estimator->lookups = lappend(estimator->lookups, lookup);
	return lookup;
}

/*
 * Return the cost of one result of a mapping.  If that is only a part of the run key, a run first
 * lists the keys with that part, and then looks up each of them.  Below the partition of a window,
 * each of these lookups computes the whole partition.
 */
static Cost
cost_of_result(Estimator *estimator, const RsMapping *mapping)
{
	const RsDefinition *definition = &estimator->derived->definition;
	List *nulls = rs_null_columns(definition, mapping);
	const Lookup *found = estimate_lookup(estimator, rs_found_columns(definition, mapping), nulls);
	const Lookup *key;

	if (equal(found->matched, definition->run_key))
		return found->cost;
	key = estimate_lookup(estimator, definition->run_key, nulls);
	return found->cost + clamp_row_est(found->rows / key->rows) * key->cost;
}

/* ---------------------------------------------------------------- one change */

/* The mappings of a source mostly find the same keys, so only the most expensive one counts. */
static Cost
cost_of_keys(Estimator *estimator, const RsTracedSource *source)
{
	Cost highest = 0;
	ListCell *cell;

	if (source->mappings == NIL)
		return estimate_lookup(estimator, NIL, NIL)->cost;
	foreach (cell, source->mappings)
	{
		const Plan *keys = plan_mapping(lfirst(cell));
		Cost lookup = cost_of_result(estimator, lfirst(cell));

		highest = Max(highest, keys->total_cost + keys->plan_rows * lookup);
	}
	return highest;
}

static Cost
cost_of_deltas(const RsDerived *derived, Oid source)
{
	Cost total = 0;
	ListCell *block;
	ListCell *table;

	foreach (block, rs_blocks_of(derived))
		foreach (table, ((RsBlock *) lfirst(block))->tables)
		{
			if (lfirst_oid(table) == source)
				total += cost_of_delta(lfirst(block), foreach_current_index(table) + 1);
		}
	return total;
}

/*
 * Set a relative cost.  "work" includes neither the search of the target nor that for the rows that
 * cross a bound of the clock, but the advice knows if these read whole tables.
 */
static void
set_relative(RsCost *cost, Cost work, Cost refresh)
{
	ListCell *cell;

	foreach (cell, cost->scanned)
	{
		double pages;
		double rows = rs_estimate_rows(lfirst_oid(cell), &pages);

		work = Max(work, pages * seq_page_cost + rows * cpu_tuple_cost);
	}
	/* A run computes the whole view if that is cheaper. */
	cost->relative = work < refresh ? work / refresh : 1;
}

/* A row that crosses a bound costs as much as a changed row. */
static Cost
cost_of_clock(Estimator *estimator, Cost refresh)
{
	const RsDerived *derived = estimator->derived;
	Cost highest = 0;
	ListCell *cell;

	if (derived->view->input.reason != NULL)
		return refresh;
	foreach (cell, derived->clock)
	{
		Oid table = ((RsClockUse *) lfirst(cell))->table;
		Cost own;

		if (OidIsValid(table))
			own = refresh * rs_cost_of(derived, table)->relative;
		else
			own = estimate_lookup(estimator, NIL, NIL)->cost;
		highest = Max(highest, own);
	}
	return highest;
}

/* For rs_succeeds. */
static void
estimate(void *arg)
{
	const RsDerived *derived = arg;
	Estimator estimator = {derived, rs_measure_stand_ins(derived)};
	Cost refresh =
		plan_on_side(&estimator, rs_real_side(&derived->definition), NIL, NIL)->total_cost;
	ListCell *cell;

	foreach (cell, derived->sources)
	{
		const RsTracedSource *source = lfirst(cell);
		Cost work = refresh;

		if (!rs_changes_by_refresh(source->relation))
			work = cost_of_keys(&estimator, source) + cost_of_deltas(derived, source->relation);
		set_relative(rs_cost_of(derived, source->relation), work, refresh);
	}
	if (derived->definition.is_periodic)
		set_relative(rs_cost_of(derived, InvalidOid), cost_of_clock(&estimator, refresh), refresh);
}

void
rs_estimate(RsDerived *derived)
{
	const RsDefinition *definition = &derived->definition;
	ListCell *cell;

	if (rs_succeeds(estimate, derived))
		return;
	/* If a statement for keys fails, a run computes the whole view.  Raise only an error of that.
	 */
	(void) plan_on_side(&(Estimator){derived}, rs_real_side(definition), NIL, NIL);
	foreach (cell, derived->costs)
		((RsCost *) lfirst(cell))->relative = 1;
}
