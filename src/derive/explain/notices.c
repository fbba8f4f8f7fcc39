/*-------------------------------------------------------------------------
 *
 * notices.c
 *	  Report what may surprise the user of a new definition or a new target.
 *
 * None of this refuses a view.  Some checks are guesses, and the user may intend what they find.
 * Costs are left to ruststream.explain, so that a migration does not pay for their analysis.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "access/relation.h"
#include "catalog/dependency.h"
#include "catalog/pg_collation_d.h"
#include "catalog/pg_proc.h"
#include "nodes/nodeFuncs.h"
#include "regex/regex.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/regproc.h"
#include "utils/rel.h"
#include "utils/syscache.h"

#define CLOCK_WORDS                                                                                \
	"\\m(now\\s*\\(|current_(date|time)|localtime|(clock|statement|transaction)_timestamp)|'(now|" \
	"today)'"

/*
 * Return true if the body of a function visibly uses the clock.  A body in standard SQL is stored
 * as a tree.  Any other is text in some language, which we can only search for typical words.
 */
static bool
mentions_clock(Oid function)
{
	HeapTuple tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(function));
	bool isnull;
	Datum body = SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_prosqlbody, &isnull);
	char *source;

	if (!isnull)
		return rs_has_clock(stringToNode(TextDatumGetCString(body)));
	source = TextDatumGetCString(SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_prosrc, &isnull));
	return RE_compile_and_execute(cstring_to_text(CLOCK_WORDS), source, strlen(source),
								  REG_ADVANCED | REG_ICASE, C_COLLATION_OID, 0, NULL);
}

/*
 * Warn about the user's own immutable functions.  We rely on that declaration, but the server does
 * not check it.  Functions of the server and of extensions are trusted.
 */
static void
report_functions(const RsView *view, const char *target)
{
	ListCell *cell;

	foreach (cell, view->called)
	{
		Oid function = lfirst_oid(cell);

		if (function < FirstNormalObjectId || get_func_prokind(function) == PROKIND_AGGREGATE ||
			func_volatile(function) != PROVOLATILE_IMMUTABLE ||
			OidIsValid(getExtensionOfObject(ProcedureRelationId, function)))
			continue;
		if (mentions_clock(function))
			ereport(WARNING,
					errmsg("function %s is declared immutable, but seems to use the clock",
						   format_procedure_qualified(function)),
					errdetail("The passing of time alone does not change %s.", target),
					errhint("Pass now() to it as an argument, or declare it STABLE and give derive "
							"a refresh_interval."));
		else
			ereport(WARNING,
					errmsg("%s is only right if function %s is really immutable", target,
						   format_procedure_qualified(function)),
					errdetail("Changes of the tables that a function reads are not followed."),
					errhint("If it reads a table, move that query into the view."));
	}
}

/* Return true if a FROM item of a query is sorted, which is an old way to order an aggregate. */
static bool
has_sorted_input(const Query *query)
{
	ListCell *cell;

	foreach (cell, query->rtable)
	{
		const Query *input = lfirst_node(RangeTblEntry, cell)->subquery;

		if (input != NULL && (input->sortClause != NIL || has_sorted_input(input)))
			return true;
	}
	return false;
}

/* Only built-in aggregates are known.  The prefixes also cover variants like json_agg_strict. */
static bool
depends_on_order(Oid aggregate)
{
	static const char *const prefixes[] = {"array_agg", "json_agg",   "json_object_agg",
										   "jsonb_agg", "string_agg", "xmlagg"};
	const char *name = get_func_name(aggregate);

	for (int i = 0; aggregate < FirstNormalObjectId && i < (int) lengthof(prefixes); i++)
	{
		if (strncmp(name, prefixes[i], strlen(prefixes[i])) == 0)
			return true;
	}
	return false;
}

typedef struct Unordered
{
	List **names;
	const Query *query;
} Unordered;

/* Add the names of the aggregates whose result depends on an order that the view does not give. */
static bool
find_unordered(Node *node, Unordered *search)
{
	const Aggref *call = (Aggref *) node;
	const WindowFunc *window = (WindowFunc *) node;
	Oid function = InvalidOid;
	ListCell *cell;

	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, find_unordered,
								 (&(Unordered){search->names, (Query *) node}), 0);
	/* DISTINCT sorts the input too. */
	if (IsA(node, Aggref) && call->aggorder == NIL && call->aggdistinct == NIL)
		function = call->aggfnoid;
	foreach (cell, search->query->windowClause)
	{
		const WindowClause *clause = lfirst(cell);

		if (IsA(node, WindowFunc) && clause->winref == window->winref && clause->orderClause == NIL)
			function = window->winfnoid;
	}
	if (OidIsValid(function) && depends_on_order(function) && !has_sorted_input(search->query))
		*search->names = list_append_unique(*search->names, makeString(get_func_name(function)));
	return expression_tree_walker(node, find_unordered, search);
}

static void
report_aggregates(const RsView *view)
{
	List *names = NIL;
	ListCell *cell;

	foreach (cell, view->queries)
		(void) find_unordered(lfirst(cell), &(Unordered){&names});
	foreach (cell, names)
		ereport(
			NOTICE,
			errmsg("view %s calls %s without ORDER BY", rs_relation_label(view->oid),
				   strVal(lfirst(cell))),
			errdetail("The order of the elements can change between runs, and verify reports such "
					  "rows as different."),
			errhint("Add an ORDER BY that identifies an element to the call, or to its OVER."));
}

static void
report_stamps(const RsDefinition *definition)
{
	ListCell *cell;

	foreach (cell, definition->stamps)
		ereport(NOTICE,
				errmsg("column \"%s\" of %s says when its row was last written",
					   strVal(lfirst(cell)), rs_relation_label(definition->target)),
				errdetail("It causes no periodic refresh, and verify ignores its value."),
				definition->is_consistent
					? 0
					: errhint("Pass refresh_interval if it must follow the clock."));
}

static void
report_ties(const RsView *view)
{
	if (rs_has_ties(view))
		ereport(
			NOTICE,
			errmsg("view %s uses DISTINCT ON with possible ties", rs_relation_label(view->oid)),
			errdetail("The chosen row can change between runs, and verify reports such rows as "
					  "different."),
			errhint("End its ORDER BY with columns that identify a row, such as a primary key."));
}

void
rs_report_results(const RsDerived *derived)
{
	report_functions(derived->view, rs_table_phrase(derived->definition.target));
	report_aggregates(derived->view);
	report_ties(derived->view);
	report_stamps(&derived->definition);
}

/*
 * Return a FROM clause for the costs.  explain takes neither deltas nor refresh_interval, and
 * assumes that the view's owner has the subscription.
 */
static const char *
source_of_costs(const RsDefinition *definition)
{
	if (!definition->chooses_deltas || rs_relation_owner(definition->view) != GetUserId() ||
		(definition->refresh_interval != NULL && definition->is_periodic))
		return psprintf("ruststream.sources WHERE target = %s::regclass",
						quote_literal_cstr(rs_relation_label(definition->target)));
	return psprintf("ruststream.explain(%s, %s)",
					quote_literal_cstr(rs_relation_label(definition->view)),
					rs_key_argument(definition->key));
}

void
rs_report_definition(const RsDerived *derived, List *remarks)
{
	const RsDefinition *definition = &derived->definition;
	const char *key = rs_key_argument(definition->key);

	if (definition->chooses_deltas && definition->has_deltas)
		remarks = lappend(remarks, makeString("Runs use deltas."));
	if (definition->refresh_interval != NULL && !definition->is_periodic)
		remarks = lappend(remarks, makeString("The view needs no refresh_interval."));
	ereport(NOTICE, errmsg("%s is derived with %s", rs_relation_label(definition->target), key),
			remarks != NIL ? errdetail("%s", rs_joined(remarks, " ")) : 0,
			errhint("Run SELECT * FROM %s for costs and missing indexes.",
					source_of_costs(definition)));
}

/* ----------------------------------------------------------------- exposure */

void
rs_report_exposure(const RsView *view, Oid target)
{
	ListCell *cell;

	foreach (cell, view->tables)
	{
		Relation table = relation_open(lfirst_oid(cell), AccessShareLock);

		if (table->rd_rel->relrowsecurity)
			ereport(
				NOTICE,
				errmsg("the row-level security of table %s does not protect table %s",
					   rs_relation_label(lfirst_oid(cell)), rs_relation_label(target)),
				errdetail("Each role that may read the new table sees all its rows."),
				errhint("Run ALTER TABLE %s ENABLE ROW LEVEL SECURITY, and create policies for it.",
						rs_relation_label(target)));
		relation_close(table, NoLock);
	}
}
