/*-------------------------------------------------------------------------
 *
 * form_row_lock.c
 *	  The claim of the row lock form, which the lease form shares.
 *
 *		BEGIN, CLAIM, SAVEPOINT ruststream_claim, HANDLER
 *		  ack:              SETTLE, COMMIT
 *		  anything else:    ROLLBACK TO SAVEPOINT ruststream_claim, SETTLE, COMMIT
 *
 * The transaction holds the row's lock until its end.  So no other session can claim the
 * row before the commit, and a crash at any point releases it unchanged.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

#include "utils/typcache.h"

/* Compare two rows in claim order. */
static int
compare_rows(const void *a, const void *b, void *arg)
{
	const RsDelivery *left = &((const RsWork *) a)->delivery;
	const RsDelivery *right = &((const RsWork *) b)->delivery;
	const RsQueue *queue = arg;
	AttrNumber id = queue->attnum[RS_ROLE_ID];

	if (left->priority_isnull != right->priority_isnull)
		return left->priority_isnull ? -1 : 1;
	if (left->priority != right->priority)
		return left->priority < right->priority ? -1 : 1;
	if (left->was_delayed != right->was_delayed)
		return right->was_delayed ? -1 : 1;
	if (left->due != right->due)
		return left->due < right->due ? -1 : 1;
	return DatumGetInt32(FunctionCall2Coll(
		&lookup_type_cache(queue->type[RS_ROLE_ID], TYPECACHE_CMP_PROC_FINFO)->cmp_proc_finfo,
		TupleDescAttr(queue->shape, id - 1)->attcollation, left->id, right->id));
}

int
rs_find_rows(RsEngine *engine, RsWork *rows, int limit)
{
	const RsQueue *queue = &engine->subscription->queue;
	int count = rs_table_series(&queue->table) != RS_SERIES_NONE
					? rs_claim_series(engine, rows, limit)
					: rs_find_first(engine, false, rows, limit);

	rs_trace_step(engine, RS_STEP_CLAIM, psprintf("%d", count));
	/* Sort the rows, because RETURNING has no defined order, and series are tried in turn. */
	if (count > 1)
		qsort_arg(rows, count, sizeof(RsWork), compare_rows, unconstify(RsQueue *, queue));
	return count;
}

static int
claim(RsEngine *engine, RsWork *rows, int limit)
{
	int count;

	RS_FAILPOINT("after_begin");
	count = rs_find_rows(engine, rows, limit);
	if (count == 0)
		rs_engine_commit(engine, true);
	else
		RS_FAILPOINT("after_claim");
	return count;
}

const RsForm rs_row_lock_form = {.one_transaction = true, .claim = claim};
