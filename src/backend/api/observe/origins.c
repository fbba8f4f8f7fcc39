/*-------------------------------------------------------------------------
 *
 * origins.c
 *	  Decide whose task a row of a dead-letter group is.
 *
 * status advises a call of redrive for the dead tasks that it counts.  So the rules here must be
 * those by which sql/shared/redrive.sql chooses the rows of one group.
 *
 * Twin: src/sql/plain/api/observe/origins.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/origins.h"
#include "backend/catalog/catalog.h"

#include "access/detoast.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/jsonb.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

/* Do not parse headers of the type json that have this many bytes. */
#define MAX_HEADERS_SIZE 1000000

RsOrigin
rs_default_origin(const RsSubscription *subscription)
{
	const char *dead_group = subscription->dead_letter_group;
	bool is_shared = subscription->every_group;
	ListCell *cell;

	foreach (cell, rs_catalog_find(rs_objects()->subscription, RS_SUBSCRIPTION_QUEUE, F_OIDEQ,
								   ObjectIdGetDatum(subscription->queue.relid)))
	{
		const RsRow *other = lfirst(cell);
		const char *group = rs_subscription_group(other);

		if (!rs_row_isnull(other, RS_SUBSCRIPTION_DEAD_LETTER_GROUP) &&
			strcmp(TextDatumGetCString(rs_row_get(other, RS_SUBSCRIPTION_DEAD_LETTER_GROUP)),
				   dead_group) == 0)
			is_shared = is_shared || strcmp(group, subscription->group_name) != 0;
		else if (strcmp(group, dead_group) == 0 || strcmp(group, "*") == 0)
			return RS_ORIGIN_FOREIGN; /* the rows are tasks of that reader */
	}
	return is_shared ? RS_ORIGIN_UNKNOWN : RS_ORIGIN_OWN;
}

/* Return the group from which a dead letter has come, or NULL if its headers name none. */
static char *
read_origin(const RsQueue *queue, TupleTableSlot *slot)
{
	static const char key[] = "ruststream-origin-group";
	const char *column = queue->table.column[RS_ROLE_HEADERS];
	bool isnull;
	Datum headers = slot_getattr(slot, get_attnum(slot->tts_tableOid, column), &isnull);
	NullableDatum arguments[] = {{headers}, {CStringGetTextDatum(key)}};
	NullableDatum header;

	if (isnull)
		return NULL;
	if (!queue->table.headers_are_json)
	{
		Jsonb *object = DatumGetJsonbP(headers);
		JsonbValue *value =
			JB_ROOT_IS_OBJECT(object)
				? getKeyJsonValueFromContainer(&object->root, key, strlen(key), NULL)
				: NULL;

		if (value == NULL || value->type != jbvString)
			return NULL;
		return pnstrdup(value->val.string.val, value->val.string.len);
	}
	if (toast_raw_datum_size(headers) >= MAX_HEADERS_SIZE)
		return NULL;
	header = rs_call_own("header", 2, arguments);
	return header.isnull ? NULL : TextDatumGetCString(header.value);
}

RsOrigin
rs_origin_of(const RsSubscription *subscription, TupleTableSlot *slot, RsOrigin default_origin)
{
	MemoryContext memory =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream origin", ALLOCSET_SMALL_SIZES);
	MemoryContext outer = MemoryContextSwitchTo(memory);
	const char *group = read_origin(&subscription->queue, slot);
	RsOrigin origin = RS_ORIGIN_FOREIGN;

	if (group == NULL || strcmp(group, subscription->dead_letter_group) == 0)
		origin = default_origin;
	else if (subscription->every_group || strcmp(group, subscription->group_name) == 0)
		origin = RS_ORIGIN_OWN;
	MemoryContextSwitchTo(outer);
	MemoryContextDelete(memory);
	return origin;
}
