/*-------------------------------------------------------------------------
 *
 * costs.c
 *	  Give the costs of changes to the user: in ruststream.sources, and in one notice.
 *
 * Each source has one cost, and periodic refreshes have another.  A cost has the worst level that
 * was found for it, but the reasons and remedies of all findings.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/derive/explain/explain.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"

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

/*
 * Store the level, the missing indexes and the note, which are the columns of a catalog row from
 * "first" on.  Without a cost, they are NULL.  "update" gets the row's first column as $1.
 */
static void
store_cost(const RsRow *row, AttrNumber first, const char *update, const RsCost *cost)
{
	const char *texts[3] = {NULL};
	Datum values[] = {rs_row_get(row, 1), 0, 0, 0};
	char nulls[] = " nnn";
	bool is_same = true;

	if (cost != NULL)
	{
		texts[0] = level_names[cost->level];
		texts[1] = rs_joined(cost->indexes, "; ");
		texts[2] = rs_joined(list_concat_copy(cost->reasons, cost->remedies), " ");
	}
	for (int i = 0; i < (int) lengthof(texts); i++)
	{
		if (texts[i] != NULL)
		{
			values[i + 1] = CStringGetTextDatum(texts[i]);
			nulls[i + 1] = ' ';
		}
		if (rs_row_isnull(row, first + i) || texts[i] == NULL)
			is_same &= rs_row_isnull(row, first + i) && texts[i] == NULL;
		else
			is_same &= strcmp(TextDatumGetCString(rs_row_get(row, first + i)), texts[i]) == 0;
	}
	/* A write would make workers compile the subscription again. */
	if (!is_same)
		(void) rs_catalog_execute(update, lengthof(values),
								  (Oid[]){INT4OID, TEXTOID, TEXTOID, TEXTOID}, values, nulls);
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

void
rs_store_costs(const RsDerived *derived)
{
	int32 subscription = derived->definition.subscription;
	const RsRow *row = rs_derived_row(subscription);
	ListCell *cell;

	foreach (cell, rs_source_rows(subscription))
		store_cost(
			lfirst(cell), RS_SOURCE_COST,
			"UPDATE ruststream_internal.source SET (cost, missing_index, note) = ($2, $3, $4) "
			"WHERE id = $1",
			rs_cost_of(derived, DatumGetObjectId(rs_row_get(lfirst(cell), RS_SOURCE_RELATION))));
	if (row != NULL)
		store_cost(row, RS_DERIVED_CLOCK_COST,
				   "UPDATE ruststream_internal.derived SET (clock_cost, clock_index, clock_note) = "
				   "($2, $3, $4) WHERE subscription_id = $1",
				   rs_cost_of(derived, InvalidOid));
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
	/* If we know no way to make runs cheaper, they can still be made rarer. */
	if (hints == NIL && worst != RS_COST_KEYS &&
		rs_row_isnull(rs_subscription_row_by_id(derived->definition.subscription),
					  RS_SUBSCRIPTION_MIN_INTERVAL))
		hints = add_line(hints, "Set min_interval if that is too expensive.");
	summary = summaries[worst];
	if (periodic != NULL)
		summary = psprintf("%s, and a periodic refresh %s", summary, summaries[periodic->level]);
	ereport(
		NOTICE,
		errmsg("for %s, a change costs %s", rs_relation_label(derived->definition.target), summary),
		lines != NIL ? errdetail("%s", rs_joined(lines, "\n")) : 0,
		hints != NIL ? errhint("%s", rs_joined(hints, "\n")) : 0);
}
