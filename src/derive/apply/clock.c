/*-------------------------------------------------------------------------
 *
 * clock.c
 *	  Map the rows that a bound of the clock has crossed to keys.
 *
 * trace/clock.c says why that finds all keys, and change/periodic.c when it is done.
 *
 * With "created > now() - interval '7 days'", the right side is a "bound", and its values at two
 * periodic refreshes enclose a "span".  The condition can have changed only for the rows in that
 * span, so we treat those as changed rows.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "catalog/pg_collation_d.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/tlist.h"
#include "utils/lsyscache.h"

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

	/* With an input that cannot be watched, each periodic refresh recomputes all keys anyway. */
	if (derived->view->input.reason != NULL)
		return clock;
	if (derived->clock == NIL)
		return (RsClock){0};
	/*
	 * One row holds the present value of each use of the clock.  A use without a table is not a
	 * bound, so it matters only whether its value has changed.
	 */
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

/* Return the condition for one end of a span. */
static Node *
within(const RsClockUse *use, RsSelect *select, Const *end, bool is_lower)
{
	Oid opno = is_lower ? use->at_least : use->at_most;
	Node *term = bind_columns(use->term, select);
	Expr *test;

	if (RS_DEFECT("open_range"))
		opno = get_negator(get_commutator(opno));
	test = make_opclause(opno, BOOLOID, false, (Expr *) term, (Expr *) end, InvalidOid,
						 end->constcollid);
	if (exprType(use->term) == TIMESTAMPOID && end->consttype == TIMESTAMPTZOID)
		return rs_local_time_test(test, term, rs_local_time_limit((Node *) end, is_lower),
								  is_lower);
	return (Node *) test;
}

/*
 * Add the keys of the rows in a span.  Return false if they cannot be found, so that all keys need
 * a refresh.
 *
 * The bounds are constants, so that the planner sees how few rows lie between them.
 */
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
	/* The mappings expect the same columns as in the log. */
	foreach (cell, source->recorded)
		rs_select_value(select, rs_column(select, 1, lfirst_int(cell)));
	rs_select_where(select, within(use, select, span.low, true));
	rs_select_where(select, within(use, select, span.high, false));
	crossed = rs_rows_create(&run->scope, source->codec->columns);
	rs_statement_read(&run->scope, "find rows that crossed a bound",
					  rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL, NULL,
					  rs_rows_add, crossed);
	is_mapped = crossed->count == 0 || !source->is_untraced;
	if (crossed->count > 0)
		rs_map_traced(run, source, crossed, keys);
	rs_rows_free(crossed);
	return is_mapped;
}
