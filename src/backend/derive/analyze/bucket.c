/*-------------------------------------------------------------------------
 *
 * bucket.c
 *	  Let the lookup of a key that is a bucket of time read only a range of the time.
 *
 * The planner cannot use an index on "at", or skip partitions, for date_trunc('day', at) = key.  So
 * we copy the view's tree, and filter an occurrence of a table by a range of that column.
 *
 * Why the rows of the key stay the same
 *
 * Suppose that each mapping of an occurrence computes a column of the key by the same term of the
 * changed row.  Then a row in which the term has another value does not matter to the key
 * (trace/facts.c), so the occurrence can do without it.  We trace that column alone, so the other
 * columns of the key may be NULL.  In a CTE, this must hold for each reader.
 *
 * A range contains all times for which the term has the key's value, and sometimes more.  So the
 * filter also checks the term.  Otherwise the view would compute incomplete groups for other keys,
 * and might divide by zero for them.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/derive/analyze/analyze.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "parser/scansup.h"
#include "rewrite/rewriteHandler.h"
#include "rewrite/rewriteManip.h"
#include "utils/builtins.h"
#include "utils/date.h"
#include "utils/datetime.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"

/* No zone has moved its clocks by this much at once, or twice within twice this time. */
#define SLACK (26 * USECS_PER_HOUR)

/* Bounds are computed only within this many days of the year 2000, so they cannot overflow. */
#define SAFE_DAYS 700000

/* Each call in a term can make its bounds four times as large. */
#define MAX_CALLS 6

/* The end of a range.  It is also the sign of a step away from the range. */
typedef enum End
{
	LOWER = -1,
	UPPER = 1
} End;

/* -------------------------------------------------------------- expressions */

/* Return the expression "time + span".  The time is a timestamp, with or without a zone. */
static Node *
shift(Node *time, Interval span)
{
	Interval *copy = palloc(sizeof(Interval));
	Oid type = exprType(time);
	Const *value = makeConst(INTERVALOID, -1, InvalidOid, sizeof(Interval), PointerGetDatum(copy),
							 false, false);

	*copy = span;
	if (type == TIMESTAMPOID)
		return rs_term_call(F_TIMESTAMP_PL_INTERVAL, type, list_make2(time, value));
	return rs_term_call(F_TIMESTAMPTZ_PL_INTERVAL, type, list_make2(time, value));
}

/* Return the one of two times that is nearer to this end. */
static Node *
outermost(Node *one, Node *other, End end)
{
	MinMaxExpr *result = makeNode(MinMaxExpr);

	result->minmaxtype = exprType(one);
	result->op = end == UPPER ? IS_GREATEST : IS_LEAST;
	result->args = list_make2(one, other);
	return (Node *) result;
}

/* Return a constant of a type of time, from the one of two values that fits the type. */
static Node *
time_constant(Oid type, DateADT day, Timestamp time)
{
	Datum value = type == DATEOID ? DateADTGetDatum(day) : TimestampGetDatum(time);

	return (Node *) makeConst(type, -1, InvalidOid, get_typlen(type), value, false,
							  get_typbyval(type));
}

static Node *
safe_limit(Oid type, End end)
{
	DateADT day = end * SAFE_DAYS;

	return time_constant(type, day, day * USECS_PER_DAY);
}

static Node *
infinite_time(Oid type, End end)
{
	if (end == UPPER)
		return time_constant(type, DATEVAL_NOEND, DT_NOEND);
	return time_constant(type, DATEVAL_NOBEGIN, DT_NOBEGIN);
}

/* The time is the only argument of a cast, and the second of date_trunc, date_bin and timezone. */
static int
time_position(const FuncExpr *call)
{
	return list_length(call->args) > 1;
}

static Node *
time_argument(const FuncExpr *call)
{
	return rs_term_bare(list_nth(call->args, time_position(call)));
}

static Node *
with_time(const FuncExpr *call, Node *time)
{
	FuncExpr *copy = rs_copy_node(call);

	lfirst(list_nth_cell(copy->args, time_position(call))) = time;
	return (Node *) copy;
}

/* Return the value of a constant that is passed by reference, or NULL for any other expression. */
static void *
constant_of(const Node *node)
{
	const Const *value = (Const *) node;

	if (!IsA(node, Const) || value->constisnull)
		return NULL;
	return DatumGetPointer(value->constvalue);
}

/* Return the value of a text constant.  Anything else gives "", which is no unit or zone. */
static char *
constant_text(const Node *node)
{
	const text *value = constant_of(node);

	if (value == NULL)
		return "";
	return text_to_cstring(value);
}

/* ------------------------------------------------------------------- bounds */

/* Return "time AT TIME ZONE zone".  NULL stands for the session's zone. */
static Node *
at_zone(Node *time, Node *zone)
{
	Oid type = TIMESTAMPOID;
	Oid by_name = F_TIMEZONE_TEXT_TIMESTAMPTZ;
	Oid by_offset = F_TIMEZONE_INTERVAL_TIMESTAMPTZ;

	if (exprType(time) == TIMESTAMPOID)
	{
		type = TIMESTAMPTZOID;
		by_name = F_TIMEZONE_TEXT_TIMESTAMP;
		by_offset = F_TIMEZONE_INTERVAL_TIMESTAMP;
	}
	if (zone == NULL)
		return rs_cast(time, type);
	if (exprType(zone) == INTERVALOID)
		return rs_term_call(by_offset, type, list_make2(zone, time));
	return rs_term_call(by_name, type, list_make2(zone, time));
}

/*
 * Convert a bound between local and absolute time.  Near a change of the clocks, a local time can
 * occur twice or never.  So try the zone's offset before the bound, and the one after it.
 */
static Node *
convert_bound(Node *bound, Node *zone, End end)
{
	Interval forth = {.time = RS_DEFECT("no_slack") ? 0 : SLACK};
	Interval back = {.time = -forth.time};

	return outermost(shift(at_zone(shift(bound, back), zone), forth),
					 shift(at_zone(shift(bound, forth), zone), back), end);
}

/* Return the distance from the first to the last microsecond of a unit of date_trunc, or NULL. */
static const Interval *
span_of_unit(const Node *name)
{
	static const struct
	{
		int unit;
		Interval span;
	} units[] = {
		{DTK_SECOND, {.time = USECS_PER_SEC - 1}}, {DTK_MINUTE, {.time = USECS_PER_MINUTE - 1}},
		{DTK_HOUR, {.time = USECS_PER_HOUR - 1}},  {DTK_DAY, {.time = -1, .day = 1}},
		{DTK_WEEK, {.time = -1, .day = 7}},        {DTK_MONTH, {.time = -1, .month = 1}},
		{DTK_QUARTER, {.time = -1, .month = 3}},   {DTK_YEAR, {.time = -1, .month = 12}},
		{DTK_DECADE, {.time = -1, .month = 120}}};
	char *word = constant_text(name);
	int unit;

	if (DecodeUnits(0, downcase_truncate_identifier(word, strlen(word), false), &unit) != UNITS)
		return NULL;
	for (int i = 0; i < (int) lengthof(units); i++)
	{
		if (units[i].unit == unit)
			return &units[i].span;
	}
	return NULL;
}

/* For an abbreviation such as MSK, date_trunc can use another offset than AT TIME ZONE does. */
static bool
may_be_abbreviation(const Node *zone)
{
	char *name = constant_text(zone);

	return strchr(name, '/') == NULL && pg_strcasecmp(name, "UTC") != 0;
}

static Node *
invert_date_trunc(const FuncExpr *call, Node *bound, End end)
{
	const Interval *span = span_of_unit(linitial(call->args));
	Node *zone = list_length(call->args) == 3 ? lthird(call->args) : NULL;
	bool has_zone = call->funcresulttype == TIMESTAMPTZOID;

	if (span == NULL)
		return NULL;
	/* A unit below a day keeps the offset of the time. */
	if (span->time > 0)
		return end == UPPER ? shift(bound, *span) : bound;
	if (zone != NULL && may_be_abbreviation(zone))
	{
		int64 longest = (31 * span->month + span->day) * USECS_PER_DAY;

		/* Without a reliable offset, allow for the longest unit and any change of the clocks. */
		if (end == LOWER)
			return shift(bound, (Interval){.time = -SLACK});
		return shift(bound, (Interval){.time = longest + SLACK});
	}
	/* Days and months begin in local time, so find the end of the unit there, and convert back. */
	if (has_zone)
		bound = convert_bound(bound, zone, end);
	if (end == UPPER)
		bound = shift(rs_term_call(F_DATE_TRUNC_TEXT_TIMESTAMP, TIMESTAMPOID,
								   list_make2(linitial(call->args), bound)),
					  *span);
	if (has_zone)
		bound = convert_bound(bound, zone, end);
	return bound;
}

/*
 * The upper bound is a whole stride later, and not a microsecond less.  In releases before February
 * 2024, date_bin could put the first microsecond of a bin into the previous one.
 */
static Node *
invert_date_bin(const FuncExpr *call, Node *bound, End end)
{
	const Interval *stride = constant_of(linitial(call->args));

	if (stride == NULL || stride->month != 0 || stride->day < 0 || stride->day > SAFE_DAYS ||
		stride->time < 0 || stride->time > SAFE_DAYS * USECS_PER_DAY)
		return NULL;
	if (end == LOWER)
		return bound;
	return shift(bound, (Interval){.time = stride->day * USECS_PER_DAY + stride->time});
}

/* Return the first or the last microsecond of a date, in local time. */
static Node *
end_of_day(Node *date, End end)
{
	return shift(rs_cast(date, TIMESTAMPOID),
				 (Interval){.time = end == UPPER ? USECS_PER_DAY - 1 : 0});
}

/* Turn a bound of a call's result into a bound of its argument.  Return NULL for other calls. */
static Node *
invert(const FuncExpr *call, Node *bound, End end)
{
	switch (call->funcid)
	{
		case F_DATE_TRUNC_TEXT_TIMESTAMP:
		case F_DATE_TRUNC_TEXT_TIMESTAMPTZ:
		case F_DATE_TRUNC_TEXT_TIMESTAMPTZ_TEXT:
			return invert_date_trunc(call, bound, end);
		case F_DATE_BIN_INTERVAL_TIMESTAMP_TIMESTAMP:
		case F_DATE_BIN_INTERVAL_TIMESTAMPTZ_TIMESTAMPTZ:
			return invert_date_bin(call, bound, end);
		case F_TIMEZONE_TEXT_TIMESTAMP:
		case F_TIMEZONE_TEXT_TIMESTAMPTZ:
		case F_TIMEZONE_INTERVAL_TIMESTAMP:
		case F_TIMEZONE_INTERVAL_TIMESTAMPTZ:
			return convert_bound(bound, linitial(call->args), end);
		case F_TIMESTAMP_TIMESTAMPTZ:
		case F_TIMESTAMPTZ_TIMESTAMP:
			return convert_bound(bound, NULL, end);
		case F_DATE_TIMESTAMP:
			return end_of_day(bound, end);
		case F_DATE_TIMESTAMPTZ:
			return convert_bound(end_of_day(bound, end), NULL, end);
		case F_TIMESTAMP_DATE:
			return rs_cast(bound, DATEOID);
		case F_TIMESTAMPTZ_DATE:
			return rs_cast(convert_bound(bound, NULL, end), DATEOID);
		default:
			return NULL;
	}
}

/*
 * Return a bound of the column in the rows whose term is equal to a key.  Return NULL unless the
 * term is a bucket: known calls around a column, whose other arguments read no column.
 */
static Node *
bound_of(Node *term, Node *key, End end)
{
	Oid type = exprType(key);
	Node *bound = outermost(key, safe_limit(type, -end), end);
	CaseExpr *result = makeNode(CaseExpr);
	CaseWhen *when = makeNode(CaseWhen);

	if (!IsA(term, FuncExpr) || exprType(term) != type)
		return NULL;
	/* Undo the calls from the outside in. */
	for (int calls = 0; !IsA(term, Var); calls++)
	{
		const FuncExpr *call = (FuncExpr *) term;

		if (!IsA(term, FuncExpr) || calls == MAX_CALLS)
			return NULL;
		bound = invert(call, bound, end);
		if (bound == NULL || contain_var_clause(with_time(call, NULL)))
			return NULL;
		term = time_argument(call);
	}

	/*
	 * Avoid an overflow.  A key beyond the safe days at this end gets an infinite bound.  One
	 * beyond the other end was clamped above.  Both only widen the range.
	 */
	when->expr = (Expr *) rs_comparison(
		key, end == UPPER ? BTLessStrategyNumber : BTGreaterStrategyNumber, safe_limit(type, end));
	when->result = (Expr *) bound;
	result->casetype = exprType(bound);
	result->args = list_make1(when);
	result->defresult = (Expr *) infinite_time(result->casetype, end);
	return (Node *) result;
}

/* --------------------------------------------------------- editing the view */

Query *
rs_expand_view(RsSide side)
{
	Query *query = rs_copy_node(side.query);

	if (query == NULL)
	{
		RsSelect *select = rs_select_begin();
		int view = rs_from_relation(select, side.relation, true);
		int columns = list_length(rs_column_names(side.relation));

		for (int i = 1; i <= columns; i++)
			rs_select_value(select, rs_column(select, view, i));
		query = rs_select_end(select);
	}
	AcquireRewriteLocks(query, true, false);
	return linitial(QueryRewrite(query));
}

/* A table in a join tree. */
typedef struct Occurrence
{
	Query *level;
	int depth;   /* 1 for the view's top level */
	Node **node; /* the link to it in the join tree, where a filter can be inserted */
	int index;   /* in the range table */
} Occurrence;

typedef struct Search
{
	int depth;
	List *found;
} Search;

static void
search_from(Query *level, Node **node, Search *search)
{
	Occurrence *occurrence;
	ListCell *cell;

	if (IsA(*node, FromExpr))
	{
		foreach (cell, ((FromExpr *) *node)->fromlist)
			search_from(level, (Node **) &lfirst(cell), search);
	}
	else if (IsA(*node, JoinExpr))
	{
		search_from(level, &((JoinExpr *) *node)->larg, search);
		search_from(level, &((JoinExpr *) *node)->rarg, search);
	}
	else if (rt_fetch(((RangeTblRef *) *node)->rtindex, level->rtable)->rtekind == RTE_RELATION)
	{
		occurrence = palloc(sizeof(Occurrence));
		*occurrence = (Occurrence){level, search->depth, node, ((RangeTblRef *) *node)->rtindex};
		search->found = lappend(search->found, occurrence);
	}
}

static bool
search_levels(Node *node, Search *search)
{
	Query *level = (Query *) node;

	if (node == NULL || !IsA(node, Query))
		return expression_tree_walker(node, search_levels, search);
	search->depth++;
	search_from(level, (Node **) &level->jointree, search);
	(void) query_tree_walker(level, search_levels, search, 0);
	search->depth--;
	return false;
}

/* Return an Occurrence for each table at any level.  Copies of a query give the same order. */
static List *
find_occurrences(Query *query)
{
	Search search = {0};

	(void) search_levels((Node *) query, &search);
	return search.found;
}

static RangeTblEntry *
entry_of(const Occurrence *occurrence)
{
	return rt_fetch(occurrence->index, occurrence->level->rtable);
}

/* Trace a copy of a query, in which each table has its position in find_occurrences as a label. */
static RsTree *
trace_occurrences(const Query *query)
{
	Query *copy = rs_copy_node(query);
	ListCell *cell;

	foreach (cell, find_occurrences(copy))
		rs_label_occurrence(entry_of(lfirst(cell)), foreach_current_index(cell));
	return rs_trace_query(copy);
}

/* Return the term by which the row of an occurrence always gives the traced column, or NULL. */
static Node *
own_term(const RsTree *tree, const List *mappings, const Occurrence *occurrence, int position)
{
	Node *result = NULL;
	ListCell *cell;

	foreach (cell, mappings)
	{
		const RsMapping *mapping = lfirst(cell);
		int id = ((RsStep *) linitial(mapping->steps))->relation;
		Node *term = rs_copy_node(linitial(mapping->key));

		if (rs_occurrence_position(rs_trace_table(tree, id)) != position)
			continue;
		if (!bms_equal(rs_term_relations(term), bms_make_singleton(id)))
			return NULL;
		term = rs_term_bare(term);
		ChangeVarNodes(term, id, occurrence->index, 0);
		if (result != NULL && !equal(term, result))
			return NULL;
		result = term;
	}
	return result;
}

/* Return the column of a bucket as its table declares it, and then cast to its base type. */
static Node *
column_of(Node *term, Oid table)
{
	Var *column;

	while (!IsA(term, Var))
		term = time_argument((FuncExpr *) term);
	column = rs_copy_node(term);
	get_atttypetypmodcoll(table, column->varattno, &column->vartype, &column->vartypmod,
						  &column->varcollid);
	return rs_cast((Node *) column, exprType(term));
}

static Node *
with_column(Node *term, Node *column)
{
	if (IsA(term, Var))
		return column;
	return with_time((FuncExpr *) term, with_column(time_argument((FuncExpr *) term), column));
}

/* The subquery computes a bound once per key, even if no index serves the comparison. */
static Node *
compare_with_bound(Node *column, StrategyNumber strategy, Node *bound)
{
	RsSelect *select = rs_select_begin();
	SubLink *value = makeNode(SubLink);
	Node *comparison;

	/* A bound contains the key's node several times.  A copy has separate nodes to change. */
	bound = rs_copy_node(bound);
	IncrementVarSublevelsUp(bound, 1, 0);
	rs_select_value(select, bound);
	value->subLinkType = EXPR_SUBLINK;
	value->subselect = (Node *) rs_select_end(select);
	comparison = rs_comparison(column, strategy, (Node *) value);
	rs_label_bucket_bound((OpExpr *) comparison);
	return comparison;
}

/* Return true if a bucket can be NULL although its column is not, because of another argument. */
static bool
has_other_nulls(const Node *term)
{
	const FuncExpr *call = (FuncExpr *) term;
	ListCell *cell;

	if (IsA(term, Var))
		return false;
	foreach (cell, call->args)
	{
		if (foreach_current_index(cell) != time_position(call) &&
			(!IsA(lfirst(cell), Const) || lfirst_node(Const, cell)->constisnull))
			return true;
	}
	return has_other_nulls(time_argument(call));
}

/* Return a condition for the rows whose term has a value.  Return NULL if it is no bucket. */
static Node *
filter_for(const Occurrence *occurrence, Node *term, const Node *value, Oid type)
{
	Node *key = value != NULL ? rs_copy_node(value) : makeNullConst(type, -1, InvalidOid);
	Node *lower;
	Node *column;

	/* The value belongs to the query around the view, but is used at the table's level. */
	IncrementVarSublevelsUp(key, occurrence->depth, 0);
	if (term == NULL)
		return NULL;
	lower = bound_of(term, key, LOWER);
	if (lower == NULL)
		return NULL;
	column = column_of(term, entry_of(occurrence)->relid);
	if (value == NULL)
	{
		if (has_other_nulls(term))
			return NULL;
		return rs_null_test(column);
	}
	occurrence->level->hasSubLinks = true;
	return rs_copy_node(make_andclause(list_make3(
		compare_with_bound(column, BTGreaterEqualStrategyNumber, lower),
		compare_with_bound(column, BTLessEqualStrategyNumber, bound_of(term, key, UPPER)),
		rs_comparison(with_column(term, column), BTEqualStrategyNumber, key))));
}

RsSide
rs_restrict_buckets(RsSide side, List *names, List *values, List **buckets)
{
	Query *query = NULL;
	const RsTree *tree = NULL;
	List *occurrences = NIL;
	ListCell *name;
	ListCell *value;
	ListCell *cell;

	*buckets = NIL;
	/* A target stores the bucket itself, so it needs no range. */
	if (side.query == NULL && get_rel_relkind(side.relation) != RELKIND_VIEW)
		return side;
	forboth(name, names, value, values)
	{
		AttrNumber number = rs_column_number(side, lfirst(name));
		Oid type = getBaseType(get_atttype(side.relation, number));
		List *mappings;

		if (type != DATEOID && type != TIMESTAMPOID && type != TIMESTAMPTZOID)
			continue;
		/* Most keys have no time, so expand and trace the view only when one is found. */
		if (query == NULL)
		{
			query = rs_expand_view(side);
			tree = trace_occurrences(query);
			occurrences = find_occurrences(query);
		}
		mappings = rs_trace_mappings(tree, side.relation,
									 list_make1(makeVar(0, number, type, -1, InvalidOid, 0)),
									 lfirst(value) == NULL ? bms_make_singleton(0) : NULL);
		foreach (cell, occurrences)
		{
			const Occurrence *own = lfirst(cell);
			Node *term = own_term(tree, mappings, own, foreach_current_index(cell));
			Node *filter = filter_for(own, term, lfirst(value), type);

			if (filter == NULL)
				continue;
			/*
			 * Filter the table itself.  In WHERE, the filter would also remove rows of outer joins.
			 */
			*own->node = (Node *) makeFromExpr(list_make1(*own->node), filter);
			*buckets = list_append_unique(*buckets, lfirst(name));
		}
	}
	if (*buckets != NIL)
		side.query = query;
	return side;
}
