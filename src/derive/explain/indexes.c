/*-------------------------------------------------------------------------
 *
 * indexes.c
 *	  Find the conditions by which an index could find the rows of a table, and look for that index.
 *
 * Each condition is first brought into the form of a "test": an operator whose left side is a term
 * of the table.  It is an "access" if its right side depends on the key or on another relation.  A
 * comparison with a constant is none, because it selects the same rows for each key.
 *
 * The accesses follow from the catalog alone.  Sizes only decide if a missing index matters.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "access/genam.h"
#include "access/relation.h"
#include "catalog/partition.h"
#include "catalog/pg_inherits.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/ruleutils.h"
#include "utils/syscache.h"
#include "utils/typcache.h"

/* A scan of such a table takes some microseconds.  sql/source_view.sql has the same limits. */
#define SMALL_TABLE_ROWS 500
#define SMALL_TABLE_PAGES 10

/* The scan of a table for which accesses are wanted. */
typedef struct Search
{
	Oid table;
	int id;
	List *conditions;
	bool uses_hashes; /* query/hashed.c serves no ANY, and no arm of an OR */
} Search;

static List *find_accesses(Search search);

/* Return an expression or the predicate of a partition's index in terms of a scan of its table. */
static List *
as_scanned(List *expressions, Relation partition, Relation table, int id)
{
	expressions = map_partition_varattnos(expressions, 1, table, partition);
	ChangeVarNodes((Node *) expressions, 1, id, 0);
	return expressions;
}

/*
 * Return true if a partition has an index that begins with the left side of a test, and supports
 * its operator and collation.  A partial index counts if the conditions imply its predicate.
 */
static bool
has_index(Relation partition, Relation table, Search search, const OpExpr *test)
{
	bool fits = false;
	ListCell *cell;

	foreach (cell, RelationGetIndexList(partition))
	{
		Relation index = index_open(lfirst_oid(cell), AccessShareLock);
		AttrNumber number = index->rd_index->indkey.values[0];
		Oid collation = index->rd_indcollation[0];
		List *terms = RelationGetIndexExpressions(index);
		List *predicate = as_scanned(RelationGetIndexPredicate(index), partition, table, search.id);
		Node *first;
		bool serves;

		/* The number is 0 if the index begins with an expression, which is the first of "terms". */
		if (number > 0)
		{
			Form_pg_attribute column = TupleDescAttr(partition->rd_att, number - 1);

			terms = list_make1(
				makeVar(1, number, column->atttypid, column->atttypmod, column->attcollation, 0));
		}
		first = linitial(as_scanned(terms, partition, table, search.id));
		serves = op_in_opfamily(test->opno, index->rd_opfamily[0]) &&
				 (!OidIsValid(collation) || collation == test->inputcollid) &&
				 equal(rs_term_bare(first), rs_term_bare(linitial(test->args)));
		serves |= search.uses_hashes && rs_hash_serves(first, test, 0);
		fits |= serves && index->rd_index->indisvalid &&
				predicate_implied_by(predicate, search.conditions, false);
		index_close(index, AccessShareLock);
	}
	return fits;
}

/* Return true if an index serves a test in each partition, or in a plain table itself. */
static bool
is_indexed(Search search, const OpExpr *test)
{
	Relation table = relation_open(search.table, AccessShareLock);
	bool result = true;
	ListCell *cell;

	foreach (cell, find_all_inheritors(search.table, AccessShareLock, NULL))
	{
		Relation partition = relation_open(lfirst_oid(cell), NoLock);

		if (result && RELKIND_HAS_STORAGE(partition->rd_rel->relkind))
			result = has_index(partition, table, search, test);
		relation_close(partition, NoLock);
	}
	relation_close(table, NoLock);
	return result;
}

/* Return the strategy of an operator in the default B-tree for a term, or 0. */
static int
default_strategy(Oid opno, const Node *term)
{
	Oid family = lookup_type_cache(exprType(term), TYPECACHE_BTREE_OPFAMILY)->btree_opf;

	return get_op_opfamily_strategy(opno, family);
}

/*
 * Return a simplified term with its COLLATE clauses.  The planner has turned each into a label of a
 * type, whose text does not show its collation.
 */
static Node *
restore_collations(Node *node, void *unused)
{
	RelabelType *label;

	node = expression_tree_mutator(node, restore_collations, unused);
	if (node == NULL || !IsA(node, RelabelType))
		return node;
	label = (RelabelType *) node;
	if (OidIsValid(exprCollation((Node *) label->arg)))
		label->arg = (Expr *) rs_term_collate((Node *) label->arg, label->resultcollid);
	return node;
}

/* Describe the left side of a test as a column of CREATE INDEX, if a B-tree can serve it. */
static void
set_index_column(RsAccess *access, Search search, const OpExpr *test)
{
	Oid table = search.table;
	Node *term = rs_copy_node(linitial(test->args));
	const Node *hash;
	bool has_hash;
	char *column;

	/* An index on varchar serves the equality of text, but one on citext does not. */
	if (default_strategy(test->opno, rs_term_bare(term)) != 0)
		term = rs_term_bare(term);
	else if (default_strategy(test->opno, term) == 0)
		return;
	hash = rs_hash_of(term, test->inputcollid);
	has_hash = search.uses_hashes && hash != NULL && rs_hash_serves(hash, test, 0);
	ChangeVarNodes(term, search.id, 1, 0);
	column = deparse_expression(restore_collations(term, NULL),
								deparse_context_for(get_rel_name(table), table), false, true);
	access->is_expression = !IsA(term, Var);
	if (access->is_expression)
		column = psprintf("(%s)", column);
	if (OidIsValid(test->inputcollid) && test->inputcollid != exprCollation(term))
		column = psprintf("%s COLLATE %s", column, generate_collation_name(test->inputcollid));
	access->column = column;
	if (access->mutable != NULL || rs_can_fail(term))
		return;
	access->value = term;
	if (has_hash && type_is_array_domain(exprType(term)))
		access->hash = psprintf("hash_array(%s)", column);
	else if (has_hash)
		access->hash = psprintf("hash_array(ARRAY[%s])", column);
}

/* What a side of a condition reads. */
typedef struct Side
{
	Bitmapset *relations;
	bool is_variable; /* it has more than constants and ordinary columns */
} Side;

static bool
read_side(Node *node, Side *side)
{
	if (node == NULL)
		return false;
	if (IsA(node, Var))
		side->relations = bms_add_member(side->relations, ((Var *) node)->varno);
	side->is_variable |= IsA(node, Param) || IsA(node, SubPlan) || IsA(node, PlaceHolderVar) ||
						 (IsA(node, Var) && ((Var *) node)->varattno <= 0);
	return expression_tree_walker(node, read_side, side);
}

static Side
side_of(Node *term)
{
	Side side = {0};

	(void) read_side(term, &side);
	return side;
}

/* Return true if a term is a bucket of time, and the conditions have a range for its column. */
static bool
is_bounded(Node *term, const List *conditions)
{
	ListCell *cell;

	foreach (cell, conditions)
	{
		const OpExpr *bound = lfirst(cell);

		if (IsA(term, FuncExpr) && rs_is_bucket_bound(lfirst(cell)) &&
			list_member(pull_var_clause(term, 0), rs_term_bare(linitial(bound->args))))
			return true;
	}
	return false;
}

/* Add an access if a test compares a term of the table with the key or with other relations. */
static List *
add_access(List *accesses, Search search, const OpExpr *test)
{
	int id = search.id;
	Node *term = linitial(test->args);
	Side own = side_of(term);
	Side other = side_of(lsecond(test->args));
	RsAccess *access;

	if (own.is_variable || !bms_equal(own.relations, bms_make_singleton(id)) ||
		bms_is_member(id, other.relations) || (other.relations == NULL && !other.is_variable))
		return accesses;
	access = palloc0(sizeof(RsAccess));
	access->needs = other.relations;
	access->is_indexed = is_indexed(search, test);
	if (get_mergejoin_opfamilies(test->opno) != NIL)
		access->kind = RS_ACCESS_EQUALITY;
	else
		access->kind = RS_ACCESS_RANGE;
	if (contain_mutable_functions(term))
		access->mutable = rs_copy_node(term);
	set_index_column(access, search, test);
	/* A bucket of time needs no index on its expression, because its range is an access too. */
	if (access->is_indexed || (access->column != NULL && !is_bounded(term, search.conditions)))
		return lappend(accesses, access);
	return accesses;
}

/* A B-tree that serves "term = $1" also serves "term IS NULL". */
static OpExpr
as_equality(const NullTest *test)
{
	Param *value = makeNode(Param);

	value->paramtype = getBaseType(exprType((Node *) test->arg));
	return *(OpExpr *) rs_comparison((Node *) test->arg, BTEqualStrategyNumber, (Node *) value);
}

/*
 * An OR needs an index for each of its arms.  Return an access for each arm that lacks one, or a
 * single indexed access if none does.  Return NIL if some arm can have no index.
 */
static List *
accesses_of_or(Oid table, int id, const BoolExpr *either)
{
	List *missing = NIL;
	RsAccess *access = NULL;
	ListCell *cell;

	foreach (cell, either->args)
	{
		List *own = find_accesses((Search){table, id, make_ands_implicit(lfirst(cell)), false});

		if (own == NIL)
			return NIL;
		access = linitial(own);
		access->needs = bms_del_member(side_of((Node *) either).relations, id);
		access->is_indexed = rs_has_index(own);
		access->kind = RS_ACCESS_ARM;
		if (!access->is_indexed && access->mutable != NULL)
			return NIL;
		if (!access->is_indexed)
			missing = lappend(missing, access);
	}
	if (missing != NIL)
		return missing;
	return list_make1(access);
}

static List *
find_accesses(Search search)
{
	int id = search.id;
	List *accesses = NIL;
	ListCell *cell;

	foreach (cell, search.conditions)
	{
		const ScalarArrayOpExpr *any = lfirst(cell);
		Search own = search;
		OpExpr test;

		if (is_orclause(lfirst(cell)))
			accesses = list_concat(accesses, accesses_of_or(search.table, id, lfirst(cell)));
		if (IsA(any, ScalarArrayOpExpr) && any->useOr)
			test = (OpExpr){.opno = any->opno, .inputcollid = any->inputcollid, .args = any->args};
		else if (is_opclause(lfirst(cell)) && get_rightop(lfirst(cell)) != NULL)
			test = *lfirst_node(OpExpr, cell);
		else if (rs_is_null_key(lfirst(cell)))
			test = as_equality((NullTest *) any);
		else
			continue;
		/* Put the table's side on the left.  "test" is a copy, so the condition stays as it is. */
		if (is_opclause(lfirst(cell)) && bms_is_member(id, side_of(lsecond(test.args)).relations))
		{
			test.opno = get_commutator(test.opno);
			test.args = list_make2(lsecond(test.args), linitial(test.args));
		}
		own.uses_hashes &= !IsA(any, ScalarArrayOpExpr);
		accesses = add_access(accesses, own, &test);
	}
	return accesses;
}

List *
rs_find_accesses(Oid table, int id, List *conditions)
{
	return find_accesses((Search){table, id, conditions, true});
}

/* A term of the tracer reads a domain in its base type, but an index has the declared type. */
static Node *
declare_columns(Node *node, Search *search)
{
	Var *column;

	if (node == NULL || !IsA(node, Var) || ((Var *) node)->varno != search->id)
		return expression_tree_mutator(node, declare_columns, search);
	column = rs_copy_node(node);
	get_atttypetypmodcoll(search->table, column->varattno, &column->vartype, &column->vartypmod,
						  &column->varcollid);
	return rs_relabel((Node *) column, exprType(node), exprCollation(node));
}

List *
rs_find_traced_accesses(Oid table, int id, List *conditions)
{
	Node *declared = declare_columns((Node *) conditions, &(Search){table, id});

	/* The expressions of indexes are simplified too. */
	return rs_find_accesses(table, id, (List *) expression_planner((Expr *) declared));
}

/* Columns come first, because an expression is often a period, which many keys share. */
static int
compare_columns(const ListCell *one, const ListCell *other)
{
	const RsAccess *left = lfirst(one);
	const RsAccess *right = lfirst(other);

	if (left->is_expression != right->is_expression)
		return left->is_expression ? 1 : -1;
	return strcmp(left->column, right->column);
}

bool
rs_has_index(const List *accesses)
{
	ListCell *cell;

	foreach (cell, accesses)
	{
		if (((RsAccess *) lfirst(cell))->is_indexed)
			return true;
	}
	return false;
}

/* Return the statement for one index with the columns of these accesses, as far as they fit. */
static String *
index_statement(Oid table, const List *accesses)
{
	bool is_partitioned = get_rel_relkind(table) == RELKIND_PARTITIONED_TABLE;
	List *seen = NIL;
	List *columns = NIL;
	int used = 0;
	ListCell *cell;

	foreach (cell, accesses)
	{
		const RsAccess *access = lfirst(cell);

		if (list_member(seen, makeString(access->column)) || list_length(columns) == INDEX_MAX_KEYS)
			continue;
		seen = lappend(seen, makeString(access->column));
		if (rs_reserve_entry(access->value, &used))
			columns = lappend(columns, makeString(access->column));
		else if (access->hash != NULL)
			columns = lappend(columns, makeString(access->hash));
	}
	Assert(columns != NIL);
	return makeString(psprintf("CREATE INDEX %sON %s (%s)", is_partitioned ? "" : "CONCURRENTLY ",
							   rs_relation_label(table), rs_joined(columns, ", ")));
}

/* Return true if an access can have an index that refuses no row. */
static bool
is_safe(const RsAccess *access)
{
	int used = 0;

	return access->value != NULL &&
		   (access->hash != NULL || rs_reserve_entry(access->value, &used));
}

/*
 * Prefer one index with all equalities and then one range, because columns after a range hardly
 * narrow the scan of a B-tree.  Without equalities, suggest an index for each arm of an OR, or else
 * one for the range.
 */
List *
rs_index_statements(Oid table, const List *accesses)
{
	List *equalities = NIL;
	List *range = NIL;
	List *arms = NIL;
	ListCell *cell;

	foreach (cell, accesses)
	{
		const RsAccess *access = lfirst(cell);
		List *column = list_make1(lfirst(cell));

		if (!is_safe(access))
			continue;
		if (access->kind == RS_ACCESS_EQUALITY)
			equalities = lappend(equalities, lfirst(cell));
		else if (access->kind == RS_ACCESS_ARM)
			arms = list_append_unique(arms, index_statement(table, column));
		else if (range == NIL)
			range = column;
	}
	list_sort(equalities, compare_columns);
	if (equalities == NIL && (arms != NIL || range == NIL))
		return arms;
	return list_make1(index_statement(table, list_concat(equalities, range)));
}

bool
rs_has_statistics(Oid table)
{
	ListCell *part;
	ListCell *column;

	foreach (part, find_all_inheritors(table, NoLock, NULL))
		foreach (column, rs_attributes_of(lfirst_oid(part)))
		{
			if (SearchSysCacheExists3(STATRELATTINH, ObjectIdGetDatum(lfirst_oid(part)),
									  Int16GetDatum(((Form_pg_attribute) lfirst(column))->attnum),
									  BoolGetDatum(false)))
				return true;
		}
	return false;
}

/* A table that is empty or was never analyzed is probably new, and may grow to any size. */
bool
rs_is_small_table(Oid table)
{
	double pages;
	double rows = rs_estimate_rows(table, &pages);

	return rows > 0 && rows <= SMALL_TABLE_ROWS && pages <= SMALL_TABLE_PAGES &&
		   rs_has_statistics(table);
}
