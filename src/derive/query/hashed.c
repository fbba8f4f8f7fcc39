/*-------------------------------------------------------------------------
 *
 * hashed.c
 *	  Index values of any length by their hashes, and let our statements use such indexes.
 *
 * A B-tree refuses an entry that is larger than a third of a page.  A hash index does not, but it
 * has only one column, finds no NULL, and reads all duplicates of a value in each insert.  So we
 * use a B-tree that has hash_array(ARRAY[value]) in place of each value that can be long.  That
 * function is built in, so the index does not depend on the extension.  Unlike the hash functions
 * of some types, SQL can call it.
 *
 * The planner does not know that equal values have equal hashes.  We cannot add that condition to
 * a query, because only the planner knows which tables a key reaches.  So a hook offers it to the
 * indexes of each scan.  The scan still checks the original condition, so collisions do no harm.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/query/query.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "optimizer/pathnode.h"
#include "optimizer/paths.h"
#include "optimizer/restrictinfo.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/typcache.h"

static set_rel_pathlist_hook_type previous_hook;

/* The plans of the application must not change, so the hook acts only while this is set. */
static bool is_planning;

/* -------------------------------------------------------------- expressions */

static Node *
without_labels(Node *value)
{
	while (IsA(value, RelabelType))
		value = (Node *) ((RelabelType *) value)->arg;
	return value;
}

/* Compare columns by their position, because a mapping reads a domain in its base type. */
static bool
is_same_value(Node *left, Node *right)
{
	const Var *one = (Var *) without_labels(left);
	const Var *other = (Var *) without_labels(right);

	if (IsA(one, Var) && IsA(other, Var))
		return one->varno == other->varno && one->varattno == other->varattno &&
			   one->varlevelsup == other->varlevelsup;
	return equal(one, other);
}

bool
rs_reserve_entry(const Node *value, int *used)
{
	int32 typmod = exprTypmod(value);
	Oid type = getBaseTypeAndTypmod(exprType(value), &typmod);
	int size = get_typlen(type);

	if (size < 0)
		size = type_maximum_size(type, typmod);
	/* The rest of a third of a page suffices for headers, and for a hash in each other column. */
	if (size < 0 || *used + MAXALIGN(size) > BLCKSZ / 4)
		return false;
	*used += MAXALIGN(size);
	return true;
}

Node *
rs_hash_of(Node *value, Oid collation)
{
	Oid type = exprType(value);

	if (!OidIsValid(lookup_type_cache(type, TYPECACHE_HASH_PROC)->hash_proc))
		return NULL;
	/* An array stays as it is, because it may have the largest number of dimensions already. */
	if (!type_is_array_domain(type))
	{
		ArrayExpr *array = makeNode(ArrayExpr);

		array->array_typeid = get_array_type(type);
		array->array_collid = collation;
		array->element_typeid = type;
		array->elements = list_make1(value);
		array->location = -1;
		if (!OidIsValid(array->array_typeid))
			return NULL;
		value = (Node *) array;
	}
	return (Node *) makeFuncExpr(F_HASH_ARRAY, INT4OID, list_make1(value), InvalidOid, collation,
								 COERCE_EXPLICIT_CALL);
}

int32
rs_hash_datum(Datum value, bool is_null, Oid type, Oid collation)
{
	const TypeCacheEntry *entry = lookup_type_cache(type, 0);
	ArrayType *array = construct_md_array(&value, &is_null, 1, (int[]){1}, (int[]){1}, type,
										  entry->typlen, entry->typbyval, entry->typalign);
	Datum hash = OidFunctionCall1Coll(F_HASH_ARRAY, collation, PointerGetDatum(array));

	pfree(array);
	return DatumGetInt32(hash);
}

Node *
rs_hashed_value(const Node *hash)
{
	Node *argument;
	const ArrayExpr *array;

	if (!IsA(hash, FuncExpr) || ((const FuncExpr *) hash)->funcid != F_HASH_ARRAY)
		return NULL;
	argument = linitial(((const FuncExpr *) hash)->args);
	array = (ArrayExpr *) argument;
	if (IsA(argument, ArrayExpr) && list_length(array->elements) == 1 &&
		!type_is_array_domain(exprType(linitial(array->elements))))
		return linitial(array->elements);
	return type_is_array_domain(exprType(argument)) ? argument : NULL;
}

bool
rs_hash_serves(const Node *hash, const OpExpr *test, int side)
{
	Node *value = rs_hashed_value(hash);
	Node *own = list_nth(test->args, side);

	/* The equality of records also takes two different types. */
	return value != NULL && is_same_value(value, own) &&
		   test->opno == lookup_type_cache(exprType(value), TYPECACHE_EQ_OPR)->eq_opr &&
		   test->inputcollid == exprInputCollation(hash) &&
		   getBaseType(exprType(own)) == getBaseType(exprType(list_nth(test->args, 1 - side)));
}

/* Return the same hash for another value, whose type must have the same representation. */
static Node *
hash_like(const Node *hash, Node *value)
{
	Oid collation = exprInputCollation(hash);

	return rs_hash_of(rs_relabel(value, exprType(rs_hashed_value(hash)), collation), collation);
}

/* Return the condition on a hash that follows from a condition on its value, or NULL. */
static Node *
implied_condition(Node *hash, Node *condition)
{
	Node *value = rs_hashed_value(hash);
	const NullTest *null = (NullTest *) condition;
	const OpExpr *test = (OpExpr *) condition;

	if (IsA(condition, NullTest) && null->nulltesttype == IS_NULL && !null->argisrow &&
		is_same_value((Node *) null->arg, value))
	{
		if (type_is_array_domain(exprType(value)))
			return rs_null_test(hash);
		value = (Node *) makeNullConst(exprType(value), -1, exprCollation(value));
		return rs_comparison(hash, BTEqualStrategyNumber, hash_like(hash, value));
	}
	if (!IsA(condition, OpExpr) || list_length(test->args) != 2)
		return NULL;
	/* The sides keep their places, because a RestrictInfo lists the relations of each. */
	if (rs_hash_serves(hash, test, 0))
		return rs_comparison(hash, BTEqualStrategyNumber, hash_like(hash, lsecond(test->args)));
	if (rs_hash_serves(hash, test, 1))
		return rs_comparison(hash_like(hash, linitial(test->args)), BTEqualStrategyNumber, hash);
	return NULL;
}

/* ----------------------------------------------------------------- planning */

/* Accept each class of equal terms once. */
static bool
is_new_class(PlannerInfo *level, RelOptInfo *relation, EquivalenceClass *class,
			 EquivalenceMember *member, void *arg)
{
	List **seen = arg;

	if (list_member_ptr(*seen, class))
		return false;
	*seen = lappend(*seen, class);
	return true;
}

List *
rs_scan_clauses(PlannerInfo *level, RelOptInfo *relation)
{
	List *clauses = list_copy(relation->baserestrictinfo);
	List *seen = NIL;
	List *equalities;
	ListCell *cell;

	foreach (cell, relation->joininfo)
	{
		if (join_clause_is_movable_to(lfirst(cell), relation))
			clauses = lappend(clauses, lfirst(cell));
	}
	/*
	 * Equalities of joins are kept in equivalence classes, not in joininfo.  Each call returns
	 * those of only one class, so repeat it until no new class is left.
	 */
	while (relation->has_eclass_joins &&
		   (equalities = generate_implied_equalities_for_column(
				level, relation, is_new_class, &seen, relation->lateral_referencers)) != NIL)
		clauses = list_concat(clauses, equalities);
	return clauses;
}

/* Return a clause that may be checked wherever the original may, but never replaces it. */
static RestrictInfo *
implied_clause(PlannerInfo *level, RestrictInfo *original, Node *condition)
{
	RestrictInfo *clause = makeNode(RestrictInfo);

	*clause = *original;
	clause->clause = (Expr *) condition;
	/* A scan omits a clause if its index checks another one of the same equivalence class. */
	clause->parent_ec = NULL;
	clause->eval_cost.startup = -1;
	/* A new index has no statistics, but its table may have some. */
	if (bms_membership(original->clause_relids) == BMS_SINGLETON)
		clause->norm_selec = clause_selectivity(level, (Node *) original, 0, JOIN_INNER, NULL);
	return clause;
}

/* Add the implied clauses for one hash to the lists in which create_index_paths looks. */
static void
offer_clauses(PlannerInfo *level, RelOptInfo *relation, IndexOptInfo *index, Node *hash,
			  List **joins)
{
	ListCell *cell;

	foreach (cell, rs_scan_clauses(level, relation))
	{
		RestrictInfo *original = lfirst(cell);
		Node *condition = implied_condition(hash, (Node *) original->clause);
		Relids needed = bms_union(original->clause_relids, relation->lateral_relids);
		List **clauses = &index->indrestrictinfo;

		if (condition == NULL)
			continue;
		if (!list_member_ptr(relation->baserestrictinfo, original))
		{
			/* The planner keeps this estimate of rows.  Later it would count both clauses. */
			(void) get_baserel_parampathinfo(level, relation,
											 bms_difference(needed, relation->relids));
			clauses = joins;
		}
		*clauses = lappend(list_copy(*clauses), implied_clause(level, original, condition));
	}
}

/* The set_rel_pathlist_hook: add the paths that search indexes by hashes. */
static void
add_hashed_paths(PlannerInfo *level, RelOptInfo *relation, Index id, RangeTblEntry *entry)
{
	ListCell *cell;
	ListCell *expression;

	if (previous_hook != NULL)
		previous_hook(level, relation, id, entry);
	if (!is_planning || entry->inh || entry->tablesample != NULL || is_dummy_rel(relation))
		return;
	foreach (cell, relation->indexlist)
	{
		IndexOptInfo *index = lfirst(cell);
		List *own_restrictions = index->indrestrictinfo;
		List *own_joins = relation->joininfo;
		List *joins = own_joins;

		foreach (expression, index->indexprs)
		{
			Node *value = rs_hashed_value(lfirst(expression));

			/* On an empty table, a user can index the hash of a type that has none. */
			if (value != NULL && hash_like(lfirst(expression), value) != NULL)
				offer_clauses(level, relation, index, lfirst(expression), &joins);
		}
		if (joins == own_joins && index->indrestrictinfo == own_restrictions)
			continue;
		relation->joininfo = joins;
		create_index_paths(level, relation);
		relation->joininfo = own_joins;
		index->indrestrictinfo = own_restrictions;
	}
}

bool
rs_plan_with_hashes(bool is_wanted)
{
	static bool has_hook;
	bool was_planning = is_planning;

	if (!has_hook)
	{
		previous_hook = set_rel_pathlist_hook;
		set_rel_pathlist_hook = add_hashed_paths;
		has_hook = true;
	}
	is_planning = is_wanted;
	return was_planning;
}
