/*-------------------------------------------------------------------------
 *
 * key.c
 *	  Choose the key of a derived table if the call of derive names none.
 *
 * The view's query comes before a unique index, because an index is often on a column that cannot
 * be traced.  We start with all columns, and drop each one that unique.c does not need.  A
 * set of columns has their numbers in the view.
 *
 * A materialized view needs no unique key.  Any columns give the right result, so they are chosen
 * for the cost: changes should be traced to them, and few rows should share their values.
 * But rows that a window computes together should share a key.
 *
 * The choice uses no sizes or statistics.  Migrations often run on empty tables, and the same
 * schema should get the same key on each server.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "rewrite/rewriteManip.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

#define WHAT_A_KEY_IS                                                                              \
	"A key is a set of columns in which no two rows of the view agree, like a primary key."

/*
 * A key that is not unique gets more columns than this only to trace further tables.  Writers
 * record each column, and each can double the number of statements for NULLs.
 */
#define ENOUGH_COLUMNS 4

/* The columns of a view, by the origin of their values. */
typedef struct Columns
{
	const RsView *view;
	const RsTree *tree;
	Bitmapset *all;
	Bitmapset *unfit;      /* they are volatile, or their types cannot be in a key */
	Bitmapset *stamps;     /* they have one value for all rows, such as now() */
	Bitmapset *hidden;     /* an aggregate, a window or DISTINCT ON chooses their values */
	Bitmapset *partitions; /* each window of a level is partitioned by them */
	Bitmapset *likely;     /* they are grouped, generated, or in a unique index of their table */
	Bitmapset *indexed;    /* an index of their table begins with them */
	Bitmapset *generated;  /* a set-returning function or VALUES gives their values */
	Bitmapset *series;     /* their values depend on no table, like the days of a calendar */
	Bitmapset *computed;   /* an expression gives their values, which is no constant */
	Bitmapset *lateral; /* a correlated subquery gives them, so no index serves a range of them */
	Bitmapset *limited; /* the LIMIT of such a subquery chooses their values */
} Columns;

/* ------------------------------------------------------------------ origins */

static bool
is_in_clauses(const TargetEntry *output, List *clauses)
{
	return get_sortgroupref_clause_noerr(output->ressortgroupref, clauses) != NULL;
}

/* Return true if a query has windows, and an output is in the PARTITION BY of each. */
static bool
is_partition(const Query *query, const TargetEntry *output)
{
	ListCell *cell;

	foreach (cell, query->windowClause)
		if (!is_in_clauses(output, lfirst_node(WindowClause, cell)->partitionClause))
			return false;
	return query->windowClause != NIL;
}

/* Return true if an output that is not grouped looks like a part of a key. */
static bool
may_identify(const RsTree *tree, const RsPart *part, const TargetEntry *output, Node *value)
{
	const RangeTblEntry *table;
	ListCell *cell;

	/* The value is computed.  If the output is still a Var, a FULL JOIN has merged two columns. */
	if (part == NULL)
		return IsA(output->expr, Var) || IsA(value, Const) || expression_returns_set(value);
	table = rs_trace_table(tree, part->id);
	/* A function or VALUES may generate ids.  For a subquery, the caller looks inside. */
	if (table == NULL)
		return !IsA(part->node, Query);
	foreach (cell, rs_unique_indexes(table->relid))
		for (int i = 0; i < ((Form_pg_index) lfirst(cell))->indnkeyatts; i++)
			if (((Form_pg_index) lfirst(cell))->indkey.values[i] == ((Var *) value)->varattno)
				return true;
	return false;
}

/* Return true if a set-returning function or VALUES gives a value.  Its part may be NULL. */
static bool
is_generated(const RsPart *part, Node *value)
{
	if (part == NULL)
		return expression_returns_set(value);
	return IsA(part->node, RangeTblEntry) &&
		   ((RangeTblEntry *) part->node)->rtekind != RTE_RELATION;
}

/* Return true if a part of FROM reads neither a table nor a column of another part. */
static bool
is_independent(const RsTree *tree, const RsPart *part)
{
	ListCell *cell;

	foreach (cell, tree->parts)
	{
		const RsPart *inner = lfirst(cell);

		if (rs_part_contains(part, inner) && rs_trace_table(tree, inner->id) != NULL)
			return false;
	}
	if (IsA(part->node, Query))
		return !contain_vars_of_level(part->node, 1);
	return IsA(part->node, RangeTblEntry) && !((RangeTblEntry *) part->node)->lateral;
}

/* Return true if a value reads columns, but only those of independent parts. */
static bool
is_series_value(const RsTree *tree, const RsPart *level, Node *value)
{
	List *inputs = pull_vars_of_level(value, 0);
	ListCell *cell;

	foreach (cell, inputs)
	{
		const RsPart *part = rs_part_of_column(level, rs_level_bare(level, lfirst(cell)));

		if (part == NULL || !is_independent(tree, part))
			return false;
	}
	return inputs != NIL;
}

/* Return true if a part is a table with an index that begins with this column of it. */
static bool
begins_index(const RsTree *tree, const RsPart *part, const Var *column)
{
	const RangeTblEntry *table = rs_trace_table(tree, part->id);
	TupleDesc type = rs_columns_like(
		list_make1(makeNullConst(getBaseType(column->vartype), -1, column->varcollid)));

	return table != NULL && column->varattno > 0 &&
		   rs_begins_index(table->relid, column->varattno, TupleDescAttr(type, 0));
}

/* Return true if a value is the same for all rows of one statement, as now() is. */
static bool
is_constant(Node *value)
{
	return !contain_vars_of_level(value, 0) && !contain_vars_of_level(value, 1) &&
		   !contain_aggs_of_level(value, 0) && !contain_windowfuncs(value) &&
		   !expression_returns_set(value) && !contain_volatile_functions(value);
}

/* Return true if a level has a LIMIT for each outer row, and that row leaves a value open. */
static bool
is_limited(const RsPart *level, Node *value)
{
	ListCell *cell;

	if (level->correlations == NIL || ((Query *) level->node)->limitCount == NULL)
		return false;
	foreach (cell, level->correlations)
		if (equal(value, ((RsCorrelation *) lfirst(cell))->inner))
			return false;
	return contain_vars_of_level(value, 0);
}

/* Return a value without the casts at its top. */
static Node *
without_casts(const RsPart *level, Node *value)
{
	value = rs_level_bare(level, value);
	if (IsA(value, FuncExpr) && rs_is_cast((FuncExpr *) value))
		return without_casts(level, linitial(((FuncExpr *) value)->args));
	return value;
}

/*
 * Follow a column of the view down from an output of a level, and add it to the sets in which it
 * belongs.  Return true if it is a stamp.
 */
static bool
classify(Columns *columns, int column, const RsPart *level, AttrNumber number)
{
	const Query *query = (Query *) level->node;
	const TargetEntry *output = get_tle_by_resno(query->targetList, number);
	Node *value = without_casts(level, (Node *) output->expr);
	const RsPart *part = rs_part_of_column(level, value);
	bool is_distinct = is_in_clauses(output, query->distinctClause);
	bool is_stamp = true;

	/* Visit all branches, because each can add the column to a set. */
	if (query->setOperations != NULL)
	{
		for (int i = 1; i <= list_length(query->rtable); i++)
			if (level->entries[i] != NULL)
				is_stamp &= classify(columns, column, level->entries[i], number);
		return is_stamp;
	}
	if (contain_volatile_functions(value))
		columns->unfit = bms_add_member(columns->unfit, column);
	if (is_partition(query, output))
		columns->partitions = bms_add_member(columns->partitions, column);
	if (contain_aggs_of_level(value, 0) || contain_windowfuncs(value) ||
		(query->hasDistinctOn && !is_distinct))
		columns->hidden = bms_add_member(columns->hidden, column);
	if (query->groupClause != NIL || is_distinct ||
		may_identify(columns->tree, part, output, value))
		columns->likely = bms_add_member(columns->likely, column);
	if (level->correlations != NIL)
		columns->lateral = bms_add_member(columns->lateral, column);
	if (is_limited(level, value))
		columns->limited = bms_add_member(columns->limited, column);
	if (is_generated(part, value))
		columns->generated = bms_add_member(columns->generated, column);
	if (is_series_value(columns->tree, level, value))
		columns->series = bms_add_member(columns->series, column);
	if (part == NULL && !IsA(output->expr, Var) && !is_constant(value))
		columns->computed = bms_add_member(columns->computed, column);
	if (part != NULL && begins_index(columns->tree, part, (Var *) value))
		columns->indexed = bms_add_member(columns->indexed, column);
	if (part != NULL && IsA(part->node, Query))
		return classify(columns, column, part, ((Var *) value)->varattno);
	return is_constant(value) && contain_mutable_functions(value);
}

static bool
has_usable_type(Form_pg_attribute column)
{
	return rs_can_be_key(column) && rs_is_key_type(getBaseType(column->atttypid));
}

static Columns
read_columns(const RsView *view)
{
	Columns columns = {view, rs_trace_tree(view->oid)};
	ListCell *cell;

	foreach (cell, rs_attributes_of(view->oid))
	{
		Form_pg_attribute column = lfirst(cell);

		columns.all = bms_add_member(columns.all, column->attnum);
		if (!has_usable_type(column))
			columns.unfit = bms_add_member(columns.unfit, column->attnum);
		if (classify(&columns, column->attnum, linitial(columns.tree->parts), column->attnum))
			columns.stamps = bms_add_member(columns.stamps, column->attnum);
	}
	columns.partitions =
		bms_difference(columns.partitions, bms_union(columns.unfit, columns.stamps));
	return columns;
}

/* ---------------------------------------------------------- sets of columns */

static List *
names_of(const Columns *columns, const Bitmapset *set)
{
	List *names = NIL;

	for (int column = -1; (column = bms_next_member(set, column)) >= 0;)
		names = lappend(names, makeString(get_attname(columns->view->oid, column, false)));
	return names;
}

/* Return the set of these columns.  It has the number 0 if the view lacks one of them. */
static Bitmapset *
set_of(const Columns *columns, const List *names)
{
	Bitmapset *set = NULL;
	ListCell *cell;

	foreach (cell, names)
		set = bms_add_member(set, Max(0, get_attnum(columns->view->oid, strVal(lfirst(cell)))));
	return set;
}

/* Return the columns that are worth trying if no key is proven. */
static Bitmapset *
plain_columns(const Columns *columns)
{
	return bms_difference(columns->all,
						  bms_union(columns->hidden, bms_union(columns->unfit, columns->stamps)));
}

/* All rows agree in the stamps, so the proof may use them although they are not in the key. */
static bool
is_unique(const Columns *columns, const Bitmapset *key, List **rules)
{
	return !bms_is_member(0, key) &&
		   rs_is_unique(columns->view, columns->tree, bms_union(key, columns->stamps), rules);
}

/*
 * Return a unique set without those of the candidates that it does not need, last ones first.
 * Columns of PARTITION BY stay, because a change can be traced through a window only by them.
 */
static Bitmapset *
shrink(const Columns *columns, Bitmapset *key, const Bitmapset *candidates)
{
	for (int column = -1; (column = bms_prev_member(candidates, column)) >= 0;)
	{
		Bitmapset *rest = bms_del_member(bms_copy(key), column);

		if (bms_is_member(column, key) && !bms_is_member(column, columns->partitions) &&
			is_unique(columns, rest, NULL))
			key = rest;
	}
	return key;
}

/* --------------------------------------------------------------- candidates */

typedef struct Candidate
{
	List *key;
	const char *origin; /* a sentence for the notice */
} Candidate;

static Candidate *
make_candidate(List *key, const char *origin)
{
	Candidate *candidate = palloc(sizeof(Candidate));

	*candidate = (Candidate){key, origin};
	return candidate;
}

/* Return the key that follows from the view's query, or NULL. */
static Candidate *
key_of_query(const Columns *columns)
{
	Bitmapset *key = bms_difference(columns->all, columns->stamps);
	StringInfo origin = makeStringInfo();
	List *rules;
	ListCell *cell;

	if (is_unique(columns, NULL, NULL))
		return make_candidate(NIL, "The view has at most one row.");
	if (!is_unique(columns, key, NULL))
		return NULL;
	/* A column that is tried early is the most likely to go, so begin with the worst. */
	key = shrink(columns, key, columns->unfit);
	key = shrink(columns, key, columns->hidden);
	key = shrink(columns, key, columns->lateral);
	key = shrink(columns, key, columns->all);
	(void) is_unique(columns, key, &rules);
	if (columns->partitions != NULL)
		rules = lappend(rules, makeString("PARTITION BY"));
	foreach (cell, rules)
	{
		if (cell != list_head(rules))
			appendStringInfoString(origin, cell == list_last_cell(rules) ? " and " : ", ");
		appendStringInfoString(origin, strVal(lfirst(cell)));
	}
	return make_candidate(list_concat(names_of(columns, columns->partitions),
									  names_of(columns, bms_difference(key, columns->partitions))),
						  psprintf("The key follows from %s in the view's query.", origin->data));
}

/* Return the keys that the unique indexes of the target give, the primary key first. */
static List *
keys_of_indexes(const Columns *columns, Oid target)
{
	List *candidates = NIL;
	ListCell *cell;

	if (!OidIsValid(target))
		return NIL;
	foreach (cell, rs_unique_indexes(target))
	{
		Form_pg_index index = lfirst(cell);
		List *key = NIL;

		for (int i = 0; i < index->indnkeyatts; i++)
			key = list_append_unique(
				key, makeString(get_attname(target, index->indkey.values[i], false)));
		key = list_difference(key, names_of(columns, columns->stamps));
		if (bms_is_subset(set_of(columns, key), bms_difference(columns->all, columns->unfit)))
			candidates =
				lappend(candidates,
						make_candidate(key, psprintf("The key is taken from the unique index %s.",
													 rs_relation_label(index->indexrelid))));
	}
	return candidates;
}

/* ------------------------------------------------- keys that are not unique */

/* Return the occurrence of a table at which a mapping begins.  All trees of a view have its id. */
static RsPart *
source_of(const Columns *columns, const RsMapping *mapping)
{
	return list_nth(columns->tree->parts, ((RsStep *) linitial(mapping->steps))->relation - 1);
}

/* Return the columns of a key that a mapping computes from the changed row, without a join. */
static List *
direct_columns(const Columns *columns, const List *key, const RsMapping *mapping)
{
	List *direct = NIL;
	ListCell *cell;
	ListCell *input;

	if (mapping->found == 0)
		return NIL;
	foreach (cell, mapping->key)
	{
		List *inputs = pull_vars_of_level(lfirst(cell), 0);
		bool is_direct = inputs != NIL;

		foreach (input, inputs)
			is_direct &= lfirst_node(Var, input)->varno == source_of(columns, mapping)->id;
		if (is_direct)
			direct = lappend(direct, list_nth(key, foreach_current_index(cell)));
	}
	return direct;
}

/* How far changes can be traced to some columns.  The lists have the OIDs of tables. */
typedef struct Reach
{
	List *found;  /* a mapping of the table finds a column, if only as a constant */
	List *traced; /* all its mappings do, and not all values are constants */
} Reach;

static Reach
reach_of(const Columns *columns, List *key)
{
	Reach reach = {NIL, NIL};
	List *lost = NIL;
	MemoryContext scratch =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream key", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(scratch);
	List *mappings = rs_mappings_to(columns->view, key);
	ListCell *cell;

	MemoryContextSwitchTo(save);
	foreach (cell, mappings)
	{
		const RsMapping *mapping = lfirst(cell);

		if (mapping->found == 0)
			lost = lappend_oid(lost, mapping->source);
		else
			reach.found = list_append_unique_oid(reach.found, mapping->source);
		if (contain_var_clause((Node *) mapping->key))
			reach.traced = list_append_unique_oid(reach.traced, mapping->source);
	}
	reach.traced = list_difference_oid(reach.traced, lost);
	MemoryContextDelete(scratch);
	return reach;
}

/*
 * Add those candidates to a key that help with a table that it does not trace yet.  "traced" has
 * the other tables, and is kept up to date.  Stop when rs_trace_effort has reached "limit".
 */
static List *
extend_key(const Columns *columns, List *key, const Bitmapset *candidates, List **traced,
		   uint64 limit)
{
	const List *traced_before = *traced;
	ListCell *cell;

	foreach (cell, list_difference(names_of(columns, candidates), key))
	{
		bool has_enough = list_length(key) >= ENOUGH_COLUMNS;
		const List *done = has_enough ? *traced : traced_before;
		Reach own;

		if (list_difference_oid(columns->view->tables, done) == NIL || rs_trace_effort >= limit)
			break;
		own = reach_of(columns, list_make1(lfirst(cell)));
		if (list_difference_oid(has_enough ? own.traced : own.found, done) == NIL)
			continue;
		key = lappend(key, lfirst(cell));
		/* Two columns together can trace a table that the view reads twice. */
		*traced = list_length(key) == 1 ? own.traced : reach_of(columns, key).traced;
	}
	return key;
}

/*
 * Add each series to a key that divides the rows of a table, as the days of a calendar divide the
 * visits of a shop.  Any other series would only make runs read the same rows for each value.
 */
static List *
add_series(const Columns *columns, List *key, uint64 limit)
{
	Bitmapset *series = bms_intersect(plain_columns(columns), columns->series);
	ListCell *cell;
	ListCell *mapping;

	foreach (cell, list_difference(names_of(columns, series), key))
	{
		List *column = list_make1(lfirst(cell));

		if (rs_trace_effort >= limit)
			break;
		foreach (mapping, rs_mappings_to(columns->view, column))
			key = list_concat_unique(key, direct_columns(columns, column, lfirst(mapping)));
	}
	return key;
}

/* Return columns to which changes can be traced, or else the key without columns. */
static Candidate *
key_of_tracing(const Columns *columns)
{
	Bitmapset *plain = plain_columns(columns);
	/* With the elements of a list in the key, a run would expand the list once for each. */
	Bitmapset *ids = bms_difference(columns->likely, columns->generated);
	Bitmapset *likely = bms_intersect(plain, bms_union(ids, columns->partitions));
	Bitmapset *others = bms_difference(plain, likely);
	uint64 limit = rs_trace_effort + RS_SEARCH_EFFORT;
	List *traced = NIL;
	List *key = NIL;

	/* Ids give small groups, and an index at least finds a group quickly. */
	key = extend_key(columns, key, likely, &traced, limit);
	key = extend_key(columns, key, bms_intersect(others, columns->indexed), &traced, limit);
	key = extend_key(columns, key, bms_difference(others, columns->indexed), &traced, limit);
	if (traced == NIL)
		return make_candidate(NIL, "No change can be traced to a column that can be in a key, so "
								   "runs compare all rows.");
	return make_candidate(add_series(columns, key, limit),
						  "Changes can be traced to these columns. Rows may share a key.");
}

/* Return true if a key traces each table that another one does. */
static bool
traces_as_much(const Columns *columns, List *key, List *other)
{
	return list_difference_oid(reach_of(columns, other).traced, reach_of(columns, key).traced) ==
		   NIL;
}

/*
 * Return true if other columns trace more tables than a unique key does.  That happens if the key
 * is the id of a row that DISTINCT ON has chosen, and the view shows only a part of that clause.
 */
static bool
hides_changes(const Columns *columns, List *key)
{
	List *traced;

	if (!bms_overlap(set_of(columns, key), columns->hidden))
		return false;
	traced = key_of_tracing(columns)->key;
	return traces_as_much(columns, traced, key) && !traces_as_much(columns, key, traced);
}

/* Return true if the key of a unique index makes no change more expensive than the traced key. */
static bool
is_as_cheap(const Columns *columns, List *key, List *traced)
{
	Bitmapset *own = set_of(columns, key);
	Bitmapset *other = set_of(columns, traced);
	Bitmapset *searchable = bms_difference(own, bms_union(columns->computed, columns->hidden));

	if (bms_is_subset(other, own))
		return true;

	/*
	 * A lookup by a value such as concat('d', id) reads whole tables, so that value cannot replace
	 * a column of the traced key.  But the id of a shop can replace the shop's name.
	 */
	if (!bms_equal(searchable, own) &&
		!rs_determines(columns->view, columns->tree, searchable, bms_difference(other, own)))
		return false;
	if (bms_overlap(other, columns->indexed) && !bms_overlap(own, columns->indexed))
		return false;
	return traces_as_much(columns, key, traced);
}

/*
 * Return a key for a materialized view whose query proves none.  A unique index gives the smallest
 * groups, and saves an index of ours.  But it may exist only for REFRESH CONCURRENTLY.
 */
static const Candidate *
key_without_proof(const Columns *columns, const List *indexed)
{
	Candidate *traced = key_of_tracing(columns);
	Bitmapset *ids = bms_intersect(columns->likely, columns->indexed);
	ListCell *cell;

	foreach (cell, indexed)
	{
		if (is_as_cheap(columns, ((Candidate *) lfirst(cell))->key, traced->key))
			return lfirst(cell);
	}
	/* Without an id, the groups can be large, so let the columns of an index divide them. */
	if (indexed != NIL && !bms_overlap(set_of(columns, traced->key), ids))
		traced->key = list_union(traced->key, ((Candidate *) linitial(indexed))->key);
	return traced;
}

/* ------------------------------------------------------------------ windows */

/* Return the innermost level with windows that contains a part, or NULL. */
static RsPart *
window_above(RsPart *part)
{
	while (part != NULL && !(IsA(part->node, Query) && ((Query *) part->node)->hasWindowFuncs))
		part = part->parent;
	return part;
}

static List *
found_columns(List *key, const RsMapping *mapping)
{
	return rs_found_columns(&(RsDefinition){.key = key}, mapping);
}

/* Return true if a mapping leads to one row of these windows per partition, and not to a group. */
static bool
finds_one_row(const Columns *columns, const List *key, const RsMapping *mapping,
			  const List *partition, const List *windows)
{
	List *known = list_union(partition, direct_columns(columns, key, mapping));

	return list_difference(key, known) == NIL ||
		   rs_joins_one_row(columns->view, columns->tree, set_of(columns, known),
							list_make1(source_of(columns, mapping)), windows);
}

/*
 * Return true if "partition", some columns of a key with these mappings, is the cheaper key.
 *
 * A lookup of one row computes the window for its whole partition.  So the longer key can only help
 * a table whose changes affect a single row of the partition.  That excludes the tables that the
 * window reads, even if the view reads them again elsewhere, and those that give a group's total.
 *
 * For the remaining tables, a lookup of the partition costs little more, provided that each row of
 * the window joins at most one of their rows.  If it joined many, as a product does its sales, each
 * new sale would read those of the whole partition.
 */
static bool
prefers_partition(const Columns *columns, List *key, const List *mappings, List *partition)
{
	List *windows = NIL;
	List *window_tables = NIL;
	List *finer = NIL;
	List *joined = NIL;
	ListCell *cell;

	foreach (cell, mappings)
	{
		RsMapping *mapping = lfirst(cell);
		RsPart *window = window_above(source_of(columns, mapping));

		if (list_difference(found_columns(key, mapping), partition) != NIL)
			finer = lappend(finer, mapping);
		else if (window != NULL)
		{
			windows = list_append_unique_ptr(windows, window);
			window_tables = lappend_oid(window_tables, mapping->source);
		}
	}
	/* If no mapping finds more, the partition is the run key anyway. */
	if (finer == NIL)
		return false;
	foreach (cell, finer)
	{
		const RsMapping *mapping = lfirst(cell);

		if (!list_member_oid(window_tables, mapping->source) &&
			finds_one_row(columns, key, mapping, partition, windows))
			joined = list_append_unique_ptr(joined, source_of(columns, mapping));
	}
	return rs_joins_one_row(columns->view, columns->tree, set_of(columns, partition), windows,
							joined) &&
		   traces_as_much(columns, partition, key);
}

/*
 * Return the partition of a window in place of a materialized view's key, if that is cheaper.  With
 * the longer key, one change leads to all keys of its partition, and each computes the window
 * again.
 */
static const Candidate *
fit_to_windows(const Columns *columns, const Candidate *choice)
{
	uint64 limit = rs_trace_effort + RS_SEARCH_EFFORT;
	bool has_windows = false;
	List *tried = NIL;
	List *mappings;
	ListCell *cell;

	foreach (cell, columns->tree->parts)
		has_windows |= window_above(lfirst(cell)) != NULL;
	if (!has_windows)
		return choice;
	mappings = rs_mappings_to(columns->view, choice->key);
	foreach (cell, mappings)
	{
		List *partition = found_columns(choice->key, lfirst(cell));

		if (partition == NIL || window_above(source_of(columns, lfirst(cell))) == NULL ||
			list_member(tried, partition) || rs_trace_effort >= limit)
			continue;
		if (prefers_partition(columns, choice->key, mappings, partition))
			return make_candidate(partition,
								  "The key follows from PARTITION BY in the view's query. "
								  "Rows may share a key.");
		tried = lappend(tried, partition);
	}
	return choice;
}

/* ----------------------------------------------------------------- choosing */

/*
 * Return the key of a materialized view without the columns that the LIMIT of a LATERAL subquery
 * chooses.  They save a lookup no work, and a changed parent would lead to a key for each child.
 */
static const Candidate *
fit_to_limits(const Columns *columns, const Candidate *choice)
{
	List *parent = list_difference(choice->key, names_of(columns, columns->limited));

	if (parent == NIL || equal(parent, choice->key) ||
		!traces_as_much(columns, parent, choice->key))
		return choice;
	return make_candidate(parent, "The key follows from a LATERAL subquery with LIMIT in the "
								  "view's query. Rows may share a key.");
}

/* Return names as the argument of derive. */
char *
rs_key_argument(List *key)
{
	return psprintf("key => %s", quote_literal_cstr(OidOutputFunctionCall(
									 F_ARRAY_OUT, rs_list_array(key, NAMEOID))));
}

/* Raise the error for a view without a provable key.  The key in its hint is only a guess. */
static void
ask_for_key(const Columns *columns)
{
	Bitmapset *plain = plain_columns(columns);
	const char *hint = "Add columns that identify a row to the view.";

	if (bms_overlap(plain, columns->likely))
		plain = bms_intersect(plain, columns->likely);
	if (!bms_is_empty(plain))
		hint = psprintf("Pass the columns that identify a row, perhaps %s. If there "
						"are none, add the ids of the tables to the view.",
						rs_key_argument(names_of(columns, plain)));

	ereport(ERROR, errcode(ERRCODE_INVALID_TABLE_DEFINITION),
			errmsg("could not infer a key for view %s", rs_relation_label(columns->view->oid)),
			errdetail(WHAT_A_KEY_IS " Neither a GROUP BY, a DISTINCT nor a unique index shows that "
									"this view has one."),
			errhint("%s", hint));
}

/*
 * A table can only have a key that one of its indexes enforces.  Return the inferred key if it has
 * an index, or else the first indexed key that is provably unique in the view, or raise an error.
 */
static const Candidate *
fit_to_table(const Columns *columns, Oid target, const Candidate *inferred, const List *indexed)
{
	const Candidate *proven = NULL;
	ListCell *cell;

	Assert(indexed != NIL);
	foreach (cell, indexed)
	{
		Bitmapset *key = set_of(columns, ((Candidate *) lfirst(cell))->key);

		if (bms_equal(key, set_of(columns, inferred->key)))
			return inferred;
		if (proven == NULL && is_unique(columns, key, NULL))
			proven = lfirst(cell);
	}
	if (proven == NULL)
		ereport(ERROR, errcode(ERRCODE_INVALID_TABLE_DEFINITION),
				errmsg("table %s has no unique index on the key (%s) of view %s",
					   rs_relation_label(target), rs_quoted_names(inferred->key),
					   rs_relation_label(columns->view->oid)),
				errdetail(WHAT_A_KEY_IS " %s", inferred->origin),
				errhint("Replace the table's index by one on that key, or drop the table. If its "
						"index is right, pass %s.",
						rs_key_argument(((Candidate *) linitial(indexed))->key)));
	return proven;
}

List *
rs_choose_key(const RsView *view, Oid target, const RsDefinition *old, const char **origin)
{
	Columns columns = read_columns(view);
	List *indexed = keys_of_indexes(&columns, target);
	const Candidate *choice;

	if (old != NULL && is_unique(&columns, set_of(&columns, old->key), NULL))
		return old->key;
	choice = key_of_query(&columns);
	if (choice == NULL || bms_overlap(set_of(&columns, choice->key), columns.unfit) ||
		(target == view->oid && hides_changes(&columns, choice->key)))
	{
		/* No usable key is proven, so trust the user.  Runs do not rely on uniqueness. */
		if (old != NULL && bms_is_subset(set_of(&columns, old->key), columns.all))
			return old->key;
		if (target == view->oid)
			choice = key_without_proof(&columns, indexed);
		else if (indexed != NIL)
			choice = linitial(indexed);
	}
	else if (target != view->oid && indexed != NIL && choice->key != NIL)
		choice = fit_to_table(&columns, target, choice, indexed);
	if (choice == NULL)
	{
		ask_for_key(&columns);
		return NIL; /* not reached */
	}
	if (target == view->oid)
		choice = fit_to_windows(&columns, fit_to_limits(&columns, choice));
	if (old == NULL || !equal(old->key, choice->key))
		*origin = choice->origin;
	return choice->key;
}

List *
rs_usable_key(Oid view, List *key, const char **origin)
{
	List *unusable = NIL;
	ListCell *cell;

	foreach (cell, key)
	{
		Form_pg_attribute column = rs_find_column(view, lfirst(cell));

		/* rs_key_columns reports a wrong name. */
		if (column != NULL && !has_usable_type(column))
			unusable = lappend(unusable, lfirst(cell));
	}
	if (unusable != NIL)
		*origin = psprintf("A key cannot have the type or collation of %s. Rows may share a key.",
						   rs_quoted_names(unusable));
	return list_difference(key, unusable);
}
