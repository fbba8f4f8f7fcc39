/*-------------------------------------------------------------------------
 *
 * delta_choice.c
 *	  Estimate if deltas would pay, without making any write or run much more expensive.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/explain/explain.h"

/*
 * Deltas pay if the planner's cost of one key reaches this, which is a few milliseconds.  For
 * cheaper keys, they only add work to writers, runs and fills.  The rows per group would be a worse
 * measure, because expressions have no statistics, and a key may not reach its table at all.
 */
#define EXPENSIVE_LOOKUP 500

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
		if (rs_estimate_rows(lfirst_oid(cell), &pages) >= RS_LARGE_TABLE &&
			rs_has_statistics(lfirst_oid(cell)))
			return true;
	}
	return false;
}

/* Return true if writers would record a long column that they do not record without deltas. */
static bool
records_long_values(const RsDerived *derived, const RsPartials *partials)
{
	ListCell *cell;

	if (RS_DEFECT("deltas_despite_long_values"))
		return false;
	foreach (cell, derived->sources)
	{
		const RsTracedSource *source = lfirst(cell);
		const Bitmapset *columns = rs_aggregated_columns(partials, source->relation);

		for (int number = -1; (number = bms_next_member(columns, number)) >= 0;)
		{
			if (!list_member_int(source->recorded, number) &&
				rs_may_be_long(source->relation, number))
				return true;
		}
	}
	return false;
}

/* Return the largest table of a block.  One without statistics is new, and may grow to any size. */
static Oid
largest_table(const RsBlock *block)
{
	Oid largest = linitial_oid(block->tables);
	double pages;
	ListCell *cell;

	foreach (cell, block->tables)
	{
		if (!rs_has_statistics(lfirst_oid(cell)))
			return lfirst_oid(cell);
		if (rs_estimate_rows(lfirst_oid(cell), &pages) > rs_estimate_rows(largest, &pages))
			largest = lfirst_oid(cell);
	}
	return largest;
}

/*
 * Return true if a scan is no reason to do without deltas.  "without" is the cost that the same
 * change has without them.  As a rule, it is enough that the change then scans the table too.
 */
static bool
is_acceptable(const RsDeltaScan *scan, const RsCost *without)
{
	/* Each run would scan, whichever source has changed, so deltas would make no change cheap. */
	if (scan->cause == RS_SCAN_FOR_BOUND && scan->accesses != NIL)
		return false;
	if (without->level == RS_COST_EVERYTHING)
		return true;
	/*
	 * Deltas stay when the user adds the missing indexes, so an index must be able to end this scan
	 * too.  For example, lookups find an hour by an index on the time, but rereads cannot.
	 */
	if (scan->accesses != NIL && rs_index_statements(scan->table, scan->accesses) == NIL)
		return false;
	/* If several groups need such a reread, the run reads the whole block (delta/merge.c). */
	if (scan->cause == RS_SCAN_FOR_REREAD &&
		!list_member_oid(without->scanned, largest_table(scan->block)))
		return false;
	return list_member_oid(without->scanned, scan->table);
}

/* Return true if a change of some source would cause a scan that is not acceptable. */
static bool
adds_scans(const RsDerived *derived, const RsPartials *partials)
{
	RsDerived without = *derived;
	ListCell *source;
	ListCell *scan;

	if (RS_DEFECT("deltas_despite_scans"))
		return false;
	without.costs = NIL;
	foreach (source, derived->view->tables)
	{
		foreach (scan, rs_delta_scans(partials->blocks, lfirst_oid(source)))
		{
			/* The advice plans the view, and most views do not get here. */
			if (without.costs == NIL)
				rs_advise(&without);
			if (!is_acceptable(lfirst(scan), rs_cost_of(&without, lfirst_oid(source))))
				return true;
		}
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
	const RsDerived *derived = estimate->derived;
	const RsPartials *partials = rs_find_partials(derived);
	List *tables = NIL;
	ListCell *cell;

	foreach (cell, partials->blocks)
		tables = list_concat_unique_oid(tables, ((RsBlock *) lfirst(cell))->tables);
	estimate->prefers_deltas =
		has_large_table(tables) && rs_cost_of_lookup(derived) >= EXPENSIVE_LOOKUP &&
		!records_long_values(derived, partials) && !adds_scans(derived, partials);
}

bool
rs_prefers_deltas(const RsDerived *derived)
{
	Estimate estimate = {derived};

	Assert(!derived->definition.has_deltas);
	/* Only a preloaded library hides partial aggregates from all sessions (delta/access.c). */
	if (!rs_derive_preloaded() || !has_large_table(derived->view->tables))
		return false;
	/* An estimate must not refuse a view. */
	return rs_succeeds(estimate_deltas, &estimate) && estimate.prefers_deltas;
}
