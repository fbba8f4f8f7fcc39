/*-------------------------------------------------------------------------
 *
 * unique.c
 *	  Prove that some columns of a view identify its rows.
 *
 * Take two rows of the view that agree in these columns, where NULL agrees with NULL.  A column or
 * an expression is "known" if the two rows agree in it.  A part is "same" if both come from one row
 * of it, or if an outer join has replaced it by NULLs in both.  The proof applies these rules until
 * they add nothing, and succeeds if the view itself is same:
 *
 * 1. The columns of a same part are known.  So is an expression of known values.
 * 2. If one side of a true equality is known, so is the other.  So is a value that IS NULL.
 *	  That includes the equality of a LATERAL subquery's output with an outer value.
 * 3. A table is same if the columns of a unique index are known, and cannot be NULL twice.  The
 *	  key of a derived table works too, but that of a materialized view needs a proof from its own
 *	  query.  A materialized view has no NOT NULL, so we trust its only unique index.  If it is
 *	  derived, its key must be known as well.
 * 4. A join is same if both of its sides are.
 * 5. A level is same if its FROM is, or if its GROUP BY or DISTINCT is known, or if it has at most
 *	  one row.  A set-returning function that is evaluated after these clauses prevents that.
 *
 * Rules 2 and 5 need a part that is "aligned": it is evaluated for the same outer values, and has
 * a row for both rows of the view or for neither.  The optional side of an outer join is aligned if
 * everything else in the join's condition is known.
 *
 * Runs do not rely on a proof, because they refuse duplicates in a table, and keep them in a
 * materialized view.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/htup_details.h"
#include "access/nbtree.h"
#include "access/relation.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parse_agg.h"
#include "parser/parsetree.h"
#include "rewrite/rewriteManip.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/syscache.h"
#include "utils/typcache.h"

/* What the proof has found for one part. */
typedef struct Knowledge
{
	bool is_same;
	const char *rule;   /* if same, the clause or constraint that shows it; NULL: its children do */
	Bitmapset *columns; /* the known ones */
	Bitmapset *equated; /* those that an equality keeps from being NULL */
	List *expressions;  /* the known ones of a level, other than columns */
	bool is_key_tried;  /* the proof for the key of this materialized view has been tried */
} Knowledge;

typedef struct Proof
{
	const RsView *view;
	Knowledge *parts;          /* by id */
	const struct Proof *outer; /* the proof for a view above, which needs this one; or NULL */
	const RsPart *unfiltered;  /* a level that is taken before its DISTINCT and LIMIT, or NULL */
	bool has_grown;
} Proof;

/* The level that the Vars of an expression refer to. */
typedef struct Scope
{
	Proof *proof;
	const RsPart *level;
	const RsPart *assumed; /* a part whose columns count as known, or NULL */
} Scope;

static bool is_known(const Scope *scope, Node *node);
static void visit(Proof *proof, const RsPart *part, bool is_aligned);
static bool prove(const Proof *outer, const RsView *view, const RsTree *tree,
				  const Bitmapset *columns, List **rules);

/* ------------------------------------------------------- columns and values */

static bool
is_known_column(const Proof *proof, const RsPart *part, int column)
{
	return proof->parts[part->id].is_same || bms_is_member(column, proof->parts[part->id].columns);
}

/* Add a fact.  Facts are never removed and their number is finite, so the proof ends. */
static void
add_member(Proof *proof, Bitmapset **set, int member)
{
	proof->has_grown |= !bms_is_member(member, *set);
	*set = bms_add_member(*set, member);
}

/* Return true if a value is recorded as known.  Unlike is_known, this ignores its arguments. */
static bool
is_listed(const Scope *scope, Node *bare)
{
	const RsPart *part = rs_part_of_column(scope->level, bare);

	if (part == NULL)
		return list_member(scope->proof->parts[scope->level->id].expressions, bare);
	return rs_part_contains(scope->assumed, part) ||
		   is_known_column(scope->proof, part, ((Var *) bare)->varattno);
}

/* Record that a value is known: a column with its part, and any other with its level. */
static void
learn(const Scope *scope, Node *node)
{
	Proof *proof = scope->proof;
	Node *bare = rs_level_bare(scope->level, node);
	const RsPart *part = rs_part_of_column(scope->level, bare);
	List **expressions = &proof->parts[scope->level->id].expressions;

	if (part != NULL)
		add_member(proof, &proof->parts[part->id].columns, ((Var *) bare)->varattno);
	else if (!list_member(*expressions, bare))
	{
		*expressions = lappend(*expressions, bare);
		proof->has_grown = true;
	}
}

/* Return true if the columns of the level that a condition or a subquery reads are known. */
static bool
are_inputs_known(const Scope *scope, Node *node)
{
	int levels_up = 0;
	ListCell *cell;

	/* Seen from inside a subquery, our level is one up. */
	if (node != NULL && IsA(node, Query))
		levels_up = 1;
	foreach (cell, pull_vars_of_level(node, levels_up))
	{
		Var var = *lfirst_node(Var, cell);

		var.varlevelsup = 0;
		if (!is_known(scope, (Node *) &var))
			return false;
	}
	return true;
}

/* Rule 1: return true if an argument can give an expression different values. */
static bool
can_differ(Node *node, Scope *scope)
{
	const RsPart *part;

	if (node == NULL)
		return false;
	node = rs_level_bare(scope->level, node);
	part = rs_part_of_column(scope->level, node);
	if (part != NULL && scope->proof->parts[part->id].is_same)
		return false;
	/* A function can tell 1.0 from 1.00. */
	if (is_listed(scope, node) && rs_equal_is_identical(node))
		return false;
	/* Only aligned levels are visited, so both rows have the same outer values. */
	if (IsA(node, Var))
		return ((Var *) node)->varlevelsup == 0;
	if (IsA(node, Query))
		return !are_inputs_known(scope, node);
	/* These depend on more than one row, so known arguments prove nothing. */
	return IsA(node, Aggref) || IsA(node, GroupingFunc) || IsA(node, WindowFunc) ||
		   expression_tree_walker(node, can_differ, scope);
}

static bool
is_known(const Scope *scope, Node *node)
{
	if (is_listed(scope, rs_level_bare(scope->level, node)))
		return true;
	if (can_differ(node, unconstify(Scope *, scope)))
		return false;
	return !expression_returns_set(node) && !contain_volatile_functions(node);
}

/* --------------------------------------------------------- tables and joins */

List *
rs_unique_indexes(Oid relid)
{
	Relation relation = relation_open(relid, AccessShareLock);
	List *indexes = NIL;
	ListCell *cell;

	foreach (cell, RelationGetIndexList(relation))
	{
		HeapTuple tuple = SearchSysCacheCopy1(INDEXRELID, ObjectIdGetDatum(lfirst_oid(cell)));
		Form_pg_index index;

		if (tuple == NULL)
			continue;
		index = (Form_pg_index) GETSTRUCT(tuple);
		if (!index->indisunique || !index->indisvalid ||
			!heap_attisnull(tuple, Anum_pg_index_indpred, NULL) ||
			!heap_attisnull(tuple, Anum_pg_index_indexprs, NULL))
			continue;
		if (index->indisprimary)
			indexes = lcons(index, indexes);
		else
			indexes = lappend(indexes, index);
	}
	relation_close(relation, AccessShareLock);
	return indexes;
}

static void
mark_same(Proof *proof, const RsPart *part, const char *rule)
{
	proof->parts[part->id].is_same = true;
	proof->parts[part->id].rule = rule;
	proof->has_grown = true;
}

/* Return the numbers of the columns in a target's key. */
static Bitmapset *
key_of_target(Oid target, const RsRow *derived)
{
	Bitmapset *key = NULL;
	ListCell *cell;

	foreach (cell, rs_row_names(derived, RS_DERIVED_KEY))
		key = bms_add_member(key, get_attnum(target, strVal(lfirst(cell))));
	return key;
}

/*
 * Return true if the key of a target is unique.  Other columns that are unique in its query would
 * not do, because runs may write two keys at different times.
 */
static bool
has_unique_key(Proof *proof, const RsPart *part, const RsRow *derived)
{
	const RangeTblEntry *entry = (RangeTblEntry *) part->node;

	if (entry->relkind != RELKIND_MATVIEW)
		return true;
	/* After a success, the part is same, and is not visited again. */
	if (proof->parts[part->id].is_key_tried)
		return false;
	proof->parts[part->id].is_key_tried = true;
	/* A replaced view can close a cycle, which derive refuses only later. */
	for (const Proof *above = proof; above != NULL; above = above->outer)
	{
		if (above->view->oid == entry->relid)
			return false;
	}
	return prove(proof, rs_view_read(entry->relid), rs_trace_tree(entry->relid),
				 key_of_target(entry->relid, derived), NULL);
}

/* Rule 3. */
static void
visit_table(Proof *proof, const RsPart *part, bool is_aligned)
{
	const RangeTblEntry *entry = (RangeTblEntry *) part->node;
	const Knowledge *known = &proof->parts[part->id];
	Relation table = relation_open(entry->relid, NoLock);
	ListCell *cell;

	/* The index of an inheritance parent does not cover its children. */
	bool has_children =
		entry->inh && entry->relkind == RELKIND_RELATION && table->rd_rel->relhassubclass;
	List *indexes = has_children ? NIL : rs_unique_indexes(entry->relid);
	const RsRow *derived = rs_derived_row_of_target(entry->relid);
	bool is_key_known =
		derived != NULL && bms_is_subset(key_of_target(entry->relid, derived), known->columns);
	bool is_trusted = entry->relkind == RELKIND_MATVIEW && list_length(indexes) == 1 &&
					  (derived == NULL || is_key_known);

	foreach (cell, indexes)
	{
		Form_pg_index index = lfirst(cell);
		/* A deferrable constraint allows duplicates until it is checked. */
		bool identifies = index->indimmediate && !known->is_same;

		for (int i = 0; i < index->indnkeyatts; i++)
		{
			AttrNumber column = index->indkey.values[i];

			/*
			 * Even if the index allows only one row with NULL, that row looks like the NULLs of an
			 * outer join.  An aligned part cannot have one of each.
			 */
			identifies &=
				bms_is_member(column, known->columns) &&
				(rs_column_is_not_null(table, column) || bms_is_member(column, known->equated) ||
				 (is_aligned && (index->indnullsnotdistinct || is_trusted)));
		}
		if (identifies)
			mark_same(proof, part, index->indisprimary ? "a primary key" : "a unique index");
	}
	if (!known->is_same && is_aligned && is_key_known && has_unique_key(proof, part, derived))
		mark_same(proof, part, "the key of a derived source");
	relation_close(table, NoLock);
}

/* Rule 2, for a condition that is true if the part "side" has a row. */
static void
visit_condition(const Scope *scope, const RsPart *side, Node *condition)
{
	ListCell *cell;

	foreach (cell, rs_conjuncts(condition))
	{
		const OpExpr *test = lfirst(cell);

		if (IsA(test, NullTest) && ((NullTest *) test)->nulltesttype == IS_NULL)
			learn(scope, (Node *) ((NullTest *) test)->arg);
		if (!IsA(test, OpExpr) || !rs_is_equality_of(test, linitial(test->args)) ||
			!rs_is_equality_of(test, llast(test->args)))
			continue;
		for (int i = 0; i < 2; i++)
		{
			Node *value = rs_level_bare(scope->level, list_nth(test->args, i));
			const RsPart *part = rs_part_of_column(scope->level, value);

			if (is_known(scope, list_nth(test->args, 1 - i)))
				learn(scope, value);
			if (rs_part_contains(side, part))
				add_member(scope->proof, &scope->proof->parts[part->id].equated,
						   ((Var *) value)->varattno);
		}
	}
}

/* Rule 2, for a subquery of which each row of its join has a row.  It need not be aligned. */
static void
visit_correlation(const Scope *scope, const RsPart *subquery, const RsCorrelation *correlation)
{
	Node *outer = rs_copy_node(correlation->outer);
	const RsPart *part;
	ListCell *cell;

	/* The outer references of a CTE count their levels from its WITH, not from this join. */
	if (subquery->cte != NULL || !rs_is_equality_of(correlation->test, outer))
		return;
	IncrementVarSublevelsUp(outer, -1, 1);
	outer = rs_level_bare(scope->level, outer);
	foreach (cell, ((Query *) subquery->node)->targetList)
	{
		const TargetEntry *output = lfirst(cell);

		if (equal(output->expr, correlation->inner) &&
			is_known_column(scope->proof, subquery, output->resno))
			learn(scope, outer);
	}
	part = rs_part_of_column(scope->level, outer);
	if (rs_part_contains(subquery->parent, part))
		add_member(scope->proof, &scope->proof->parts[part->id].equated, ((Var *) outer)->varattno);
}

/* Return true if the columns that the LATERAL items in a part of FROM read are known. */
static bool
are_laterals_known(const Scope *scope, const RsPart *part)
{
	const RangeTblEntry *entry = (RangeTblEntry *) part->node;
	ListCell *cell;

	if (IsA(part->node, Query))
		return are_inputs_known(scope, part->node);
	if (IsA(entry, RangeTblEntry))
		return are_inputs_known(
			scope, (Node *) list_make3(entry->functions, entry->values_lists, entry->tablefunc));
	foreach (cell, part->children)
		if (!are_laterals_known(scope, lfirst(cell)))
			return false;
	return true;
}

/* Rule 4, for a JoinExpr or a FromExpr. */
static void
visit_join(Proof *proof, const RsPart *part, bool is_aligned)
{
	Scope scope = {proof, part->level};
	JoinType type = IsA(part->node, JoinExpr) ? ((JoinExpr *) part->node)->jointype : JOIN_INNER;
	Node *condition = rs_part_condition(part);
	bool is_same = true;
	ListCell *cell;

	if (is_aligned && type == JOIN_INNER)
		visit_condition(&scope, part, condition);
	foreach (cell, part->children)
	{
		const RsPart *side = lfirst(cell);
		Scope beside = {proof, part->level, side};
		bool is_side_aligned = is_aligned && type != JOIN_FULL;
		ListCell *correlation;

		/* A subquery in an expression cannot multiply the rows of the join. */
		if (side->sublink != NULL)
			continue;
		if (is_aligned && !side->optional)
			foreach (correlation, side->correlations)
				visit_correlation(&scope, side, lfirst(correlation));
		if (side->optional || IsA(side->node, Query))
			is_side_aligned &= are_laterals_known(&beside, side);
		if (side->optional)
			is_side_aligned &= are_inputs_known(&beside, condition);
		if (side->optional && is_side_aligned)
			visit_condition(&scope, side, condition);
		visit(proof, side, is_side_aligned);
		is_same &= proof->parts[side->id].is_same;
	}
	if (is_same)
		mark_same(proof, part, NULL);
}

/* ------------------------------------------------------------------- levels */

static bool
are_clauses_known(const Scope *scope, List *clauses)
{
	const Query *query = (Query *) scope->level->node;
	ListCell *cell;

	foreach (cell, clauses)
		if (!is_known(scope, get_sortgroupclause_expr(lfirst(cell), query->targetList)))
			return false;
	return true;
}

/* Return true if the known outputs of a level show whether a row is grouped by a value. */
static bool
shows_grouping(const Scope *scope, Index reference, Node *value)
{
	ListCell *cell;

	foreach (cell, scope->proof->parts[scope->level->id].expressions)
		if (IsA(lfirst(cell), GroupingFunc) &&
			list_member_int(((GroupingFunc *) lfirst(cell))->refs, reference))
			return true;
	return rs_is_never_null(scope->proof->view, scope->level, value);
}

/*
 * Return true if the known values identify a row of GROUPING SETS.  They must also show which set
 * it is from, because the NULL of a ROLLUP looks like a group of NULLs.  A set or a value that is
 * listed twice can repeat rows.
 */
static bool
are_grouping_sets_known(const Scope *scope)
{
	Query *query = (Query *) scope->level->node;
	List *sets = expand_grouping_sets(query->groupingSets, query->groupDistinct, -1);
	List *distinct = NIL;
	List *values = NIL;
	ListCell *clause;
	ListCell *set;

	/* (a, b) and (b, a, a) are the same set. */
	foreach (set, sets)
	{
		List *sorted = list_concat_unique_int(NIL, lfirst(set));

		list_sort(sorted, list_int_cmp);
		distinct = list_append_unique(distinct, sorted);
	}
	foreach (clause, query->groupClause)
	{
		Index reference = lfirst_node(SortGroupClause, clause)->tleSortGroupRef;
		Node *value = get_sortgroupclause_expr(lfirst(clause), query->targetList);
		bool is_in_all = true;

		if (list_member(values, rs_level_bare(scope->level, value)))
			return false;
		values = lappend(values, rs_level_bare(scope->level, value));
		foreach (set, sets)
			is_in_all &= list_member_int(lfirst(set), reference);
		if (!is_listed(scope, rs_level_bare(scope->level, value)) ||
			!(is_in_all || shows_grouping(scope, reference, value)))
			return false;
	}
	return list_length(distinct) == list_length(sets);
}

/* Return true if a row_number() and its partition are known, as in "WHERE position = 1". */
static bool
is_row_number_known(const Scope *scope)
{
	const Query *query = (Query *) scope->level->node;
	ListCell *cell;

	foreach (cell, scope->proof->parts[scope->level->id].expressions)
	{
		const WindowFunc *call = lfirst(cell);

		if (IsA(call, WindowFunc) && call->winfnoid == F_ROW_NUMBER &&
			are_clauses_known(scope,
							  list_nth_node(WindowClause, query->windowClause, call->winref - 1)
								  ->partitionClause))
			return true;
	}
	return false;
}

static bool
has_limit_one(const Query *query)
{
	const Const *count = (Const *) strip_implicit_coercions(query->limitCount);

	return count != NULL && IsA(count, Const) && count->consttype == INT4OID &&
		   DatumGetInt32(count->constvalue) == 1 && query->limitOption != LIMIT_OPTION_WITH_TIES;
}

/* Return true if a set-returning function can repeat the rows that these clauses have merged. */
static bool
multiplies_after(const Query *query, List *clauses)
{
	ListCell *cell;

	foreach (cell, query->targetList)
		if (expression_returns_set((Node *) lfirst_node(TargetEntry, cell)->expr) &&
			get_sortgroupref_clause_noerr(lfirst_node(TargetEntry, cell)->ressortgroupref,
										  clauses) == NULL)
			return true;
	return false;
}

/* Rule 5: return the clause that makes a level same, or NULL. */
static const char *
find_clause(const Scope *scope)
{
	const Query *query = (Query *) scope->level->node;
	const SetOperationStmt *operation = (SetOperationStmt *) query->setOperations;
	bool is_filtered = scope->level != scope->proof->unfiltered;

	if (is_filtered && has_limit_one(query))
		return "LIMIT 1";
	if (operation != NULL)
	{
		for (int column = 1; column <= list_length(operation->colTypes); column++)
			if (operation->all || !is_known_column(scope->proof, scope->level, column))
				return NULL;
		return operation->op == SETOP_UNION ? "UNION" : "INTERSECT or EXCEPT";
	}
	if (is_filtered && query->distinctClause != NIL &&
		are_clauses_known(scope, query->distinctClause) &&
		!multiplies_after(query, list_concat_copy(query->distinctClause, query->groupClause)))
		return query->hasDistinctOn ? "DISTINCT ON" : "DISTINCT";
	if (multiplies_after(query, query->groupClause))
		return NULL;
	if (query->groupingSets != NIL)
		return are_grouping_sets_known(scope) ? "GROUP BY" : NULL;
	if (query->groupClause != NIL && are_clauses_known(scope, query->groupClause))
		return "GROUP BY";
	if (query->groupClause == NIL && (query->hasAggs || query->havingQual != NULL))
		return "an aggregate without GROUP BY";
	if (is_row_number_known(scope))
		return "row_number()";
	return NULL;
}

/* Pass knowledge between the outputs of an aligned level and its FROM, and apply rule 5. */
static void
visit_level(Proof *proof, const RsPart *level)
{
	const Query *query = (Query *) level->node;
	const RsPart *from = linitial(level->children);
	Scope scope = {proof, level};
	const char *clause;
	ListCell *cell;

	/* An output of a ROLLUP or a UNION is not simply the value of its expression. */
	bool is_transparent = query->groupingSets == NIL && query->setOperations == NULL;

	foreach (cell, query->targetList)
	{
		const TargetEntry *output = lfirst(cell);

		if (is_known_column(proof, level, output->resno))
			learn(&scope, (Node *) output->expr);
		else if (is_transparent && is_known(&scope, (Node *) output->expr))
			add_member(proof, &proof->parts[level->id].columns, output->resno);
	}
	if (is_transparent)
		visit(proof, from, true);
	clause = find_clause(&scope);
	if (clause != NULL || (proof->parts[from->id].is_same && !query->hasTargetSRFs))
		mark_same(proof, level, clause);
}

/* Apply the rules once to a part and all below it.  No rule covers a function or VALUES. */
static void
visit(Proof *proof, const RsPart *part, bool is_aligned)
{
	check_stack_depth();
	if (proof->parts[part->id].is_same)
		return;
	if (IsA(part->node, Query))
	{
		if (is_aligned)
			visit_level(proof, part);
	}
	else if (!IsA(part->node, RangeTblEntry))
		visit_join(proof, part, is_aligned);
	else if (((RangeTblEntry *) part->node)->rtekind == RTE_RELATION)
		visit_table(proof, part, is_aligned);
}

/* Add the rules that have made a part same to a list of String nodes. */
static List *
add_rules(const Proof *proof, const RsPart *part, List *rules)
{
	const Knowledge *known = &proof->parts[part->id];
	ListCell *cell;

	if (known->rule != NULL)
		return list_append_unique(rules, makeString(pstrdup(known->rule)));
	foreach (cell, part->children)
		rules = add_rules(proof, lfirst(cell), rules);
	return rules;
}

static void
apply_rules(Proof *proof, const RsPart *level)
{
	do
	{
		CHECK_FOR_INTERRUPTS();
		proof->has_grown = false;
		visit(proof, level, true);
	} while (proof->has_grown);
}

static bool
prove(const Proof *outer, const RsView *view, const RsTree *tree, const Bitmapset *columns,
	  List **rules)
{
	MemoryContext scratch =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream proof", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(scratch);
	const RsPart *top = linitial(tree->parts);
	Proof proof = {view, palloc0((list_length(tree->parts) + 1) * sizeof(Knowledge)), outer};
	bool is_unique;

	proof.parts[top->id].columns = bms_copy(columns);
	apply_rules(&proof, top);
	MemoryContextSwitchTo(save);
	is_unique = proof.parts[top->id].is_same;
	if (is_unique && rules != NULL)
		*rules = add_rules(&proof, top, NIL);
	MemoryContextDelete(scratch);
	return is_unique;
}

bool
rs_is_unique(const RsView *view, const RsTree *tree, const Bitmapset *columns, List **rules)
{
	return prove(NULL, view, tree, columns, rules);
}

bool
rs_determines(const RsView *view, const RsTree *tree, const Bitmapset *columns,
			  const Bitmapset *others)
{
	const RsPart *top = linitial(tree->parts);
	Proof proof = {view, palloc0((list_length(tree->parts) + 1) * sizeof(Knowledge))};

	proof.parts[top->id].columns = bms_copy(columns);
	apply_rules(&proof, top);
	return proof.parts[top->id].is_same || bms_is_subset(others, proof.parts[top->id].columns);
}

bool
rs_joins_one_row(const RsView *view, const RsTree *tree, const Bitmapset *columns,
				 const List *given, const List *joined)
{
	Proof proof = {view, palloc0((list_length(tree->parts) + 1) * sizeof(Knowledge))};
	ListCell *cell;

	proof.parts[((RsPart *) linitial(tree->parts))->id].columns = bms_copy(columns);
	foreach (cell, given)
		mark_same(&proof, lfirst(cell), NULL);
	/* The rules enter no sublink and no branch of a UNION, so begin at each level. */
	foreach (cell, tree->parts)
	{
		if (IsA(((RsPart *) lfirst(cell))->node, Query))
			apply_rules(&proof, lfirst(cell));
	}
	foreach (cell, joined)
	{
		if (!proof.parts[((RsPart *) lfirst(cell))->id].is_same)
			return false;
	}
	return true;
}

/* --------------------------------------------------------------------- ties */

/* Return true if two rows that agree in DISTINCT ON and ORDER BY can differ in an output. */
static bool
level_has_ties(const RsView *view, const RsTree *tree, const RsPart *level)
{
	const Query *query = (Query *) level->node;
	Proof proof = {.view = view,
				   .parts = palloc0((list_length(tree->parts) + 1) * sizeof(Knowledge)),
				   .unfiltered = level};
	ListCell *cell;

	foreach (cell, list_concat_copy(query->distinctClause, query->sortClause))
		add_member(&proof, &proof.parts[level->id].columns,
				   get_sortgroupclause_tle(lfirst(cell), query->targetList)->resno);
	apply_rules(&proof, level);
	foreach (cell, query->targetList)
	{
		const TargetEntry *output = lfirst(cell);

		if (!output->resjunk && !is_known_column(&proof, level, output->resno))
			return true;
	}
	return false;
}

bool
rs_has_ties(const RsView *view)
{
	const RsTree *tree = rs_trace_tree(view->oid);
	ListCell *cell;

	foreach (cell, tree->parts)
	{
		const RsPart *part = lfirst(cell);

		if (IsA(part->node, Query) && ((Query *) part->node)->hasDistinctOn &&
			level_has_ties(view, tree, part))
			return true;
	}
	return false;
}

bool
rs_has_only_one_row(const RsView *view, const RsDefinition *definition)
{
	if (definition->key != NIL)
		return false;
	return !rs_is_in_place(definition) || rs_is_unique(view, rs_trace_tree(view->oid), NULL, NULL);
}
