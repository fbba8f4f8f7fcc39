/*-------------------------------------------------------------------------
 *
 * trace.c
 *	  Return the mappings of all tables of a view.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/backend.h"
#include "backend/compat.h"
#include "derive/trace/trace.h"

#include "optimizer/optimizer.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

/* With more combinations of choices than this, an occurrence is traced without making any. */
#define MAX_COMBINATIONS 64

/* The same for a table, once all its occurrences together have tried this many alternatives. */
#define MAX_ALTERNATIVES 256

uint64 rs_trace_effort;

typedef struct Occurrence
{
	const RsTree *tree;
	const RsPart *part;
	Oid view;
	RsTracedKey key;
	MemoryContext results;
	int *alternatives; /* how many have been tried for its table */
} Occurrence;

/* Return a reason with the name of a column in place of its %s. */
static const char *
explain(const char *reason, const char *column)
{
	const char *gap = strstr(reason, "%s");

	return gap ? psprintf("%.*s\"%s\"%s", (int) (gap - reason), reason, column, gap + 2)
			   : pstrdup(reason);
}

static RsStep *
copy_step(const RsFacts *facts, const RsStep *original)
{
	const RangeTblEntry *table = rs_trace_table(facts->tree, original->relation);
	RsStep *step = palloc(sizeof(RsStep));

	*step = (RsStep){.relation = original->relation,
					 .table = table != NULL ? table->relid : InvalidOid,
					 .inherits = table != NULL && table->inh,
					 .call = rs_copy_node(rs_trace_call(facts, original->relation)),
					 .conditions = rs_copy_node(original->conditions)};
	return step;
}

static RsFacts *
find_facts(const Occurrence *occurrence, RsChoices *choices)
{
	rs_trace_effort += list_length(occurrence->tree->parts);
	return rs_trace_facts(occurrence->tree, occurrence->part, &occurrence->key, choices);
}

/* Return the mapping for some facts.  Only the result is in the caller's memory. */
static RsMapping *
map(const Occurrence *occurrence, const RsFacts *facts)
{
	MemoryContext scratch =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream route", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(scratch);
	const RsRoute *route = rs_trace_route(facts, occurrence->key.columns);
	RsMapping *mapping;
	ListCell *cell;

	MemoryContextSwitchTo(occurrence->results);
	mapping = palloc0(sizeof(RsMapping));
	mapping->source = rs_trace_table(occurrence->tree, occurrence->part->id)->relid;
	mapping->key = rs_copy_node(route->key);
	mapping->found = route->found;
	foreach (cell, route->steps)
		mapping->steps = lappend(mapping->steps, copy_step(facts, lfirst(cell)));
	foreach (cell, route->key)
	{
		const Var *column = list_nth(occurrence->key.columns, foreach_current_index(cell));

		if (lfirst(cell) == NULL && mapping->reason == NULL)
			mapping->reason = explain(list_nth(facts->reasons, foreach_current_index(cell)),
									  get_attname(occurrence->view, column->varattno, false));
	}
	MemoryContextSwitchTo(save);
	MemoryContextDelete(scratch);
	return mapping;
}

/*
 * Return the facts for each combination of choices, or NIL if there are too many.  Facts are much
 * cheaper than routes, so we know that before we look for any route.
 */
static List *
find_combinations(const Occurrence *occurrence)
{
	RsChoices choices = {NIL};
	List *combinations = list_make1(find_facts(occurrence, &choices));

	while (rs_next_choices(&choices))
	{
		if (list_length(combinations) == MAX_COMBINATIONS ||
			*occurrence->alternatives == MAX_ALTERNATIVES)
			return NIL;
		(*occurrence->alternatives)++;
		combinations = lappend(combinations, find_facts(occurrence, &choices));
	}
	return combinations;
}

/* Return the mappings of an occurrence: one if that finds the key, or else one per choice. */
static List *
map_occurrence(const Occurrence *occurrence)
{
	RsMapping *single = map(occurrence, find_facts(occurrence, NULL));
	List *combinations;
	List *mappings = NIL;
	ListCell *cell;

	if (single->reason == NULL)
		return list_make1(single);
	combinations = find_combinations(occurrence);
	if (combinations == NIL)
	{
		single->reason = "the view has too many combinations of UNION, COALESCE and NULL";
		return list_make1(single);
	}
	foreach (cell, combinations)
	{
		RsMapping *mapping = map(occurrence, lfirst(cell));

		if (mapping->found == 0)
			return list_make1(single->found == 0 ? mapping : single);
		mappings = lappend(mappings, mapping);
	}
	return mappings;
}

/*
 * The same for a key that can have NULL.  The case that a column is NULL gets its own mappings only
 * if a mapping can find the column's other values.  Otherwise the view has to be asked anyway.
 */
static List *
map_with_nulls(const Occurrence *occurrence, Bitmapset *nullable)
{
	List *without_nulls = map_occurrence(occurrence);
	Occurrence with_nulls = *occurrence;
	ListCell *cell;

	if (bms_is_empty(nullable) || RS_DEFECT("ignore_null_keys"))
		return without_nulls;
	with_nulls.key.nullable = nullable;
	foreach (cell, without_nulls)
		for (int i = -1; (i = bms_next_member(nullable, i)) >= 0;)
			if (list_nth(((RsMapping *) lfirst(cell))->key, i) != NULL)
				with_nulls.key.split = bms_add_member(with_nulls.key.split, i);
	return map_occurrence(&with_nulls);
}

/* Return the id of the first part that reads the same table as this one. */
static int
first_occurrence(const RsTree *tree, const RsPart *part)
{
	Oid table = rs_trace_table(tree, part->id)->relid;
	int id = 1;

	while (rs_trace_table(tree, id) == NULL || rs_trace_table(tree, id)->relid != table)
		id++;
	return id;
}

List *
rs_trace_view(Oid view, List *key, Bitmapset *nullable)
{
	return rs_trace_mappings(rs_trace_tree(view), view, key, nullable);
}

List *
rs_trace_mappings(const RsTree *tree, Oid view, List *key, Bitmapset *nullable)
{
	Occurrence occurrence = {tree, NULL, view, {key}, CurrentMemoryContext};
	MemoryContext scratch =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream trace", ALLOCSET_DEFAULT_SIZES);
	List *mappings = NIL;
	int *alternatives = palloc0(sizeof(int) * (list_length(tree->parts) + 1));
	const RsPart *top = linitial(tree->parts);
	ListCell *cell;

	rs_trace_effort += list_length(((Query *) top->node)->targetList);
	foreach (cell, occurrence.tree->parts)
	{
		List *found;

		occurrence.part = lfirst(cell);
		if (rs_trace_table(occurrence.tree, occurrence.part->id) == NULL)
			continue;
		occurrence.alternatives = &alternatives[first_occurrence(tree, occurrence.part)];
		MemoryContextSwitchTo(scratch);
		found = map_with_nulls(&occurrence, nullable);
		MemoryContextSwitchTo(occurrence.results);
		mappings = list_concat(mappings, found);
		MemoryContextReset(scratch);
	}
	MemoryContextDelete(scratch);
	return mappings;
}

List *
rs_mapping_columns(const RsMapping *mapping, int first_step)
{
	List *terms = list_make1(mapping->key);
	ListCell *cell;

	for_each_from(cell, mapping->steps, first_step) terms = lappend(
		lappend(terms, ((RsStep *) lfirst(cell))->conditions), ((RsStep *) lfirst(cell))->call);
	return list_concat_unique(NIL, pull_var_clause((Node *) terms, 0));
}
