/*-------------------------------------------------------------------------
 *
 * pushdown.c
 *	  Carry the key of a lookup to the tables of the view that the planner would read completely.
 *
 * The planner moves no condition into a CTE that is read twice or below a ROLLUP, and no join into
 * a grouped subquery.  Nor does it move one from the output of a LATERAL subquery to the tables
 * before it.  So we copy the view's tree, and put a filter on each occurrence of a table there.
 * The filter says that the occurrence's mapping leads from the row to the key:
 *
 *	column = key		if the row itself has a column of the key
 *	a range of time		if it has a time whose bucket is such a column (bucket.c)
 *	EXISTS (..)			if the mapping joins other tables, which then get one of the first two
 *
 * Why the rows of the key stay the same
 *
 * Delete the rows that fail a filter, one row at a time, from one occurrence at a time.  If such a
 * step changes the view's rows for a key, a mapping of that occurrence leads from the deleted row
 * to the key, in any superset of the remaining rows (trace/facts.c).  The unfiltered tables, which
 * the EXISTS reads, are such a superset.  So the row would have passed its filter.
 *
 * That covers rows which prevent other rows, as below NOT EXISTS, EXCEPT or an outer join.  It
 * needs no unique key, because a filter never repeats a row.  It also holds for any part of the
 * key's columns.  But an occurrence can have several mappings, such as one per reader of its CTE.
 * It gets a filter only if they all give the same one.
 *
 * The rows of other keys can be wrong, so the statement must still compare the view's columns with
 * the key.  If such a row raises an error, the run computes the whole view without filters.  Apart
 * from buckets, filters only compare columns, because an expression could fail for a row that the
 * view ignores.
 *
 * A filter is directly above its table, and so below all outer joins and GROUP BY.  Its Vars
 * therefore have no nulling joins, and never refer to an RTE_GROUP.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "catalog/pg_opfamily_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parse_relation.h"
#include "parser/parsetree.h"
#include "rewrite/rewriteHandler.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/typcache.h"

/* -------------------------------------------------------------- occurrences */

Query *
rs_expand_view(RsSide side)
{
	Query *query = rs_copy_node(side.query);

	if (query == NULL)
	{
		RsSelect *select = rs_select_begin();
		int view = rs_from_relation(select, side.relation, true);
		int columns = list_length(rs_column_names(side.relation));

		for (int i = 1; i <= columns; i++)
			rs_select_value(select, rs_column(select, view, i));
		query = rs_select_end(select);
	}
	AcquireRewriteLocks(query, true, false);
	return linitial(QueryRewrite(query));
}

/* A table in a join tree. */
typedef struct Occurrence
{
	Query *level;
	int depth;      /* 1 for the view's top level */
	Node **node;    /* the link to it in the join tree, where a filter can be inserted */
	int index;      /* in the range table */
	bool is_hidden; /* see is_hidden() */
} Occurrence;

typedef struct Search
{
	int depth;
	List *found;
} Search;

static void
search_from(Query *level, Node **node, Search *search)
{
	Occurrence *occurrence;
	ListCell *cell;

	if (IsA(*node, FromExpr))
	{
		foreach (cell, ((FromExpr *) *node)->fromlist)
			search_from(level, (Node **) &lfirst(cell), search);
	}
	else if (IsA(*node, JoinExpr))
	{
		search_from(level, &((JoinExpr *) *node)->larg, search);
		search_from(level, &((JoinExpr *) *node)->rarg, search);
	}
	else if (rt_fetch(((RangeTblRef *) *node)->rtindex, level->rtable)->rtekind == RTE_RELATION)
	{
		occurrence = palloc(sizeof(Occurrence));
		*occurrence = (Occurrence){level, search->depth, node, ((RangeTblRef *) *node)->rtindex};
		search->found = lappend(search->found, occurrence);
	}
}

static bool
search_levels(Node *node, Search *search)
{
	Query *level = (Query *) node;

	if (node == NULL || !IsA(node, Query))
		return expression_tree_walker(node, search_levels, search);
	search->depth++;
	search_from(level, (Node **) &level->jointree, search);
	(void) query_tree_walker(level, search_levels, search, 0);
	search->depth--;
	return false;
}

/* Return an Occurrence for each table at any level.  Copies of a query give the same order. */
static List *
find_occurrences(Query *query)
{
	Search search = {0};

	(void) search_levels((Node *) query, &search);
	return search.found;
}

static RangeTblEntry *
entry_of(const Occurrence *occurrence)
{
	return rt_fetch(occurrence->index, occurrence->level->rtable);
}

/* Trace a copy of a query, in which each table has its position in find_occurrences as a label. */
static RsTree *
trace_occurrences(const Query *query)
{
	Query *copy = rs_copy_node(query);
	ListCell *cell;

	foreach (cell, find_occurrences(copy))
		rs_label_occurrence(entry_of(lfirst(cell)), foreach_current_index(cell));
	return rs_trace_query(copy);
}

/* A copy of a view that is getting its filters. */
typedef struct Pushdown
{
	Oid view;
	const RsTree *tree;
	List *occurrences;
	bool has_hidden;
	bool has_filters;
} Pushdown;

/* Return the occurrence for the id of a table's part. */
static Occurrence *
occurrence_of(const Pushdown *pushdown, int id)
{
	return list_nth(pushdown->occurrences,
					rs_occurrence_position(rs_trace_table(pushdown->tree, id)));
}

static const RsStep *
step_of(const RsMapping *mapping, int position)
{
	return list_nth(mapping->steps, position);
}

/* ------------------------------------------------- the limits of the planner */

/* This section decides only where a filter is useful.  A filter would be right anywhere. */

/* Return true if a level is a CTE that the planner computes separately from its readers. */
static bool
is_materialized(const RsPart *level)
{
	const CommonTableExpr *cte = level->cte;

	if (cte == NULL || cte->ctematerialized == CTEMaterializeNever)
		return false;
	return cte->ctematerialized == CTEMaterializeAlways || cte->cterefcount > 1;
}

/* Return true if the planner moves no condition of a join into a level. */
static bool
stops_joins(const RsPart *level)
{
	const Query *query = (Query *) level->node;

	return query->groupClause != NIL || query->distinctClause != NIL || query->hasWindowFuncs ||
		   query->setOperations != NULL || is_materialized(level);
}

/*
 * Return true if a level is a UNION ALL that has a whole table as a branch.  The planner does move
 * joins into such a branch, but only as long as it has no filter.
 */
static bool
appends_table(const RsPart *level, const RsPart *table)
{
	const SetOperationStmt *operation = (SetOperationStmt *) ((Query *) level->node)->setOperations;
	const RsPart *from = table->parent;

	return operation != NULL && operation->op == SETOP_UNION && operation->all &&
		   list_length(from->children) == 1 && rs_part_condition(from) == NULL;
}

static bool
is_full_join(const RsPart *part)
{
	return IsA(part->node, JoinExpr) && ((JoinExpr *) part->node)->jointype == JOIN_FULL;
}

/* Return true if a LATERAL subquery of a level reads the FROM item that contains a table. */
static bool
feeds_lateral(const RsPart *level, const RsPart *table)
{
	ListCell *item;
	ListCell *cell;

	foreach (item, ((Query *) level->node)->rtable)
	{
		const RangeTblEntry *entry = lfirst(item);

		if (entry->rtekind != RTE_SUBQUERY || !entry->lateral)
			continue;
		foreach (cell, pull_vars_of_level((Node *) entry->subquery, 1))
		{
			Var column = *lfirst_node(Var, cell);

			column.varlevelsup = 0;
			if (rs_part_contains(rs_part_of_column(level, rs_level_bare(level, (Node *) &column)),
								 table))
				return true;
		}
	}
	return false;
}

/*
 * Return true if the planner might not carry the key to a table.  Any other table gets only the
 * filters for buckets, so the statements of most views stay as they are.
 */
static bool
is_hidden(const RsPart *table)
{
	bool is_enclosed = false;

	for (const RsPart *part = table->parent; part != NULL; part = part->parent)
	{
		bool is_join = !IsA(part->node, SetOperationStmt) && list_length(part->children) > 1;

		if (is_full_join(part) || (is_enclosed && is_join))
			return true;
		if (!IsA(part->node, Query))
			continue;
		if (is_materialized(part) || ((Query *) part->node)->groupingSets != NIL ||
			feeds_lateral(part, table) ||
			(part->sublink != NULL && !contain_vars_of_level(part->node, 1)))
			return true;
		is_enclosed |= stops_joins(part) && !appends_table(part, table);
	}
	return false;
}

/*
 * Return true if an equality with the key could make the planner refuse a FULL JOIN.  query/fence.c
 * explains that, but it cannot keep out a condition that is inside the view.
 */
static bool
has_fragile_join(const RsTree *tree)
{
	ListCell *cell;

	foreach (cell, tree->parts)
	{
		const RsPart *part = lfirst(cell);

		if (is_full_join(part) && ((JoinExpr *) part->node)->usingClause == NIL &&
			is_andclause(rs_part_condition(part)))
			return true;
	}
	return false;
}

static void
mark_hidden(Pushdown *pushdown)
{
	ListCell *cell;

	if (has_fragile_join(pushdown->tree))
		return;
	foreach (cell, pushdown->tree->parts)
	{
		const RsPart *part = lfirst(cell);

		if (rs_trace_table(pushdown->tree, part->id) == NULL || !is_hidden(part))
			continue;
		occurrence_of(pushdown, part->id)->is_hidden = true;
		pushdown->has_hidden = true;
	}
}

/* Return true if a mapping has a join that the planner cannot follow back to its source. */
static bool
needs_semi_join(const RsTree *tree, const RsMapping *mapping)
{
	const RsPart *source = list_nth(tree->parts, step_of(mapping, 0)->relation - 1);
	const RsPart *level;

	for (level = source->level; level->parent != NULL; level = level->parent->level)
	{
		/* A correlated subquery has its join inside. */
		if (contain_vars_of_level(level->node, 1))
			return false;
		if (stops_joins(level))
			break;
	}
	for (int i = 1; i < list_length(mapping->steps); i++)
	{
		if (!rs_part_contains(level, list_nth(tree->parts, step_of(mapping, i)->relation - 1)))
			return true;
	}
	return false;
}

/* ------------------------------------------------------------------ filters */

/* Some columns of a lookup's key. */
typedef struct Key
{
	List *columns; /* as rs_trace_mappings takes them */
	List *values;  /* as rs_push_down_key takes them */
	Bitmapset *nulls;
} Key;

static void
add_column(Key *key, Var *column, Node *value)
{
	if (value == NULL)
		key->nulls = bms_add_member(key->nulls, list_length(key->columns));
	key->columns = lappend(key->columns, column);
	key->values = lappend(key->values, value);
}

/* Return the expression for a column of a term, whose table is this FROM item of a level. */
static Node *
table_column(const Var *term, Oid table, int item, int levels_up)
{
	Var *column = makeVar(item, term->varattno, InvalidOid, -1, InvalidOid, levels_up);

	/* A term has the base type of a domain. */
	get_atttypetypmodcoll(table, column->varattno, &column->vartype, &column->vartypmod,
						  &column->varcollid);
	return rs_relabel((Node *) column, term->vartype, term->varcollid);
}

/* Return true if two columns consider the same values equal.  text and citext do not. */
static bool
have_same_equality(const Var *one, const Var *other)
{
	const TypeCacheEntry *left = lookup_type_cache(one->vartype, TYPECACHE_BTREE_OPFAMILY);
	const TypeCacheEntry *right = lookup_type_cache(other->vartype, TYPECACHE_BTREE_OPFAMILY);

	if (left->btree_opf != right->btree_opf ||
		(left->btree_opintype != right->btree_opintype && left->btree_opf != INTEGER_BTREE_FAM_OID))
		return false;
	return one->varcollid == other->varcollid ||
		   (rs_collation_is_exact(one->varcollid) && rs_collation_is_exact(other->varcollid));
}

/*
 * Return the condition that a term has the value of a column of the key.  Return NULL unless the
 * term is a column or a bucket of a step's table.  That table is FROM item "item" at this depth.
 */
static Node *
key_condition(const Key *key, int position, Node *term, const RsStep *step, int item, int depth)
{
	const Var *column = list_nth(key->columns, position);
	Node *value = rs_copy_node(list_nth(key->values, position));
	Node *test;

	if (!bms_equal(rs_term_relations(term), bms_make_singleton(step->relation)))
		return NULL;
	/* The value belongs to the query around the view, but is used at the table's level. */
	IncrementVarSublevelsUp(value, depth, 0);
	term = rs_copy_node(rs_term_bare(term));
	if (!IsA(term, Var))
	{
		ChangeVarNodes(term, step->relation, item, 0);
		return rs_bucket_filter(step->table, term, value, column->vartype);
	}
	if (!have_same_equality((Var *) term, column))
		return NULL;
	term = table_column((Var *) term, step->table, item, 0);
	if (value != NULL)
		return rs_comparison(term, BTEqualStrategyNumber, value);
	test = rs_null_test(term);
	rs_label_null_key((NullTest *) test);
	return test;
}

static bool
is_column(Node *term)
{
	return term != NULL && IsA(rs_term_bare(term), Var);
}

/* Return the filter that one mapping allows for its occurrence, or NULL. */
typedef Node *(*MakeFilter)(const Pushdown *pushdown, const Occurrence *own,
							const RsMapping *mapping, const Key *key);

/* A MakeFilter for a key of one column, which is a column of the row. */
static Node *
column_filter(const Pushdown *pushdown, const Occurrence *own, const RsMapping *mapping,
			  const Key *key)
{
	Node *term = linitial(mapping->key);

	if (!own->is_hidden || !is_column(term))
		return NULL;
	return key_condition(key, 0, term, step_of(mapping, 0), own->index, own->depth);
}

/* A MakeFilter for a key of one column, which is a bucket of the row. */
static Node *
bucket_filter(const Pushdown *pushdown, const Occurrence *own, const RsMapping *mapping,
			  const Key *key)
{
	Node *term = linitial(mapping->key);

	if (is_column(term))
		return NULL;
	return key_condition(key, 0, term, step_of(mapping, 0), own->index, own->depth);
}

/* Return true if a mapping joins only tables, and only by equalities of columns. */
static bool
joins_by_columns(const RsMapping *mapping)
{
	ListCell *cell;

	for (int i = 1; i < list_length(mapping->steps); i++)
	{
		if (step_of(mapping, i)->call != NULL)
			return false;
		foreach (cell, step_of(mapping, i)->conditions)
		{
			const OpExpr *test = lfirst(cell);

			if (!IsA(test, OpExpr) || get_mergejoin_opfamilies(test->opno) == NIL ||
				!is_column(linitial(test->args)) || !is_column(lsecond(test->args)))
				return false;
		}
	}
	return true;
}

typedef struct SemiJoin
{
	const Occurrence *own;
	const RsMapping *mapping;
} SemiJoin;

/* Translate a term for the EXISTS.  Step 0 is the outer row, and step n is FROM item n. */
static Node *
bind_columns(Node *node, SemiJoin *join)
{
	const Var *var = (Var *) node;
	int step = 0;

	if (node == NULL || !IsA(node, Var))
		return expression_tree_mutator(node, bind_columns, join);
	while (step_of(join->mapping, step)->relation != var->varno)
		step++;
	if (step == 0)
		return table_column(var, join->mapping->source, join->own->index, 1);
	return table_column(var, step_of(join->mapping, step)->table, step, 0);
}

/* A MakeFilter for the columns of a key that the mapping finds in other tables. */
static Node *
semi_join(const Pushdown *pushdown, const Occurrence *own, const RsMapping *mapping, const Key *key)
{
	SemiJoin join = {own, mapping};
	bool has_key = false;
	RsSelect *select;
	Query *query;
	SubLink *exists;
	ListCell *cell;

	if (!own->is_hidden || !joins_by_columns(mapping) || !needs_semi_join(pushdown->tree, mapping))
		return NULL;
	select = rs_select_begin();
	for (int i = 1; i < list_length(mapping->steps); i++)
	{
		const RsStep *step = step_of(mapping, i);

		(void) rs_from_relation(select, step->table, step->inherits);
		foreach (cell, step->conditions)
			rs_select_where(select, bind_columns(lfirst(cell), &join));
		foreach (cell, mapping->key)
		{
			Node *test = key_condition(key, foreach_current_index(cell), lfirst(cell), step, i,
									   own->depth + 1);

			if (test == NULL)
				continue;
			rs_select_where(select, test);
			has_key = true;
		}
	}
	if (!has_key)
		return NULL;
	query = rs_select_end(select);
	/* Read each table as the view does.  Its owner has no privilege on a partial aggregate. */
	for (int i = 1; i < list_length(mapping->steps); i++)
	{
		const Occurrence *joined = occurrence_of(pushdown, step_of(mapping, i)->relation);

		rs_checked_role(query, rt_fetch(i, query->rtable)) =
			rs_checked_role(joined->level, entry_of(joined));
	}
	exists = makeNode(SubLink);
	exists->subLinkType = EXISTS_SUBLINK;
	exists->subselect = (Node *) query;
	exists->location = -1;
	return (Node *) exists;
}

/* --------------------------------------------------------- editing the view */

/* Return the filter on which all mappings of an occurrence agree, or NULL. */
static Node *
common_filter(const Pushdown *pushdown, const Occurrence *own, const List *mappings, const Key *key,
			  MakeFilter make)
{
	Node *result = NULL;
	ListCell *cell;

	foreach (cell, mappings)
	{
		const RsMapping *mapping = lfirst(cell);
		Node *filter;

		if (occurrence_of(pushdown, step_of(mapping, 0)->relation) != own)
			continue;
		filter = make(pushdown, own, mapping, key);
		if (filter == NULL || (result != NULL && !equal(filter, result)))
			return NULL;
		result = filter;
		if (RS_DEFECT(make == semi_join ? "first_semi_join" : "first_filter"))
			break;
	}
	return result;
}

/* Add one kind of filter to each occurrence that allows it.  Return true if there was one. */
static bool
add_filters(Pushdown *pushdown, const List *mappings, const Key *key, MakeFilter make)
{
	bool has_added = false;
	ListCell *cell;

	foreach (cell, pushdown->occurrences)
	{
		const Occurrence *own = lfirst(cell);
		Node *filter = common_filter(pushdown, own, mappings, key, make);

		if (filter == NULL)
			continue;
		/* Filter the table itself.  In WHERE, the filter would also remove rows of outer joins. */
		*own->node = (Node *) makeFromExpr(list_make1(*own->node), filter);
		own->level->hasSubLinks |= checkExprHasSubLink(filter);
		has_added = true;
	}
	pushdown->has_filters |= has_added;
	return has_added;
}

static List *
trace_key(const Pushdown *pushdown, const Key *key)
{
	return rs_trace_mappings(pushdown->tree, pushdown->view, key->columns, key->nulls);
}

static Var *
key_column(RsSide side, const String *name)
{
	AttrNumber number = rs_column_number(side, name);
	Oid type;
	int32 typmod;
	Oid collation;

	get_atttypetypmodcoll(side.relation, number, &type, &typmod, &collation);
	return makeVar(0, number, getBaseType(type), -1, collation, 0);
}

/* Return the query for rs_push_down_key, or NULL if it would have no filter. */
static Query *
filtered_view(RsSide side, List *names, List *values, List **buckets)
{
	Query *query = rs_expand_view(side);
	Pushdown pushdown = {side.relation, trace_occurrences(query), find_occurrences(query)};
	Key nulls = {0};
	Key others = {0};
	ListCell *name;
	ListCell *value;

	mark_hidden(&pushdown);
	/* Trace each column alone, because the mappings may agree only in some columns. */
	forboth(name, names, value, values)
	{
		Var *column = key_column(side, lfirst(name));
		Key single = {0};
		List *mappings;

		if (!pushdown.has_hidden && !rs_can_be_bucket(column->vartype))
			continue;
		add_column(&single, column, lfirst(value));
		add_column(lfirst(value) == NULL ? &nulls : &others, column, lfirst(value));
		mappings = trace_key(&pushdown, &single);
		(void) add_filters(&pushdown, mappings, &single, column_filter);
		if (add_filters(&pushdown, mappings, &single, bucket_filter))
			*buckets = lappend(*buckets, lfirst(name));
	}

	/*
	 * A semi-join takes the columns together, so that an index on several of them serves it.  But
	 * the NULL of an outer join has its own mappings, so use NULLs only if the key has no values.
	 */
	if (pushdown.has_hidden)
	{
		const Key *key = others.columns != NIL ? &others : &nulls;

		(void) add_filters(&pushdown, trace_key(&pushdown, key), key, semi_join);
	}
	return pushdown.has_filters ? query : NULL;
}

RsSide
rs_push_down_key(RsSide side, List *names, List *values, List **buckets)
{
	MemoryContext scratch;
	MemoryContext outer;
	const Query *query;

	*buckets = NIL;
	/* A target stores the key itself. */
	if (names == NIL || (side.query == NULL && get_rel_relkind(side.relation) != RELKIND_VIEW))
		return side;
	/* The caller's memory lasts as long as the compiled view, so keep only the result there. */
	scratch =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream pushdown", ALLOCSET_DEFAULT_SIZES);
	outer = MemoryContextSwitchTo(scratch);
	query = filtered_view(side, names, values, buckets);
	MemoryContextSwitchTo(outer);
	if (query != NULL)
		side.query = rs_copy_node(query);
	*buckets = list_copy(*buckets);
	MemoryContextDelete(scratch);
	return side;
}
