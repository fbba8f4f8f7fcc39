/*-------------------------------------------------------------------------
 *
 * facts.c
 *	  Find what must be true if a row of one occurrence matters to a key.
 *
 * A row matters to a key only through a "witness".  That is a joined row of the row's level which
 * contains it, a row that the group or partition of that joined row yields, a joined row of the
 * next level which contains that, and so on, up to a row of the view that has the key.  These parts
 * are the "path".  A row of a sublink belongs to the joined row for which the sublink is evaluated.
 * For a row of any other level, the witness has the joined row that gave it its values.
 *
 * A row can also matter by preventing a row.  So a witness need not pass HAVING, LIMIT, EXCEPT or
 * a condition with a sublink.  And above an outer join, it may continue with NULLs in place of a
 * side that has matched, because the match removes that row.
 *
 * A part is "present" if each witness has a row of it.  These rules hold for each witness:
 *
 * 1. The path is present.  So are the parent of a present part, and its children that are not
 *	  optional.
 * 2. The WHERE of a present FROM is true.  An ON is true if both sides are present.  A sublink in
 *	  an ON is evaluated only for two such rows.
 * 3. A true condition is not NULL, nor is an argument of a strict function that is not NULL.  A
 *	  column that is not NULL comes from a real row, so its part is present.
 * 4. Any other column is usable only if no outer join or ROLLUP can have replaced it by NULL.
 * 5. A row of a level on the path changes other rows of its group, partition or LIMIT.  So a column
 *	  of such a level is usable only if all those rows agree in it.  Their values are equal, but
 *	  not always identical.  If not, only the same equality may use the column.  Those rows
 *	  are for one outer row, so they also agree in a value that is equated with it (correlation.c).
 * 6. A row of a UNION comes from one of its branches, and a COALESCE that is not NULL is one of its
 *	  arguments.  Each combination of these choices has its own facts, and its own mapping.
 * 7. A row y matters to "x IN (SELECT y ..)" only if x = y is true or NULL.  NULL is as good as
 *	  false in a condition of its own, and impossible if both columns are NOT NULL.
 * 8. If rule 4 gives a column of the key a term, that term is NULL exactly if the column is.
 *	  Otherwise the column is either not NULL, so that rule 3 applies, or it is the constant NULL.
 *	  That is a further choice, unless the view cannot have NULL in the column.
 * 9. If a FULL JOIN on the path has the condition x = y, then COALESCE(x, y) above it is the column
 *	  of the path's side.  NULLs replace that side only after a match, and so with an equal value.
 *
 * The facts mention only rows of the witness.  So a mapping finds the key in any superset of the
 * rows, and each row that it joins on the way matters to the same key.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/relation.h"
#include "catalog/pg_collation.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parse_coerce.h"
#include "parser/parsetree.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/typcache.h"

#include "backend/backend.h"
#include "backend/compat.h"
#include "derive/trace/trace.h"

/* Nested subqueries can make a term exponentially large. */
#define MAX_TERM_NODES 1000
#define MAX_ORIGINS 32

typedef struct Choice
{
	const void *node; /* each level has its own copy of its query */
	int taken;
	int count;
} Choice;

typedef struct Search
{
	RsFacts *facts;
	RsChoices *choices; /* NULL: drop a term that needs a choice */
	Bitmapset *present;
	List *called;         /* for each of facts->calls, its node in the view */
	const char *obstacle; /* the first failure that rule 5 has caused */

	/* For the current term: */
	int nodes;
	const char *failure; /* why it is unusable, with %s for a column of the key */
} Search;

/* Where and how an expression is used. */
typedef struct Use
{
	Search *search;
	const RsPart *level; /* the level that its Vars refer to, or the table of a generated column */
	const RsPart *at;    /* the part that evaluates it */
	const RsPart *sublink; /* the level whose columns its Params are */
	bool not_null;
	Oid equality; /* if valid, only this operator sees the value, in this collation */
	Oid collation;
} Use;

/* The rows that agree in these clauses change together. */
typedef struct Peers
{
	const RsPart *level;
	List *clauses;
	const Use *use; /* NULL: the value must be identical */
} Peers;

static Node *rewrite(Node *node, const Use *use);

static Node *
fail(const Use *use, const char *reason)
{
	if (use->search->failure == NULL)
		use->search->failure = reason;
	return NULL;
}

static bool
is_on_path(const Search *search, const RsPart *part)
{
	return rs_part_contains(part, search->facts->source);
}

/* Rule 1. */
static void
mark_present(Search *search, const RsPart *part)
{
	ListCell *cell;

	if (part == NULL || bms_is_member(part->id, search->present))
		return;
	search->present = bms_add_member(search->present, part->id);
	mark_present(search, part->parent);
	foreach (cell, part->children)
		if (!((RsPart *) lfirst(cell))->optional)
			mark_present(search, lfirst(cell));
}

/* Rule 6: return the alternative that this search assumes for a node, or -1 if it assumes none. */
static int
choose(const Use *use, const void *node, int count)
{
	RsChoices *choices = use->search->choices;
	Choice *choice;
	ListCell *cell;

	if (choices == NULL)
		return -1;
	foreach (cell, choices->made)
	{
		choice = lfirst(cell);
		if (choice->node == node)
			return choice->taken;
	}
	choice = palloc(sizeof(Choice));
	*choice = (Choice){node, 0, count};
	choices->made = lappend(choices->made, choice);
	return 0;
}

/* Advance to the next combination of choices.  Return false after the last. */
bool
rs_next_choices(RsChoices *choices)
{
	for (; choices->made != NIL; choices->made = list_delete_last(choices->made))
	{
		Choice *last = llast(choices->made);

		if (++last->taken < last->count)
			return true;
	}
	return false;
}

/* Rule 4: return true if the columns of a part can have been replaced by NULL in the part "at". */
static bool
can_be_nulled(const RsPart *part, const RsPart *at)
{
	for (; !rs_part_contains(part, at); part = part->parent)
		if (part->optional &&
			!(IsA(part->parent->node, JoinExpr) && rs_part_contains(part->parent, at)))
			return true;
	return false;
}

/* Return true if a use cannot tell apart the values that an operator considers equal. */
static bool
is_indifferent(const Use *use, Oid equality, Node *value)
{
	Oid collation = exprCollation(value);

	if (use != NULL && OidIsValid(use->equality) &&
		equality_ops_are_compatible(use->equality, equality) &&
		(collation == use->collation || rs_collation_is_exact(collation)))
		return true;
	return rs_equal_is_identical(value) &&
		   equality == lookup_type_cache(exprType(value), TYPECACHE_EQ_OPR)->eq_opr;
}

static SortGroupClause *
find_clause(const Query *query, List *clauses, const Node *node)
{
	ListCell *cell;

	foreach (cell, clauses)
		if (equal(node, get_sortgroupclause_expr(lfirst(cell), query->targetList)))
			return lfirst(cell);
	return NULL;
}

/* Return true if the outer row determines an expression, as far as its use can tell. */
static bool
is_correlated(Node *node, const Peers *peers)
{
	ListCell *cell;

	foreach (cell, peers->level->correlations)
		if (equal(node, ((RsCorrelation *) lfirst(cell))->inner))
			return is_indifferent(
				peers->use, lookup_type_cache(exprType(node), TYPECACHE_EQ_OPR)->eq_opr, node);
	return false;
}

/* Return true if an expression can differ between the rows of a group. */
static bool
varies(Node *node, Peers *peers)
{
	const Query *query = (Query *) peers->level->node;
	const SortGroupClause *clause = find_clause(query, peers->clauses, node);

	if (node == NULL || is_correlated(node, peers))
		return false;
	if (clause != NULL)
		return !is_indifferent(peers->use, clause->eqop, node);
	/* GROUP BY allows another column only if it groups by the primary key of the column's table. */
	if (IsA(node, Var))
		return ((Var *) node)->varlevelsup == 0 &&
			   (peers->clauses == NIL || peers->clauses != query->groupClause);
	return expression_tree_walker(
		node, varies,
		(&(Peers){peers->level, peers->clauses, IsA(node, RelabelType) ? peers->use : NULL}));
}

static bool
has_limit(const Query *query)
{
	const Const *offset = (Const *) strip_implicit_coercions(query->limitOffset);

	/* OFFSET 0 is a common way to restrain the planner. */
	return query->limitCount != NULL ||
		   (offset != NULL && !(IsA(offset, Const) && offset->consttype == INT4OID &&
								DatumGetInt32(offset->constvalue) == 0));
}

/* Rule 5: return why an output of a level on the path is unusable, or NULL. */
static const char *
find_obstacle(const RsPart *level, Node *output, const Use *use)
{
	const Query *query = (Query *) level->node;
	ListCell *cell;

	if (has_limit(query) && !RS_DEFECT("pass_limit") && varies(output, &(Peers){level, NIL, use}))
		return "this source feeds a LIMIT";
	if (query->distinctClause != NIL && !RS_DEFECT("pass_distinct") &&
		varies(output, &(Peers){level, query->distinctClause, use}))
		return "this source feeds a DISTINCT whose columns do not determine column %s";
	foreach (cell, query->windowClause)
		if (!RS_DEFECT("pass_window") &&
			varies(output, &(Peers){level, lfirst_node(WindowClause, cell)->partitionClause, use}))
			return "this source feeds a window whose partition does not determine column %s";
	if (query->groupClause != NIL && varies(output, &(Peers){level, query->groupClause, use}))
		return "this source feeds a GROUP BY whose equal values can differ in column %s";
	return NULL;
}

/* Return a column of a set operation as an expression on the column of one of its branches. */
static Node *
branch_column(const RsPart *part, int column, Use use)
{
	const SetOperationStmt *operation = (SetOperationStmt *) part->node;
	const RsPart *branch;
	Node *result;
	int side;

	if (IsA(part->node, Query))
	{
		int index = 1;

		while (use.level->entries[index] != part)
			index++;
		return (Node *) makeVarFromTargetEntry(
			index, get_tle_by_resno(((Query *) part->node)->targetList, column));
	}
	result = (Node *) makeVar(0, column, list_nth_oid(operation->colTypes, column - 1),
							  list_nth_int(operation->colTypmods, column - 1),
							  list_nth_oid(operation->colCollations, column - 1), 0);
	if (operation->groupClauses != NIL &&
		!is_indifferent(&use,
						list_nth_node(SortGroupClause, operation->groupClauses, column - 1)->eqop,
						result))
		return fail(&use, "a set operation merges values that can differ in column %s");

	if (is_on_path(use.search, part))
		side = is_on_path(use.search, lsecond(part->children));
	else
		side = operation->op == SETOP_UNION ? choose(&use, operation, 2) : 0;
	if (side < 0)
		return fail(&use, "column %s depends on too many branches of UNION");
	branch = list_nth(part->children, side);
	mark_present(use.search, branch);

	/* A cast between two set operations could tell equal values apart. */
	if (IsA(branch->node, SetOperationStmt) &&
		list_nth_oid(((SetOperationStmt *) branch->node)->colTypes, column - 1) != exprType(result))
		use.equality = InvalidOid;
	result = branch_column(branch, column, use);
	if (result == NULL)
		return NULL;
	return coerce_to_common_type(NULL, result, list_nth_oid(operation->colTypes, column - 1),
								 "UNION");
}

static Node *
level_column(const RsPart *level, int column, Use use)
{
	const Query *query = (Query *) level->node;
	Node *output = (Node *) get_tle_by_resno(query->targetList, column)->expr;
	const char *obstacle = NULL;
	Node *term;

	if (level->opaque != NULL)
		return fail(&use, "column %s depends on a subquery that cannot be traced");
	use.level = use.at = level;
	if (query->setOperations != NULL)
	{
		output = branch_column(linitial(level->children), column, use);
		if (output == NULL)
			return NULL;
		use.at = level->entries[linitial_node(Var, pull_var_clause(output, 0))->varno];
	}
	term = rewrite(output, &use);
	if (use.search->failure == NULL && is_on_path(use.search, level))
		obstacle = find_obstacle(level, output, &use);
	if (use.search->obstacle == NULL)
		use.search->obstacle = obstacle;
	return obstacle != NULL ? fail(&use, obstacle) : term;
}

/* A mapping reads a column in its base type.  A cast restores its domain, for overloaded names. */
static Node *
table_column(const RsPart *table, const Var *var, Use use)
{
	Relation relation = relation_open(((RangeTblEntry *) table->node)->relid, NoLock);
	Node *generated = rs_virtual_column(relation, var->varattno);
	int32 typmod = var->vartypmod;
	Oid type = getBaseTypeAndTypmod(var->vartype, &typmod);
	Var *column = makeVar(table->id, var->varattno, type, typmod, var->varcollid, 0);
	CoerceToDomain *cast;

	relation_close(relation, NoLock);
	use.level = use.at = table;
	if (generated != NULL)
		return rewrite(generated, &use);
	if (type == var->vartype)
		return (Node *) column;
	cast = makeNode(CoerceToDomain);
	cast->arg = (Expr *) column;
	cast->resulttype = var->vartype;
	cast->resulttypmod = -1;
	cast->resultcollid = get_typcollation(var->vartype);
	if (cast->resultcollid == DEFAULT_COLLATION_OID)
		cast->resultcollid = var->varcollid;
	return (Node *) cast;
}

static Node *
rewrite_var(const Var *var, Use use)
{
	const RangeTblEntry *entry;
	const RsPart *part;

	if (var->varattno <= 0 || var->vartype == RECORDOID)
		return fail(&use, "column %s is computed from a whole row or a system column");
	if (!IsA(use.level->node, Query))
		return table_column(use.level, var, use);
	for (Index up = 0; up < var->varlevelsup; up++)
		use.level = use.level->outer;
	entry = rt_fetch(var->varno, ((Query *) use.level->node)->rtable);
	if (entry->rtekind == RTE_JOIN)
		return rewrite(list_nth(entry->joinaliasvars, var->varattno - 1), &use);

	part = use.level->entries[var->varno];
	if (!use.not_null && can_be_nulled(part, use.at))
		return fail(&use, "column %s can be computed from the NULLs of an outer join or ROLLUP");
	mark_present(use.search, part);
	if (IsA(part->node, Query))
		return level_column(part, var->varattno, use);
	if (entry->rtekind == RTE_RELATION)
		return rs_can_watch(entry)
				   ? table_column(part, var, use)
				   : fail(&use, "column %s comes from a relation that cannot be watched");
	if (entry->rtekind == RTE_FUNCTION && var->varattno == 1)
	{
		Node *call = linitial_node(RangeTblFunction, entry->functions)->funcexpr;

		/* ROWS FROM fills the shorter results with NULLs. */
		use.at = part;
		if (!type_is_rowtype(exprType(call)) &&
			(use.not_null || list_length(entry->functions) == 1))
			return rewrite(call, &use);
	}
	return fail(&use, "column %s comes from VALUES or from a function that returns rows");
}

/* Return true if a node is NULL, or returns no rows, whenever an argument is NULL. */
static bool
is_strict(Node *node)
{
	switch (nodeTag(node))
	{
		case T_FuncExpr:
			return func_strict(((FuncExpr *) node)->funcid);
		case T_OpExpr:
			return op_strict(((OpExpr *) node)->opno);
		case T_List:
		case T_RelabelType:
		case T_CoerceViaIO:
		case T_CollateExpr:
		case T_CoerceToDomain:
		case T_FieldSelect:
			return true;
		default:
			return false;
	}
}

static Node *
rewrite_arguments(Node *node, Use use)
{
	use.not_null = use.not_null && is_strict(node);
	if (IsA(node, OpExpr) && get_mergejoin_opfamilies(((OpExpr *) node)->opno) != NIL)
	{
		use.equality = ((OpExpr *) node)->opno;
		use.collation = ((OpExpr *) node)->inputcollid;
	}
	else if (!IsA(node, RelabelType) && !IsA(node, List))
		use.equality = InvalidOid;
	node = expression_tree_mutator(node, rewrite, &use);

	/* Omit a cast to a domain that is cast back immediately. */
	if (use.search->failure == NULL && IsA(node, RelabelType))
	{
		RelabelType *cast = (RelabelType *) node;
		Node *bare = rs_term_bare(node);

		if (exprCollation(bare) == cast->resultcollid && IsA(cast->arg, CoerceToDomain))
			cast->arg = ((CoerceToDomain *) cast->arg)->arg;
	}
	return node;
}

/* Return true if a join makes two columns identical. */
static bool
is_joined_on(const RsPart *join, Node *left, Node *right)
{
	Oid equality = lookup_type_cache(exprType(left), TYPECACHE_EQ_OPR)->eq_opr;
	ListCell *cell;

	foreach (cell, rs_conjuncts(rs_part_condition(join)))
	{
		const OpExpr *test = lfirst(cell);

		if (IsA(test, OpExpr) && test->opno == equality &&
			rs_collation_is_exact(test->inputcollid) &&
			((rs_is_same_column(linitial(test->args), left) &&
			  rs_is_same_column(lsecond(test->args), right)) ||
			 (rs_is_same_column(linitial(test->args), right) &&
			  rs_is_same_column(lsecond(test->args), left))))
			return rs_equal_is_identical(left) && exprTypmod(left) == exprTypmod(right);
	}
	return false;
}

/* Return true if a column of a level comes from a part.  It may be a merged column of a join. */
static bool
comes_from(const RsPart *part, Node *column)
{
	column = rs_level_bare(part->parent->level, column);
	if (IsA(column, CoalesceExpr))
		return comes_from(part, linitial(((CoalesceExpr *) column)->args));
	return rs_part_contains(part, rs_part_of_column(part->parent->level, column));
}

/* Rule 9: return the argument that equals a COALESCE, or NULL.  Set use->at to its join. */
static Node *
merged_column(const CoalesceExpr *coalesce, Use *use)
{
	Node *first = linitial(coalesce->args);
	Node *last = llast(coalesce->args);

	if (list_length(coalesce->args) != 2 || use->search->facts->source == NULL)
		return NULL;
	for (const RsPart *side = use->search->facts->source; side->parent != NULL; side = side->parent)
	{
		const RsPart *join = side->parent;

		if (join->level == use->level && IsA(join->node, JoinExpr) &&
			((JoinExpr *) join->node)->jointype == JOIN_FULL && !rs_part_contains(join, use->at) &&
			!can_be_nulled(join, use->at) && is_joined_on(join, first, last) &&
			comes_from(side, first) != comes_from(side, last))
		{
			use->at = join;
			return comes_from(side, first) ? first : last;
		}
	}
	return NULL;
}

static Node *
rewrite_coalesce(CoalesceExpr *coalesce, const Use *use)
{
	Use in_join = *use;
	Node *term = use->not_null ? NULL : merged_column(coalesce, &in_join);
	int taken;

	if (term != NULL)
	{
		term = rewrite(term, &in_join);
		return term != NULL ? rs_term_collate(term, coalesce->coalescecollid) : NULL;
	}
	term = rewrite_arguments((Node *) coalesce, *use);
	if (use->search->failure == NULL || !use->not_null)
		return term;
	taken = choose(use, coalesce, list_length(coalesce->args));
	if (taken < 0)
		return NULL;
	use->search->failure = NULL;
	term = rewrite(list_nth(coalesce->args, taken), use);
	return term != NULL ? rs_term_collate(term, coalesce->coalescecollid) : NULL;
}

/* Return true if a call reads no row, like that of a calendar.  No route joins such a series. */
static bool
is_series_call(Node *call)
{
	return call != NULL && IsA(call, FuncExpr) && ((FuncExpr *) call)->funcretset &&
		   bms_is_empty(rs_term_relations(call));
}

/*
 * Return true if a mapping might read the clock for a term.  It never computes a term of a series,
 * but only takes an equal one.  So a calendar may begin at current_date.
 */
static bool
needs_clock(Node *term, const RsFacts *facts)
{
	const OpExpr *test = (OpExpr *) term;
	Bitmapset *relations;

	if (!rs_has_clock(term) || is_series_call(term))
		return false;
	/* A route can compute one side of an equality without the other. */
	if (IsA(term, OpExpr) && get_mergejoin_opfamilies(test->opno) != NIL &&
		(needs_clock(linitial(test->args), facts) || needs_clock(lsecond(test->args), facts)))
		return true;
	relations = rs_term_relations(term);
	for (int id = -1; (id = bms_next_member(relations, id)) >= 0;)
	{
		if (is_series_call(rs_trace_call(facts, id)))
			return false;
	}
	return true;
}

/* Return a complete term, or fail if a mapping cannot repeat its result. */
static Node *
check_term(Node *term, const Use *use)
{
	if (contain_volatile_functions(term))
		return fail(use, "column %s is computed by a volatile function");
	if (needs_clock(term, use->search->facts))
		return fail(use, "column %s is computed from the clock");
	return term;
}

/* Make a call of a set-returning function a relation, and return its column. */
static Node *
rewrite_set(Node *node, const Use *use)
{
	RsFacts *facts = use->search->facts;
	Node *call;
	int index = 0;

	/* Two calls in a select list fill the shorter result with NULLs. */
	if (!IsA(node, FuncExpr) || !use->not_null || type_is_rowtype(exprType(node)))
		return fail(use, "column %s is computed from a set-returning function");
	call = rewrite_arguments(node, *use);
	if (use->search->failure != NULL || check_term(call, use) == NULL)
		return NULL;
	while (index < list_length(facts->calls) && list_nth(use->search->called, index) != node)
		index++;
	if (index == list_length(facts->calls))
	{
		facts->calls = lappend(facts->calls, call);
		use->search->called = lappend(use->search->called, node);
	}
	return (Node *) makeVar(list_length(facts->tree->parts) + index + 1, 1, exprType(call), -1,
							exprCollation(call), 0);
}

static Node *
rewrite_node(Node *node, const Use *use)
{
	const Query *query = (Query *) use->at->node;
	Node *term;

	if (IsA(query, Query) && query->groupingSets != NIL && !use->not_null &&
		find_clause(query, query->groupClause, node) != NULL)
		return fail(use, "column %s can be computed from the NULLs of an outer join or ROLLUP");
	if ((IsA(node, FuncExpr) && ((FuncExpr *) node)->funcretset) ||
		(IsA(node, OpExpr) && ((OpExpr *) node)->opretset))
		return rewrite_set(node, use);
	/* Only rs_trace_origins has no source, and does not care that other rows change the result. */
	if (IsA(node, Aggref) && use->search->facts->source == NULL && use->not_null &&
		rs_is_extreme((Aggref *) node))
		return rewrite((Node *) linitial_node(TargetEntry, ((Aggref *) node)->args)->expr, use);
	switch (nodeTag(node))
	{
		case T_Aggref:
		case T_GroupingFunc:
			return fail(use, "column %s is computed by an aggregate");
		case T_WindowFunc:
			return fail(use, "column %s is computed by a window function");
		case T_SubLink:
			return fail(use, "column %s is computed by a subquery");
		case T_CoalesceExpr:
			return rewrite_coalesce((CoalesceExpr *) node, use);
		case T_Param:
			if (use->sublink == NULL)
				return fail(use, "column %s is computed by a subquery");
			term = level_column(use->sublink, ((Param *) node)->paramid, *use);
			break;
		case T_Var:
			term = rewrite_var((Var *) node, *use);
			break;
		default:
			return rewrite_arguments(node, *use);
	}
	return term != NULL ? rs_term_collate(term, exprCollation(node)) : NULL;
}

/* Return the term for an expression.  If there is none, set search->failure and return NULL. */
static Node *
rewrite(Node *node, const Use *use)
{
	Search *search = use->search;

	check_stack_depth();
	if (node == NULL || search->failure != NULL)
		return NULL;
	if (++search->nodes > MAX_TERM_NODES)
		return fail(use, "the expression of column %s is too large");
	node = rewrite_node(node, use);
	return search->failure == NULL ? node : NULL;
}

/* Start a new term, for an expression or else for a column of use.level. */
static Node *
make_term(Node *expression, int column, Use use)
{
	Node *term;

	CHECK_FOR_INTERRUPTS();
	use.search->failure = NULL;
	use.search->nodes = 0;
	term = expression != NULL ? rewrite(expression, &use) : level_column(use.level, column, use);
	return check_term(term, &use);
}

static bool
is_not_null_column(const RsTree *tree, Node *term)
{
	const Var *var = (Var *) rs_term_bare(term);
	const RangeTblEntry *table = IsA(var, Var) ? rs_trace_table(tree, var->varno) : NULL;
	Relation relation;
	bool result;

	if (table == NULL)
		return false;
	/* A child of an inheritance parent can drop the constraint. */
	relation = relation_open(table->relid, NoLock);
	result = rs_column_is_not_null(relation, var->varattno) &&
			 (table->relkind == RELKIND_PARTITIONED_TABLE || !relation->rd_rel->relhassubclass);
	relation_close(relation, NoLock);
	return result;
}

/* Rule 7. */
static void
add_comparison(Search *search, const RsPart *level)
{
	const RsPart *at = level->parent;
	RsFacts *facts = search->facts;
	bool alone = list_member_ptr(rs_conjuncts(rs_part_condition(at)), level->sublink);
	ListCell *cell;

	foreach (cell, rs_conjuncts(level->sublink->testexpr))
	{
		Node *term = make_term(lfirst(cell), 0, (Use){search, at->level, at, level, alone});
		const OpExpr *test = (OpExpr *) term;

		if (term != NULL &&
			(alone || (IsA(term, OpExpr) && get_mergejoin_opfamilies(test->opno) != NIL &&
					   is_not_null_column(facts->tree, linitial(test->args)) &&
					   is_not_null_column(facts->tree, lsecond(test->args)))))
			facts->conditions = lappend(facts->conditions, term);
	}
}

/* Add the facts of the path.  Return why it cannot be traced, or NULL. */
static const char *
follow_path(Search *search)
{
	const RsPart *part;

	for (part = search->facts->source; part != NULL; part = part->parent)
		if (part->opaque != NULL)
			return part->opaque;
	mark_present(search, search->facts->source);
	for (part = search->facts->source; part != NULL; part = part->parent)
	{
		if (part->sublink != NULL && IsA(part->parent->node, JoinExpr))
		{
			mark_present(search, linitial(part->parent->children));
			mark_present(search, lsecond(part->parent->children));
		}
		if (part->sublink != NULL && part->sublink->subLinkType == ANY_SUBLINK)
			add_comparison(search, part);
	}
	return NULL;
}

/* Rule 2. */
static bool
condition_holds(const Search *search, const RsPart *part)
{
	if (!IsA(part->node, JoinExpr))
		return bms_is_member(part->id, search->present);
	return bms_is_member(((RsPart *) linitial(part->children))->id, search->present) &&
		   bms_is_member(((RsPart *) lsecond(part->children))->id, search->present);
}

/* Add the conditions that hold.  Each can make more parts present, so start again after it. */
static void
add_conditions(Search *search)
{
	RsFacts *facts = search->facts;
	Bitmapset *added = NULL;

	for (int i = 0; i < list_length(facts->tree->parts); i++)
	{
		const RsPart *part = list_nth(facts->tree->parts, i);
		ListCell *cell;

		if (rs_part_condition(part) == NULL || bms_is_member(i, added) ||
			!condition_holds(search, part))
			continue;
		foreach (cell, rs_conjuncts(rs_part_condition(part)))
		{
			Node *term = make_term(lfirst(cell), 0, (Use){search, part->level, part, NULL, true});

			if (term != NULL)
				facts->conditions = lappend(facts->conditions, term);
		}
		added = bms_add_member(added, i);
		i = -1;
	}
}

/* Rule 8: return the term for a column of the key. */
static Node *
key_term(Search *search, const RsTracedKey *key, int position)
{
	const RsPart *view = linitial(search->facts->tree->parts);
	const Var *column = list_nth(key->columns, position);
	Oid equality = lookup_type_cache(column->vartype, TYPECACHE_EQ_OPR)->eq_opr;
	Use use = {
		search,           view, view, NULL, !bms_is_member(position, key->nullable), equality,
		column->varcollid};
	Node *term = make_term(NULL, column->varattno, use);

	if (term != NULL || !bms_is_member(position, key->split) || search->choices == NULL)
		return term;
	use.not_null = choose(&use, column, 2) == 0;
	if (use.not_null)
		return make_term(NULL, column->varattno, use);
	search->failure = NULL;
	return (Node *) makeNullConst(column->vartype, -1, column->varcollid);
}

/* Return the facts for an occurrence.  Add the choices that they need, unless choices is NULL. */
RsFacts *
rs_trace_facts(const RsTree *tree, const RsPart *source, const RsTracedKey *key, RsChoices *choices)
{
	RsFacts *facts = palloc0(sizeof(RsFacts));
	Search search = {facts, choices};
	const char *opaque;
	ListCell *cell;

	facts->tree = tree;
	facts->source = source;
	opaque = follow_path(&search);
	for (int i = 0; i < list_length(key->columns); i++)
	{
		facts->key = lappend(facts->key, opaque ? NULL : key_term(&search, key, i));
		facts->reasons = lappend(facts->reasons, (char *) (opaque ? opaque : search.failure));
	}
	add_conditions(&search);
	foreach (cell, facts->reasons)
		if (lfirst(cell) == NULL)
			lfirst(cell) =
				(char *) (search.obstacle ? search.obstacle
										  : "no condition links this source to column %s");
	return facts;
}

/*
 * Return terms of one table each, so that an expression of a part is NULL, or else equal to one of
 * them for some row.  Return NIL if there are no such terms.
 */
List *
rs_trace_origins(const RsTree *tree, const RsPart *at, Node *expression)
{
	RsFacts facts = {tree};
	RsChoices choices = {NIL};
	List *terms = NIL;

	do
	{
		Search search = {&facts, &choices};
		Node *term = make_term(expression, 0, (Use){&search, at->level, at, NULL, true});
		int id;

		if (term == NULL || !bms_get_singleton_member(rs_term_relations(term), &id) ||
			rs_trace_table(tree, id) == NULL || list_length(terms) == MAX_ORIGINS)
			return NIL;
		terms = lappend(terms, term);
	} while (rs_next_choices(&choices));
	return terms;
}

/* Return the call of a set-returning function that has this id, or NULL for the id of a table. */
Node *
rs_trace_call(const RsFacts *facts, int id)
{
	int index = id - list_length(facts->tree->parts) - 1;

	return index >= 0 ? list_nth(facts->calls, index) : NULL;
}
