/*-------------------------------------------------------------------------
 *
 * advice.c
 *	  Find what a change of each source costs: its keys, a whole table, or everything.
 *
 * A run follows conditions from a changed row to its keys, and from a key to its rows in each
 * table.  The mappings list the conditions of the first direction.  For the second, we plan the
 * view for one key, because only the planner knows how far it can carry that key.  The catalog says
 * if an index serves a condition.
 *
 * The chosen plan depends on today's sizes, but the advice must hold when the tables grow.  So
 * we ignore that plan, and take the conditions that the planner considers for each scan.
 * Only a table that is known to be small gets a note in place of an index.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "optimizer/pathnode.h"
#include "optimizer/paths.h"
#include "optimizer/restrictinfo.h"
#include "utils/lsyscache.h"

/* A FROM item of the planned view, or a table in a UNION ALL. */
typedef struct ViewScan
{
	const void *level; /* identifies its query */
	int id;            /* the relation by which conditions of that query read it */
	Oid table;         /* InvalidOid for a subquery, a function and the like */
	List *accesses;
	const char *remedy; /* how to rewrite the view if it has no access */
} ViewScan;

/* The scans that the hook has seen so far, and their memory, or NULL. */
static List *seen_scans;
static MemoryContext scan_context;

static set_rel_pathlist_hook_type previous_hook;

/*
 * Add the cost of finding rows of a table by these accesses.  Return the statements for the indexes
 * that they lack.  "remedy" applies if there are no accesses.
 */
static List *
add_read(RsCost *cost, Oid table, const List *accesses, const char *remedy)
{
	List *indexes;
	const char *why = "no equality or range selects the needed rows";

	if (rs_has_index(accesses))
		return NIL;
	if (accesses != NIL && rs_is_small_table(table))
	{
		rs_cost_add_small_table(cost, table);
		return NIL;
	}
	if ((indexes = rs_index_statements(table, accesses)) != NIL)
	{
		why = "an index is missing";
		remedy = NULL;
	}
	else if (accesses != NIL)
	{
		const RsAccess *access = linitial(accesses);

		if (access->mutable != NULL)
		{
			why = psprintf("%s is not immutable, and so can have no index", access->column);
			remedy = rs_remedy_for_term(access->mutable);
		}
		else
		{
			why = psprintf("%s has no index", access->column);
			remedy = "Such an index would refuse a row whose value is too long or "
					 "cannot be computed. Create it only if the table can have no such row.";
		}
	}
	cost->scanned = list_append_unique_oid(cost->scanned, table);
	rs_cost_add(cost, RS_COST_TABLE,
				psprintf("A run reads all of %s, because %s.", rs_table_phrase(table), why),
				remedy);
	return indexes;
}

/* ---------------------------------------------- from a changed row to keys */

static void
advise_step(RsCost *cost, Oid table, int id, List *conditions)
{
	List *accesses = rs_find_traced_accesses(table, id, conditions);

	cost->indexes = list_concat_unique(cost->indexes, add_read(cost, table, accesses, NULL));
}

/* Return true if derive has not been called, but would create an index for these columns. */
static bool
will_have_index(const RsDefinition *definition, const List *found)
{
	if (definition->subscription != 0)
		return false;
	if (!rs_is_in_place(definition))
		return list_member(found, linitial(definition->key));
	return list_member(found, linitial(definition->run_key)) && rs_target_needs_index(definition);
}

/* Add the cost of searching the target by some columns of its key. */
static void
advise_target(const RsDefinition *definition, RsCost *cost, List *found)
{
	if (will_have_index(definition, found))
		return;
	if (OidIsValid(definition->target))
		advise_step(cost, definition->target, 1,
					rs_select_one_key(rs_target_side(definition), NIL, found, NIL)->conditions);
	else
		rs_cost_add(cost, RS_COST_TABLE,
					"A run reads all of the new table, because an index is missing.",
					psprintf("Create an index on (%s) of that table.", rs_quoted_names(found)));
}

static void
advise_mapping(const RsDefinition *definition, RsCost *cost, const RsMapping *mapping)
{
	List *found = rs_found_columns(definition, mapping);
	ListCell *cell;

	for_each_from(cell, mapping->steps, 1)
	{
		const RsStep *step = lfirst(cell);

		if (step->call == NULL)
			advise_step(cost, step->table, step->relation, step->conditions);
	}
	/*
	 * For a part of the key, a run searches the target by the found columns.  They are among those
	 * of the run key, so their index also serves the search by the run key.
	 */
	if (!equal(found, definition->key))
		advise_target(definition, cost, found);
}

/* Add the cost of bringing the partial aggregates up to date after a change of a source. */
static void
advise_deltas(const RsDerived *derived, RsCost *cost)
{
	ListCell *cell;

	foreach (cell, rs_delta_scans(rs_blocks_of(derived), cost->relation))
	{
		const RsDeltaScan *scan = lfirst(cell);
		List *indexes;

		if (scan->cause == RS_SCAN_FOR_REREAD)
		{
			/* Most changes cause no reread, so the method stays. */
			rs_cost_add(cost, RS_COST_KEYS,
						psprintf("If a minimum or maximum leaves, a run reads all of %s.",
								 rs_table_phrase(scan->table)),
						NULL);
			indexes = rs_index_statements(scan->table, scan->accesses);
		}
		else
			indexes = add_read(cost, scan->table, scan->accesses, NULL);
		cost->indexes = list_concat_unique(cost->indexes, indexes);
	}
}

/* ---------------------------------------------------- from a key to its rows */

/* Return true if a subquery or a function depends on the key or on another relation. */
static bool
is_restricted(const PlannerInfo *level, const RelOptInfo *relation)
{
	ListCell *cell;

	foreach (cell, level->eq_classes)
	{
		const EquivalenceClass *class = lfirst(cell);

		if (class->ec_has_const && bms_is_member(relation->relid, class->ec_relids))
			return true;
	}
	return !bms_is_empty(relation->lateral_relids);
}

/* A partial aggregate will have an index for each column that a condition can read. */
static List *
accesses_of_stand_in(PlannerInfo *level, int id, const List *conditions)
{
	List *accesses = NIL;
	ListCell *cell;

	foreach (cell, conditions)
	{
		RsAccess *access = palloc0(sizeof(RsAccess));

		access->needs = bms_del_member(pull_varnos(level, lfirst(cell)), id);
		access->is_indexed = true;
		accesses = lappend(accesses, access);
	}
	return accesses;
}

/*
 * Return true for a level of our query.  The planner also tries an EXISTS without its correlation,
 * to hash it.  Only that variant has a result without a name.
 */
static bool
is_own_level(const PlannerInfo *level)
{
	const List *results = level->parse->targetList;

	if (level->parent_root == NULL)
		return rs_is_advised_query(level->parse);
	if (results != NIL && linitial_node(TargetEntry, results)->resname == NULL &&
		!linitial_node(TargetEntry, results)->resjunk)
		return false;
	return is_own_level(level->parent_root);
}

/* Return true if the planner has reduced a WHERE to false, as in a branch for other keys. */
static bool
is_empty_level(const PlannerInfo *level)
{
	ListCell *cell;

	foreach (cell, (List *) level->parse->jointree->quals)
	{
		if (IsA(lfirst(cell), Const) && !DatumGetBool(((Const *) lfirst(cell))->constvalue))
			return true;
	}
	return false;
}

/*
 * The set_rel_pathlist_hook: add a FROM item to seen_scans.  The hook stays installed, and does
 * nothing of its own outside plan_scans.
 */
static void
see_scan(PlannerInfo *level, RelOptInfo *relation, Index id, RangeTblEntry *entry)
{
	const AppendRelInfo *parent =
		level->append_rel_array != NULL ? level->append_rel_array[id] : NULL;
	MemoryContext outer;
	List *conditions;
	ViewScan *scan;
	bool needs_no_index = false;

	if (previous_hook != NULL)
		previous_hook(level, relation, id, entry);
	/*
	 * Skip what is never read.  Also skip partitions, for which their table stands, and branches of
	 * a UNION ALL that are not tables.
	 */
	if (scan_context == NULL || !is_own_level(level) || is_dummy_rel(relation) ||
		is_empty_level(level) ||
		(parent != NULL && (OidIsValid(parent->parent_reloid) || entry->rtekind != RTE_RELATION)))
		return;
	conditions = extract_actual_clauses(rs_scan_clauses(level, relation), false);
	outer = MemoryContextSwitchTo(scan_context);
	scan = palloc(sizeof(ViewScan));
	*scan = (ViewScan){.level = level, .id = (int) id};
	/* The conditions of other scans refer to the UNION ALL, not to its branch. */
	if (parent != NULL)
		scan->id = bms_next_member(relation->top_parent_relids, -1);
	if (entry->rtekind == RTE_RELATION)
	{
		scan->table = entry->relid;
		scan->remedy = rs_remedy_for_scan(level, relation);
		scan->accesses = rs_find_accesses(entry->relid, id, conditions);
		needs_no_index = rs_has_one_row(level, relation);
	}
	else if (entry->rtekind == RTE_NAMEDTUPLESTORE)
		scan->accesses = accesses_of_stand_in(level, id, conditions);
	else
		needs_no_index = is_restricted(level, relation);
	/* Such a scan counts as indexed, once its lateral references have values. */
	if (needs_no_index)
	{
		scan->accesses = list_make1(palloc(sizeof(RsAccess)));
		*(RsAccess *) linitial(scan->accesses) =
			(RsAccess){.needs = bms_copy(relation->lateral_relids), .is_indexed = true};
	}
	seen_scans = lappend(seen_scans, scan);
	MemoryContextSwitchTo(outer);
}

/* Plan the view for one run key that has NULL in these columns, and return its scans. */
static List *
plan_scans(const RsDefinition *definition, const List *nulls)
{
	static bool has_hook;
	Query *query = rs_select_end(rs_select_one_key(rs_view_side(definition), definition->columns,
												   definition->run_key, nulls));
	RsStatement *statement = rs_statement_of_tree(query, NULL, NULL);

	if (!has_hook)
	{
		previous_hook = set_rel_pathlist_hook;
		set_rel_pathlist_hook = see_scan;
		has_hook = true;
	}
	/* Settling can plan the query too, so do it before the hook collects scans. */
	rs_statement_settle(statement);
	rs_label_advised_query(query);
	Assert(scan_context == NULL); /* the entrance refuses a call by a function of the view */
	seen_scans = NIL;
	scan_context = CurrentMemoryContext;
	PG_TRY();
	{
		(void) rs_statement_plan(statement, 1);
	}
	PG_FINALLY();
	{
		scan_context = NULL;
	}
	PG_END_TRY();
	return seen_scans;
}

/* Return the accesses of a scan that need none of the remaining scans. */
static List *
usable_accesses(const ViewScan *scan, const List *remaining)
{
	Bitmapset *missing = NULL;
	List *usable = NIL;
	ListCell *cell;

	foreach (cell, remaining)
	{
		if (((ViewScan *) lfirst(cell))->level == scan->level)
			missing = bms_add_member(missing, ((ViewScan *) lfirst(cell))->id);
	}
	foreach (cell, scan->accesses)
	{
		if (!bms_overlap(((RsAccess *) lfirst(cell))->needs, missing))
			usable = lappend(usable, lfirst(cell));
	}
	return usable;
}

/*
 * Return how good a scan is as the next one; higher is better.  One that an index serves is best.
 * Otherwise each condition that an index could serve adds points: 3 for an equality on a column, 2
 * for one on an expression, and 1 for any other.  An unrestricted subquery gets 1, and so comes
 * before a table without conditions.
 */
static int
rank(const ViewScan *scan, const List *remaining)
{
	int result = !OidIsValid(scan->table) && scan->accesses == NIL;
	ListCell *cell;

	foreach (cell, usable_accesses(scan, remaining))
	{
		const RsAccess *access = lfirst(cell);

		if (access->is_indexed)
			return INT_MAX;
		if (access->kind != RS_ACCESS_EQUALITY)
			result += 1;
		else if (access->is_expression)
			result += 2;
		else
			result += 3;
	}
	return result;
}

/*
 * Add a scan to the costs of the sources whose changes cause it.  A missing index is listed under
 * the scanned table, on which it has to be created.
 */
static void
advise_scan(const RsDerived *derived, const List *causes, const ViewScan *scan,
			const List *accesses)
{
	RsCost *own = rs_cost_of(derived, scan->table);
	ListCell *cell;

	if (own == NULL)
		return;
	foreach (cell, causes)
	{
		/* If no condition leads from a table to the key, no rewrite finds one that leads back. */
		const char *remedy = own->level != RS_COST_EVERYTHING ? scan->remedy : NULL;

		if (((RsCost *) lfirst(cell))->level != RS_COST_EVERYTHING)
			own->indexes = list_concat_unique(
				own->indexes, add_read(lfirst(cell), scan->table, accesses, remedy));
	}
}

/*
 * Visit the scans in an order in which a run could get from the key to each of them.  The order
 * matters because a join condition helps only after its other side has been read.  We always
 * continue with the scan of the best rank.
 */
static void
advise_scans(const RsDerived *derived, const List *causes, List *remaining)
{
	while (remaining != NIL)
	{
		ViewScan *next = linitial(remaining);
		int best = -1;
		ListCell *cell;

		foreach (cell, remaining)
		{
			int value = rank(lfirst(cell), remaining);

			if (value > best)
			{
				next = lfirst(cell);
				best = value;
			}
		}
		if (OidIsValid(next->table))
			advise_scan(derived, causes, next, usable_accesses(next, remaining));
		remaining = list_delete_ptr(remaining, next);
	}
}

/* ---------------------------------------------------------------- interface */

/* Return the costs of the sources that have a mapping with these NULLs. */
static List *
causes_of(const RsDerived *derived, const List *nulls)
{
	List *causes = NIL;
	ListCell *source;
	ListCell *cost;
	ListCell *mapping;

	forboth(source, derived->sources, cost, derived->costs)
	{
		foreach (mapping, ((RsTracedSource *) lfirst(source))->mappings)
		{
			if (equal(rs_null_columns(&derived->definition, lfirst(mapping)), nulls))
				causes = list_append_unique_ptr(causes, lfirst(cost));
		}
	}
	return causes;
}

/*
 * For rs_succeeds: add the costs of both directions.  A key with NULLs has its own statement
 * (apply/lookup.c), so plan the view once for each pattern of NULLs that the mappings return.
 */
static void
advise(void *arg)
{
	const RsDerived *derived = arg;
	const RsDefinition *definition = &derived->definition;
	List *patterns = NIL;
	ListCell *source;
	ListCell *cost;
	ListCell *cell;

	forboth(source, derived->sources, cost, derived->costs)
	{
		foreach (cell, ((RsTracedSource *) lfirst(source))->mappings)
		{
			advise_mapping(definition, lfirst(cost), lfirst(cell));
			patterns = list_append_unique(patterns, rs_null_columns(definition, lfirst(cell)));
		}
		advise_deltas(derived, lfirst(cost));
	}
	foreach (cell, patterns)
		advise_scans(derived, causes_of(derived, lfirst(cell)),
					 plan_scans(definition, lfirst(cell)));
}

bool
rs_changes_by_refresh(Oid source)
{
	return get_rel_relkind(source) == RELKIND_MATVIEW && rs_derived_row_of_target(source) == NULL;
}

/* Return the cost that follows from a source's mappings alone, whichever indexes exist. */
static RsCost *
cost_of_tracing(const RsDerived *derived, const RsTracedSource *source, const List *trials)
{
	RsCost *cost = palloc0(sizeof(RsCost));

	cost->relation = source->relation;
	if (rs_changes_by_refresh(source->relation))
		rs_cost_add(cost, RS_COST_EVERYTHING, "Each REFRESH of it refreshes all keys.",
					psprintf("Call ruststream.derive for materialized view %s too.",
							 rs_relation_label(source->relation)));
	if (rs_has_only_one_row(derived->view, &derived->definition))
		rs_cost_add(cost, rs_is_total(derived) ? RS_COST_KEYS : RS_COST_EVERYTHING,
					"Each change computes the only row again.", NULL);
	else if (derived->definition.key == NIL)
		rs_cost_add(cost, RS_COST_EVERYTHING,
					"Each change computes all rows again, because the key has no columns.", NULL);
	else if (source->mappings == NIL && source->reason == NULL)
		rs_cost_add(cost, RS_COST_EVERYTHING, "Each change refreshes all keys.", NULL);
	else if (source->mappings == NIL)
		rs_cost_add(cost, RS_COST_EVERYTHING,
					psprintf("Each change refreshes all keys, because %s.", source->reason),
					rs_remedy_for_source(derived, source, trials));
	else if (source->reason != NULL)
		rs_cost_add(
			cost, RS_COST_KEYS,
			psprintf("A change determines only a part of the key, because %s.", source->reason),
			NULL);
	return cost;
}

void
rs_advise(RsDerived *derived)
{
	const List *trials = rs_try_other_keys(derived);
	RsPartials *partials = derived->definition.partials;
	ListCell *cell;

	/* The advice is for runs that read the rewritten view. */
	if (partials != NULL)
		partials->is_used = partials->blocks != NIL;
	derived->costs = NIL;
	foreach (cell, derived->sources)
		derived->costs = lappend(derived->costs, cost_of_tracing(derived, lfirst(cell), trials));
	/* Advice must not refuse a view. */
	(void) rs_succeeds(advise, derived);
	if (partials != NULL)
		partials->is_used = false;
	rs_advise_partials(derived);
	rs_advise_clock(derived);
}
