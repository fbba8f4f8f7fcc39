/*-------------------------------------------------------------------------
 *
 * advice.c
 *	  Find the indexes that a derived table lacks, and the tables that each run reads completely.
 *
 * A run follows conditions from a changed row to its keys, and from a key to its rows in each
 *table. The steps of the mappings have the first.  For the second, we plan the view for one key,
 *because only the planner knows how far it can carry that key.  The catalog says if an index serves
 *a step.
 *
 * The chosen plan depends on today's sizes, and a changed advice makes workers compile again.  So
 *we ignore that plan, and take the conditions that the planner considers for each scan.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/derive/derive.h"

#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "optimizer/pathnode.h"
#include "optimizer/paths.h"
#include "optimizer/restrictinfo.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"

/* The stmt_len of our query.  While the planner folds constants, it can plan other queries. */
#define OWN_QUERY (-2)

/* A FROM item of the planned view, or a table in a UNION ALL. */
typedef struct ViewScan
{
	const void *level; /* identifies its query */
	int id;            /* the relation by which conditions of that query read it */
	Oid table;         /* InvalidOid for a subquery, a function and the like */
	List *accesses;
	const char *advice; /* how to rewrite the view if it has no access */
} ViewScan;

/* The scans that the hook has seen so far, and their memory, or NULL. */
static List *seen_scans;
static MemoryContext scan_context;

static set_rel_pathlist_hook_type previous_hook;

/* ------------------------------------------------- from a changed row to keys */

/* SELECT * FROM relation WHERE matched = $1 AND .. */
static RsSelect *
select_one_key(Oid relation, List *names, List *matched)
{
	RsSelect *select = rs_select_columns(relation, names);
	ListCell *cell;

	foreach (cell, matched)
	{
		Node *column = rs_column(select, 1, get_attnum(relation, strVal(lfirst(cell))));
		Param *value = makeNode(Param);

		value->paramkind = PARAM_EXTERN;
		value->paramid = foreach_current_index(cell) + 1;
		value->paramtype = getBaseType(exprType(column));
		value->paramtypmod = value->location = -1;
		value->paramcollid = exprCollation(column);
		rs_select_where(select, rs_comparison(column, BTEqualStrategyNumber, (Node *) value));
	}
	return select;
}

static void
advise_step(RsTracedSource *source, Oid table, int id, List *conditions)
{
	/* The expressions of indexes are simplified too. */
	conditions = (List *) expression_planner((Expr *) conditions);
	rs_require_index(source, table, rs_find_accesses(table, id, conditions));
}

static void
advise_mapping(const RsDefinition *definition, RsTracedSource *source, const RsMapping *mapping)
{
	List *found = rs_found_columns(definition, mapping);
	ListCell *cell;

	for_each_from(cell, mapping->steps, 1)
	{
		const RsStep *step = lfirst(cell);

		if (step->call == NULL)
			advise_step(source, step->table, step->relation, step->conditions);
	}
	/* These columns are among those of the run key, so their index also serves that. */
	if (!equal(found, definition->key))
		advise_step(source, definition->target, 1,
					select_one_key(definition->target, NIL, found)->conditions);
}

/* ---------------------------------------------------- from a key to its rows */

/* Return how to rewrite the outermost part of the view that can keep the key from a relation. */
static const char *
rewrite_for(const PlannerInfo *level, const RelOptInfo *relation)
{
	const char *advice = "Join this table to the key by an equality.";
	ListCell *cell;

	foreach (cell, level->join_info_list)
	{
		const SpecialJoinInfo *join = lfirst(cell);

		if (join->jointype == JOIN_FULL &&
			bms_overlap(relation->relids, bms_union(join->syn_lefthand, join->syn_righthand)))
			advice = "Replace the FULL JOIN of the view by UNION ALL and GROUP BY.";
	}
	for (const PlannerInfo *outer; (outer = level->parent_root) != NULL; level = outer)
	{
		/* The planner begins a query with its CTEs, and counts those that it has finished. */
		int finished = list_length(outer->cte_plan_ids);
		const CommonTableExpr *cte = finished < list_length(outer->parse->cteList)
										 ? list_nth(outer->parse->cteList, finished)
										 : NULL;

		if (cte != NULL && !cte->cterecursive)
			advice = psprintf("Write WITH %s AS NOT MATERIALIZED in the view.",
							  quote_identifier(cte->ctename));
		else if (level->parse->hasWindowFuncs)
			advice =
				"Partition the window of the view by the key, or compute it in a second view on "
				"top of the derived table.";
		else if (level->parse->groupClause != NIL && bms_num_members(outer->all_baserels) > 1)
			advice =
				"Write the subquery that groups this table as LATERAL, with the join condition "
				"inside.";
	}
	return advice;
}

/* Accept each class of equal terms once. */
static bool
is_new_class(PlannerInfo *level, RelOptInfo *relation, EquivalenceClass *class,
			 EquivalenceMember *member, void *arg)
{
	List **seen = arg;

	if (list_member_ptr(*seen, class))
		return false;
	*seen = lappend(*seen, class);
	return true;
}

/* Return the conditions that a scan could check, if the relations that they read come before it. */
static List *
conditions_of(PlannerInfo *level, RelOptInfo *relation)
{
	List *clauses = list_copy(relation->baserestrictinfo);
	List *conditions = NIL;
	List *seen = NIL;
	List *equalities;
	ListCell *cell;

	foreach (cell, relation->joininfo)
	{
		if (join_clause_is_movable_to(lfirst(cell), relation))
			clauses = lappend(clauses, lfirst(cell));
	}
	while (relation->has_eclass_joins &&
		   (equalities = generate_implied_equalities_for_column(
				level, relation, is_new_class, &seen, relation->lateral_referencers)) != NIL)
		clauses = list_concat(clauses, equalities);
	foreach (cell, clauses)
		conditions = lappend(conditions, lfirst_node(RestrictInfo, cell)->clause);
	return conditions;
}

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

/*
 * Return true for a level of our query.  The planner also tries an EXISTS without its correlation,
 * to hash it.  Only that variant has a result without a name.
 */
static bool
is_own_level(const PlannerInfo *level)
{
	const List *results = level->parse->targetList;

	if (level->parent_root == NULL)
		return level->parse->stmt_len == OWN_QUERY;
	if (results != NIL && linitial_node(TargetEntry, results)->resname == NULL &&
		!linitial_node(TargetEntry, results)->resjunk)
		return false;
	return is_own_level(level->parent_root);
}

static void
see_scan(PlannerInfo *level, RelOptInfo *relation, Index id, RangeTblEntry *entry)
{
	const AppendRelInfo *parent =
		level->append_rel_array != NULL ? level->append_rel_array[id] : NULL;
	MemoryContext outer;
	List *conditions;
	ViewScan *scan;

	if (previous_hook != NULL)
		previous_hook(level, relation, id, entry);
	/* A table stands for its partitions. */
	if (scan_context == NULL || !is_own_level(level) || is_dummy_rel(relation) ||
		(parent != NULL && (OidIsValid(parent->parent_reloid) || entry->rtekind != RTE_RELATION)))
		return;
	conditions = conditions_of(level, relation);
	outer = MemoryContextSwitchTo(scan_context);
	scan = palloc(sizeof(ViewScan));
	*scan = (ViewScan){level, parent != NULL ? bms_next_member(relation->top_parent_relids, -1)
											 : (int) id};
	if (entry->rtekind == RTE_RELATION)
	{
		scan->table = entry->relid;
		scan->advice = rewrite_for(level, relation);
		scan->accesses = rs_find_accesses(entry->relid, id, conditions);
	}
	else if (is_restricted(level, relation))
	{
		scan->accesses = list_make1(palloc(sizeof(RsAccess)));
		*(RsAccess *) linitial(scan->accesses) =
			(RsAccess){bms_copy(relation->lateral_relids), true};
	}
	seen_scans = lappend(seen_scans, scan);
	MemoryContextSwitchTo(outer);
}

/* Plan the view for one run key, and return its scans. */
static List *
plan_scans(const RsDefinition *definition)
{
	static bool has_hook;
	Query *query =
		rs_select_end(select_one_key(definition->view, definition->columns, definition->run_key));

	if (!has_hook)
	{
		previous_hook = set_rel_pathlist_hook;
		set_rel_pathlist_hook = see_scan;
		has_hook = true;
	}
	query->stmt_len = OWN_QUERY;
	seen_scans = NIL;
	scan_context = CurrentMemoryContext;
	PG_TRY();
	{
		(void) rs_statement_plan(rs_statement_of_tree(query, NULL, NULL), 1);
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

/* Prefer a scan that an index serves, then one that an index could serve, then a subquery. */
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
		result += access->column[0] == '(' ? 2 : 3;
	}
	return result;
}

static void
advise_scan(RsTracedSource *source, const ViewScan *scan, const List *accesses)
{
	const char *advice = scan->advice;
	ListCell *cell;

	rs_require_index(source, scan->table, accesses);
	foreach (cell, accesses)
	{
		const RsAccess *access = lfirst(cell);

		if (!access->is_mutable)
			return;
		advice =
			psprintf("Make %s immutable in the view, for example with AT TIME ZONE, so that it "
					 "can have an index.",
					 access->column);
	}
	/* A source that cannot be traced is often a few rows that every key needs. */
	if (source->mappings != NIL && source->advice == NULL)
		source->advice = pstrdup(advice);
}

/* Visit the scans in an order in which a run could get from the key to each of them. */
static void
advise_scans(const RsDerived *derived, List *remaining)
{
	while (remaining != NIL)
	{
		ViewScan *next = NULL;
		int best = -1;
		ListCell *cell;

		foreach (cell, remaining)
		{
			int value = rank(lfirst(cell), remaining);

			next = value > best ? lfirst(cell) : next;
			best = Max(best, value);
		}
		foreach (cell, derived->sources)
		{
			if (((RsTracedSource *) lfirst(cell))->relation == next->table)
				advise_scan(lfirst(cell), next, usable_accesses(next, remaining));
		}
		remaining = list_delete_ptr(remaining, next);
	}
}

/* ---------------------------------------------------------------- interface */

void
rs_try_advice(void (*work)(void *arg), void *arg)
{
	MemoryContext context = CurrentMemoryContext;
	ResourceOwner owner = CurrentResourceOwner;
	ErrorData *volatile error = NULL;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(context);
	PG_TRY();
	{
		work(arg);
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
	}
	PG_END_TRY();
	RollbackAndReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(context);
	CurrentResourceOwner = owner;
	if (error != NULL && (error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE ||
						  ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_TRANSACTION_ROLLBACK ||
						  ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_OPERATOR_INTERVENTION))
		ReThrowError(error);
}

static void
advise(void *arg)
{
	const RsDerived *derived = arg;
	ListCell *source;
	ListCell *mapping;

	foreach (source, derived->sources)
		foreach (mapping, ((RsTracedSource *) lfirst(source))->mappings)
			advise_mapping(&derived->definition, lfirst(source), lfirst(mapping));
	advise_scans(derived, plan_scans(&derived->definition));
}

void
rs_advise(RsDerived *derived)
{
	rs_try_advice(advise, derived);
}
