/*-------------------------------------------------------------------------
 *
 * mapping.c
 *	  Write the query for a route.
 *
 * Each step joins the values so far with a table, and again with the table's old rows:
 *
 *	WITH step1 AS (SELECT DISTINCT b_id FROM changed),
 *	step2 AS (SELECT b.a_id FROM step1 JOIN public.b b ON b.id = step1.b_id
 *	    UNION SELECT b.a_id FROM step1 JOIN old_16384 b ON b.id = step1.b_id)
 *	SELECT a_id AS id FROM step2 WHERE a_id IS NOT NULL
 *
 * One join with the UNION ALL of both would be shorter, but the planner cannot choose a method for
 * each half, so it can be quadratic.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "nodes/plannodes.h"
#include "optimizer/optimizer.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/ruleutils.h"

#include "backend/trace/trace.h"

typedef struct Writer
{
	const RsFacts *facts;
	List *columns; /* the Vars that the query reads */
	List *names;   /* their names in the results of the steps, as String nodes */

	/* For the current step: */
	int relation;   /* the relation that it reads */
	char *alias;    /* its name */
	char *previous; /* the name of the step before it; NULL: write columns without a prefix */

	/* For the current term, a range table with one entry for each Var: */
	List *entries;
	List *prefixes;
} Writer;

static char *
column_name(const Writer *writer, const Var *var)
{
	const RangeTblEntry *table = rs_trace_table(writer->facts->tree, var->varno);

	return table != NULL ? get_attname(table->relid, var->varattno, false) : "element";
}

/* Return the name of a column in the results of the steps. */
static char *
carried_name(const Writer *writer, const Var *var)
{
	int i = 0;

	while (!equal(list_nth(writer->columns, i), var))
		i++;
	return strVal(list_nth(writer->names, i));
}

/*
 * Make a cast explicit.  Below another cast, an implicit one is not written, although a term can
 * have one that the parser would not add again, such as that of a UNION.  But CASE is only written
 * correctly with implicit casts of its tested value.
 */
static Node *
show_cast(Node *node)
{
	if (node == NULL || IsA(strip_implicit_coercions(node), CaseTestExpr))
		return node;
	if (IsA(node, FuncExpr) && ((FuncExpr *) node)->funcformat == COERCE_IMPLICIT_CAST)
		((FuncExpr *) node)->funcformat = COERCE_EXPLICIT_CAST;
	else if (IsA(node, RelabelType))
		((RelabelType *) node)->relabelformat = COERCE_EXPLICIT_CAST;
	else if (IsA(node, CoerceViaIO))
		((CoerceViaIO *) node)->coerceformat = COERCE_EXPLICIT_CAST;
	else if (IsA(node, ArrayCoerceExpr))
		((ArrayCoerceExpr *) node)->coerceformat = COERCE_EXPLICIT_CAST;
	else if (IsA(node, CoerceToDomain))
		((CoerceToDomain *) node)->coercionformat = COERCE_EXPLICIT_CAST;
	return node;
}

static Node *
name_columns(Node *node, Writer *writer)
{
	RangeTblEntry *entry;
	Var *var = (Var *) node;
	bool own;

	if (node == NULL || !IsA(node, Var))
		return show_cast(expression_tree_mutator(node, name_columns, writer));
	own = var->varno == writer->relation;
	entry = makeNode(RangeTblEntry);
	entry->rtekind = RTE_VALUES;
	entry->eref = makeAlias(
		"step", list_make1(makeString(own ? column_name(writer, var) : carried_name(writer, var))));
	writer->entries = lappend(writer->entries, entry);
	writer->prefixes = lappend(writer->prefixes, own ? writer->alias : writer->previous);
	return (Node *) makeVar(list_length(writer->entries), 1, var->vartype, var->vartypmod,
							var->varcollid, 0);
}

/* Return the SQL for a term.  Only the context for a plan lets us choose all names. */
static char *
deparse(Writer *writer, Node *term)
{
	PlannedStmt *plan = makeNode(PlannedStmt);

	writer->entries = writer->prefixes = NIL;
	term = name_columns(term, writer);
	plan->rtable = writer->entries;
	return deparse_expression(term, deparse_context_for_plan_tree(plan, writer->prefixes),
							  writer->previous != NULL, true);
}

/* Return the SQL for a condition, without the parentheses around a comparison. */
static char *
deparse_condition(Writer *writer, Node *term)
{
	char *text = deparse(writer, term);

	return IsA(term, OpExpr) || IsA(term, NullTest) ? pnstrdup(text + 1, strlen(text) - 2) : text;
}

static void
append_item(StringInfo list, const char *separator, const char *item)
{
	appendStringInfo(list, "%s%s", list->len > 0 ? separator : "", item);
}

static void
append_output(StringInfo list, const char *value, const char *value_name, const char *name)
{
	append_item(list, ", ", value);
	if (strcmp(value_name, quote_identifier(name)) != 0)
		appendStringInfo(list, " AS %s", quote_identifier(name));
}

/* Return the columns that the key needs, and the steps from this one on. */
static List *
columns_from(const RsFacts *facts, const RsRoute *route, int first)
{
	List *terms = list_make1(route->key);

	for (int i = first; i < list_length(route->steps); i++)
	{
		const RsStep *step = list_nth(route->steps, i);

		terms = lappend(lappend(terms, step->conditions), rs_trace_call(facts, step->relation));
	}
	return list_concat_unique(NIL, pull_var_clause((Node *) terms, 0));
}

/* Return the select list of a step.  Set *distinct if it is safe to merge equal rows. */
static char *
step_outputs(Writer *writer, List *needed, const Bitmapset *joined, bool *distinct)
{
	StringInfo list = makeStringInfo();
	ListCell *cell;

	*distinct = true;
	foreach (cell, needed)
	{
		Var *var = lfirst(cell);
		char *name = carried_name(writer, var);

		if (!bms_is_member(var->varno, joined))
			continue;
		append_output(
			list, deparse(writer, (Node *) var),
			quote_identifier(var->varno == writer->relation ? column_name(writer, var) : name),
			name);
		*distinct = *distinct && rs_equal_is_identical((Node *) var);
	}
	*distinct = *distinct && list->len > 0;
	return list->data;
}

static char *
step_query(Writer *writer, const RsStep *step, List *needed, const Bitmapset *joined)
{
	const RangeTblEntry *table = rs_trace_table(writer->facts->tree, step->relation);
	char *name = table != NULL ? get_rel_name(table->relid) : "f";
	StringInfo on = makeStringInfo();
	const char *alias;
	char *outputs;
	bool distinct;
	ListCell *cell;

	writer->relation = step->relation;
	writer->alias = strncmp(name, "step", 4) == 0 ? "t" : name;
	alias = quote_identifier(writer->alias);
	outputs = step_outputs(writer, needed, joined, &distinct);
	foreach (cell, step->conditions)
		append_item(on, " AND ", deparse_condition(writer, lfirst(cell)));

	if (writer->previous == NULL)
		return psprintf("SELECT %s%s FROM changed", distinct ? "DISTINCT " : "", outputs);
	if (table == NULL)
		return psprintf("SELECT %s%s FROM %s, %s f (element)%s%s", distinct ? "DISTINCT " : "",
						outputs, writer->previous,
						deparse(writer, rs_trace_call(writer->facts, step->relation)),
						on->len > 0 ? " WHERE " : "", on->data);
	return psprintf(
		"SELECT %s FROM %s JOIN %s%s %s ON %s\n    UNION %sSELECT %s FROM %s JOIN old_%u %s ON %s",
		outputs, writer->previous, table->inh ? "" : "ONLY ",
		quote_qualified_identifier(get_namespace_name(get_rel_namespace(table->relid)), name),
		alias, on->data, distinct ? "" : "ALL ", outputs, writer->previous, table->relid, alias,
		on->data);
}

/* Write the WITH clause, if the route has a join.  Return the name that the key is read from. */
static char *
write_steps(Writer *writer, const RsRoute *route, StringInfo query)
{
	Bitmapset *joined = NULL;
	char *last;
	ListCell *cell;

	if (list_length(route->steps) == 1)
		return "changed";
	foreach (cell, route->steps)
	{
		const RsStep *step = lfirst(cell);
		int number = foreach_current_index(cell) + 1;

		joined = bms_add_member(joined, step->relation);
		appendStringInfo(
			query, "%sstep%d AS (%s)", number == 1 ? "WITH " : ",\n", number,
			step_query(writer, step, columns_from(writer->facts, route, number), joined));
		writer->previous = psprintf("step%d", number);
	}
	appendStringInfoChar(query, '\n');
	last = writer->previous;
	writer->previous = NULL;
	writer->relation = 0;
	return last;
}

/* Add a column of the key to the last SELECT. */
static void
write_key(Writer *writer, Node *term, Oid type, const char *name, StringInfo list, StringInfo where)
{
	Oid own = getBaseType(exprType(term));
	char *value = deparse(writer, term);
	NullTest *test = makeNode(NullTest);

	test->arg = (Expr *) term;
	test->nulltesttype = IS_NOT_NULL;
	/* A value outside the range of the key's type is equal to no key, and its cast would fail. */
	if (type == INT4OID && own == INT8OID)
		append_item(where, " AND ", psprintf("%s BETWEEN -2147483648 AND 2147483647", value));
	else if (type == INT2OID && own != INT2OID)
		append_item(where, " AND ", psprintf("%s BETWEEN -32768 AND 32767", value));
	else if (!IsA(term, Const) || ((Const *) term)->constisnull)
		append_item(where, " AND ", deparse_condition(writer, (Node *) test));
	if (exprType(term) != type)
		value = psprintf("CAST(%s AS %s)", value, format_type_with_typemod(type, -1));
	append_output(list, value, value, name);
}

/* List the columns that the query reads, and give each a name of its own. */
static void
list_columns(Writer *writer, const RsRoute *route, RsMapping *mapping)
{
	ListCell *cell;

	writer->columns = columns_from(writer->facts, route, 0);
	foreach (cell, writer->columns)
	{
		const Var *var = lfirst(cell);
		const RangeTblEntry *table = rs_trace_table(writer->facts->tree, var->varno);
		char *name = column_name(writer, var);

		for (int n = 2; list_member(writer->names, makeString(name)); n++)
			name = strlen(name) < NAMEDATALEN - 8 ? psprintf("%s_%d", column_name(writer, var), n)
												  : psprintf("column_%d", n);
		writer->names = lappend(writer->names, makeString(name));
		if (table == NULL)
			continue;
		mapping->read_tables = lappend_oid(mapping->read_tables, table->relid);
		mapping->read_columns = lappend_int(mapping->read_columns, var->varattno);
	}
}

/* Return a reason with the name of a column in place of its %s. */
static const char *
explain(const char *reason, const char *column)
{
	const char *gap = strstr(reason, "%s");

	return gap ? psprintf("%.*s\"%s\"%s", (int) (gap - reason), reason, column, gap + 2) : reason;
}

RsMapping *
rs_trace_mapping(const RsFacts *facts, const RsRoute *route, Oid view, List *key)
{
	RsMapping *mapping = palloc0(sizeof(RsMapping));
	Writer writer = {facts};
	StringInfo query = makeStringInfo();
	StringInfo list = makeStringInfo();
	StringInfo where = makeStringInfo();
	const char *from;
	ListCell *cell;

	mapping->source = rs_trace_table(facts->tree, facts->source->id)->relid;
	list_columns(&writer, route, mapping);
	from = write_steps(&writer, route, query);
	foreach (cell, route->key)
	{
		const Var *column = list_nth(key, foreach_current_index(cell));
		char *name = get_attname(view, column->varattno, false);

		if (lfirst(cell) != NULL)
		{
			write_key(&writer, lfirst(cell), column->vartype, name, list, where);
			mapping->key_columns = lappend(mapping->key_columns, name);
		}
		else if (mapping->reason == NULL)
			mapping->reason = explain(list_nth(facts->reasons, foreach_current_index(cell)), name);
	}
	if (route->found > 0)
		mapping->query = psprintf("%sSELECT %s FROM %s%s%s", query->data, list->data, from,
								  where->len > 0 ? " WHERE " : "", where->data);
	return mapping;
}
