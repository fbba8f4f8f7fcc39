/*-------------------------------------------------------------------------
 *
 * costs.c
 *	  Collect the costs of changes, and report them in one notice.
 *
 * Each source has one cost, and periodic refreshes have another.  A cost has the worst level that
 * was found for it, but the reasons and remedies of all findings.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/derive/explain/explain.h"

/* In the order of RsCostLevel. */
static const char *const level_names[] = {"keys", "table", "everything"};

char *
rs_joined(const List *strings, const char *separator)
{
	char *result = NULL;
	ListCell *cell;

	foreach (cell, strings)
	{
		if (result == NULL)
			result = strVal(lfirst(cell));
		else
			result = psprintf("%s%s%s", result, separator, strVal(lfirst(cell)));
	}
	return result;
}

static List *
add_line(List *lines, const char *line)
{
	if (line == NULL)
		return lines;
	return list_append_unique(lines, makeString(pstrdup(line)));
}

void
rs_cost_add(RsCost *cost, RsCostLevel level, const char *reason, const char *remedy)
{
	cost->level = Max(cost->level, level);
	cost->reasons = add_line(cost->reasons, reason);
	cost->remedies = add_line(cost->remedies, remedy);
}

RsCost *
rs_cost_of(const RsDerived *derived, Oid relation)
{
	ListCell *cell;

	foreach (cell, derived->costs)
	{
		if (((RsCost *) lfirst(cell))->relation == relation)
			return lfirst(cell);
	}
	return NULL;
}

const char *
rs_method_name(const RsCost *cost)
{
	if (cost->level == RS_COST_EVERYTHING)
		return "full";
	if (cost->level == RS_COST_TABLE)
		return "scan";
	return cost->has_deltas ? "deltas" : "keys";
}

/* Return the line of the notice for all sources that have the same cost for the same reasons. */
static char *
line_for(const RsCost *cost, const List *costs)
{
	List *names = NIL;
	char *line;
	ListCell *cell;

	foreach (cell, costs)
	{
		const RsCost *other = lfirst(cell);

		if (other->level != cost->level || !equal(other->reasons, cost->reasons))
			continue;
		if (OidIsValid(other->relation))
			names = add_line(names, rs_relation_label(other->relation));
		else
			names = add_line(names, "periodic refreshes");
	}
	line = psprintf("Cost \"%s\" for %s.", level_names[cost->level], rs_joined(names, ", "));
	if (cost->reasons == NIL)
		return line;
	return psprintf("%s %s", line, rs_joined(cost->reasons, " "));
}

void
rs_report_costs(const RsDerived *derived)
{
	static const char *const summaries[] = {"only the affected keys", "up to a whole table",
											"up to a refresh of all keys"};
	const RsCost *periodic = rs_cost_of(derived, InvalidOid);
	RsCostLevel worst = RS_COST_KEYS;
	List *lines = NIL;
	List *hints = NIL;
	const char *summary;
	ListCell *cell;
	ListCell *index;

	foreach (cell, derived->costs)
	{
		const RsCost *cost = lfirst(cell);

		if (cost != periodic)
			worst = Max(worst, cost->level);
		/* Sources with the same cost yield the same line, which is added only once. */
		lines = add_line(lines, line_for(cost, derived->costs));
		hints = list_concat_unique(hints, cost->remedies);
		foreach (index, cost->indexes)
			hints = add_line(hints, psprintf("Run %s.", strVal(lfirst(index))));
	}
	summary = summaries[worst];
	if (periodic != NULL)
		summary = psprintf("%s, and a periodic refresh %s", summary, summaries[periodic->level]);
	ereport(
		NOTICE,
		errmsg("for %s, a change costs %s", rs_relation_label(derived->definition.target), summary),
		lines != NIL ? errdetail("%s", rs_joined(lines, "\n")) : 0,
		hints != NIL ? errhint("%s", rs_joined(hints, "\n")) : 0);
}
