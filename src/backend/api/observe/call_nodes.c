/*-------------------------------------------------------------------------
 *
 * call_nodes.c
 *	  Call a function on the other nodes of Citus.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/call_nodes.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"
#include "backend/delivery/base/execute.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"

bool
rs_is_asked(void)
{
	return rs_has_citus() && DatumGetBool(rs_call_own("is_asked", 0, NULL).value);
}

int64
rs_call_on_nodes(List *queues, const char *expression, bool needs_one)
{
	Datum *relids = palloc(sizeof(Datum) * list_length(queues));
	NullableDatum arguments[] = {
		{0}, {CStringGetTextDatum(expression), false}, {BoolGetDatum(needs_one), false}};
	ListCell *cell;

	if (!rs_has_citus())
		return 0;
	foreach (cell, queues)
		relids[foreach_current_index(cell)] = ObjectIdGetDatum(lfirst_oid(cell));
	arguments[0].value = rs_array(REGCLASSOID, relids, list_length(queues));
	return DatumGetInt64(rs_call_own("call_on_nodes", lengthof(arguments), arguments).value);
}
