/*-------------------------------------------------------------------------
 *
 * clock_advice.c
 *	  Find what the passing of time costs.
 *
 * If the view compares a column with the clock, a periodic refresh reads only the rows that have
 * crossed that bound (apply/clock.c), for which it needs an index.  Any other use of the clock can
 * affect all keys whenever its value changes.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/lsyscache.h"
#include "utils/ruleutils.h"

/* Return the name of a column of the view that has only this value, or NULL. */
static const char *
stamp_column(const RsView *view, const Node *value)
{
	ListCell *cell;

	foreach (cell, linitial_node(Query, view->queries)->targetList)
	{
		if (equal(lfirst_node(TargetEntry, cell)->expr, value) &&
			!lfirst_node(TargetEntry, cell)->resjunk)
			return get_attname(view->oid, lfirst_node(TargetEntry, cell)->resno, false);
	}
	return NULL;
}

/* Add the cost of a use of the clock that is not a bound. */
static void
advise_value(const RsDerived *derived, RsCost *cost, Node *value)
{
	const char *text = deparse_expression(value, NIL, false, false);
	const char *stamp = stamp_column(derived->view, value);
	const char *remedy = NULL;

	if (stamp != NULL)
	{
		rs_cost_add(
			cost, RS_COST_EVERYTHING,
			psprintf("A periodic refresh rewrites each row if %s has changed, because column "
					 "\"%s\" has that value.",
					 text, stamp),
			psprintf("Remove column \"%s\" from the view. A derived table can have it as an extra "
					 "column, with a default and in reset.",
					 stamp));
		return;
	}
	/* A date already changes only once a day. */
	if (exprType(value) != DATEOID)
		remedy = "Where possible, write \"column > now() - interval '7 days'\", or use "
				 "current_date, which changes once a day. Otherwise raise refresh_interval.";
	rs_cost_add(cost, RS_COST_EVERYTHING,
				psprintf("A periodic refresh recomputes all keys if %s has changed, because the "
						 "view uses that value in another way than as a bound for a column.",
						 text),
				remedy);
}

/* Add the cost of finding the rows that have crossed a bound, and of treating them as changed. */
static void
advise_comparison(const RsDerived *derived, RsCost *cost, const RsClockUse *use)
{
	const RsCost *source = rs_cost_of(derived, use->table);
	const char *table = rs_relation_label(use->table);
	Param *bound = makeNode(Param);
	List *accesses;
	List *indexes;
	const char *remedy = NULL;

	/* rs_find_accesses ignores comparisons with constants, so a parameter stands for the bound. */
	bound->paramtype = exprType(use->value);
	accesses = rs_find_traced_accesses(
		use->table, 1,
		list_make1(make_opclause(use->at_least, BOOLOID, false, (Expr *) use->term, (Expr *) bound,
								 InvalidOid, exprCollation(use->value))));
	cost->has_deltas |= source->has_deltas;
	if (source->level != RS_COST_KEYS)
		rs_cost_add(cost, source->level,
					psprintf("A row of %s that crosses a bound costs as much as a change.", table),
					NULL);
	if (rs_has_index(accesses))
		return;
	if (accesses != NIL && rs_is_small_table(use->table))
	{
		rs_cost_add_small_table(cost, use->table);
		return;
	}
	cost->scanned = list_append_unique_oid(cost->scanned, use->table);
	indexes = rs_index_statements(use->table, accesses);
	cost->indexes = list_concat_unique(cost->indexes, indexes);
	if (indexes == NIL)
		remedy = "Compare the column itself with the clock, as in "
				 "\"column > now() - interval '7 days'\".";
	rs_cost_add(
		cost, RS_COST_TABLE,
		psprintf("A periodic refresh reads all of %s if %s has changed, because no index serves "
				 "that bound.",
				 table, deparse_expression(use->value, NIL, false, false)),
		remedy);
}

void
rs_advise_clock(RsDerived *derived)
{
	const RsObstacle *input = &derived->view->input;
	RsCost *cost = palloc0(sizeof(RsCost));
	ListCell *cell;

	if (!derived->definition.is_periodic)
		return;
	if (input->reason != NULL)
		rs_cost_add(cost, RS_COST_EVERYTHING,
					psprintf("Each periodic refresh recomputes all keys of the view, because %s.",
							 input->reason),
					input->remedy);
	else
	{
		foreach (cell, derived->clock)
		{
			const RsClockUse *use = lfirst(cell);

			if (OidIsValid(use->table))
				advise_comparison(derived, cost, use);
			else
				advise_value(derived, cost, use->value);
		}
	}
	derived->costs = lappend(derived->costs, cost);
}
