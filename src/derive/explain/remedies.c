/*-------------------------------------------------------------------------
 *
 * remedies.c
 *	  Say how another form of the view, or another key, would make a change cheaper.
 *
 * A remedy must be possible to follow, so there is none by default.  derive_remedies.sql
 * follows each kind.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "catalog/pg_proc.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

/* ------------------------------------------------------- the form of the view */

static bool
has_parameter(Node *node, void *unused)
{
	return node != NULL &&
		   (IsA(node, Param) || expression_tree_walker(node, has_parameter, unused));
}

/* Return the remedy for a FULL JOIN of a level that has one of these relations, or else NULL. */
static const char *
remedy_for_full_join(const PlannerInfo *level, Relids relations)
{
	ListCell *cell;

	foreach (cell, level->join_info_list)
	{
		const SpecialJoinInfo *join = lfirst(cell);

		if (join->jointype == JOIN_FULL &&
			bms_overlap(relations, bms_union(join->syn_lefthand, join->syn_righthand)))
			return "Replace the FULL JOIN by a UNION ALL whose branches each take the key from one "
				   "table.";
	}
	return NULL;
}

/* Name the outermost obstacle between the relation and the nearest level that has the key. */
const char *
rs_remedy_for_scan(const PlannerInfo *level, const RelOptInfo *relation)
{
	const char *remedy = remedy_for_full_join(level, relation->relids);

	for (const PlannerInfo *outer; (outer = level->parent_root) != NULL; level = outer)
	{
		const Query *query = level->parse;
		/* The planner begins a query with its CTEs, and counts those that it has finished. */
		int finished = list_length(outer->cte_plan_ids);
		const CommonTableExpr *cte = NULL;

		/* So if one is unfinished, this level is that CTE. */
		if (finished < list_length(outer->parse->cteList))
			cte = list_nth(outer->parse->cteList, finished);
		/* A parameter is the key or a value of an outer row, so this level is restricted. */
		if (has_parameter((Node *) list_make2(query->jointree, query->havingQual), NULL))
			break;
		if (cte != NULL && !cte->cterecursive)
			remedy = psprintf("Write WITH %s AS NOT MATERIALIZED.", quote_identifier(cte->ctename));
		/* A side of a FULL JOIN cannot be LATERAL. */
		else if (remedy_for_full_join(outer, outer->all_baserels) != NULL)
			remedy = remedy_for_full_join(outer, outer->all_baserels);
		else if (bms_num_members(outer->all_baserels) > 1 &&
				 (query->groupClause != NIL || query->distinctClause != NIL ||
				  query->hasWindowFuncs))
			remedy = "Write the subquery that reads the whole table as LATERAL, with its join "
					 "condition inside.";
	}
	return remedy;
}

/* ---------------------------------------------------- terms without an index */

/* For check_functions_in_node, which goes on to the next function if this returns false. */
static bool
add_mutable(Oid function, void *functions)
{
	if (func_volatile(function) != PROVOLATILE_IMMUTABLE)
		*(List **) functions = lappend_oid(*(List **) functions, function);
	return false;
}

static bool
find_mutable(Node *node, List **functions)
{
	return node != NULL && (check_functions_in_node(node, add_mutable, functions) ||
							expression_tree_walker(node, find_mutable, functions));
}

const char *
rs_remedy_for_term(Node *term)
{
	const char *remedy = NULL;
	List *functions = NIL;
	ListCell *cell;

	(void) find_mutable(term, &functions);
	foreach (cell, functions)
	{
		switch (lfirst_oid(cell))
		{
			/* These depend on the language, so not even a fixed zone makes them immutable. */
			case F_TO_CHAR_TIMESTAMP_TEXT:
			case F_TO_CHAR_TIMESTAMPTZ_TEXT:
				return "Use date_trunc or extract in the key, and call to_char in another column.";
			case F_DATE_PART_TEXT_TIMESTAMPTZ:
			case F_DATE_TIMESTAMPTZ:
			case F_DATE_TRUNC_TEXT_TIMESTAMPTZ:
			case F_EXTRACT_TEXT_TIMESTAMPTZ:
			case F_TIMESTAMPTZ_PL_INTERVAL:
			case F_TIMESTAMPTZ_MI_INTERVAL:
				remedy =
					"Convert the time with AT TIME ZONE and the name of a zone, before the view "
					"computes with it.";
				break;
			case F_TIMESTAMPTZ_DATE:
				remedy = "Cast the date to timestamp, before the view computes with it.";
				break;
			/* This function would still prevent an index after the others were replaced. */
			default:
				return NULL;
		}
	}
	return remedy;
}

/* ------------------------------------------------------------------ the key */

/* The result of tracing the view with one column as its whole key. */
typedef struct Trial
{
	String *column;
	List *traced; /* the OIDs of the sources that find the column */
	int steps;    /* the total of their mappings */
} Trial;

static void
find_sources(void *derived)
{
	rs_find_sources(derived);
}

/* Return NULL if the column cannot be a key, or if a source that is traced now does not find it. */
static Trial *
try_column(const RsDerived *derived, String *name, MemoryContext scratch)
{
	Trial *trial = palloc0(sizeof(Trial));
	MemoryContext save = MemoryContextSwitchTo(scratch);
	RsDerived copy = *derived;
	bool is_key;
	ListCell *old;
	ListCell *new;
	ListCell *mapping;

	copy.definition.key = list_make1(name);
	is_key = rs_succeeds(find_sources, &copy);
	MemoryContextSwitchTo(save);
	if (!is_key)
		return NULL;
	trial->column = name;
	forboth(old, derived->sources, new, copy.sources)
	{
		const RsTracedSource *tried = lfirst(new);

		/* A constant is found without reading a column. */
		if (tried->mappings != NIL && tried->recorded != NIL)
			trial->traced = lappend_oid(trial->traced, tried->relation);
		else if (((RsTracedSource *) lfirst(old))->mappings != NIL)
			return NULL;
		foreach (mapping, tried->mappings)
			trial->steps += list_length(((RsMapping *) lfirst(mapping))->steps);
	}
	return trial;
}

static bool
has_untraced_source(const RsDerived *derived)
{
	ListCell *cell;

	foreach (cell, derived->sources)
	{
		if (((RsTracedSource *) lfirst(cell))->mappings == NIL)
			return true;
	}
	return false;
}

List *
rs_try_other_keys(const RsDerived *derived)
{
	const RsDefinition *definition = &derived->definition;
	uint64 limit = rs_trace_effort + RS_SEARCH_EFFORT;
	MemoryContext scratch;
	List *trials = NIL;
	ListCell *cell;

	if (definition->key == NIL || !has_untraced_source(derived))
		return NIL;
	scratch =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream trial", ALLOCSET_DEFAULT_SIZES);
	foreach (cell, list_difference(definition->columns, definition->key))
	{
		Trial *trial = try_column(derived, lfirst(cell), scratch);

		MemoryContextReset(scratch);
		if (trial != NULL)
			trials = lappend(trials, trial);
		if (rs_trace_effort >= limit)
			break;
	}
	MemoryContextDelete(scratch);
	return trials;
}

/* Return true if all windows of a query have one partition, which the query does not return. */
static bool
hides_partition(const Query *query)
{
	List *shared = NIL;
	ListCell *cell;

	foreach (cell, query->windowClause)
	{
		List *partition = lfirst_node(WindowClause, cell)->partitionClause;

		if (foreach_current_index(cell) == 0)
			shared = partition;
		else
			shared = list_intersection(shared, partition);
	}
	return shared != NIL && query->limitCount == NULL &&
		   get_sortgroupclause_tle(linitial(shared), query->targetList)->resjunk;
}

/*
 * The trials find the partition of a window or of DISTINCT ON.
 * Suggest the columns that need the fewest joins, in front of the old key, which keeps it unique.
 */
const char *
rs_remedy_for_source(const RsDerived *derived, const RsTracedSource *source, const List *trials)
{
	const RsDefinition *definition = &derived->definition;
	List *nearest = NIL;
	int fewest = INT_MAX;
	ListCell *cell;

	foreach (cell, trials)
	{
		const Trial *trial = lfirst(cell);

		if (!list_member_oid(trial->traced, source->relation) || trial->steps > fewest)
			continue;
		if (trial->steps < fewest)
			nearest = NIL;
		nearest = lappend(nearest, trial->column);
		fewest = trial->steps;
	}
	if (nearest != NIL)
		return psprintf("Use the key (%s)%s.",
						rs_quoted_names(list_concat(nearest, definition->key)),
						rs_is_in_place(definition) ? "" : ", also as the primary key of the table");
	if (hides_partition(linitial(derived->view->queries)))
		return "Add the columns of the window's PARTITION BY to the view and to the key.";
	return NULL;
}
