/*-------------------------------------------------------------------------
 *
 * delta_advice.c
 *	  Tell the user which aggregates have deltas, and estimate if deltas would pay.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view/derive/explain/explain.h"

/*
 * Deltas pay if the planner's cost of one key reaches this, which is a few milliseconds.  For
 * cheaper keys, they only add work to writers, runs and fills.  The rows per group would be a worse
 * measure, because expressions have no statistics, and a key may not reach its table at all.
 */
#define EXPENSIVE_LOOKUP 500

/* If all tables of a block have fewer rows, the cost has another cause. */
#define LARGE_TABLE 1000

static char *
label_of(const RsBlock *block)
{
	List *names = NIL;
	ListCell *cell;

	foreach (cell, block->tables)
		names = lappend(names, makeString(rs_relation_label(lfirst_oid(cell))));
	if (names == NIL)
		return "a subquery";
	return rs_joined(names, " and ");
}

static char *
explain(const RsBlock *block)
{
	if (block->refusal == NULL)
		return psprintf("The aggregates over %s use deltas.", label_of(block));
	return psprintf("The aggregates over %s cannot use deltas, because %s.", label_of(block),
					block->refusal);
}

void
rs_require_partial(const RsDerived *derived)
{
	const RsDefinition *definition = &derived->definition;
	List *reasons = NIL;
	ListCell *cell;

	if (!definition->has_deltas || rs_blocks_of(derived) != NIL)
		return;
	foreach (cell, definition->partials->refused)
		reasons = list_append_unique(reasons, makeString(explain(lfirst(cell))));
	ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("view %s cannot use deltas", rs_relation_label(definition->view)),
			errdetail("%s", reasons != NIL ? rs_joined(reasons, "\n") : "It has no aggregate."),
			errhint("Leave out deltas, or move the other aggregates into a view of their own."));
}

void
rs_advise_partials(RsDerived *derived)
{
	const RsPartials *partials = derived->definition.partials;
	ListCell *block;
	ListCell *cost;

	if (partials == NULL)
		return;
	foreach (block, list_concat_copy(partials->blocks, partials->refused))
		foreach (cost, derived->costs)
		{
			const List *tables = ((RsBlock *) lfirst(block))->tables;

			/* The lowest level adds only the note.  A block without tables is noted everywhere. */
			if (tables != NIL && !list_member_oid(tables, ((RsCost *) lfirst(cost))->relation))
				continue;
			rs_cost_add(lfirst(cost), RS_COST_KEYS, explain(lfirst(block)), NULL);
			((RsCost *) lfirst(cost))->has_deltas |= ((RsBlock *) lfirst(block))->refusal == NULL;
		}
}

/*
 * Return true if one of these tables is large and has statistics.  Without them, the planner takes
 * each group for a 200th of its table, and the choice would outlast that guess.
 */
static bool
has_large_table(const List *tables)
{
	double pages;
	ListCell *cell;

	foreach (cell, tables)
	{
		if (rs_estimate_rows(lfirst_oid(cell), &pages) >= LARGE_TABLE &&
			rs_has_statistics(lfirst_oid(cell)))
			return true;
	}
	return false;
}

typedef struct Estimate
{
	const RsDerived *derived;
	bool prefers_deltas;
} Estimate;

static void
estimate_deltas(void *arg)
{
	Estimate *estimate = arg;
	List *tables = NIL;
	ListCell *cell;

	foreach (cell, rs_find_partials(estimate->derived)->blocks)
		tables = list_concat_unique_oid(tables, ((RsBlock *) lfirst(cell))->tables);
	estimate->prefers_deltas =
		has_large_table(tables) && rs_cost_of_lookup(estimate->derived) >= EXPENSIVE_LOOKUP;
}

bool
rs_prefers_deltas(const RsDerived *derived)
{
	Estimate estimate = {derived};

	/* Only a preloaded library hides partial aggregates from all sessions (delta/access.c). */
	if (!rs_preloaded() || !has_large_table(derived->view->tables))
		return false;
	/* An estimate must not refuse a view. */
	return rs_succeeds(estimate_deltas, &estimate) && estimate.prefers_deltas;
}
