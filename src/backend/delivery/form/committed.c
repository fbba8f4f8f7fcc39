/*-------------------------------------------------------------------------
 *
 * committed.c
 *	  The operations of the two forms whose claim commits before the handler runs.
 *
 * A lease or an advisory lock then protects each row, and each delivery has its own transactions.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/form/form.h"

void
rs_committed_prepare(RsEngine *engine)
{
	engine->claim_isolation = RS_ISOLATION_READ_COMMITTED;
	engine->handler_apart = !engine->subscription->policy.transactional;
}

void
rs_committed_keep(RsClaim *claim)
{
	rs_engine_commit(claim->engine, /* is_claim */ true);
	claim->stage = RS_STAGE_DECODE; /* errors now count against the rows, not the claim */
}

void
rs_committed_begin_call(RsClaim *claim)
{
	RsEngine *engine = claim->engine;

	/* A handler that is not transactional begins its own transactions (handle.c). */
	if (engine->handler_apart)
		return;
	rs_engine_begin(engine, engine->subscription->queue.table.isolation);
	RS_FAILPOINT("after_begin_delivery");
}

bool
rs_committed_settle(RsClaim *claim, RsDelivery *delivery)
{
	if (!rs_take_steps(claim, delivery, RS_STEP_END))
		return false;
	rs_conclude(delivery);
	return true;
}

void
rs_committed_finish(RsClaim *claim)
{
	rs_report_batch(claim);
}
