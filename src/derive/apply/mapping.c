/*-------------------------------------------------------------------------
 *
 * mapping.c
 *	  Map the changed rows of a source to run keys, along the routes that the tracer has found.
 *
 * A mapping is the joins from the changed rows of one source to the keys that they can affect.
 *
 * Each step of a route is a statement that joins the values so far with a table.  It runs a second
 * time for the table's *old rows*: the versions that the run's own entries have deleted or
 * replaced.  The present rows would not do.  If the key is (staff.store, payment.day), and both
 * rows change, each change alone leads to a key with one old and one new value, but never to the
 * old key.
 *
 * Why a run finds each key that has changed
 *
 * The run holds exactly the changes between the last consumption of the log and its own snapshot
 * (change/run.h).  Apply them one row at a time, to one use of a table in the view at a time.
 * Suppose that a step changes the view's rows for key K, and let W be the row versions that lead to
 * K just before or just after that step.  The changed row is in W, and the run holds it.  Each
 * other row of W existed at some moment between the two snapshots.  So the run's snapshot shows
 * it, or it is among the old rows.  Given any row of W, a mapping finds K if it can join the others
 * (trace/facts.c).  So it finds K.
 *
 * This also covers a key that has existed only between the snapshots, which a batch may have
 * written.
 *
 * Parts of a key
 *
 * If a mapping finds only some columns of the run key, it asks the view and the target for the
 * rest.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/lsyscache.h"

typedef struct Step
{
	RsStatement *present;  /* reads the values so far, and joins the table or the call */
	RsStatement *old;      /* joins the old rows instead, or NULL */
	const RsSource *table; /* whose old rows these are */
	TupleDesc result;
} Step;

/* A compiled mapping.  The first step reads the changed rows, and each other its predecessor's. */
typedef struct Route
{
	List *steps;
	List *queries;  /* to recognize an equal route */
	RsLookup *view; /* NULL if the last step returns the whole run key */
	RsLookup *target;
} Route;

/* ----------------------------------------------------------------- building */

/* Return Vars for the recorded columns of a table, as the relation with this id in a mapping. */
static List *
recorded_columns(const RsSource *source, int relation)
{
	List *columns = NIL;
	ListCell *cell;

	foreach (cell, source->recorded)
	{
		Oid type;
		int32 typmod;
		Oid collation;

		get_atttypetypmodcoll(source->relation, lfirst_int(cell), &type, &typmod, &collation);
		columns = lappend(columns, makeVar(relation, lfirst_int(cell), type, typmod, collation, 0));
	}
	return columns;
}

void
rs_compile_changed_rows(RsSource *source)
{
	List *positions = NIL;

	while (list_length(positions) < list_length(source->recorded))
		positions = lappend_int(positions, list_length(positions) + 1);
	source->codec = rs_codec_create(rs_columns_like(recorded_columns(source, 0)), positions);
}

/* The statement of a step, and where it finds the columns of a term. */
typedef struct Builder
{
	RsSelect *select;
	List *known;  /* the Vars that the first FROM item has */
	List *joined; /* those of the second; NIL: they have their own numbers */
} Builder;

static AttrNumber
position_of(const List *columns, const Var *var)
{
	ListCell *cell;

	foreach (cell, columns)
	{
		if (lfirst_node(Var, cell)->varno == var->varno &&
			lfirst_node(Var, cell)->varattno == var->varattno)
			return foreach_current_index(cell) + 1;
	}
	return InvalidAttrNumber;
}

/*
 * Translate a term of a mapping for one statement.  In the mapping, a Var names a relation of the
 * whole route.  In the statement, it is a column of the values so far, or of what this step joins.
 */
static Node *
bind_columns(Node *node, Builder *builder)
{
	const Var *var = (Var *) node;

	if (node == NULL || !IsA(node, Var))
		return expression_tree_mutator(node, bind_columns, builder);
	if (position_of(builder->known, var) != InvalidAttrNumber)
		return rs_column(builder->select, 1, position_of(builder->known, var));
	if (builder->joined == NIL)
		return rs_column(builder->select, 2, var->varattno);
	Assert(position_of(builder->joined, var) != InvalidAttrNumber);
	return rs_column(builder->select, 2, position_of(builder->joined, var));
}

/*
 * Begin a statement that reads the values so far.
 *
 * Many changed rows can have the same values, so DISTINCT saves work before a join.  That is safe
 * only if equal values are identical: a later cast to text could tell 1.0 from 1.00.
 */
static Builder
begin_statement(List *known, bool is_join)
{
	Builder builder = {rs_select_begin(), known};
	RsSelect *distinct = rs_select_begin();
	bool merges = is_join && known != NIL;
	ListCell *cell;

	foreach (cell, known)
		merges &= rs_equal_is_identical(lfirst(cell));
	if (!merges)
	{
		(void) rs_from_input(builder.select, RS_FIRST_INPUT, rs_columns_like(known));
		return builder;
	}
	(void) rs_from_input(distinct, RS_FIRST_INPUT, rs_columns_like(known));
	foreach (cell, known)
		rs_select_value(distinct, rs_column(distinct, 1, foreach_current_index(cell) + 1));
	rs_select_distinct(distinct);
	(void) rs_from_subquery(builder.select, rs_select_end(distinct), false);
	return builder;
}

static Query *
end_statement(Builder *builder, List *conditions, List *results)
{
	ListCell *cell;

	foreach (cell, conditions)
		rs_select_where(builder->select, bind_columns(lfirst(cell), builder));
	foreach (cell, results)
		rs_select_value(builder->select, bind_columns(lfirst(cell), builder));
	return rs_select_end(builder->select);
}

/* Add a step that returns "results".  "join" is NULL if it reads only the changed rows. */
static void
add_step(Route *route, const RsCompiled *compiled, List *known, const RsStep *join,
		 List *conditions, List *results)
{
	Step *step = palloc0(sizeof(Step));
	Builder builder = begin_statement(known, join != NULL);
	Query *query;

	if (join != NULL && join->call != NULL)
		(void) rs_from_call(builder.select, bind_columns(join->call, &builder));
	else if (join != NULL)
		(void) rs_from_relation(builder.select, join->table, join->inherits);
	query = end_statement(&builder, conditions, results);
	step->present = rs_statement_of_tree(query, rs_columns_like(known), NULL);
	step->result = rs_columns_like(results);
	route->steps = lappend(route->steps, step);
	route->queries = lappend(route->queries, query);
	if (join == NULL || join->call != NULL)
		return;

	/* The same join for the old rows, which have only the recorded columns. */
	step->table = rs_source_of(compiled, join->table);
	builder = begin_statement(known, true);
	builder.joined = recorded_columns(step->table, join->relation);
	(void) rs_from_input(builder.select, RS_SECOND_INPUT, step->table->codec->columns);
	step->old = rs_statement_of_tree(end_statement(&builder, conditions, results),
									 rs_columns_like(known), step->table->codec->columns);
}

static Node *
integer(int32 value)
{
	return (Node *) makeConst(INT4OID, -1, InvalidOid, sizeof(int32), Int32GetDatum(value), false,
							  true);
}

/* Return the terms of the key in its types, and add the conditions under which that is possible. */
static List *
cast_key(const RsMapping *mapping, TupleDesc key, List **conditions)
{
	List *terms = NIL;
	ListCell *cell;

	foreach (cell, mapping->key)
	{
		Node *term = lfirst(cell);
		Oid type;
		Oid own;

		if (term == NULL)
			continue;
		type = TupleDescAttr(key, list_length(terms))->atttypid;
		own = getBaseType(exprType(term));
		/*
		 * A value outside the range of the key's type is equal to no key, and its cast would fail.
		 */
		if ((type == INT4OID && own == INT8OID) || (type == INT2OID && own != INT2OID))
		{
			int32 largest = type == INT4OID ? PG_INT32_MAX : PG_INT16_MAX;

			*conditions = list_concat_copy(
				*conditions,
				list_make2(rs_comparison(term, BTGreaterEqualStrategyNumber, integer(-largest - 1)),
						   rs_comparison(term, BTLessEqualStrategyNumber, integer(largest))));
		}
		terms = lappend(terms, rs_cast(rs_copy_node(term), type));
	}
	return terms;
}

/* Return the columns of the first steps of a mapping that the key or a later step needs. */
static List *
carried_columns(const RsMapping *mapping, int steps)
{
	List *columns = NIL;
	ListCell *cell;

	foreach (cell, rs_mapping_columns(mapping, steps))
	{
		for (int i = 0; i < steps; i++)
		{
			if (lfirst_node(Var, cell)->varno == ((RsStep *) list_nth(mapping->steps, i))->relation)
				columns = lappend(columns, lfirst(cell));
		}
	}
	return columns;
}

static Route *
build_route(const RsCompiled *compiled, const RsDefinition *definition, const RsSource *source,
			const RsMapping *mapping)
{
	Route *route = palloc0(sizeof(Route));
	List *found = rs_found_columns(definition, mapping);
	TupleDesc key = rs_key_columns(definition->view, found);
	List *known = recorded_columns(source, ((RsStep *) linitial(mapping->steps))->relation);
	int last = list_length(mapping->steps) - 1;

	/*
	 * Step 0 of a mapping stands for the changed rows, which are the input of step 1.  So it needs
	 * a statement only if there is no other step.
	 */
	for (int i = Min(last, 1); i <= last; i++)
	{
		const RsStep *step = list_nth(mapping->steps, i);
		List *conditions = step->conditions;
		List *results;

		if (i < last)
			results = carried_columns(mapping, i + 1);
		else
			results = cast_key(mapping, key, &conditions);
		add_step(route, compiled, known, i > 0 ? step : NULL, conditions, results);
		known = results;
	}
	/*
	 * Complete a part of the key from both sides.  A new key is only in the view, and one that has
	 * vanished is only in the target.
	 */
	if (!equal(found, definition->run_key))
	{
		((Step *) llast(route->steps))->result = key;
		route->view = rs_lookup_create(rs_view_side(definition), definition->run_key, found, key);
		route->target =
			rs_lookup_create(rs_target_side(definition), definition->run_key, found, key);
	}
	route->queries = lappend(route->queries, found);
	return route;
}

void
rs_compile_mappings(const RsCompiled *compiled, const RsDefinition *definition,
					const RsTracedSource *traced, RsSource *source)
{
	List *routes = NIL;
	List *seen = NIL;
	ListCell *cell;

	foreach (cell, traced->mappings)
	{
		Route *route = build_route(compiled, definition, source, lfirst(cell));

		/* Different mappings can compile to the same statements, which need to run only once. */
		if (list_member(seen, route->queries))
			continue;
		seen = lappend(seen, route->queries);
		routes = lappend(routes, route);
	}
	source->mapping = routes;
	source->is_untraced = routes == NIL;
}

/* ------------------------------------------------------------------ running */

/* Add the keys that one route finds.  "changed" is not freed, because other routes read it too. */
static void
follow_route(RsRun *run, const Route *route, RsRows *changed, RsRows *keys)
{
	const RsScope *scope = &run->scope;
	RsRows *values = changed;
	ListCell *cell;

	foreach (cell, route->steps)
	{
		const Step *step = lfirst(cell);
		bool returns_keys = lnext(route->steps, cell) == NULL && route->view == NULL;
		RsRows *result = keys;
		RsRows *old = NULL;

		if (!returns_keys)
			result = rs_rows_create(scope, step->result);
		if (step->old != NULL)
			old = rs_old_rows(run, step->table);
		if (values->count > 0)
			rs_statement_read(scope, "map changes to keys", step->present, values, NULL,
							  rs_rows_add, result);
		if (values->count > 0 && old != NULL && !RS_DEFECT("ignore_old_rows"))
			rs_statement_read(scope, "map changes to keys", step->old, values, old, rs_rows_add,
							  result);
		if (values != changed)
			rs_rows_free(values);
		values = result;
	}
	if (route->view == NULL)
		return;
	/* A lookup needs distinct, sorted values. */
	values = rs_rows_distinct(scope, values->columns, list_make1(values));
	if (values->count > 0)
	{
		rs_lookup_run(scope, route->view, values, rs_rows_add, keys);
		rs_lookup_run(scope, route->target, values, rs_rows_add, keys);
	}
	rs_rows_free(values);
}

void
rs_map_traced(RsRun *run, const RsSource *source, RsRows *changed, RsRows *keys)
{
	ListCell *cell;

	foreach (cell, (List *) source->mapping)
		follow_route(run, lfirst(cell), changed, keys);
}
