/*-------------------------------------------------------------------------
 *
 * position.c
 *	  A row's position in claim order: its priority, its due time and its id.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/search/search.h"

#include "access/xact.h"
#include "utils/typcache.h"

RsPosition
rs_position_of(const RsClaimedRow *row)
{
	return (RsPosition){.priority = row->priority, .due = row->due, .id = row->id};
}

int
rs_compare_positions(const RsQueue *queue, RsPosition left, RsPosition right)
{
	Assert(IsTransactionState());

	if (left.priority != right.priority)
		return left.priority < right.priority ? -1 : 1;
	if (left.due != right.due)
		return left.due < right.due ? -1 : 1;
	return DatumGetInt32(FunctionCall2Coll(
		&lookup_type_cache(queue->type[RS_ROLE_ID], TYPECACHE_CMP_PROC_FINFO)->cmp_proc_finfo,
		TupleDescAttr(queue->tupdesc, queue->attnum[RS_ROLE_ID] - 1)->attcollation, left.id,
		right.id));
}

void
rs_search_behind(RsValues *values, RsPosition position)
{
	rs_value_set(values, RS_PARAM_PRIORITY, Int64GetDatum(position.priority));
	rs_value_set(values, RS_PARAM_UNTIL, TimestampTzGetDatum(position.due));
	rs_value_set(values, RS_PARAM_ID, position.id);
}
