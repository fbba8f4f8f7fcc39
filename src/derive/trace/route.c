/*-------------------------------------------------------------------------
 *
 * route.c
 *	  Choose the joins that lead from a changed row to the key.
 *
 * Equal terms form classes.  A relation can be joined if it has a term in a class of which an
 * earlier relation has one.  Other conditions, such as ranges, are expensive to join by, so they
 * are used only if they find more columns of the key.
 *
 * The shortest route is not the best.  If every table has a tenant_id, it would map a row to the
 * whole tenant.  So a relation is dropped only if one other relation has all the classes that it
 * shares with the rest.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/stratnum.h"
#include "catalog/pg_opfamily.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/lsyscache.h"
#include "utils/typcache.h"

#include "derive/trace/trace.h"

typedef struct Term
{
	Node *node;
	Bitmapset *relations;
} Term;

typedef struct Class
{
	Oid equality;
	List *families; /* the operator families of the equality */
	Oid collation;
	List *terms;
	const Term *known; /* while a route is built: the first term that it can compute */
} Class;

typedef struct Graph
{
	const RsFacts *facts;
	List *classes;
	List *key;    /* the class of each column of the key, or NULL */
	List *others; /* the Terms of the other conditions */
} Graph;

static Term *
new_term(Node *node)
{
	Term *term = palloc(sizeof(Term));

	*term = (Term){node, rs_term_relations(node)};
	return term;
}

static bool
is_of(const Term *term, int relation)
{
	return bms_is_member(relation, term->relations) && bms_num_members(term->relations) == 1;
}

/* Return the class of a term for an equality.  Create it if there is none. */
static Class *
class_of(Graph *graph, Node *node, Oid equality, Oid collation)
{
	List *families = get_mergejoin_opfamilies(equality);
	Class *class;
	ListCell *cell;
	ListCell *member;

	node = rs_term_without_collate(node);
	foreach (cell, graph->classes)
	{
		class = lfirst(cell);
		if (!equal(class->families, families) ||
			(class->collation != collation &&
			 !(rs_collation_is_exact(class->collation) && rs_collation_is_exact(collation))))
			continue;
		foreach (member, class->terms)
			if (equal(rs_term_bare(((Term *) lfirst(member))->node), rs_term_bare(node)))
				return class;
	}
	class = palloc(sizeof(Class));
	*class = (Class){equality, families, collation, list_make1(new_term(node))};
	graph->classes = lappend(graph->classes, class);
	return class;
}

/*
 * Return true if a condition makes two terms interchangeable.  Of the equalities between different
 * types only those of integers do, because a cast between the others can change the value.
 */
static bool
is_equality(Node *condition)
{
	const OpExpr *test = (OpExpr *) condition;
	Oid left;
	Oid right;

	if (!IsA(condition, OpExpr) || get_mergejoin_opfamilies(test->opno) == NIL)
		return false;
	op_input_types(test->opno, &left, &right);
	return (left == right || op_in_opfamily(test->opno, INTEGER_BTREE_FAM_OID)) &&
		   bms_num_members(rs_term_relations(linitial(test->args))) == 1 &&
		   bms_num_members(rs_term_relations(lsecond(test->args))) == 1;
}

static void
add_condition(Graph *graph, Node *condition)
{
	if (is_equality(condition))
	{
		const OpExpr *test = (OpExpr *) condition;
		Class *left = class_of(graph, linitial(test->args), test->opno, test->inputcollid);
		Class *right = class_of(graph, lsecond(test->args), test->opno, test->inputcollid);

		if (left == right)
			return;
		left->terms = list_concat(left->terms, right->terms);
		graph->classes = list_delete_ptr(graph->classes, right);
	}
	else if (bms_num_members(rs_term_relations(condition)) > 1)
		graph->others = lappend(graph->others, new_term(condition));
}

/* Return the condition that a term of a class is equal to its known term. */
static Node *
equate(const Class *class, Node *left)
{
	Node *right = class->known->node;
	Oid equality = class->equality;

	if (list_member_oid(class->families, INTEGER_BTREE_FAM_OID))
		equality = get_opfamily_member(INTEGER_BTREE_FAM_OID, getBaseType(exprType(left)),
									   getBaseType(exprType(right)), BTEqualStrategyNumber);
	if (exprCollation(left) != exprCollation(right) || !rs_collation_is_exact(class->collation))
	{
		left = rs_term_collate(left, class->collation);
		right = rs_term_collate(right, class->collation);
	}
	return (Node *) make_opclause(OidIsValid(equality) ? equality : class->equality, BOOLOID, false,
								  (Expr *) left, (Expr *) right, InvalidOid, class->collation);
}

static const Term *
term_of(const Class *class, int relation)
{
	ListCell *cell;

	foreach (cell, class->terms)
		if (is_of(lfirst(cell), relation))
			return lfirst(cell);
	return NULL;
}

/* Return true if a condition can be checked as soon as a relation is added to the joined ones. */
static bool
completes(const Term *condition, int relation, const Bitmapset *joined)
{
	int missing = -1;

	for (int id = -1; (id = bms_next_member(condition->relations, id)) >= 0;)
		if (!bms_is_member(id, joined))
		{
			if (id != relation)
				return false;
			missing = id;
		}
	return missing >= 0;
}

/*
 * Return how good a relation is as the next step, or 0 if nothing joins it.  More equalities select
 * fewer rows.  Among equals, a relation with a column of the key comes last.
 */
static int
rank(const Graph *graph, int relation, const Bitmapset *joined)
{
	Node *call = rs_trace_call(graph->facts, relation);
	bool has_key = false;
	int result = 0;
	ListCell *cell;

	if (call != NULL)
	{
		Bitmapset *arguments = rs_term_relations(call);

		return !bms_is_empty(arguments) && bms_is_subset(arguments, joined) ? INT_MAX : 0;
	}
	foreach (cell, graph->classes)
	{
		const Class *class = lfirst(cell);

		if (term_of(class, relation) == NULL)
			continue;
		if (class->known != NULL)
			result += 4;
		else if (list_member_ptr(graph->key, class))
			has_key = true;
	}
	foreach (cell, graph->others)
		if (result == 0 && completes(lfirst(cell), relation, joined))
			result = 2;
	return result > 0 && has_key ? result - 1 : result;
}

static RsStep *
take_step(const Graph *graph, int relation, Bitmapset **joined)
{
	RsStep *step = palloc0(sizeof(RsStep));
	ListCell *cell;
	ListCell *member;

	step->relation = relation;
	foreach (cell, graph->others)
		if (completes(lfirst(cell), relation, *joined))
			step->conditions = lappend(step->conditions, ((Term *) lfirst(cell))->node);
	*joined = bms_add_member(*joined, relation);
	foreach (cell, graph->classes)
	{
		Class *class = lfirst(cell);
		const Term *own = term_of(class, relation);

		if (class->known != NULL && own != NULL)
			step->conditions = lappend(step->conditions, equate(class, own->node));
		foreach (member, class->terms)
			if (class->known == NULL &&
				bms_is_subset(((Term *) lfirst(member))->relations, *joined))
				class->known = lfirst(member);
	}
	return step;
}

/* Return the route that joins as many of these relations as possible, and remove the others. */
static RsRoute *
walk(const Graph *graph, Bitmapset **relations)
{
	RsRoute *route = palloc0(sizeof(RsRoute));
	Bitmapset *joined = NULL;
	ListCell *cell;

	foreach (cell, graph->classes)
		((Class *) lfirst(cell))->known = NULL;
	for (int next = graph->facts->source->id; next > 0;)
	{
		int best = 0;

		CHECK_FOR_INTERRUPTS();
		route->steps = lappend(route->steps, take_step(graph, next, &joined));
		next = 0;
		for (int id = -1; (id = bms_next_member(*relations, id)) >= 0;)
		{
			int value = bms_is_member(id, joined) ? 0 : rank(graph, id, joined);

			if (value > best)
			{
				best = value;
				next = id;
			}
		}
	}
	foreach (cell, graph->key)
	{
		const Term *known = lfirst(cell) != NULL ? ((Class *) lfirst(cell))->known : NULL;

		route->key = lappend(route->key, known != NULL ? known->node : NULL);
		route->found += known != NULL;
	}
	*relations = joined;
	return route;
}

/* Return true if the key, or one of these relations, needs a relation's term in a class. */
static bool
is_shared(const Graph *graph, const Class *class, int relation, const Bitmapset *relations)
{
	ListCell *cell;

	if (term_of(class, relation) == NULL)
		return false;
	foreach (cell, class->terms)
		if (!is_of(lfirst(cell), relation) &&
			bms_is_subset(((Term *) lfirst(cell))->relations, relations))
			return true;
	return list_member_ptr(graph->key, class);
}

/* Return true if one other relation has all classes and conditions that a relation shares. */
static bool
is_covered(const Graph *graph, int relation, const Bitmapset *relations)
{
	Bitmapset *covering = bms_del_member(bms_copy(relations), relation);
	ListCell *cell;

	foreach (cell, graph->classes)
		if (is_shared(graph, lfirst(cell), relation, relations))
			for (int id = -1; (id = bms_next_member(relations, id)) >= 0;)
				if (term_of(lfirst(cell), id) == NULL)
					covering = bms_del_member(covering, id);
	foreach (cell, graph->others)
	{
		const Bitmapset *read = ((Term *) lfirst(cell))->relations;

		if (bms_is_member(relation, read) && bms_is_subset(read, relations))
			covering = bms_int_members(covering, read);
	}
	return !bms_is_empty(covering);
}

/* Return the route through these relations, without those that it does not need. */
static RsRoute *
reduce(const Graph *graph, Bitmapset *relations)
{
	int source = graph->facts->source->id;
	Bitmapset *fewer = NULL;
	RsRoute *route = walk(graph, &relations);
	RsRoute *shorter = walk(graph, &fewer);

	if (shorter->found == route->found)
	{
		route = shorter;
		relations = fewer;
	}
	for (int id = -1; (id = bms_next_member(relations, id)) >= 0;)
	{
		if (id == source || !is_covered(graph, id, relations))
			continue;
		fewer = bms_del_member(bms_copy(relations), id);
		shorter = walk(graph, &fewer);
		if (shorter->found < route->found)
			continue;
		route = shorter;
		relations = fewer;
		id = -1;
	}
	return route;
}

RsRoute *
rs_trace_route(const RsFacts *facts, List *key)
{
	Graph graph = {facts};
	Graph equalities;
	Bitmapset *relations =
		rs_term_relations((Node *) list_make3(facts->conditions, facts->key, facts->calls));
	RsRoute *route;
	RsRoute *other;
	ListCell *cell;

	foreach (cell, facts->conditions)
		add_condition(&graph, lfirst(cell));
	foreach (cell, facts->key)
	{
		const Var *column = list_nth(key, foreach_current_index(cell));
		Oid equality = lookup_type_cache(column->vartype, TYPECACHE_EQ_OPR)->eq_opr;
		Node *term = lfirst(cell);

		while (term != NULL && IsA(term, CoerceToDomain))
			term = (Node *) ((CoerceToDomain *) term)->arg;
		graph.key =
			lappend(graph.key, term ? class_of(&graph, term, equality, column->varcollid) : NULL);
	}
	equalities = graph;
	equalities.others = NIL;
	route = reduce(&equalities, relations);
	if (route->found == list_length(key) || graph.others == NIL)
		return route;
	other = reduce(&graph, relations);
	return other->found > route->found ? other : route;
}
