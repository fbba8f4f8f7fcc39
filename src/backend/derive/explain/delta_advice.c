/*-------------------------------------------------------------------------
 *
 * delta_advice.c
 *	  Tell the user which aggregates have deltas, and suggest deltas for large groups.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/derive/explain/explain.h"

#include "utils/syscache.h"

/* derive suggests deltas if a row of a partial aggregate would stand for this many rows. */
#define LARGE_GROUP 1000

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
	ereport(
		ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
		errmsg("view %s cannot use deltas", rs_relation_label(definition->view)),
		errdetail("%s", reasons != NIL ? rs_joined(reasons, "\n") : "It has no aggregate."),
		errhint("Leave out deltas, or move the other aggregates into a subquery of their own."));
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
			if (tables == NIL || list_member_oid(tables, ((RsCost *) lfirst(cost))->relation))
				rs_cost_add(lfirst(cost), RS_COST_KEYS, explain(lfirst(block)), NULL);
		}
}

/* Return the estimated rows of a block's largest table per row of its partial aggregate, or 0. */
static double
rows_per_group(const RsBlock *block)
{
	RsBlock groups = *block;
	Query *query;
	double rows = 0;
	double pages;
	ListCell *cell;

	foreach (cell, block->tables)
	{
		HeapTuple table = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(lfirst_oid(cell)));

		/* The table has never been analyzed or vacuumed, so an estimate would be a guess. */
		if (((Form_pg_class) GETSTRUCT(table))->reltuples < 0)
			return 0;
		rows = Max(rows, rs_estimate_rows(lfirst_oid(cell), &pages));
	}
	/*
	 * Plan only the groups and the count.  Without OFFSET, the planner sees the tables' statistics.
	 */
	groups.width = block->groups;
	groups.columns = lappend(list_truncate(list_copy(block->columns), block->groups),
							 rs_partial_column(block, block->width));
	query = rs_partial_query(&groups, (TupleDesc[RS_INPUTS]){NULL}, NULL);
	linitial_node(RangeTblEntry, query->rtable)->subquery->limitOffset = NULL;
	return rows /
		   Max(rs_statement_plan(rs_statement_of_tree(query, NULL, NULL), 0)->planTree->plan_rows,
			   1);
}

void
rs_suggest_deltas(void *arg)
{
	const RsDerived *derived = arg;
	ListCell *cell;

	if (derived->definition.has_deltas)
		return;
	foreach (cell, rs_find_partials(derived)->blocks)
	{
		double rows = rows_per_group(lfirst(cell));

		if (rows >= LARGE_GROUP)
			ereport(NOTICE,
					errmsg("a change of %s computes a large group again", label_of(lfirst(cell))),
					errdetail("The statistics show more than %d rows per group.", LARGE_GROUP),
					errhint("Add deltas => true, so that the cost does not grow with the group."));
	}
}
