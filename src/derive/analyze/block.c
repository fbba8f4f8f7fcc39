/*-------------------------------------------------------------------------
 *
 * block.c
 *	  Find the blocks of a view, and replace each one by its partial aggregate.
 *
 * Each query level with aggregates has at most one block (partials.h).  In
 *
 *		SELECT c.id, c.name, sum(o.total)
 *		FROM customers c JOIN orders o ON o.customer = c.id WHERE o.paid GROUP BY c.id
 *
 * a group has one customer, so the block is "orders WHERE paid".  The rest of the query reads only
 * o.customer from it, so the partial aggregate has the sums for each customer.
 *
 * This file chooses the tables and edits FROM, and redirect.c rewrites the expressions.  A level
 * whose block is refused stays as it is, so runs compute its aggregates from the tables.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/redirect.h"

#include "catalog/index.h"
#include "catalog/namespace.h"
#include "catalog/pg_authid_d.h"
#include "catalog/pg_constraint.h"
#include "funcapi.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"

/* Flatten a join tree into its items and its conditions. */
static void
survey(const Query *level, Node *node, RsFromItems *from)
{
	if (IsA(node, JoinExpr))
	{
		survey(level, ((JoinExpr *) node)->larg, from);
		survey(level, ((JoinExpr *) node)->rarg, from);
		from->conditions = list_concat(from->conditions, rs_conjuncts(((JoinExpr *) node)->quals));
		from->has_outer_join |= ((JoinExpr *) node)->jointype != JOIN_INNER;
	}
	else
	{
		int index = castNode(RangeTblRef, node)->rtindex;
		const RangeTblEntry *entry = rt_fetch(index, level->rtable);

		from->items = lappend(from->items, node);
		/* ONLY of a partitioned table has no rows, whatever happens to its partitions. */
		if (entry->rtekind == RTE_RELATION &&
			(entry->inh || entry->relkind != RELKIND_PARTITIONED_TABLE))
			from->tables = bms_add_member(from->tables, index);
	}
}

/* Return the call of a FROM item that is a lateral function with one column, or else NULL. */
static Node *
lateral_call(const Query *level, int index)
{
	const RangeTblEntry *entry = rt_fetch(index, level->rtable);
	Node *call;

	if (!entry->lateral || list_length(entry->functions) != 1 || entry->funcordinality)
		return NULL;
	call = linitial_node(RangeTblFunction, entry->functions)->funcexpr;
	return get_expr_result_type(call, NULL, NULL) == TYPEFUNC_SCALAR ? call : NULL;
}

static bool
has_outer_column(Node *node, void *arg)
{
	if (node != NULL && IsA(node, Var))
		return ((Var *) node)->varlevelsup > 0;
	return node != NULL &&
		   (IsA(node, Aggref) || expression_tree_walker(node, has_outer_column, arg));
}

/* Return the expressions of GROUP BY. */
static List *
groups_of(const Query *level)
{
	if (rs_grouping_step(level) != NULL)
		return *rs_grouping_step(level);
	return get_sortgrouplist_exprs(level->groupClause, level->targetList);
}

static RsFromItems
from_of(const Query *level)
{
	RsFromItems from = {0};
	ListCell *cell;

	foreach (cell, level->jointree->fromlist)
		survey(level, lfirst(cell), &from);
	/* With an outer join, the tree is kept, and so each ON stays where it is. */
	if (from.has_outer_join)
		from.conditions = NIL;
	from.conditions = list_concat(from.conditions, rs_conjuncts(level->jointree->quals));
	foreach (cell, from.items)
	{
		int index = lfirst_node(RangeTblRef, cell)->rtindex;
		Node *call = lateral_call(level, index);

		if (call != NULL && !from.has_outer_join && !checkExprHasSubLink(call) &&
			!has_outer_column(call, NULL) && bms_is_subset(pull_varnos(NULL, call), from.tables))
			from.calls = bms_add_member(from.calls, index);
	}
	return from;
}

/*
 * Add the outer joins that can replace the partial aggregate's row by NULLs.  Return true if it is
 * in the tree.
 */
static bool
find_nulling_joins(Node *node, RsCut *cut)
{
	const JoinExpr *join = (JoinExpr *) node;
	bool is_left;

	if (!IsA(node, JoinExpr))
		return castNode(RangeTblRef, node)->rtindex == cut->partial;
	is_left = find_nulling_joins(join->larg, cut);
	if (!is_left && !find_nulling_joins(join->rarg, cut))
		return false;
	if (join->jointype == JOIN_FULL || join->jointype == (is_left ? JOIN_RIGHT : JOIN_LEFT))
		cut->nulled_by = bms_add_member(cut->nulled_by, join->rtindex);
	return true;
}

/*
 * Return true if each column of a primary key is one of the expressions.  "relation" is the varno
 * that the table has in them.
 */
static bool
has_primary_key(Oid table, int relation, const List *expressions)
{
	Oid constraint;
	Bitmapset *key = get_primary_key_attnos(table, false, &constraint);
	Bitmapset *columns = NULL;
	ListCell *cell;

	foreach (cell, expressions)
	{
		if (IsA(rs_term_bare(lfirst(cell)), Var))
			pull_varattnos(lfirst(cell), relation, &columns);
	}
	return key != NULL && bms_is_subset(key, columns);
}

/* Return true if conditions and calls connect all items of a block. */
static bool
is_connected(const RsBlock *block)
{
	int items = list_length(block->tables);
	Bitmapset *joined = bms_make_singleton(1);
	List *links = NIL;
	ListCell *cell;

	foreach (cell, block->conditions)
		links = lappend(links, rs_term_relations(lfirst(cell)));
	foreach (cell, block->calls)
		links = lappend(links, bms_add_member(rs_term_relations(lfirst(cell)), ++items));
	/* Each round reaches at least one more item, until none is left. */
	for (int i = 0; i < items; i++)
		foreach (cell, links)
		{
			if (bms_overlap(lfirst(cell), joined))
				joined = bms_add_members(joined, lfirst(cell));
		}
	return bms_num_members(joined) == items;
}

/* Move the conditions that the block can check into it.  Return the FROM without the block. */
static FromExpr *
remove_block(RsCut *cut)
{
	const RsFromItems *from = cut->from;
	List *items = NIL;
	List *kept = NIL;
	Node *where = NULL;
	ListCell *cell;

	/* Below an outer join, a condition of WHERE would turn rows into NULLs, and not remove them. */
	foreach (cell, from->conditions)
	{
		if (cut->nulled_by == NULL && rs_cut_is_local(lfirst(cell), cut))
			cut->block->conditions =
				lappend(cut->block->conditions, rs_cut_into_block(lfirst(cell), cut));
		else if (cut->nulled_by != NULL || !rs_cut_add_bound(cut, lfirst(cell)))
			kept = lappend(kept, lfirst(cell));
	}
	for (int index = -1; (index = bms_next_member(from->calls, index)) >= 0;)
		cut->block->calls =
			lappend(cut->block->calls, rs_cut_into_block(lateral_call(cut->level, index), cut));
	/* Do not store a cross product. */
	if (!is_connected(cut->block))
		rs_cut_refuse(cut, "no condition joins their tables");
	if (kept != NIL)
		where = (Node *) make_ands_explicit(kept);
	/* The block is then one table, whose node will refer to the partial aggregate. */
	if (from->has_outer_join)
		return makeFromExpr(cut->level->jointree->fromlist, where);
	foreach (cell, from->items)
	{
		int index = lfirst_node(RangeTblRef, cell)->rtindex;

		if (index == cut->partial || !rs_cut_contains(cut, index))
			items = lappend(items, lfirst(cell));
	}
	return makeFromExpr(items, where);
}

/* Refuse a partial aggregate that would have a row for each row of its block. */
static void
check_size(RsCut *cut)
{
	List *groups = NIL;
	bool is_unique = true;
	ListCell *cell;

	for (int i = 0; i < cut->block->groups; i++)
		groups = lappend(groups, rs_partial_column(cut->block, i)->value);
	foreach (cell, cut->block->tables)
		is_unique &= has_primary_key(lfirst_oid(cell), foreach_current_index(cell) + 1, groups);
	if (is_unique)
		rs_cut_refuse(cut, "a partial aggregate would have as many rows as the table");
	if (cut->block->groups > INDEX_MAX_KEYS)
		rs_cut_refuse(cut, "they have too many columns in GROUP BY");
}

/*
 * Put the partial aggregate into the range table.  The entries of the tables remain, to check
 * privileges.
 */
static void
add_partial_entry(RsCut *cut)
{
	Query *level = cut->level;
	RangeTblEntry *entry = makeNode(RangeTblEntry);
	ListCell *cell;

	entry->rtekind = RTE_RELATION;
	entry->relid = cut->block->relation;
	entry->relkind = RELKIND_MATVIEW;
	entry->rellockmode = AccessShareLock;
	entry->eref = makeAlias(cut->block->name, NIL);
	for (int i = 1; i <= list_length(cut->block->columns); i++)
		entry->eref->colnames = lappend(entry->eref->colnames, makeString(psprintf("c%d", i)));
	/* Before its partial aggregate exists, the query is only analyzed. */
	if (OidIsValid(entry->relid))
		rs_read_as(level, entry, BOOTSTRAP_SUPERUSERID);
	/* Nothing reads the columns of the joins any more. */
	foreach (cell, level->rtable)
		lfirst_node(RangeTblEntry, cell)->joinaliasvars = NIL;
	/* The calls read columns that the query no longer has. */
	for (int index = -1; (index = bms_next_member(cut->from->calls, index)) >= 0;)
	{
		RangeTblEntry *call = rt_fetch(index, level->rtable);

		*call = (RangeTblEntry){.type = T_RangeTblEntry, .rtekind = RTE_RESULT, .eref = call->eref};
	}
	level->rtable = lappend(level->rtable, rt_fetch(cut->partial, level->rtable));
	lfirst(list_nth_cell(level->rtable, cut->partial - 1)) = entry;
}

static List *
tables_of(const Query *level, const Bitmapset *indexes)
{
	List *tables = NIL;

	for (int index = -1; (index = bms_next_member(indexes, index)) >= 0;)
		tables = lappend_oid(tables, rt_fetch(index, level->rtable)->relid);
	return tables;
}

/*
 * A partial aggregate is retired by renaming its indexes (derive/sql/partial.sql), so look for
 * the name of its first index.
 */
Oid
rs_find_partial(const char *name)
{
	Oid index =
		get_relname_relid(rs_partial_index(name), get_namespace_oid(RS_INTERNAL_SCHEMA, false));

	return IndexGetRelation(index, true);
}

/*
 * Return the block of these tables.  Unless it is refused, the query now reads its partial
 * aggregate.
 */
static RsBlock *
cut_block(Query *level, const RsFromItems *from, Bitmapset *tables, const char *name)
{
	RsBlock *block = palloc0(sizeof(RsBlock));
	RsCut cut = {level, from, tables, block, bms_next_member(tables, -1)};
	RsClauses clauses = {.outputs = level->targetList, .having = level->havingQual};
	List **step = rs_grouping_step(level);

	Assert(!bms_is_empty(tables) && bms_is_subset(tables, from->tables));
	block->tables = tables_of(level, tables);
	block->name = name;
	block->relation = rs_find_partial(name);
	if (from->has_outer_join && bms_num_members(tables) > 1)
		rs_cut_refuse(&cut, "they read several tables beside an outer join");
	else if (bms_num_members(tables) > RS_INPUTS)
		rs_cut_refuse(&cut, "they join too many tables");
	for (int i = 0; i < list_length(level->jointree->fromlist); i++)
		(void) find_nulling_joins(list_nth(level->jointree->fromlist, i), &cut);
	cut.groups = groups_of(level);
	if (step != NULL)
		clauses.groups = *step;
	clauses.from = remove_block(&cut);
	clauses = rs_cut_redirect(&cut, clauses);
	check_size(&cut);
	if (block->refusal != NULL)
		return block;
	/*
	 * The level is unchanged up to here, so that the caller can try other tables after a refusal.
	 */
	level->jointree = clauses.from;
	level->targetList = clauses.outputs;
	level->havingQual = clauses.having;
	if (step != NULL)
		*step = clauses.groups;
	level->hasTargetSRFs =
		expression_returns_set((Node *) list_make2(clauses.outputs, clauses.groups));
	if (RS_DEFECT("lose_totals") && level->groupingSets != NIL)
		level->groupingSets = linitial_node(GroupingSet, level->groupingSets)->content;
	add_partial_entry(&cut);
	return block;
}

/* The indexes in the range table that aggregates read. */
typedef struct Aggregated
{
	Bitmapset *by_extremes; /* min, max, and those with DISTINCT */
	Bitmapset *by_others;
} Aggregated;

static bool
find_aggregated(Node *node, Aggregated *found)
{
	if (node == NULL || !IsA(node, Aggref))
		return expression_tree_walker(node, find_aggregated, found);
	if (rs_is_extreme((Aggref *) node) || ((Aggref *) node)->aggdistinct != NIL)
		found->by_extremes = bms_add_members(found->by_extremes, pull_varnos(NULL, node));
	else
		found->by_others = bms_add_members(found->by_others, pull_varnos(NULL, node));
	return false;
}

/*
 * Return the FROM items that a block must contain, with their tables in place of calls.  min, max
 * and DISTINCT also work outside a block, so their items count only if no other aggregate reads
 * any.
 */
static Bitmapset *
aggregated_items(const Query *level, const RsFromItems *from)
{
	Aggregated found = {0};
	Bitmapset *items = NULL;
	ListCell *cell;

	(void) find_aggregated((Node *) list_make2(level->targetList, level->havingQual), &found);
	/* pull_varnos also returns outer joins. */
	foreach (cell, from->items)
		items = bms_add_member(items, lfirst_node(RangeTblRef, cell)->rtindex);
	items = bms_intersect(items, found.by_others != NULL ? found.by_others : found.by_extremes);
	for (int index = -1; (index = bms_next_member(from->calls, index)) >= 0;)
		items = bms_add_members(items, pull_varnos(NULL, lateral_call(level, index)));
	return bms_difference(items, from->calls);
}

/*
 * Return the block of a query.  The best one has all tables of which a group can have several rows.
 * The next has only those that the aggregates read.
 */
static RsBlock *
cut_level(Query *level, const char *name)
{
	RsBlock *block = palloc0(sizeof(RsBlock));
	List *groups = groups_of(level);
	RsFromItems from = from_of(level);
	Bitmapset *read = aggregated_items(level, &from);
	Bitmapset *wide = bms_copy(read);
	ListCell *cell;

	block->tables = tables_of(level, from.tables);
	for (int index = -1; (index = bms_next_member(from.tables, index)) >= 0;)
	{
		if (!has_primary_key(rt_fetch(index, level->rtable)->relid, index, groups))
			wide = bms_add_member(wide, index);
	}
	foreach (cell, level->rtable)
	{
		if (lfirst_node(RangeTblEntry, cell)->lateral &&
			!bms_is_member(foreach_current_index(cell) + 1, from.calls))
			block->refusal = "their FROM has a LATERAL item";
	}
	if (bms_is_empty(wide) || !bms_is_subset(wide, from.tables))
		block->refusal =
			"they aggregate only one row, or a subquery, view or function that cannot be merged";
	if (block->refusal != NULL)
		return block;
	block = cut_block(level, &from, wide, name);
	if (block->refusal != NULL && !bms_is_empty(read) && !bms_equal(read, wide))
		block = cut_block(level, &from, read, name);
	return block;
}

/*
 * Like cut_level, but first try with the simple subqueries merged into the query.  If that fails, a
 * block may still be possible beside them.
 */
static RsBlock *
cut_merged(Query *level, const char *name)
{
	RsFromItems from = from_of(level);
	Query *merged = rs_pull_up(level, &from);
	RsBlock *block;
	RsBlock *beside;

	check_stack_depth();
	if (merged == NULL)
		return cut_level(level, name);
	block = cut_merged(merged, name);
	if (block->refusal == NULL)
	{
		*level = *merged;
		return block;
	}
	beside = cut_level(level, name);
	return beside->refusal == NULL ? beside : block;
}

/*
 * Try each level that has aggregates, inner ones first.  The order gives the partial aggregates
 * their names, so it must be the same each time that a view is analyzed.
 */
static bool
search_levels(Node *node, RsPartials *partials)
{
	Query *level = (Query *) node;
	RsBlock *block;
	Query *copy;

	if (node == NULL || !IsA(node, Query))
		return expression_tree_walker(node, search_levels, partials);
	(void) query_tree_walker(level, search_levels, partials, QTW_IGNORE_JOINALIASES);
	if (!level->hasAggs)
		return false;
	copy = rs_copy_node(level);
	/* Without its grouping step, PostgreSQL 18 would move conditions below a ROLLUP. */
	if (copy->groupingSets == NIL)
	{
		rs_flatten_grouping(copy);
		rs_forget_grouping(copy);
	}
	rs_flatten_level(copy);
	block = cut_merged(copy,
					   rs_partial_name(partials->subscription, list_length(partials->blocks) + 1));
	if (block->refusal != NULL)
		partials->refused = lappend(partials->refused, block);
	else
	{
		partials->blocks = lappend(partials->blocks, block);
		partials->bounds = list_concat(partials->bounds, block->bounds);
		*level = *copy;
	}
	return false;
}

/* Find the blocks of a query whose views are expanded.  This changes the query. */
static RsPartials *
find_blocks(Query *view, int32 subscription)
{
	RsPartials *partials = palloc(sizeof(RsPartials));

	*partials = (RsPartials){CurrentMemoryContext, subscription, .view = view};
	(void) search_levels((Node *) view, partials);
	partials->fingerprint = rs_blocks_fingerprint(partials->blocks);
	return partials;
}

RsPartials *
rs_find_partials(const RsDerived *derived)
{
	RsPartials *partials = find_blocks(rs_expand_view(rs_real_side(&derived->definition)),
									   derived->definition.subscription);
	ListCell *cell;

	if (derived->view->input.reason == NULL)
		return partials;
	/* Stored sums would miss the changes of that input. */
	foreach (cell, partials->blocks)
		((RsBlock *) lfirst(cell))->refusal = "the view has an input that cannot be watched";
	partials->refused = list_concat(partials->blocks, partials->refused);
	partials->blocks = NIL;
	return partials;
}

Bitmapset *
rs_aggregated_columns(const RsPartials *partials, Oid table)
{
	Bitmapset *columns = NULL;
	ListCell *cell;
	ListCell *part;

	foreach (cell, partials->blocks)
	{
		const RsBlock *block = lfirst(cell);
		List *read = list_concat_copy(block->conditions, block->calls);

		foreach (part, block->bounds)
			read = lappend(read, ((RsBlockBound *) lfirst(part))->term);
		foreach (part, block->columns)
			read = lappend(read, ((RsPartialColumn *) lfirst(part))->value);
		foreach (part, pull_var_clause((Node *) read, 0))
		{
			const Var *var = lfirst(part);

			if (var->varno <= list_length(block->tables) &&
				list_nth_oid(block->tables, var->varno - 1) == table)
				columns = bms_add_member(columns, var->varattno);
		}
	}
	return columns;
}

List *
rs_blocks_of(const RsDerived *derived)
{
	if (derived->definition.partials == NULL)
		return NIL;
	return derived->definition.partials->blocks;
}

bool
rs_is_total(const RsDerived *derived)
{
	return rs_blocks_of(derived) != NIL && derived->definition.partials->refused == NIL &&
		   rs_has_only_one_row(derived->view, &derived->definition);
}
