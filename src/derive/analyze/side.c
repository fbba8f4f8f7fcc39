/*-------------------------------------------------------------------------
 *
 * side.c
 *	  Describe the view and the target as statements read them, and find their columns.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/analyze/analyze.h"

RsSide
rs_real_side(const RsDefinition *definition)
{
	RsSide side = {.relation = definition->view, .columns = definition->columns};

	/* Reading a materialized view would give its stored rows, which are the target. */
	if (rs_is_in_place(definition))
		side.query = rs_view_query(definition->view);
	return side;
}

RsSide
rs_rewritten_side(Oid view, List *columns, const RsPartials *partials)
{
	return (RsSide){.relation = view, .columns = columns, .query = partials->view};
}

RsSide
rs_view_side(const RsDefinition *definition)
{
	RsSide side;

	if (definition->partials != NULL && definition->partials->is_used)
		return rs_rewritten_side(definition->view, definition->columns, definition->partials);
	side = rs_real_side(definition);
	side.partials = definition->partials;
	return side;
}

RsSide
rs_target_side(const RsDefinition *definition)
{
	Assert(list_length(definition->numbers) == list_length(definition->columns));
	return (RsSide){.relation = definition->target,
					.columns = definition->columns,
					.numbers = definition->numbers};
}

AttrNumber
rs_column_number(RsSide side, const String *name)
{
	for (int i = 0; i < list_length(side.columns); i++)
	{
		if (equal(list_nth(side.columns, i), name))
			return side.numbers != NIL ? list_nth_int(side.numbers, i) : i + 1;
	}
	if (strcmp(name->sval, "ctid") != 0)
		elog(ERROR, "\"%s\" is not a column of the view", name->sval);
	return SelfItemPointerAttributeNumber;
}
