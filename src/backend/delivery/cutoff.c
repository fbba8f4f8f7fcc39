/*-------------------------------------------------------------------------
 *
 * cutoff.c
 *	  Give an end to a pass over the FIFO groups or partition keys.
 *
 * A pass follows the order of the names.  If new names keep rising, as order numbers do, it would
 * never return to the first ones.  So it takes a cutoff, and leaves later rows to the next pass.
 *
 * The last name alone is not enough, because new names can rise below one that sorts last.  Their
 * rows have higher ids, or were delayed until after the cutoff.  The last id alone is not enough
 * either, because ids can be random.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

#include "utils/typcache.h"

RsCutoff
rs_take_cutoff(RsEngine *engine, MemoryContext context)
{
	const RsQueue *queue = &engine->subscription->queue;
	RsCutoff cutoff = {0};
	RsValues values;

	rs_claim_values(engine, 1, &values);
	if (rs_query(engine->plans, RS_OP_CUTOFF, &values) == 1)
	{
		MemoryContext save = MemoryContextSwitchTo(context);
		bool isnull;

		cutoff.is_set = true;
		cutoff.time = DatumGetTimestampTz(values.value[RS_PARAM_NOW]);
		cutoff.id = rs_fetch(0, 1, queue->type[RS_ROLE_ID], &isnull);
		cutoff.series = rs_fetch(0, 2, queue->type[rs_series_role(&queue->table)], &isnull);
		MemoryContextSwitchTo(save);
	}
	SPI_freetuptable(SPI_tuptable);
	return cutoff;
}

int
rs_compare_values(const RsQueue *queue, rs_role role, Datum left, Datum right)
{
	return DatumGetInt32(FunctionCall2Coll(
		&lookup_type_cache(queue->type[role], TYPECACHE_CMP_PROC_FINFO)->cmp_proc_finfo,
		TupleDescAttr(queue->shape, queue->attnum[role] - 1)->attcollation, left, right));
}

bool
rs_is_after_cutoff(const RsQueue *queue, const RsClaimedRow *row, const RsCutoff *cutoff)
{
	if (!cutoff->is_set || !row->has_series)
		return false;
	return (row->was_delayed && row->due > cutoff->time) ||
		   rs_compare_values(queue, RS_ROLE_ID, row->id, cutoff->id) > 0 ||
		   rs_compare_values(queue, rs_series_role(&queue->table), row->series, cutoff->series) > 0;
}
