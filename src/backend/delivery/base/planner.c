/*-------------------------------------------------------------------------
 *
 * planner.c
 *	  Plan our statements the same way, whatever the statistics say.
 *
 * A worker keeps one plan while its queue grows from zero to a million rows.  So the plan must not
 * depend on the table's state at the time of planning:
 *
 * - Sequential scans, bitmap scans and sorts are disabled, so claims use their indexes.  Hash and
 *   merge joins are disabled, so the rows that were found are updated by id, in order.
 * - The planner uses the default costs, assumes large tables, and sees no statistics.  Of two
 *   indexes in the right order, it then takes the one that covers more conditions.  With
 *   statistics, it could ignore the index on partition keys while all rows have one key.
 * - The id counts as unique, even if a partitioned table has no index that says so.  Otherwise a
 *   search by id would read the whole claim index, because a partial index seems small.
 *
 * A planner hook applies these settings, because PostgreSQL can rebuild a cached plan at any time,
 * and because a SET around each execution would be expensive.  The hook recognizes our statements
 * by the address of their text, so the queries of a user's trigger keep the user's settings.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/delivery/base/execute.h"

#include "access/relation.h"
#include "nodes/pathnodes.h"
#include "optimizer/pathnode.h"
#include "optimizer/plancat.h"
#include "optimizer/planner.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/selfuncs.h"

/* The assumed size of each table, which is so large that statistics cannot mislead the planner. */
#define ASSUMED_ROWS 10000000.0
#define ASSUMED_PAGES 1000000
#define ASSUMED_INDEX_PAGES 50000
#define ASSUMED_INDEX_HEIGHT 3

/* True while one of our own statements is being planned. */
static bool planning_own;

/* PostgreSQL 19 has another argument for the planner. */
#if PG_VERSION_NUM < 190000
#define PLANNER_PARAMETERS                                                                         \
	Query *parse, const char *query_string, int cursor_options, ParamListInfo bound_params
#define PLANNER_VALUES parse, query_string, cursor_options, bound_params
#else
#define PLANNER_PARAMETERS                                                                         \
	Query *parse, const char *query_string, int cursor_options, ParamListInfo bound_params,        \
		ExplainState *explain
#define PLANNER_VALUES parse, query_string, cursor_options, bound_params, explain
#endif

static planner_hook_type previous_planner_hook;
static void (*previous_relation_info_hook)(RS_RELATION_PARAMETERS);
static get_relation_stats_hook_type previous_relation_stats_hook;
static get_index_stats_hook_type previous_index_stats_hook;

static void
assume_relation(RS_RELATION_PARAMETERS)
{
	ListCell *cell;

	if (previous_relation_info_hook)
		previous_relation_info_hook(RS_RELATION_VALUES);
	if (!planning_own || rel->rtekind != RTE_RELATION)
		return;
	rel->tuples = ASSUMED_ROWS;
	rel->pages = ASSUMED_PAGES;
	rel->allvisfrac = 0;
	rel->statlist = NIL;
	foreach (cell, rel->indexlist)
	{
		IndexOptInfo *index = lfirst(cell);

		index->tuples = ASSUMED_ROWS;
		index->pages = ASSUMED_INDEX_PAGES;
		index->tree_height = ASSUMED_INDEX_HEIGHT;
	}
}

/*
 * Hide a column's statistics.  Returning true keeps the planner from looking for them.  For a BRIN
 * index, the planner has not initialized the result.
 */
static bool
assume_column(PlannerInfo *root, RangeTblEntry *entry, AttrNumber attnum,
			  VariableStatData *statistics)
{
	if (planning_own)
	{
		const char *name =
			entry->rtekind == RTE_RELATION ? get_attname(entry->relid, attnum, true) : NULL;

		if (name != NULL && strcmp(name, rs_own_statement->id) == 0)
			statistics->isunique = true;
		statistics->statsTuple = NULL;
		return true;
	}
	return previous_relation_stats_hook &&
		   previous_relation_stats_hook(root, entry, attnum, statistics);
}

static bool
assume_index_column(PlannerInfo *root, Oid index, AttrNumber attnum, VariableStatData *statistics)
{
	if (planning_own)
	{
		statistics->statsTuple = NULL;
		return true;
	}
	return previous_index_stats_hook && previous_index_stats_hook(root, index, attnum, statistics);
}

static PlannedStmt *
plan(PLANNER_PARAMETERS)
{
	if (previous_planner_hook)
		return previous_planner_hook(PLANNER_VALUES);
	return standard_planner(PLANNER_VALUES);
}

/*
 * Plan a statement with or without our settings.  While one of our statements is being planned, the
 * server may plan other statements.  Those get the user's settings.
 */
static PlannedStmt *
plan_as(bool own, PLANNER_PARAMETERS)
{
	bool save = planning_own;
	PlannedStmt *result;

	planning_own = own;
	PG_TRY();
	{
		result = plan(PLANNER_VALUES);
	}
	PG_FINALLY();
	{
		planning_own = save;
	}
	PG_END_TRY();
	return result;
}

/*
 * Plan one of our statements.  The planner calls users' functions, so keep the table open.  The
 * server then refuses to alter or drop it.
 */
static PlannedStmt *
plan_with_open_table(const RsOwnStatement *own, PLANNER_PARAMETERS)
{
	Relation table = relation_open(own->table, AccessShareLock);
	PlannedStmt *result = plan_as(own->uses_index, PLANNER_VALUES);

	relation_close(table, AccessShareLock);
	return result;
}

static PlannedStmt *
rs_planner(PLANNER_PARAMETERS)
{
	static const struct
	{
		const char *name;
		const char *value;
	} settings[] = {{"enable_indexscan", "on"},
					{"enable_seqscan", "off"},
					{"enable_bitmapscan", "off"},
					{"enable_sort", "off"},
					{"enable_incremental_sort", "off"},
					{"enable_nestloop", "on"},
					{"enable_hashjoin", "off"},
					{"enable_mergejoin", "off"},
					{"enable_material", "off"},
					{"enable_memoize", "off"},
					{"seq_page_cost", "1"},
					{"random_page_cost", "4"},
					{"cpu_tuple_cost", "0.01"},
					{"cpu_index_tuple_cost", "0.005"},
					{"cpu_operator_cost", "0.0025"},
					{"jit", "off"}};
	int nest_level;
	PlannedStmt *result;

	if (rs_own_statement == NULL || query_string != rs_own_statement->text)
	{
		if (!planning_own)
			return plan(PLANNER_VALUES);
		return plan_as(/* own */ false, PLANNER_VALUES);
	}
	if (!rs_own_statement->uses_index)
		return plan_with_open_table(rs_own_statement, PLANNER_VALUES);

	/* After an error, the abort of the (sub)transaction resets the level. */
	nest_level = NewGUCNestLevel();
	for (size_t i = 0; i < lengthof(settings); i++)
		(void) set_config_option(settings[i].name, settings[i].value, PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
	result = plan_with_open_table(rs_own_statement, PLANNER_VALUES);
	AtEOXact_GUC(true, nest_level);
	return result;
}

void
rs_planner_init(void)
{
	previous_planner_hook = planner_hook;
	planner_hook = rs_planner;
	previous_relation_info_hook = rs_relation_hook;
	rs_relation_hook = assume_relation;
	previous_relation_stats_hook = get_relation_stats_hook;
	get_relation_stats_hook = assume_column;
	previous_index_stats_hook = get_index_stats_hook;
	get_index_stats_hook = assume_index_column;
}
