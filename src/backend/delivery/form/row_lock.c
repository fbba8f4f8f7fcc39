/*-------------------------------------------------------------------------
 *
 * row_lock.c
 *	  The row lock form: one transaction from the claim to the settlement.
 *
 *		BEGIN, CLAIM, SAVEPOINT ruststream_claim, HANDLER
 *		  ack:              SETTLE, COMMIT
 *		  anything else:    ROLLBACK TO SAVEPOINT ruststream_claim, SETTLE, COMMIT
 *
 * The transaction holds the row's lock until its end.  So no other session can claim the
 * row before the commit, and a crash at any point releases it unchanged.
 *
 * Twin: src/sql/plain/delivery/deliver.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/form/form.h"

#include "access/xact.h"

/* Compare two rows in claim order. */
static int
compare_rows(const void *a, const void *b, void *arg)
{
	return rs_compare_positions(arg, rs_position_of(&((const RsDelivery *) a)->row),
								rs_position_of(&((const RsDelivery *) b)->row));
}

int
rs_find_rows(RsClaim *claim, int limit)
{
	RsEngine *engine = claim->engine;
	RsDelivery *deliveries = claim->deliveries;
	const RsQueue *queue = &engine->subscription->queue;
	bool is_fair = engine->subscription->fair;
	int count;

	Assert(limit > 0 && limit <= claim->capacity);

	if (rs_is_resting(claim))
		return 0;
	if (is_fair)
		count = rs_claim_fair(claim, limit);
	else if (rs_table_ordering(&queue->table) != RS_ORDERING_NONE)
		count = rs_claim_ordering_groups(claim, limit);
	else
		count = rs_find_first(claim, /* candidates */ false, deliveries, limit);
	if (count == 0)
		rs_rest_after_held_keys(claim);

	/* Another worker may take the next row of the same key. */
	claim->remaining.may_be_more |= engine->subscription->workers_per_key > 1;
	rs_trace_step(engine, RS_STEP_CLAIM, psprintf("%d", count));
	/*
	 * Sort the rows, because RETURNING has no defined order, and ordering groups are tried in turn.
	 */
	if (count > 1 && !is_fair)
		qsort_arg(deliveries, count, sizeof(RsDelivery), compare_rows,
				  unconstify(RsQueue *, queue));
	return count;
}

int
rs_claim_unlocked(RsClaim *claim, int limit)
{
	int count;

	RS_FAILPOINT("after_begin");
	count = rs_find_rows(claim, limit);
	if (count == 0)
		rs_engine_commit(claim->engine, /* is_claim */ true);
	else
		RS_FAILPOINT("after_claim");
	return count;
}

static void
prepare(RsEngine *engine)
{
	engine->claim_isolation = engine->subscription->queue.table.isolation;
	engine->handler_apart = false;
}

static int
claim_rows(RsClaim *claim)
{
	return rs_claim_unlocked(claim, claim->capacity);
}

/* The open transaction keeps the rows. */
static void
keep(RsClaim *claim)
{
	claim->shares_commit = claim->count > 1;
	claim->outer_owner = CurrentResourceOwner;
}

static void
begin_call(RsClaim *claim)
{
	rs_trace_step(claim->engine, RS_STEP_SAVEPOINT, "");
	BeginInternalSubTransaction("ruststream_claim");
	claim->below_savepoint = true;
	MemoryContextSwitchTo(claim->engine->delivery_context);
	RS_FAILPOINT("after_savepoint");
}

/* Leave the COMMIT to finish(), because more deliveries may share it. */
static bool
settle(RsClaim *claim, RsDelivery *delivery)
{
	/* An ack has no failure to record, and no savepoint to roll back to. */
	if (delivery->status == RS_ATTEMPT_ANSWERED && delivery->answer.outcome == RS_OUTCOME_ACK &&
		!delivery->is_given_up && rs_ack_in_place(delivery))
		return true;
	/*
	 * If the handler has ended its own row, the settlement would meet only a duplicate, and end
	 * that.
	 */
	if (claim->engine->subscription->queue.id_may_repeat && !claim->below_savepoint &&
		(rs_engine_is_outdated(claim->engine) || !rs_is_as_claimed(delivery)))
		rs_refuse_duplicate_id(claim->engine->plans, delivery->row.id,
							   /* before_own_writes */ true);
	return rs_take_steps(claim, delivery, RS_STEP_COMMIT);
}

static void
finish(RsClaim *claim)
{
	Assert(!claim->below_savepoint);

	rs_leaves_check_location(claim->engine);
	rs_adapt_limit(claim);
	(void) rs_take_step(claim, claim->deliveries, RS_STEP_COMMIT);
	rs_report_batch(claim);
	for (int i = 0; i < claim->done; i++)
		rs_conclude(&claim->deliveries[i]);
}

const RsForm rs_row_lock_form = {
	.prepare = prepare,
	.claim = claim_rows,
	.keep = keep,
	.begin_call = begin_call,
	.settle = settle,
	.finish = finish,
	.locks_rows = true,
	.counted_attempts = 0,
};
