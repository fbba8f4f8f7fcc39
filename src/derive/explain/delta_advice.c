/*-------------------------------------------------------------------------
 *
 * delta_advice.c
 *	  Tell the user which aggregates have deltas.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/explain/explain.h"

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
