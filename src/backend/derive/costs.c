/*-------------------------------------------------------------------------
 *
 * costs.c
 *	  Give the costs of changes to the user: in ruststream.sources, and in one notice.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/derive/derive.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"

static const char *const level_names[] = {"keys", "table", "everything"};

char *
rs_joined(const List *strings, const char *separator)
{
	char *result = NULL;
	ListCell *cell;

	foreach (cell, strings)
		result = result == NULL ? strVal(lfirst(cell))
								: psprintf("%s%s%s", result, separator, strVal(lfirst(cell)));
	return result;
}

static List *
add_line(List *lines, const char *line)
{
	return line != NULL ? list_append_unique(lines, makeString(pstrdup(line))) : lines;
}

void
rs_cost_add(RsCost *cost, RsCostLevel level, const char *reason, const char *remedy)
{
	cost->level = Max(cost->level, level);
	cost->reasons = add_line(cost->reasons, reason);
	cost->remedies = add_line(cost->remedies, remedy);
}

static void
store_cost(const RsRow *row, const RsCost *cost)
{
	const char *texts[] = {level_names[cost->level], rs_joined(cost->indexes, "; "),
						   rs_joined(list_concat_copy(cost->reasons, cost->remedies), " ")};
	Datum values[] = {rs_row_get(row, RS_SOURCE_ID), 0, 0, 0};
	char nulls[] = " nnn";
	bool is_same = true;

	for (int i = 0; i < (int) lengthof(texts); i++)
	{
		if (texts[i] != NULL)
		{
			values[i + 1] = CStringGetTextDatum(texts[i]);
			nulls[i + 1] = ' ';
		}
		if (rs_row_isnull(row, RS_SOURCE_COST + i) || texts[i] == NULL)
			is_same &= rs_row_isnull(row, RS_SOURCE_COST + i) && texts[i] == NULL;
		else
			is_same &=
				strcmp(TextDatumGetCString(rs_row_get(row, RS_SOURCE_COST + i)), texts[i]) == 0;
	}
	if (!is_same)
		(void) rs_catalog_execute("UPDATE ruststream_internal.source SET cost = $2, missing_index "
								  "= $3, note = $4 WHERE id = $1",
								  lengthof(values), (Oid[]){INT4OID, TEXTOID, TEXTOID, TEXTOID},
								  values, nulls);
}

void
rs_store_costs(const RsDerived *derived)
{
	ListCell *row;
	ListCell *cost;

	foreach (row, rs_source_rows(derived->definition.subscription))
		foreach (cost, derived->costs)
		{
			if (DatumGetObjectId(rs_row_get(lfirst(row), RS_SOURCE_RELATION)) ==
				((RsCost *) lfirst(cost))->relation)
				store_cost(lfirst(row), lfirst(cost));
		}
}

/* Return the line of the notice for all sources that have the same cost for the same reasons. */
static char *
line_for(const RsCost *cost, const List *costs)
{
	List *names = NIL;
	ListCell *cell;

	foreach (cell, costs)
	{
		const RsCost *other = lfirst(cell);

		if (other->level == cost->level && equal(other->reasons, cost->reasons))
			names = add_line(names, rs_relation_label(other->relation));
	}
	return psprintf("Cost \"%s\" for %s.%s%s", level_names[cost->level], rs_joined(names, ", "),
					cost->reasons != NIL ? " " : "",
					cost->reasons != NIL ? rs_joined(cost->reasons, " ") : "");
}

void
rs_report_costs(const RsDerived *derived)
{
	static const char *const summaries[] = {"only the affected keys", "up to a whole table",
											"up to a refresh of all keys"};
	RsCostLevel worst = RS_COST_KEYS;
	List *lines = NIL;
	List *hints = NIL;
	ListCell *cell;
	ListCell *index;

	foreach (cell, derived->costs)
	{
		const RsCost *cost = lfirst(cell);

		worst = Max(worst, cost->level);
		lines = add_line(lines, line_for(cost, derived->costs));
		hints = list_concat_unique(hints, cost->remedies);
		foreach (index, cost->indexes)
			hints = add_line(hints, psprintf("Run %s.", strVal(lfirst(index))));
	}
	if (hints == NIL && worst != RS_COST_KEYS)
		hints = add_line(hints, "Set min_interval if that is too expensive.");
	ereport(NOTICE,
			errmsg("for %s, a change costs %s", rs_relation_label(derived->definition.target),
				   summaries[worst]),
			lines != NIL ? errdetail("%s", rs_joined(lines, "\n")) : 0,
			hints != NIL ? errhint("%s", rs_joined(hints, "\n")) : 0);
}
