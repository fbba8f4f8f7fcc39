/*-------------------------------------------------------------------------
 *
 * bucket.c
 *	  Let the lookup of a key that is a bucket of time read only a range of the time.
 *
 * The planner cannot use an index on "at", or skip partitions, for date_trunc('day', at) = key.  So
 * the filter that pushdown.c puts on a table has a range of that column.
 *
 * A range contains all times for which the term has the key's value, and sometimes more.  So the
 * filter also checks the term.  Otherwise the view would compute incomplete groups for other keys,
 * and might divide by zero for them.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/scansup.h"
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

/* --------------------------------------------------------------- the filter */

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

bool
rs_can_be_bucket(Oid type)
{
	return type == DATEOID || type == TIMESTAMPOID || type == TIMESTAMPTZOID;
}

Node *
rs_bucket_filter(Oid table, Node *term, Node *value, Oid type)
{
	Node *key = value != NULL ? value : (Node *) makeNullConst(type, -1, InvalidOid);
	Node *lower;
	Node *column;

	if (!rs_can_be_bucket(type))
		return NULL;
	lower = bound_of(term, key, LOWER);
	if (lower == NULL)
		return NULL;
	column = column_of(term, table);
	if (value == NULL)
	{
		if (has_other_nulls(term))
			return NULL;
		return rs_null_test(column);
	}
	return rs_copy_node(make_andclause(list_make3(
		compare_with_bound(column, BTGreaterEqualStrategyNumber, lower),
		compare_with_bound(column, BTLessEqualStrategyNumber, bound_of(term, key, UPPER)),
		rs_comparison(with_column(term, column), BTEqualStrategyNumber, key))));
}
