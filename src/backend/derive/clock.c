/*-------------------------------------------------------------------------
 *
 * clock.c
 *	  Map the rows that a bound of the clock has crossed to keys, and say what that costs.
 *
 * trace/clock.c says why that finds all keys, and change/tick.c when it is done.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/derive/derive.h"

#include "catalog/pg_collation_d.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/tlist.h"
#include "utils/lsyscache.h"
#include "utils/ruleutils.h"

#define DEFAULT_INTERVAL USECS_PER_MINUTE

/* Return a value as text, which has an order whatever the type is. */
static Node *
as_text(Node *value)
{
	CoerceViaIO *cast = makeNode(CoerceViaIO);

	cast->arg = (Expr *) value;
	cast->resulttype = TEXTOID;
	cast->resultcollid = C_COLLATION_OID;
	cast->location = -1;
	return (Node *) cast;
}

RsClock
rs_compile_clock(const RsDerived *derived)
{
	int64 interval = rs_refresh_interval(&derived->definition);
	RsClock clock = {interval > 0 ? interval : DEFAULT_INTERVAL, .uses = derived->clock};
	RsSelect *select = rs_select_begin();
	List *positions = NIL;
	Query *query;
	ListCell *cell;

	if (derived->view->input.reason != NULL)
		return clock;
	if (derived->clock == NIL)
		return (RsClock){0};
	foreach (cell, derived->clock)
	{
		const RsClockUse *use = lfirst(cell);

		rs_select_value(select, OidIsValid(use->table) ? use->value : as_text(use->value));
		positions = lappend_int(positions, list_length(positions) + 1);
	}
	query = rs_select_end(select);
	clock.values = rs_statement_of_tree(query, NULL, NULL);
	clock.codec =
		rs_codec_create(rs_columns_like(get_tlist_exprs(query->targetList, false)), positions);
	return clock;
}

/* A term has the base types of columns, but a query needs their own. */
static Node *
bind_columns(Node *node, RsSelect *select)
{
	if (node != NULL && IsA(node, Var))
		return rs_column(select, 1, ((Var *) node)->varattno);
	return expression_tree_mutator(node, bind_columns, select);
}

static Node *
compare(Oid opno, Node *term, Const *value)
{
	if (RS_DEFECT("open_range"))
		opno = get_negator(get_commutator(opno));
	return (Node *) make_opclause(opno, BOOLOID, false, (Expr *) term, (Expr *) value, InvalidOid,
								  value->constcollid);
}

/* The bounds are constants, so that the planner sees how few rows lie between them. */
bool
rs_map_span(RsRun *run, int expression, RsSpan span, RsRows *keys)
{
	const RsClockUse *use = list_nth(run->compiled->clock.uses, expression);
	const RsSource *source;
	RsSelect *select;
	RsRows *crossed;
	bool is_mapped;
	ListCell *cell;

	if (!OidIsValid(use->table))
		return false;
	source = rs_source_of(run->compiled, use->table);
	select = rs_select_begin();
	(void) rs_from_relation(select, use->table, use->inherits);
	foreach (cell, source->recorded)
		rs_select_value(select, rs_column(select, 1, lfirst_int(cell)));
	rs_select_where(select, compare(use->at_least, bind_columns(use->term, select), span.low));
	rs_select_where(select, compare(use->at_most, bind_columns(use->term, select), span.high));
	crossed = rs_rows_create(&run->scope, source->codec->columns);
	rs_statement_read(&run->scope, rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL,
					  NULL, rs_rows_add, crossed);
	is_mapped = crossed->count == 0 || !source->is_untraced;
	if (crossed->count > 0)
		rs_map_traced(run, source, crossed, keys);
	rs_rows_free(crossed);
	return is_mapped;
}

/* ------------------------------------------------------------------- advice */

/* Return the name of a column of the view that has only this value, or NULL. */
static const char *
stamp_column(const RsView *view, const Node *value)
{
	ListCell *cell;

	foreach (cell, linitial_node(Query, view->queries)->targetList)
	{
		if (equal(lfirst_node(TargetEntry, cell)->expr, value) &&
			!lfirst_node(TargetEntry, cell)->resjunk)
			return get_attname(view->oid, lfirst_node(TargetEntry, cell)->resno, false);
	}
	return NULL;
}

static void
advise_value(const RsDerived *derived, RsCost *cost, Node *value)
{
	const char *text = deparse_expression(value, NIL, false, false);
	const char *stamp = stamp_column(derived->view, value);

	if (stamp != NULL)
		rs_cost_add(
			cost, RS_COST_EVERYTHING,
			psprintf(
				"A tick rewrites each row if %s has changed, because column \"%s\" has that value.",
				text, stamp),
			psprintf("Remove column \"%s\" from the view. A derived table can have it as a further "
					 "column, with a default and in reset.",
					 stamp));
	else
		rs_cost_add(
			cost, RS_COST_EVERYTHING,
			psprintf("A tick refreshes all keys if %s has changed, because the view uses that "
					 "value in another way than as a bound for a column.",
					 text),
			exprType(value) == DATEOID
				? NULL
				: "Where possible, write \"column > now() - interval '7 days'\", or use "
				  "current_date, which changes once a day. Otherwise raise refresh_interval.");
}

static void
advise_comparison(const RsDerived *derived, RsCost *cost, const RsClockUse *use)
{
	const RsCost *source = rs_cost_of(derived, use->table);
	const char *table = rs_relation_label(use->table);
	Param *bound = makeNode(Param);
	List *accesses;
	List *indexes;

	bound->paramtype = exprType(use->value);
	accesses = rs_find_accesses(
		use->table, 1,
		list_make1(make_opclause(use->at_least, BOOLOID, false, (Expr *) use->term, (Expr *) bound,
								 InvalidOid, exprCollation(use->value))));
	if (source->level != RS_COST_KEYS)
		rs_cost_add(cost, source->level,
					psprintf("A row of %s that crosses a bound costs as much as a change.", table),
					NULL);
	if (rs_has_index(accesses))
		return;
	indexes = rs_index_statements(use->table, accesses);
	cost->indexes = list_concat_unique(cost->indexes, indexes);
	rs_cost_add(
		cost, RS_COST_TABLE,
		psprintf("A tick reads all of %s if %s has changed, because no index serves that bound.",
				 table, deparse_expression(use->value, NIL, false, false)),
		indexes != NIL
			? NULL
			: "Compare the column itself with the clock, as in \"column > now() - interval '7 "
			  "days'\".");
}

void
rs_advise_clock(RsDerived *derived)
{
	const RsObstacle *input = &derived->view->input;
	RsCost *cost = palloc0(sizeof(RsCost));
	ListCell *cell;

	if (input->reason == NULL && derived->clock == NIL)
		return;
	if (input->reason != NULL)
		rs_cost_add(
			cost, RS_COST_EVERYTHING,
			psprintf("Each tick refreshes all keys of the view, because %s.", input->reason),
			input->remedy);
	foreach (cell, input->reason == NULL ? derived->clock : NIL)
	{
		const RsClockUse *use = lfirst(cell);

		if (OidIsValid(use->table))
			advise_comparison(derived, cost, use);
		else
			advise_value(derived, cost, use->value);
	}
	derived->costs = lappend(derived->costs, cost);
}
