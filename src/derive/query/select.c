/*-------------------------------------------------------------------------
 *
 * select.c
 *	  Build the tree of a SELECT, as the parser would return it.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/query/query.h"

#include "access/relation.h"
#include "catalog/pg_aggregate.h"
#include "catalog/pg_collation_d.h"
#include "catalog/pg_opfamily_d.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "parser/parse_clause.h"
#include "parser/parse_coerce.h"
#include "parser/parse_relation.h"
#include "parser/parsetree.h"
#include "rewrite/rewriteManip.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/typcache.h"

RsSelect *
rs_select_begin(void)
{
	RsSelect *select = palloc0(sizeof(RsSelect));

	select->state = make_parsestate(NULL);
	select->state->p_queryEnv = create_queryEnv();
	select->query = makeNode(Query);
	select->query->commandType = CMD_SELECT;
	select->query->canSetTag = true;
	return select;
}

static int
add_item(RsSelect *select, ParseNamespaceItem *item)
{
	addNSItemToQuery(select->state, item, true, true, false);
	return item->p_rtindex;
}

int
rs_from_input(RsSelect *select, const char *name, TupleDesc columns)
{
	EphemeralNamedRelation input = palloc0(sizeof(EphemeralNamedRelationData));

	input->md.name = pstrdup(name);
	input->md.tupdesc = columns;
	input->md.enrtype = ENR_NAMED_TUPLESTORE;
	register_ENR(select->state->p_queryEnv, input);
	return add_item(select, addRangeTableEntryForENR(select->state,
													 makeRangeVar(NULL, input->md.name, -1), true));
}

int
rs_from_relation(RsSelect *select, Oid relid, bool inherits)
{
	Relation relation = relation_open(relid, AccessShareLock);
	ParseNamespaceItem *item = addRangeTableEntryForRelation(select->state, relation,
															 AccessShareLock, NULL, inherits, true);

	relation_close(relation, NoLock);
	return add_item(select, item);
}

int
rs_from_subquery(RsSelect *select, Query *subquery, bool is_lateral)
{
	return add_item(select,
					addRangeTableEntryForSubquery(select->state, subquery,
												  makeAlias("subquery", NIL), is_lateral, true));
}

int
rs_from_call(RsSelect *select, Node *call)
{
	return add_item(select, addRangeTableEntryForFunction(
								select->state, list_make1(pstrdup("call")), list_make1(call),
								list_make1(NIL), makeNode(RangeFunction), true, true));
}

Node *
rs_column(const RsSelect *select, int item, AttrNumber number)
{
	const ParseNamespaceItem *from = list_nth(select->state->p_namespace, item - 1);
	const ParseNamespaceColumn *column;

	if (number == SelfItemPointerAttributeNumber)
		return (Node *) makeVar(item, number, TIDOID, -1, InvalidOid, 0);
	column = &from->p_nscolumns[number - 1];
	Assert(from->p_rtindex == item && column->p_varattno == number);
	return (Node *) makeVar(item, number, column->p_vartype, column->p_vartypmod,
							column->p_varcollid, 0);
}

void
rs_select_value(RsSelect *select, Node *value)
{
	AttrNumber number = list_length(select->query->targetList) + 1;

	select->query->targetList =
		lappend(select->query->targetList,
				makeTargetEntry((Expr *) value, number, psprintf("c%d", number), false));
}

void
rs_select_where(RsSelect *select, Node *condition)
{
	select->conditions = lappend(select->conditions, condition);
}

void
rs_select_distinct(RsSelect *select)
{
	select->query->distinctClause =
		transformDistinctClause(select->state, &select->query->targetList, NIL, false);
}

void
rs_select_group(RsSelect *select)
{
	rs_select_distinct(select);
	select->query->groupClause = select->query->distinctClause;
	select->query->distinctClause = NIL;
	select->query->hasAggs = true;
}

void
rs_select_grouped_value(RsSelect *select, Node *value)
{
	Query *query = select->query;

	rs_select_value(select, value);
	query->groupClause =
		addTargetToSortList(select->state, llast(query->targetList), query->groupClause,
							query->targetList, makeNode(SortBy));
}

void
rs_select_order(RsSelect *select)
{
	List *values = select->query->targetList;

	select->query->sortClause =
		addTargetToSortList(select->state, linitial(values), NIL, values, makeNode(SortBy));
}

Node *
rs_bigint(int64 value)
{
	return (Node *) makeConst(INT8OID, -1, InvalidOid, sizeof(int64), Int64GetDatum(value), false,
							  FLOAT8PASSBYVAL);
}

void
rs_select_limit(RsSelect *select, int64 offset, int64 count)
{
	select->query->limitOffset = rs_bigint(offset);
	select->query->limitCount = count < 0 ? NULL : rs_bigint(count);
	select->query->limitOption = LIMIT_OPTION_COUNT;
}

Query *
rs_select_end(RsSelect *select)
{
	Query *query = select->query;
	Node *where =
		select->conditions == NIL ? NULL : (Node *) make_ands_explicit(select->conditions);

	query->rtable = select->state->p_rtable;
	rs_take_permissions(query, select->state);
	query->jointree = makeFromExpr(select->state->p_joinlist, where);
	query->hasSubLinks = checkExprHasSubLink((Node *) list_make2(where, query->targetList));
	return query;
}

/* Give an argument the type that its operator declares, as the parser does for varchar. */
static Expr *
as_argument(Node *value, Oid declared)
{
	if (exprType(value) == declared || get_typtype(declared) == TYPTYPE_PSEUDO)
		return (Expr *) value;
	return (Expr *) makeRelabelType((Expr *) value, declared, -1, exprCollation(value),
									COERCE_IMPLICIT_CAST);
}

Node *
rs_comparison(Node *left, StrategyNumber strategy, Node *right)
{
	const TypeCacheEntry *type = lookup_type_cache(exprType(left), TYPECACHE_BTREE_OPFAMILY);
	Oid left_type = type->btree_opintype;
	Oid right_type = left_type;
	OpExpr *comparison;

	if (type->btree_opf == INTEGER_BTREE_FAM_OID)
		right_type = getBaseType(exprType(right));
	comparison = (OpExpr *) make_opclause(
		get_opfamily_member(type->btree_opf, left_type, right_type, strategy), BOOLOID, false,
		as_argument(left, left_type), as_argument(right, right_type), InvalidOid,
		exprCollation(left));
	set_opfuncid(comparison);
	return (Node *) comparison;
}

Node *
rs_null_test(Node *value)
{
	NullTest *test = makeNode(NullTest);

	test->arg = (Expr *) value;
	test->nulltesttype = IS_NULL;
	test->location = -1;
	return (Node *) test;
}

Node *
rs_cast(Node *value, Oid type)
{
	Node *cast = coerce_to_target_type(NULL, value, exprType(value), type, -1, COERCION_EXPLICIT,
									   COERCE_EXPLICIT_CAST, -1);

	if (cast == NULL)
		ereport(ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
				errmsg("cannot cast type %s to %s", format_type_be(exprType(value)),
					   format_type_be(type)),
				errhint("Give the key the type that the function takes."));
	if (cast != value && !IsA(cast, Const) && !IsA(cast, CollateExpr) && type_is_collatable(type))
	{
		exprSetCollation(cast, DEFAULT_COLLATION_OID);
		exprSetInputCollation(cast, exprCollation(value));
	}
	return cast;
}

Node *
rs_aggregate(Oid function, Oid type, Node *argument)
{
	Aggref *call = makeNode(Aggref);

	call->aggfnoid = function;
	call->aggtype = type;
	call->aggkind = AGGKIND_NORMAL;
	call->aggstar = argument == NULL;
	call->aggno = call->aggtransno = call->location = -1;
	if (argument == NULL)
		return (Node *) call;
	call->args = list_make1(makeTargetEntry((Expr *) argument, 1, NULL, false));
	call->aggargtypes = list_make1_oid(exprType(argument));
	call->inputcollid = exprCollation(argument);
	call->aggcollid = type_is_collatable(type) ? call->inputcollid : InvalidOid;
	return (Node *) call;
}

Node *
rs_relabel(Node *value, Oid type, Oid collation)
{
	if (exprType(value) == type)
		return value;
	return (Node *) makeRelabelType((Expr *) value, type, -1, collation, COERCE_IMPLICIT_CAST);
}
