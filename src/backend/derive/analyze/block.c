/*-------------------------------------------------------------------------
 *
 * block.c
 *	  Find the blocks of a view, and replace each one by its partial aggregate.
 *
 * Rows of a block that agree in all that the rest of their query reads from them are joined,
 * filtered and grouped alike.  So one row of the partial aggregate can stand for them, if each
 * aggregate takes its partial results: count(x) becomes sum(count), sum(x) becomes sum(sum), and
 * avg is their ratio.
 *
 * The sum of numeric values has their largest scale, and no subtraction removes a NaN.  So a
 * partial aggregate is also grouped by the class of each summed value.  The results then have
 * PostgreSQL's own digits.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/derive/analyze/analyze.h"
#include "backend/trace/trace.h"

#include "catalog/index.h"
#include "catalog/namespace.h"
#include "catalog/pg_authid_d.h"
#include "catalog/pg_constraint.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/clauses.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/regproc.h"
#include "utils/typcache.h"

/* The FROM of a query that has aggregates. */
typedef struct From
{
	List *items;       /* the RangeTblRef of each */
	Bitmapset *tables; /* the indexes of those that are tables */
	List *conditions;  /* those of WHERE, and of each ON if all joins are inner joins */
	bool has_outer_join;
} From;

/* An attempt to replace some tables of a query by a partial aggregate. */
typedef struct Cut
{
	Query *level;
	const From *from;
	Bitmapset *tables;
	RsBlock *block;
	int partial;           /* its index in the range table, which was that of the first table */
	Bitmapset *nulled_by;  /* the outer joins that can replace the block's row by NULLs */
	List *groups;          /* the expressions of GROUP BY */
	int depth;             /* of the subquery that a mutator is in */
	bool is_before_groups; /* a mutator is in an expression that is evaluated for each row */
} Cut;

static void
refuse(Cut *cut, const char *reason)
{
	if (cut->block->refusal == NULL)
		cut->block->refusal = reason;
}

/* -------------------------------------------------------------- expressions */

/* Return true if an expression needs more than a row of the block. */
static bool
is_foreign(Node *node, Cut *cut)
{
	if (node == NULL)
		return false;
	if (IsA(node, Var))
		return ((Var *) node)->varlevelsup > 0 ||
			   !bms_is_member(((Var *) node)->varno, cut->tables);
	return IsA(node, SubLink) || IsA(node, Param) || expression_tree_walker(node, is_foreign, cut);
}

/* Return true if a part of an expression reads the value of a CASE around it. */
static bool
reads_case_value(Node *node, void *arg)
{
	return node != NULL && !IsA(node, CaseExpr) &&
		   (IsA(node, CaseTestExpr) || expression_tree_walker(node, reads_case_value, arg));
}

/*
 * Return true if a node is a value that a column can replace.  A mutator also visits clauses, such
 * as WHEN or the RETURNING of a JSON constructor.  To miss a kind of value is safe, because the
 * partial aggregate then stores its inputs.
 */
static bool
is_value(const Node *node)
{
	switch (nodeTag(node))
	{
		case T_ArrayCoerceExpr:
		case T_ArrayExpr:
		case T_BoolExpr:
		case T_BooleanTest:
		case T_CaseExpr:
		case T_CoalesceExpr:
		case T_CoerceToDomain:
		case T_CoerceViaIO:
		case T_CollateExpr:
		case T_DistinctExpr:
		case T_FieldSelect:
		case T_FuncExpr:
		case T_MinMaxExpr:
		case T_NullIfExpr:
		case T_NullTest:
		case T_OpExpr:
		case T_RelabelType:
		case T_RowCompareExpr:
		case T_ScalarArrayOpExpr:
		case T_SubscriptingRef:
		case T_Var:
		case T_XmlExpr:
#if PG_VERSION_NUM >= 160000
		case T_JsonIsPredicate:
#endif
#if PG_VERSION_NUM >= 170000
		case T_JsonExpr:
#endif
			return true;
		default:
			return false;
	}
}

/* Return true for an expression that the block can compute alone. */
static bool
is_local(Node *node, Cut *cut)
{
	return is_value(node) && contain_var_clause(node) && !is_foreign(node, cut) &&
		   !reads_case_value(node, NULL) && !expression_returns_set(node);
}

static bool
is_users(Oid function, void *arg)
{
	return function >= FirstNormalObjectId;
}

/*
 * Return a local expression as one of the block.  It must give the same result when a row leaves.
 */
static Node *
into_block(Node *node, Cut *cut)
{
	const Var *var = (Var *) node;

	if (node == NULL)
		return NULL;
	if (!IsA(node, CoerceViaIO) && check_functions_in_node(node, is_users, NULL))
		refuse(cut, "they need a function that is not built in");
	if (IsA(node, FuncExpr) && ((FuncExpr *) node)->funcid == F_PG_COLUMN_SIZE)
		refuse(cut, "they depend on how a value is stored");
	if (rs_reads_clock(node))
		refuse(cut, "they depend on the clock");
	if (!IsA(node, Var))
		return expression_tree_mutator(node, into_block, cut);
	if (var->varattno <= 0 ||
		get_attgenerated(rt_fetch(var->varno, cut->level->rtable)->relid, var->varattno) == 'v')
		refuse(cut, "they read a whole row or a virtual column");
	return (Node *) makeVar(bms_member_index(cut->tables, var->varno) + 1, var->varattno,
							var->vartype, var->vartypmod, var->varcollid, 0);
}

static Node *
null_like(Node *value)
{
	return (Node *) makeNullConst(exprType(value), exprTypmod(value), exprCollation(value));
}

static Node *
for_nulls(Node *node, void *arg)
{
	return node != NULL && IsA(node, Var) ? null_like(node)
										  : expression_tree_mutator(node, for_nulls, arg);
}

/* CASE WHEN condition THEN value ELSE otherwise END */
static Node *
choice(Node *condition, Node *value, Node *otherwise)
{
	CaseExpr *result = makeNode(CaseExpr);
	CaseWhen *when = makeNode(CaseWhen);

	when->expr = (Expr *) condition;
	when->result = (Expr *) value;
	result->casetype = exprType(value);
	result->casecollid = exprCollation(value);
	result->args = list_make1(when);
	result->defresult = (Expr *) otherwise;
	return (Node *) result;
}

/* ---------------------------------------- columns of the partial aggregate */

/* Return the number of a column, which is added if it is new. */
static AttrNumber
number_of(Cut *cut, RsPartialColumn column)
{
	RsBlock *block = cut->block;
	int position = 0;

	for (; position < list_length(block->columns); position++)
	{
		const RsPartialColumn *old = rs_partial_column(block, position);

		if (old->kind == column.kind && equal(old->value, column.value))
			return position + 1;
		if (old->kind > column.kind)
			break;
	}
	block->columns = list_insert_nth(block->columns, position,
									 memcpy(palloc(sizeof(column)), &column, sizeof(column)));
	block->groups += column.kind == RS_PARTIAL_GROUP;
	block->width += column.kind <= RS_PARTIAL_CLASS;
	return position + 1;
}

static Node *
read_column(Cut *cut, RsPartialColumn column, const Bitmapset *nulled_by)
{
	Var *var = makeVar(cut->partial, number_of(cut, column), column.type, -1, column.collation,
					   cut->depth);

	rs_set_nulling_joins(var, bms_copy(nulled_by));
	return (Node *) var;
}

static void
add_class(Cut *cut, Node *value)
{
	(void) number_of(cut, (RsPartialColumn){RS_PARTIAL_CLASS, value,
											.type = getBaseType(exprType(value)) == NUMERICOID
														? FLOAT8OID
														: BOOLOID});
}

static const RsPartialColumn all_rows = {RS_PARTIAL_COUNT, .type = INT8OID};

/* contain_nonstrict_functions overlooks constructs in some releases, such as NULL <> ALL ('{}'). */
static bool
has_more_than_calls(Node *node, void *arg)
{
	return node != NULL && !IsA(node, Var) && !IsA(node, Const) &&
		   (!(IsA(node, FuncExpr) || IsA(node, OpExpr) || IsA(node, RelabelType) ||
			  IsA(node, List)) ||
			expression_tree_walker(node, has_more_than_calls, arg));
}

/*
 * If an outer join finds no row of the partial aggregate, the view's expression is evaluated for
 * NULLs.
 */
static Node *
or_unmatched(Cut *cut, Node *stored, Node *original, const Bitmapset *nulled_by)
{
	if (cut->nulled_by == NULL ||
		(contain_var_clause(original) && !has_more_than_calls(original, NULL) &&
		 !contain_nonstrict_functions(original)))
		return stored;
	return choice(rs_null_test(read_column(cut, all_rows, nulled_by)),
				  rs_cast(for_nulls(original, NULL), exprType(stored)), stored);
}

/*
 * Make a local expression a group of the partial aggregate, and return the expression that reads
 * it.
 */
static Node *
read_group(Cut *cut, Node *original)
{
	const Var *first =
		IsA(original, Var) ? (Var *) original : linitial(pull_var_clause(original, 0));
	Node *value = into_block(original, cut);
	Oid type = getBaseType(exprType(value));
	RsPartialColumn column = {RS_PARTIAL_GROUP, value, .type = type_is_enum(type) ? OIDOID : type,
							  .collation = exprCollation(value)};

	/* Equal numbers are identical if they have the same scale. */
	if (type == NUMERICOID)
		add_class(cut, value);
	else if (!rs_equal_is_identical(value) || column.type >= FirstNormalObjectId ||
			 column.collation >= FirstNormalObjectId ||
			 type_is_collatable(type) != OidIsValid(column.collation))
		refuse(cut,
			   psprintf(
				   "they group or join by a value of type %s, and a partial aggregate cannot store "
				   "its type or collation exactly",
				   format_type_be(type)));
	return or_unmatched(cut,
						rs_relabel(read_column(cut, column, rs_nulling_joins(first)),
								   exprType(value), column.collation),
						value, rs_nulling_joins(first));
}

/* --------------------------------------------------------------- aggregates */

static Node *
count_of(Cut *cut, Node *value)
{
	RsPartialColumn column = {RS_PARTIAL_COUNT, value, .type = INT8OID};
	Node *single =
		value == NULL ? rs_bigint(1) : choice(rs_null_test(value), rs_bigint(0), rs_bigint(1));
	CoalesceExpr *count = makeNode(CoalesceExpr);

	count->coalescetype = INT8OID;
	count->args =
		list_make2(rs_cast(rs_aggregate(F_SUM_INT8, NUMERICOID,
										or_unmatched(cut, read_column(cut, column, cut->nulled_by),
													 single, cut->nulled_by)),
						   INT8OID),
				   rs_bigint(0));
	return (Node *) count;
}

static Node *
sum_of(Cut *cut, Node *value, Oid function)
{
	RsPartialColumn column = {RS_PARTIAL_SUM, value, function, NUMERICOID};

	add_class(cut, value);
	return rs_aggregate(
		F_SUM_NUMERIC, NUMERICOID,
		or_unmatched(cut, read_column(cut, column, cut->nulled_by), value, cut->nulled_by));
}

static Node *
extreme_of(Cut *cut, Node *value, const Aggref *call)
{
	RsPartialColumn column = {strcmp(get_func_name(call->aggfnoid), "min") == 0 ? RS_PARTIAL_MIN
																				: RS_PARTIAL_MAX,
							  value, call->aggfnoid, call->aggtype, call->aggcollid};

	if (column.type >= FirstNormalObjectId || column.collation >= FirstNormalObjectId ||
		get_typtype(column.type) == TYPTYPE_PSEUDO ||
		!OidIsValid(lookup_type_cache(column.type, TYPECACHE_LT_OPR)->lt_opr))
		refuse(cut, "min or max has a type or a collation that is not built in");
	return rs_aggregate(
		column.function, column.type,
		or_unmatched(cut, read_column(cut, column, cut->nulled_by), value, cut->nulled_by));
}

/* Return the sum that an exact sum or avg needs, or InvalidOid. */
static Oid
exact_sum(Oid aggregate)
{
	static const Oid pairs[][2] = {{F_SUM_INT2, F_AVG_INT2},
								   {F_SUM_INT4, F_AVG_INT4},
								   {F_SUM_INT8, F_AVG_INT8},
								   {F_SUM_NUMERIC, F_AVG_NUMERIC}};

	for (int i = 0; i < (int) lengthof(pairs); i++)
	{
		if (aggregate == pairs[i][0] || aggregate == pairs[i][1])
			return pairs[i][0];
	}
	return InvalidOid;
}

/* Return the expression that computes an aggregate from the partial aggregate. */
static Node *
split_aggregate(Cut *cut, Aggref *call)
{
	Oid sum = exact_sum(call->aggfnoid);
	Node *value = call->args != NIL ? (Node *) linitial_node(TargetEntry, call->args)->expr : NULL;

	/* It does not matter to min and max how often a row of another table is joined. */
	if (rs_is_extreme(call) && !bms_overlap(pull_varnos(NULL, (Node *) call), cut->tables))
		return (Node *) call;
	if (call->aggfilter != NULL)
		value = choice((Node *) call->aggfilter, value != NULL ? value : rs_bigint(1),
					   null_like(value != NULL ? value : rs_bigint(1)));
	if (call->aggdistinct != NIL)
		refuse(cut, psprintf("%s has DISTINCT", get_func_name(call->aggfnoid)));
	else if (call->aggfnoid != F_COUNT_ && call->aggfnoid != F_COUNT_ANY && !OidIsValid(sum) &&
			 !rs_is_extreme(call))
		refuse(cut, psprintf("%s is not count, min, max, or a sum or avg of integers or numeric",
							 format_procedure(call->aggfnoid)));
	else if (is_foreign(value, cut))
		refuse(cut, "an aggregate has a subquery, or reads another query");
	if (cut->block->refusal != NULL)
		return (Node *) call;
	value = into_block(value, cut);
	if (rs_is_extreme(call))
		return extreme_of(cut, value, call);
	if (!OidIsValid(sum))
		return count_of(cut, value);
	if (sum == call->aggfnoid)
		return rs_cast(sum_of(cut, value, sum), call->aggtype);
	return rs_term_call(
		F_NUMERIC_DIV, NUMERICOID,
		list_make2(sum_of(cut, value, sum), rs_cast(count_of(cut, value), NUMERICOID)));
}

/* Return an expression that reads the partial aggregate in place of the block. */
static Node *
redirect(Node *node, Cut *cut)
{
	Cut inner = *cut;

	if (node == NULL)
		return NULL;
	if (IsA(node, Aggref) && (int) ((Aggref *) node)->agglevelsup == cut->depth)
	{
		if (cut->depth > 0)
			refuse(cut, "one of them is inside a subquery");
		return split_aggregate(cut, (Aggref *) node);
	}
	if (IsA(node, Query))
	{
		inner.depth++;
		return (Node *) query_tree_mutator((Query *) node, redirect, &inner, 0);
	}
	inner.is_before_groups |= cut->depth == 0 && list_member(cut->groups, node);
	if (IsA(node, Var) ? (int) ((Var *) node)->varlevelsup == cut->depth &&
							 bms_is_member(((Var *) node)->varno, cut->tables)
					   : cut->depth == 0 && inner.is_before_groups && is_local(node, cut))
		return read_group(cut, node);
	return expression_tree_mutator(node, redirect, &inner);
}

/* ---------------------------------------------------------------- the query */

static void
survey(const Query *level, Node *node, From *from)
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
		if (entry->rtekind == RTE_RELATION &&
			(entry->inh || entry->relkind != RELKIND_PARTITIONED_TABLE))
			from->tables = bms_add_member(from->tables, index);
	}
}

static From
from_of(const Query *level)
{
	From from = {0};
	ListCell *cell;

	foreach (cell, level->jointree->fromlist)
		survey(level, lfirst(cell), &from);
	from.conditions = list_concat(from.has_outer_join ? NIL : from.conditions,
								  rs_conjuncts(level->jointree->quals));
	return from;
}

/*
 * Add the outer joins that can replace the partial aggregate's row by NULLs.  Return true if it is
 * in the tree.
 */
static bool
find_nulling_joins(Node *node, Cut *cut)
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

/* Return true if expressions include the primary key of a table, which is this relation in them. */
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

/* Move the conditions that the block can check into it.  Return the FROM without the block. */
static FromExpr *
remove_block(Cut *cut)
{
	const From *from = cut->from;
	Bitmapset *joined = bms_make_singleton(1);
	List *items = NIL;
	List *kept = NIL;
	ListCell *cell;

	foreach (cell, from->conditions)
	{
		if (cut->nulled_by == NULL && is_local(lfirst(cell), cut))
			cut->block->conditions = lappend(cut->block->conditions, into_block(lfirst(cell), cut));
		else
			kept = lappend(kept, lfirst(cell));
	}
	for (int i = 0; i < RS_INPUTS; i++)
		foreach (cell, cut->block->conditions)
		{
			if (bms_overlap(rs_term_relations(lfirst(cell)), joined))
				joined = bms_add_members(joined, rs_term_relations(lfirst(cell)));
		}
	if (bms_num_members(joined) < bms_num_members(cut->tables))
		refuse(cut, "no condition joins their tables");
	foreach (cell, from->items)
	{
		int index = lfirst_node(RangeTblRef, cell)->rtindex;

		if (index == cut->partial || !bms_is_member(index, cut->tables))
			items = lappend(items, lfirst(cell));
	}
	return makeFromExpr(from->has_outer_join ? cut->level->jointree->fromlist : items,
						kept != NIL ? (Node *) make_ands_explicit(kept) : NULL);
}

/* Refuse a partial aggregate that would have a row for each row of its block. */
static void
check_size(Cut *cut)
{
	List *groups = NIL;
	bool is_unique = true;
	ListCell *cell;

	for (int i = 0; i < cut->block->groups; i++)
		groups = lappend(groups, rs_partial_column(cut->block, i)->value);
	foreach (cell, cut->block->tables)
		is_unique &= has_primary_key(lfirst_oid(cell), foreach_current_index(cell) + 1, groups);
	if (is_unique)
		refuse(cut, "a partial aggregate would have as many rows as the table");
	if (cut->block->groups > INDEX_MAX_KEYS)
		refuse(cut, "they have too many columns in GROUP BY");
}

/*
 * Put the partial aggregate into the range table.  The entries of the tables remain, to check
 * privileges.
 */
static void
add_partial_entry(Cut *cut)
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

/* sql/extension/partial.sql says why the index has the name that counts. */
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
cut_block(Query *level, const From *from, Bitmapset *tables, const char *name)
{
	RsBlock *block = palloc0(sizeof(RsBlock));
	Cut cut = {level, from, tables, block, bms_next_member(tables, -1)};
	List *parts;
	List *redirected = NIL;

	block->tables = tables_of(level, tables);
	block->name = name;
	block->relation = rs_find_partial(name);
	if (bms_num_members(tables) > (from->has_outer_join ? 1 : RS_INPUTS))
		refuse(&cut, from->has_outer_join ? "they read several tables beside an outer join"
										  : "they join too many tables");
	for (int i = 0; i < list_length(level->jointree->fromlist); i++)
		(void) find_nulling_joins(list_nth(level->jointree->fromlist, i), &cut);
	cut.groups = get_sortgrouplist_exprs(level->groupClause, level->targetList);
	parts = list_make3(remove_block(&cut), level->targetList, level->havingQual);
	if (rs_has_clock(linitial(parts)))
		refuse(&cut, "they depend on the clock");
	(void) number_of(&cut, all_rows);
	/* A new column changes the numbers of others, so only the second pass gets them right. */
	for (int pass = 0; pass < 2; pass++)
	{
		cut.is_before_groups = true;
		redirected = list_make1(redirect(linitial(parts), &cut));
		cut.is_before_groups = false;
		redirected = lappend(lappend(redirected, redirect(lsecond(parts), &cut)),
							 redirect(lthird(parts), &cut));
		/* An index needs a column. */
		if (block->groups == 0)
			(void) number_of(&cut, (RsPartialColumn){RS_PARTIAL_GROUP, makeBoolConst(true, false),
													 .type = BOOLOID});
	}
	check_size(&cut);
	if (block->refusal != NULL)
		return block;
	level->jointree = linitial(redirected);
	level->targetList = lsecond(redirected);
	level->havingQual = lthird(redirected);
	add_partial_entry(&cut);
	return block;
}

/* Add the relations that min and max read to the second set, and those of others to the first. */
static bool
find_aggregated(Node *node, Bitmapset **sets)
{
	if (node == NULL || !IsA(node, Aggref))
		return expression_tree_walker(node, find_aggregated, sets);
	sets += rs_is_extreme((Aggref *) node);
	*sets = bms_add_members(*sets, pull_varnos(NULL, node));
	return false;
}

static Bitmapset *
aggregated_items(const Query *level, const From *from)
{
	Bitmapset *found[2] = {NULL};
	Bitmapset *items = NULL;
	ListCell *cell;

	(void) find_aggregated((Node *) list_make2(level->targetList, level->havingQual), found);
	/* pull_varnos also returns outer joins. */
	foreach (cell, from->items)
		items = bms_add_member(items, lfirst_node(RangeTblRef, cell)->rtindex);
	return bms_intersect(items, found[0] != NULL ? found[0] : found[1]);
}

/*
 * Return the block of a query.  The best one has all tables of which a group can have several rows.
 * The next has only those that the aggregates read.
 */
static RsBlock *
cut_level(Query *level, const char *name)
{
	RsBlock *block = palloc0(sizeof(RsBlock));
	List *groups = get_sortgrouplist_exprs(level->groupClause, level->targetList);
	From from = from_of(level);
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
		if (lfirst_node(RangeTblEntry, cell)->lateral)
			block->refusal = "their FROM has a LATERAL item";
	}
	if (level->groupingSets != NIL)
		block->refusal = "they have ROLLUP, CUBE or GROUPING SETS";
	else if (bms_is_empty(wide) || !bms_is_subset(wide, from.tables))
		block->refusal =
			"they aggregate the rows of a subquery, a view or a function, or only one row";
	if (block->refusal != NULL)
		return block;
	block = cut_block(level, &from, wide, name);
	if (block->refusal != NULL && !bms_is_empty(read) && !bms_equal(read, wide))
		block = cut_block(level, &from, read, name);
	return block;
}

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
	rs_flatten_grouping(copy);
	rs_forget_grouping(copy);
	copy->targetList = (List *) rs_flatten_joins(copy, (Node *) copy->targetList);
	copy->havingQual = rs_flatten_joins(copy, copy->havingQual);
	copy->jointree = (FromExpr *) rs_flatten_joins(copy, (Node *) copy->jointree);
	block =
		cut_level(copy, rs_partial_name(partials->subscription, list_length(partials->blocks) + 1));
	if (block->refusal != NULL)
		partials->refused = lappend(partials->refused, block);
	else
	{
		partials->blocks = lappend(partials->blocks, block);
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
		List *read = list_copy(block->conditions);

		foreach (part, block->columns)
			read = lappend(read, ((RsPartialColumn *) lfirst(part))->value);
		foreach (part, pull_var_clause((Node *) read, 0))
		{
			if (list_nth_oid(block->tables, lfirst_node(Var, part)->varno - 1) == table)
				columns = bms_add_member(columns, lfirst_node(Var, part)->varattno);
		}
	}
	return columns;
}

List *
rs_blocks_of(const RsDerived *derived)
{
	return derived->definition.partials != NULL ? derived->definition.partials->blocks : NIL;
}
