/*-------------------------------------------------------------------------
 *
 * sources.c
 *	  Find the sources of a derived table: their mappings, and the columns to watch and to record.
 *
 * An UPDATE matters only if it changes a "watched" column, which is one that the view reads.  The
 * log needs only the "recorded" columns, from which mappings find keys and deltas are computed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/relation.h"
#include "nodes/makefuncs.h"
#include "optimizer/optimizer.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"

List *
rs_found_columns(const RsDefinition *definition, const RsMapping *mapping)
{
	List *names = NIL;
	ListCell *name;
	ListCell *term;

	forboth(name, definition->key, term, mapping->key)
	{
		if (lfirst(term) != NULL)
			names = lappend(names, lfirst(name));
	}
	return names;
}

static List *
sorted_numbers(const Bitmapset *set, int offset)
{
	List *numbers = NIL;

	for (int member = -1; (member = bms_next_member(set, member)) >= 0;)
		numbers = lappend_int(numbers, member + offset);
	return numbers;
}

/* A trigger sees only the inputs of a virtual generated column. */
static List *
find_watched(const RsView *view, Oid relid)
{
	Relation table = relation_open(relid, AccessShareLock);
	Bitmapset *columns = NULL;
	ListCell *cell;

	foreach (cell, rs_attributes_of(relid))
	{
		AttrNumber number = ((Form_pg_attribute) lfirst(cell))->attnum;

		if (!rs_view_reads_column(view, relid, number))
			continue;
		columns = bms_add_member(columns, number - FirstLowInvalidHeapAttributeNumber);
		pull_varattnos(rs_virtual_column(table, number), 1, &columns);
	}
	relation_close(table, NoLock);
	return sorted_numbers(columns, FirstLowInvalidHeapAttributeNumber);
}

/*
 * Return the columns of a table that its partial aggregates and the mappings of all sources read.
 */
static List *
find_recorded(const RsDerived *derived, Oid table)
{
	const RsPartials *partials = derived->definition.partials;
	Bitmapset *columns = NULL;
	ListCell *source;
	ListCell *mapping;
	ListCell *step;
	ListCell *column;

	if (partials != NULL)
		columns = rs_aggregated_columns(partials, table);
	/* The mapping of another source can join this table, and then needs its old rows too. */
	foreach (source, derived->sources)
		foreach (mapping, ((RsTracedSource *) lfirst(source))->mappings)
			foreach (step, ((RsMapping *) lfirst(mapping))->steps)
				foreach (column, rs_mapping_columns(lfirst(mapping), 0))
				{
					const RsStep *own = lfirst(step);

					if (own->table == table && lfirst_node(Var, column)->varno == own->relation)
						columns = bms_add_member(columns, lfirst_node(Var, column)->varattno);
				}
	return sorted_numbers(columns, 0);
}

/*
 * Return true if "wide" finds all keys that "narrow" finds for the same row, and more.  That is
 * certain if it has no join and no condition, and its terms are only some of those of "narrow".
 */
static bool
covers(const RsMapping *wide, const RsMapping *narrow)
{
	const RsStep *step = linitial(wide->steps);
	List *terms;
	ListCell *own;
	ListCell *other;

	if (wide->source != narrow->source || wide->found >= narrow->found ||
		list_length(wide->steps) > 1 || step->conditions != NIL)
		return false;
	/* Each occurrence of a table in the view has its own number. */
	terms = rs_copy_node(wide->key);
	ChangeVarNodes((Node *) terms, step->relation, ((RsStep *) linitial(narrow->steps))->relation,
				   0);
	forboth(own, terms, other, narrow->key)
	{
		if (lfirst(own) != NULL && !equal(lfirst(own), lfirst(other)))
			return false;
	}
	return true;
}

/*
 * Return true if another mapping makes this one needless.  If a row affects a whole partition of a
 * window, a second mapping to single rows of that partition would only lengthen the run key.  Runs
 * would then compute the partition again for each of these rows.
 */
static bool
is_covered(const RsMapping *mapping, const List *mappings)
{
	ListCell *cell;

	foreach (cell, mappings)
	{
		if (covers(lfirst(cell), mapping))
			return true;
	}
	return false;
}

static RsTracedSource *
create_source(const RsDerived *derived, Oid table, List *mappings)
{
	RsTracedSource *source = palloc0(sizeof(RsTracedSource));
	ListCell *cell;

	source->relation = table;
	source->watches_all = rs_view_reads_column(derived->view, table, 0);
	if (!source->watches_all)
		source->watched = find_watched(derived->view, table);
	foreach (cell, mappings)
	{
		RsMapping *mapping = lfirst(cell);

		if (mapping->source != table || is_covered(mapping, mappings))
			continue;
		source->mappings = lappend(source->mappings, mapping);
		/* If one mapping finds nothing, a change affects all keys, and the others are useless. */
		if (mapping->found == 0)
		{
			source->mappings = NIL;
			source->reason = mapping->reason;
			break;
		}
	}
	return source;
}

/* Return the columns of the key that any mapping finds, or else all. */
static List *
find_run_key(const RsDerived *derived)
{
	const RsDefinition *definition = &derived->definition;
	List *missing = definition->key;
	ListCell *source;
	ListCell *mapping;

	foreach (source, derived->sources)
		foreach (mapping, ((RsTracedSource *) lfirst(source))->mappings)
			missing = list_difference(missing, rs_found_columns(definition, lfirst(mapping)));
	if (equal(missing, definition->key))
		return definition->key;
	return list_difference(definition->key, missing);
}

List *
rs_mappings_to(const RsView *view, List *names)
{
	TupleDesc columns = rs_key_columns(view->oid, names);
	List *key = NIL;
	ListCell *cell;

	rs_require_entrance();
	foreach (cell, names)
	{
		Form_pg_attribute column = TupleDescAttr(columns, foreach_current_index(cell));

		key = lappend(key, makeVar(0, get_attnum(view->oid, strVal(lfirst(cell))), column->atttypid,
								   -1, column->attcollation, 0));
	}
	return rs_trace_view(view->oid, key, rs_nullable_columns(view, names));
}

/* Set the stamps, and the other uses of the clock. */
static void
find_clock(RsDerived *derived)
{
	RsDefinition *definition = &derived->definition;
	/* Without a table, only the clock can cause a run. */
	bool allows_stamps = definition->refresh_interval == NULL && derived->view->tables != NIL;
	const RsTree *tree;
	ListCell *cell;

	definition->stamps = NIL;
	derived->clock = NIL;
	if (!derived->view->has_clock)
		return;
	tree = rs_trace_tree(definition->view);
	foreach (cell, definition->columns)
	{
		if (allows_stamps && !list_member(definition->key, lfirst(cell)) &&
			rs_remove_stamp(tree, foreach_current_index(cell) + 1))
			definition->stamps = lappend(definition->stamps, lfirst(cell));
	}
	derived->clock = rs_trace_clock(tree);
}

void
rs_find_sources(RsDerived *derived)
{
	RsDefinition *definition = &derived->definition;
	List *mappings = rs_mappings_to(derived->view, definition->key);
	ListCell *cell;
	ListCell *mapping;

	find_clock(derived);
	definition->is_periodic = derived->clock != NIL || derived->view->input.reason != NULL;
	definition->partials = NULL;
	if (definition->has_deltas)
		definition->partials = rs_find_partials(derived);
	derived->sources = NIL;
	foreach (cell, derived->view->tables)
		derived->sources =
			lappend(derived->sources, create_source(derived, lfirst_oid(cell), mappings));
	/* The rest depends on the mappings of all sources, so it needs a second pass. */
	definition->run_key = find_run_key(derived);
	foreach (cell, derived->sources)
	{
		RsTracedSource *source = lfirst(cell);

		source->recorded = find_recorded(derived, source->relation);
		foreach (mapping, source->mappings)
		{
			if (source->reason == NULL &&
				!equal(rs_found_columns(definition, lfirst(mapping)), definition->run_key))
				source->reason = ((RsMapping *) lfirst(mapping))->reason;
		}
	}
}
