/*-------------------------------------------------------------------------
 *
 * stand_in.c
 *	  Plan a rewritten view whose partial aggregates have not been created.
 *
 * A "stand-in" takes the place of each.  It is a named tuplestore, because the planner reads
 * nothing about those from the catalog.  Two hooks give it the size, the statistics and the indexes
 * that the partial aggregate would have.  Such a plan is never executed.
 *
 * analyze/pushdown.c filters only real tables.  So a plan can read a whole stand-in although a run
 * would read only a part of the partial aggregate.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/pg_statistic.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/cost.h"
#include "optimizer/optimizer.h"
#include "optimizer/pathnode.h"
#include "optimizer/paths.h"
#include "utils/rel.h"
#include "utils/selfuncs.h"

typedef struct StandIn
{
	const RsBlock *block;
	double rows;
	double distinct[INDEX_MAX_KEYS]; /* the number of values in each RS_PARTIAL_GROUP column */
} StandIn;

/* Those of the query that is being planned.  The hooks stay installed, and ignore other queries. */
static const List *planned;

static set_rel_pathlist_hook_type previous_path_hook;
static get_relation_stats_hook_type previous_stats_hook;

/* ---------------------------------------------------------------- replacing */

static bool
replace_partial(Node *node, RsBlock *block)
{
	RangeTblEntry *entry = (RangeTblEntry *) node;
	ListCell *cell;

	if (node != NULL && IsA(node, Query))
		return query_tree_walker((Query *) node, replace_partial, block, QTW_EXAMINE_RTES_BEFORE);
	if (node == NULL || !IsA(node, RangeTblEntry))
		return expression_tree_walker(node, replace_partial, block);
	if (entry->rtekind != RTE_RELATION || OidIsValid(entry->relid) ||
		strcmp(entry->eref->aliasname, block->name) != 0)
		return false;
	*entry = (RangeTblEntry){.type = T_RangeTblEntry,
							 .rtekind = RTE_NAMEDTUPLESTORE,
							 .enrname = entry->eref->aliasname,
							 .eref = entry->eref};
	foreach (cell, block->columns)
	{
		const RsPartialColumn *column = lfirst(cell);

		entry->coltypes = lappend_oid(entry->coltypes, column->type);
		entry->coltypmods = lappend_int(entry->coltypmods, -1);
		entry->colcollations = lappend_oid(entry->colcollations, column->collation);
	}
	return false;
}

void
rs_use_stand_ins(const RsDerived *derived)
{
	ListCell *cell;

	foreach (cell, rs_blocks_of(derived))
		(void) replace_partial((Node *) derived->definition.partials->view, lfirst(cell));
}

/* ---------------------------------------------------------------- measuring */

/* Estimate the distinct values in some adjacent columns of a block.  Its bounds are ignored. */
static double
count_distinct(const RsBlock *block, int first, int count)
{
	RsSelect *select = rs_select_begin();
	RsStatement *statement;
	ListCell *cell;

	if (count == 0)
		return 1;
	/* In this order, the FROM items have the numbers by which the block's expressions read them. */
	foreach (cell, block->tables)
		(void) rs_from_relation(select, lfirst_oid(cell), true);
	foreach (cell, block->calls)
		(void) rs_from_call(select, lfirst(cell));
	foreach (cell, block->conditions)
		rs_select_where(select, lfirst(cell));
	for (int i = first; i < first + count; i++)
		rs_select_value(select, rs_partial_column(block, i)->value);
	select->query->hasTargetSRFs = expression_returns_set((Node *) select->query->targetList);
	rs_select_distinct(select);
	statement = rs_statement_of_tree(rs_select_end(select), NULL, NULL);
	return clamp_row_est(rs_statement_plan(statement, 1)->planTree->plan_rows);
}

List *
rs_measure_stand_ins(const RsDerived *derived)
{
	List *stand_ins = NIL;
	ListCell *cell;

	foreach (cell, rs_blocks_of(derived))
	{
		const RsBlock *block = lfirst(cell);
		StandIn *stand_in;

		if (OidIsValid(block->relation))
			continue;
		Assert(block->groups <= INDEX_MAX_KEYS);
		stand_in = palloc(sizeof(StandIn));
		*stand_in = (StandIn){block, count_distinct(block, 0, block->groups)};
		for (int i = 0; i < block->groups; i++)
			stand_in->distinct[i] = count_distinct(block, i, 1);
		stand_ins = lappend(stand_ins, stand_in);
	}
	return stand_ins;
}

/* ----------------------------------------------------------------- planning */

static const StandIn *
stand_in_for(const RangeTblEntry *entry)
{
	ListCell *cell;

	foreach (cell, planned)
	{
		const StandIn *stand_in = lfirst(cell);

		if (entry->rtekind == RTE_NAMEDTUPLESTORE &&
			strcmp(entry->enrname, stand_in->block->name) == 0)
			return stand_in;
	}
	return NULL;
}

/* The get_relation_stats_hook: supply a row of pg_statistic that has only the distinct values. */
static bool
supply_statistics(PlannerInfo *level, RangeTblEntry *entry, AttrNumber number,
				  VariableStatData *result)
{
	const StandIn *stand_in = stand_in_for(entry);
	Datum values[Natts_pg_statistic] = {0};
	bool nulls[Natts_pg_statistic];
	Relation catalog;

	if (stand_in == NULL || number < 1 || number > stand_in->block->groups)
		return previous_stats_hook != NULL && previous_stats_hook(level, entry, number, result);
	for (int i = 0; i < Natts_pg_statistic; i++)
		nulls[i] = i >= Anum_pg_statistic_stanumbers1 - 1;
	values[Anum_pg_statistic_stadistinct - 1] = Float4GetDatum(stand_in->distinct[number - 1]);
	catalog = table_open(StatisticRelationId, AccessShareLock);
	result->statsTuple = heap_form_tuple(RelationGetDescr(catalog), values, nulls);
	result->freefunc = heap_freetuple;
	table_close(catalog, AccessShareLock);
	return true;
}

/* Each group column begins an index, so a scan reads only the rows that it returns. */
static void
add_index_path(PlannerInfo *level, RelOptInfo *relation, Relids outer)
{
	Path *path = create_namedtuplestorescan_path(level, relation,
												 bms_union(outer, relation->lateral_relids));

	path->total_cost = path->startup_cost + random_page_cost +
					   path->rows * (cpu_index_tuple_cost + cpu_tuple_cost);
	add_path(relation, path);
}

/* The set_rel_pathlist_hook: replace the size and the paths of a stand-in. */
static void
supply_paths(PlannerInfo *level, RelOptInfo *relation, Index id, RangeTblEntry *entry)
{
	const StandIn *stand_in = stand_in_for(entry);
	ListCell *cell;

	if (previous_path_hook != NULL)
		previous_path_hook(level, relation, id, entry);
	if (stand_in == NULL || is_dummy_rel(relation))
		return;
	relation->tuples = stand_in->rows;
	set_baserel_size_estimates(level, relation);
	relation->pathlist = NIL;
	add_index_path(level, relation, NULL);
	foreach (cell, rs_scan_clauses(level, relation))
	{
		const RestrictInfo *clause = lfirst(cell);
		Relids outer = bms_difference(clause->clause_relids, relation->relids);

		if (clause->mergeopfamilies != NIL && !bms_is_empty(outer))
			add_index_path(level, relation, outer);
	}
}

const Plan *
rs_plan_with_stand_ins(RsSelect *select, const List *stand_ins)
{
	static bool has_hooks;
	RsStatement *statement = rs_statement_of_tree(rs_select_end(select), NULL, NULL);
	const Plan *volatile plan = NULL;

	if (!has_hooks && stand_ins != NIL)
	{
		previous_path_hook = set_rel_pathlist_hook;
		set_rel_pathlist_hook = supply_paths;
		previous_stats_hook = get_relation_stats_hook;
		get_relation_stats_hook = supply_statistics;
		has_hooks = true;
	}
	Assert(planned == NIL); /* the entrance refuses a call by a function of the view */
	planned = stand_ins;
	PG_TRY();
	{
		plan = rs_statement_plan(statement, 1)->planTree;
	}
	PG_FINALLY();
	{
		planned = NIL;
	}
	PG_END_TRY();
	return plan;
}
