/*-------------------------------------------------------------------------
 *
 * nullable.c
 *	  Find out which columns of a view can be NULL.
 *
 * The answer is "yes" unless a few rules prove the opposite.  It depends on the NOT NULL
 * constraints of the tables, so it is a part of the fingerprint.  Like fingerprint.c, this takes no
 * locks.
 *
 * A column is "complete" in a relation, or in a part of FROM, if no row of that has NULL in it.
 * Each function here returns true only for a proof, so false is always a safe answer.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/htup_details.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parse_coerce.h"
#include "parser/parsetree.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/* Nested views can make the search for one column exponentially long. */
#define MAX_STEPS 1000

/* Where an expression is evaluated.  It is passed by value, so a callee can narrow it. */
typedef struct Scope
{
	const RsView *view;
	int *steps;                /* shared by the whole search, for MAX_STEPS */
	const struct Scope *outer; /* leads to the CTEs of enclosing queries */
	Query *query;
	Node *from;   /* the part of the query's FROM for whose rows the expression is evaluated */
	List *nulled; /* the expressions that GROUPING SETS can replace by NULL */
} Scope;

static bool is_never_null(Node *node, Scope scope);
static bool has_complete_column(Query *query, AttrNumber number, const Scope *outer);

/* ---------------------------------------------------------------- functions */

/* Match a function against a list that ends with NULL.  A name covers all its overloads. */
static bool
is_built_in(Oid function, const char *const names[])
{
	const char *name;

	if (function >= FirstNormalObjectId)
		return false;
	name = get_func_name(function);
	for (; name != NULL && *names != NULL; names++)
	{
		if (strcmp(name, *names) == 0)
			return true;
	}
	return false;
}

/*
 * Return true if all values are never NULL, and are numbers, strings, times or booleans.  Other
 * types can give NULL for arguments that are not, as with jsonb's -> or lower() of an empty range.
 */
static bool
are_plain_values(List *values, Scope scope)
{
	ListCell *cell;

	foreach (cell, values)
	{
		char category = TypeCategory(exprType(lfirst(cell)));

		if ((category != TYPCATEGORY_NUMERIC && category != TYPCATEGORY_STRING &&
			 category != TYPCATEGORY_DATETIME && category != TYPCATEGORY_TIMESPAN &&
			 category != TYPCATEGORY_BOOLEAN) ||
			!is_never_null(lfirst(cell), scope))
			return false;
	}
	return true;
}

/* Other functions can return NULL for some values, as extract and to_char do for infinity. */
static bool
always_has_result(const FuncExpr *call)
{
	static const char *const names[] = {"date",     "date_bin", "date_trunc", "lower",
										"timezone", "upper",    NULL};

	/* The time of day of an infinite timestamp is NULL. */
	if (rs_is_cast(call))
		return call->funcid < FirstNormalObjectId && call->funcresulttype != TIMEOID &&
			   call->funcresulttype != TIMETZOID;
	return is_built_in(call->funcid, names);
}

/* ------------------------------------------------------------------ columns */

static bool
is_not_null_in_table(Oid table, AttrNumber number)
{
	HeapTuple class = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(table));
	HeapTuple column = SearchSysCacheCopy2(ATTNUM, ObjectIdGetDatum(table), Int16GetDatum(number));
	Form_pg_class form;

	/* Without a lock, the table may have been dropped. */
	if (class == NULL || column == NULL)
		return false;
	if (!rs_is_valid_not_null((Form_pg_attribute) GETSTRUCT(column)))
		return false;
	/* A child of an inheritance parent can drop the constraint, but a partition cannot. */
	form = (Form_pg_class) GETSTRUCT(class);
	return form->relkind == RELKIND_PARTITIONED_TABLE ||
		   (form->relkind == RELKIND_RELATION && !form->relhassubclass);
}

static bool
is_complete_in_relation(Oid relation, AttrNumber number, Scope scope)
{
	ListCell *view;
	ListCell *query;

	forboth(view, scope.view->views, query, scope.view->queries)
	{
		if (lfirst_oid(view) == relation)
			return has_complete_column(lfirst(query), number, &scope);
	}
	return is_not_null_in_table(relation, number);
}

static bool
is_complete_in_cte(const RangeTblEntry *entry, AttrNumber number, const Scope *owner)
{
	ListCell *cell;

	for (Index up = 0; up < entry->ctelevelsup; up++)
		owner = owner->outer;
	foreach (cell, owner->query->cteList)
	{
		const CommonTableExpr *cte = lfirst(cell);

		if (strcmp(cte->ctename, entry->ctename) == 0 && !cte->cterecursive)
			return has_complete_column((Query *) cte->ctequery, number, owner);
	}
	return false;
}

/* Return true if no row of a FROM item has NULL in a column. */
static bool
is_complete_in_entry(int index, AttrNumber number, Scope scope)
{
	const RangeTblEntry *entry = rt_fetch(index, scope.query->rtable);
	const FuncExpr *call;
	ListCell *cell;

	switch (entry->rtekind)
	{
		case RTE_RELATION:
			return is_complete_in_relation(entry->relid, number, scope);
		case RTE_SUBQUERY:
			return has_complete_column(entry->subquery, number, &scope);
		case RTE_CTE:
			return is_complete_in_cte(entry, number, &scope);
		case RTE_JOIN:
			return is_never_null(list_nth(entry->joinaliasvars, number - 1), scope);
		case RTE_VALUES:
			foreach (cell, entry->values_lists)
			{
				if (!is_never_null(list_nth(lfirst(cell), number - 1), scope))
					return false;
			}
			return true;
		case RTE_FUNCTION:
			/* ROWS FROM pads the shorter of several functions with NULLs. */
			call = (FuncExpr *) linitial_node(RangeTblFunction, entry->functions)->funcexpr;
			return list_length(entry->functions) == 1 && IsA(call, FuncExpr) &&
				   is_built_in(call->funcid, (const char *[]){"generate_series", NULL});
		default:
			return false;
	}
}

/* Return true if a condition cannot be true while a column is NULL. */
static bool
excludes_null(Node *condition, Node *column)
{
	ListCell *cell;

	if (condition == NULL)
		return false;
	if (IsA(condition, NullTest))
		return ((NullTest *) condition)->nulltesttype == IS_NOT_NULL &&
			   rs_is_same_column((Node *) ((NullTest *) condition)->arg, column);
	if (IsA(condition, OpExpr) && ((OpExpr *) condition)->opno < FirstNormalObjectId)
		return op_strict(((OpExpr *) condition)->opno) &&
			   (rs_is_same_column(linitial(((OpExpr *) condition)->args), column) ||
				rs_is_same_column(llast(((OpExpr *) condition)->args), column));
	if (!is_andclause(condition))
		return false;
	foreach (cell, ((BoolExpr *) condition)->args)
	{
		if (excludes_null(lfirst(cell), column))
			return true;
	}
	return false;
}

/* Return true if each row of a part of FROM has a value for a column. */
static bool
is_complete_in(Node *from, const Var *var, Scope scope)
{
	const JoinExpr *join = (JoinExpr *) from;
	ListCell *cell;

	check_stack_depth();
	scope.from = from;
	scope.nulled = NIL; /* FROM is evaluated before grouping */
	if (IsA(from, RangeTblRef))
		return ((RangeTblRef *) from)->rtindex == var->varno &&
			   is_complete_in_entry(var->varno, var->varattno, scope);
	if (IsA(from, FromExpr))
	{
		foreach (cell, ((FromExpr *) from)->fromlist)
		{
			if (is_complete_in(lfirst(cell), var, scope))
				return true;
		}
		return excludes_null(((FromExpr *) from)->quals, (Node *) var);
	}
	Assert(IsA(from, JoinExpr));
	if (join->rtindex == var->varno)
		return is_complete_in_entry(var->varno, var->varattno, scope);
	if (join->jointype == JOIN_INNER)
		return excludes_null(join->quals, (Node *) var) || is_complete_in(join->larg, var, scope) ||
			   is_complete_in(join->rarg, var, scope);
	/* An outer join keeps rows that fail its condition, and fills the other side with NULLs. */
	if (join->jointype == JOIN_FULL)
		return false;
	if (join->jointype == JOIN_LEFT)
		return is_complete_in(join->larg, var, scope);
	return is_complete_in(join->rarg, var, scope);
}

/* -------------------------------------------------------------- expressions */

/* Return true if each row of a part of FROM has a value for some argument of a COALESCE. */
static bool
has_argument_in(Node *from, List *arguments, Scope scope)
{
	const JoinExpr *join = (JoinExpr *) from;
	ListCell *cell;

	check_stack_depth();
	scope.from = from;
	foreach (cell, arguments)
	{
		if (is_never_null(lfirst(cell), scope))
			return true;
	}
	if (IsA(from, FromExpr))
	{
		foreach (cell, ((FromExpr *) from)->fromlist)
		{
			if (has_argument_in(lfirst(cell), arguments, scope))
				return true;
		}
	}
	if (!IsA(from, JoinExpr))
		return false;
	/* Each row of a FULL JOIN has at least one real side, as COALESCE(a.id, b.id) assumes. */
	if (join->jointype == JOIN_FULL)
		return has_argument_in(join->larg, arguments, scope) &&
			   has_argument_in(join->rarg, arguments, scope);
	if (join->jointype == JOIN_RIGHT)
		return has_argument_in(join->rarg, arguments, scope);
	return has_argument_in(join->larg, arguments, scope);
}

static bool
has_complete_results(const CaseExpr *choice, Scope scope)
{
	ListCell *cell;

	foreach (cell, choice->args)
	{
		if (!is_never_null((Node *) lfirst_node(CaseWhen, cell)->result, scope))
			return false;
	}
	return is_never_null((Node *) choice->defresult, scope);
}

static bool
is_never_null(Node *node, Scope scope)
{
	static const char *const counts[] = {"count", "dense_rank", "rank", "row_number", NULL};
	const Var *var = (Var *) node;

	check_stack_depth();
	if (node == NULL || ++*scope.steps > MAX_STEPS || list_member(scope.nulled, node))
		return false;
	switch (nodeTag(node))
	{
		case T_Const:
			return !((Const *) node)->constisnull;
		case T_Var:
			return var->varlevelsup == 0 && var->varattno > 0 &&
				   is_complete_in(scope.from, var, scope);
		case T_RelabelType:
		case T_CoerceToDomain:
			return is_never_null(rs_term_bare(node), scope);
		case T_CollateExpr:
			return is_never_null((Node *) ((CollateExpr *) node)->arg, scope);
		case T_CoerceViaIO:
			return is_never_null((Node *) ((CoerceViaIO *) node)->arg, scope);
		case T_CoalesceExpr:
			return has_argument_in(scope.from, ((CoalesceExpr *) node)->args, scope);
		case T_CaseExpr:
			return has_complete_results((CaseExpr *) node, scope);
		case T_OpExpr:
			return ((OpExpr *) node)->opno < FirstNormalObjectId &&
				   are_plain_values(((OpExpr *) node)->args, scope);
		case T_FuncExpr:
			return always_has_result((FuncExpr *) node) &&
				   are_plain_values(((FuncExpr *) node)->args, scope);
		case T_Aggref:
			return is_built_in(((Aggref *) node)->aggfnoid, counts);
		case T_WindowFunc:
			return is_built_in(((WindowFunc *) node)->winfnoid, counts);
		case T_BooleanTest:
		case T_GroupingFunc:
		case T_NullTest:
			return true;
		default:
			return false;
	}
}

/* ------------------------------------------------------------------ queries */

/* INTERSECT and EXCEPT return only rows of their left branch, so only UNION needs both. */
static bool
is_complete_in_branch(Node *branch, AttrNumber number, Scope scope)
{
	const SetOperationStmt *operation = (SetOperationStmt *) branch;

	check_stack_depth();
	if (IsA(branch, RangeTblRef))
		return is_complete_in_entry(((RangeTblRef *) branch)->rtindex, number, scope);
	return is_complete_in_branch(operation->larg, number, scope) &&
		   (operation->op != SETOP_UNION || is_complete_in_branch(operation->rarg, number, scope));
}

static bool
has_complete_column(Query *query, AttrNumber number, const Scope *outer)
{
	const TargetEntry *column;
	Scope scope = {outer->view, outer->steps, outer, makeNode(Query), (Node *) query->jointree};

	/* Flatten a copy, because the fingerprint hashes the original. */
	*scope.query = *query;
	rs_flatten_grouping(scope.query);
	if (query->groupingSets != NIL)
		scope.nulled = get_sortgrouplist_exprs(query->groupClause, scope.query->targetList);
	/* Without a lock, the view may have got extra columns meanwhile. */
	column = get_tle_by_resno(scope.query->targetList, number);
	if (column != NULL && query->setOperations != NULL)
		return is_complete_in_branch(query->setOperations, number, scope);
	return column != NULL && is_never_null((Node *) column->expr, scope);
}

Bitmapset *
rs_nullable_columns(const RsView *view, const List *names)
{
	Bitmapset *nullable = NULL;
	ListCell *cell;

	foreach (cell, names)
	{
		int steps = 0;

		if (!has_complete_column(linitial(view->queries),
								 get_attnum(view->oid, strVal(lfirst(cell))),
								 &(Scope){view, &steps}))
			nullable = bms_add_member(nullable, foreach_current_index(cell));
	}
	return nullable;
}

/* Return the scope of a level's FROM.  "outside" has the view. */
static const Scope *
scope_of(const RsPart *level, const Scope *outside)
{
	Scope *scope = palloc(sizeof(Scope));
	Query *query = (Query *) level->node;

	*scope = (Scope){outside->view, outside->steps, outside, query, (Node *) query->jointree};
	if (level->outer != NULL)
		scope->outer = scope_of(level->outer, outside);
	return scope;
}

bool
rs_is_never_null(const RsView *view, const RsPart *level, Node *value)
{
	int steps = 0;

	return is_never_null(value, *scope_of(level, &(Scope){view, &steps}));
}
