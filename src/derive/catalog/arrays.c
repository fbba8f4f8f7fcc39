/*-------------------------------------------------------------------------
 *
 * arrays.c
 *	  Convert between lists and the arrays in our tables and in the arguments of our functions.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/catalog.h"

#include "catalog/pg_type_d.h"
#include "nodes/value.h"
#include "utils/array.h"
#include "utils/builtins.h"

List *
rs_array_names(Datum array)
{
	ArrayIterator iterator = array_create_iterator(DatumGetArrayTypeP(array), 0, NULL);
	List *names = NIL;
	Datum name;
	bool isnull;

	while (array_iterate(iterator, &name, &isnull))
		names = lappend(names, makeString(pstrdup(isnull ? "" : NameStr(*DatumGetName(name)))));
	return names;
}

List *
rs_array_numbers(Datum array)
{
	ArrayIterator iterator = array_create_iterator(DatumGetArrayTypeP(array), 0, NULL);
	List *numbers = NIL;
	Datum number;
	bool isnull;

	while (array_iterate(iterator, &number, &isnull))
		numbers = lappend_int(numbers, isnull ? 0 : DatumGetInt32(number));
	return numbers;
}

Datum
rs_list_array(const List *list, Oid type)
{
	Datum *values = palloc(sizeof(Datum) * list_length(list));
	ListCell *cell;

	foreach (cell, list)
	{
		Datum *value = &values[foreach_current_index(cell)];

		if (IsA(list, IntList))
			*value = Int32GetDatum(lfirst_int(cell));
		else if (IsA(list, OidList))
			*value = ObjectIdGetDatum(lfirst_oid(cell));
		else
			*value = DirectFunctionCall1(namein, CStringGetDatum(strVal(lfirst(cell))));
	}
	return rs_array(type, values, list_length(list));
}

char *
rs_quoted_names(const List *names)
{
	StringInfo text = makeStringInfo();
	ListCell *cell;

	foreach (cell, names)
		appendStringInfo(text, "%s%s", text->len > 0 ? ", " : "",
						 quote_identifier(strVal(lfirst(cell))));
	return text->data;
}
