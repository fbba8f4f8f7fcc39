/*-------------------------------------------------------------------------
 *
 * costs.c
 *	  Collect the costs of changes.
 *
 * Each source has one cost, and periodic refreshes have another.  A cost has the worst level that
 * was found for it, but the reasons and remedies of all findings.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/explain/explain.h"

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

void
rs_cost_add_small_table(RsCost *cost, Oid table)
{
	cost->scanned = list_append_unique_oid(cost->scanned, table);
	rs_cost_add(cost, RS_COST_KEYS,
				psprintf("A run reads all of %s, which is too small to need an index.",
						 rs_table_phrase(table)),
				NULL);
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
