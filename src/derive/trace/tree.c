/*-------------------------------------------------------------------------
 *
 * tree.c
 *	  Expand a view into a tree of parts.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/relation.h"
#include "nodes/nodeFuncs.h"
#include "parser/parsetree.h"
#include "utils/rel.h"

#include "backend/backend.h"
#include "backend/compat.h"
#include "derive/trace/trace.h"

/*
 * Nested references can make a tree exponentially large.  A tree with more parts than this is not
 * traced, and expands each further view and CTE only once, to find the tables.
 */
#define MAX_PARTS 500

typedef struct SublinkSearch
{
	RsTree *tree;
	RsPart *parent;
} SublinkSearch;

static RsPart *add_level(RsTree *tree, RsPart *parent, RsPart *outer, Query *query);

static bool
is_too_large(const RsTree *tree)
{
	return list_length(tree->parts) > MAX_PARTS;
}

static RsPart *
add_part(RsTree *tree, RsPart *parent, void *node)
{
	RsPart *part = palloc0(sizeof(RsPart));

	check_stack_depth();
	tree->parts = lappend(tree->parts, part);
	part->id = list_length(tree->parts);
	part->node = node;
	part->parent = parent;
	if (parent != NULL)
	{
		part->level = parent->level;
		parent->children = lappend(parent->children, part);
	}
	return part;
}

static bool
find_sublinks(Node *node, SublinkSearch *search)
{
	RsPart *parent = search->parent;

	if (node == NULL)
		return false;
	if (IsA(node, SubLink))
	{
		SubLink *sublink = (SubLink *) node;
		RsPart *part = add_level(search->tree, parent, parent->level, (Query *) sublink->subselect);

		part->sublink = sublink;
		part->optional = true;
	}
	/* The arguments of such an aggregate are evaluated for the rows of another level. */
	if (IsA(node, Aggref) && ((Aggref *) node)->agglevelsup > 0)
		parent->opaque = "this source is read by a subquery with an aggregate of an outer query";
	return expression_tree_walker(node, find_sublinks, search);
}

static void
add_sublinks(RsTree *tree, RsPart *parent, void *expression)
{
	find_sublinks(expression, &(SublinkSearch){tree, parent});
}

/* Return a copy of the stored query of a view or a materialized view, and lock that relation. */
Query *
rs_view_query(Oid view)
{
	Relation relation = relation_open(view, AccessShareLock);
	const RuleLock *rules = relation->rd_rules;
	Query *query = NULL;

	for (int i = 0; i < rules->numLocks; i++)
	{
		if (rules->rules[i]->event == CMD_SELECT)
			query = rs_copy_node(linitial(rules->rules[i]->actions));
	}
	relation_close(relation, NoLock);
	return query;
}

static RsPart *
add_view(RsTree *tree, RsPart *parent, Oid view)
{
	tree->views = list_append_unique_oid(tree->views, view);
	return add_level(tree, parent, NULL, rs_view_query(view));
}

static RsPart *
add_cte(RsTree *tree, RsPart *parent, RangeTblEntry *entry)
{
	RsPart *owner = parent->level;
	ListCell *cell;

	for (Index up = 0; up < entry->ctelevelsup; up++)
		owner = owner->outer;
	foreach (cell, ((Query *) owner->node)->cteList)
	{
		CommonTableExpr *cte = lfirst(cell);
		RsPart *part;

		if (strcmp(cte->ctename, entry->ctename) != 0 ||
			(is_too_large(tree) && list_member_ptr(tree->expanded, cte)))
			continue;
		tree->expanded = lappend(tree->expanded, cte);
		part = add_level(tree, parent, owner, (Query *) rs_copy_node(cte->ctequery));
		part->cte = cte;
		if (cte->cterecursive)
			part->opaque = "this source is read by a recursive CTE";
		return part;
	}
	return add_part(tree, parent, entry);
}

static RsPart *
add_entry(RsTree *tree, RsPart *parent, RangeTblEntry *entry)
{
	RsPart *part;

	if (entry->rtekind == RTE_SUBQUERY)
		return add_level(tree, parent, parent->level, entry->subquery);
	if (entry->rtekind == RTE_CTE && !entry->self_reference)
		return add_cte(tree, parent, entry);
	if (entry->rtekind == RTE_RELATION && entry->relkind == RELKIND_VIEW &&
		!(is_too_large(tree) && list_member_oid(tree->views, entry->relid)))
		return add_view(tree, parent, entry->relid);

	if (entry->rtekind == RTE_RELATION)
		relation_close(relation_open(entry->relid, AccessShareLock), NoLock);
	part = add_part(tree, parent, entry);
	range_table_entry_walker(entry, find_sublinks, (&(SublinkSearch){tree, part}), 0);
	return part;
}

/* Add a node of a join tree, or of a tree of set operations. */
static RsPart *
add_from(RsTree *tree, RsPart *parent, Node *node, bool optional)
{
	RsPart *level = parent->level;
	RsPart *part;
	ListCell *cell;

	if (IsA(node, RangeTblRef))
	{
		int index = ((RangeTblRef *) node)->rtindex;

		part = add_entry(tree, parent, rt_fetch(index, ((Query *) level->node)->rtable));
		level->entries[index] = part;
	}
	else if (IsA(node, JoinExpr))
	{
		JoinExpr *join = (JoinExpr *) node;
		bool is_outer = join->jointype != JOIN_INNER && !RS_DEFECT("ignore_outer_join");

		part = add_part(tree, parent, node);
		add_from(tree, part, join->larg, is_outer && join->jointype != JOIN_LEFT);
		add_from(tree, part, join->rarg, is_outer && join->jointype != JOIN_RIGHT);
		add_sublinks(tree, part, join->quals);
	}
	else if (IsA(node, SetOperationStmt))
	{
		part = add_part(tree, parent, node);
		add_from(tree, part, ((SetOperationStmt *) node)->larg, true);
		add_from(tree, part, ((SetOperationStmt *) node)->rarg, true);
	}
	else
	{
		part = add_part(tree, parent, node);
		foreach (cell, castNode(FromExpr, node)->fromlist)
			add_from(tree, part, lfirst(cell), false);
		add_sublinks(tree, part, ((FromExpr *) node)->quals);
	}
	part->optional = optional;
	return part;
}

static RsPart *
add_level(RsTree *tree, RsPart *parent, RsPart *outer, Query *query)
{
	RsPart *level = add_part(tree, parent, query);
	bool has_total = query->groupingSets != NIL ||
					 (query->groupClause == NIL && (query->hasAggs || query->havingQual != NULL));

	level->level = level;
	level->outer = outer;
	level->entries = palloc0((list_length(query->rtable) + 1) * sizeof(RsPart *));
	rs_flatten_grouping(query);

	/* A total is a row even if FROM has none. */
	add_from(tree, level, query->setOperations ? query->setOperations : (Node *) query->jointree,
			 has_total);
	level->correlations = rs_find_correlations(linitial(level->children));
	add_sublinks(tree, level,
				 list_make5(query->targetList, query->havingQual, query->windowClause,
							query->limitOffset, query->limitCount));
	return level;
}

/* Return the tree of a query, which this may change, and lock its views and tables. */
RsTree *
rs_trace_query(Query *query)
{
	RsTree *tree = palloc0(sizeof(RsTree));
	RsPart *top = add_level(tree, NULL, NULL, query);

	if (is_too_large(tree))
		top->opaque = "the view has too many joins and subqueries";
	return tree;
}

RsTree *
rs_trace_tree(Oid view)
{
	return rs_trace_query(rs_view_query(view));
}

/* Return false for a relation whose changes we never see, such as a catalog.  It is no source. */
bool
rs_can_watch(const RangeTblEntry *relation)
{
	return relation->relid >= FirstNormalObjectId && relation->relkind != RELKIND_FOREIGN_TABLE &&
		   relation->relkind != RELKIND_SEQUENCE;
}

/* Return the table that has this id, or NULL if the id is that of something else. */
RangeTblEntry *
rs_trace_table(const RsTree *tree, int id)
{
	RangeTblEntry *entry;

	if (id > list_length(tree->parts))
		return NULL;
	entry = (RangeTblEntry *) ((RsPart *) list_nth(tree->parts, id - 1))->node;
	if (IsA(entry, RangeTblEntry) && entry->rtekind == RTE_RELATION &&
		entry->relkind != RELKIND_VIEW && rs_can_watch(entry))
		return entry;
	return NULL;
}

/* Return true if a part is another one, or has it below it.  Either may be NULL. */
bool
rs_part_contains(const RsPart *part, const RsPart *inner)
{
	while (inner != NULL && inner != part)
		inner = inner->parent;
	return inner != NULL;
}

/* Return an expression of a level without the aliases of joins and the idle casts at its top. */
Node *
rs_level_bare(const RsPart *level, Node *expression)
{
	const Var *var = (Var *) rs_term_bare(expression);
	const RangeTblEntry *entry;

	if (!IsA(var, Var) || var->varlevelsup > 0 || var->varattno <= 0)
		return (Node *) var;
	entry = rt_fetch(var->varno, ((Query *) level->node)->rtable);
	return entry->rtekind == RTE_JOIN
			   ? rs_level_bare(level, list_nth(entry->joinaliasvars, var->varattno - 1))
			   : (Node *) var;
}

/* Return the part of a level of which such a bare expression is a column, or NULL. */
const RsPart *
rs_part_of_column(const RsPart *level, const Node *bare)
{
	const Var *var = (const Var *) bare;

	if (!IsA(bare, Var) || var->varlevelsup > 0 || var->varattno <= 0)
		return NULL;
	return level->entries[var->varno];
}
