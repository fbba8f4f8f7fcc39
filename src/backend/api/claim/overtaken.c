/*-------------------------------------------------------------------------
 *
 * overtaken.c
 *	  Fail an attempt whose lease was cleared, after ruststream.settle has refused that.  Also tell
 *	  ruststream.exchange which attempts have lost their lease.
 *
 * delivery/settle/cleared.c says why a cleared lease is a failure.
 *
 * Twin: src/sql/plain/api/drain/claim.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/claim_call.h"
#include "backend/api/claim/claim_row.h"
#include "backend/api/claim/claim_settle.h"
#include "backend/api/claim/claimed.h"
#include "backend/api/observe/task.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/hold.h"
#include "backend/delivery/settle/settle.h"
#include "backend/shmem/shmem.h"

#include "access/xact.h"
#include "utils/builtins.h"

RS_FUNCTION_INFO(rs_sql_lost_attempts);
RS_FUNCTION_INFO(rs_sql_record_overtaken);

/*
 * Return true if claims have counted a later attempt than this one, or if the row still has this
 * attempt, and is neither leased nor finished.
 */
static bool
is_unsettled(const RsDelivery *delivery, int64 attempt)
{
	Datum processed_at;

	if (delivery->engine->subscription->queue.attnum[RS_ROLE_ATTEMPT] == 0)
		return false;
	if (delivery->row.attempt != attempt)
		return delivery->row.attempt > attempt;
	return delivery->row.old_lease <= GetCurrentTimestamp() &&
		   !rs_claimed_column(delivery, RS_ROLE_PROCESSED_AT, &processed_at);
}

/*
 * ruststream_internal.record_overtaken(subscription text, id text, attempt bigint, lease text,
 * worker text) is strict.  Errors: those of ruststream.claim.
 */
RS_QUEUE_FUNCTION(rs_sql_record_overtaken)
{
	RsClaimCall call;
	RsEngine *engine =
		rs_claim_begin_call(TextDatumGetCString(PG_GETARG_DATUM(0)), /* settles */ true, &call);
	Datum id = rs_task_id(&engine->subscription->queue, TextDatumGetCString(PG_GETARG_DATUM(1)));
	int64 attempt = PG_GETARG_INT64(2);
	TimestampTz token = rs_lease_of(TextDatumGetCString(PG_GETARG_DATUM(3)));
	RsDelivery delivery = {.engine = engine};
	bool is_overtaken = rs_has_leases(engine) && token > GetCurrentTimestamp() &&
						rs_read_leased(&delivery, id, token) && is_unsettled(&delivery, attempt);

	delivery.row.attempt = attempt;
	delivery.ran.worker = TextDatumGetCString(PG_GETARG_DATUM(4));
	if (is_overtaken && rs_restore_lease(&delivery, /* knows_attempt */ true))
	{
		if (rs_claimed_fail(&delivery, rs_cleared_lease_error(&delivery)))
			rs_claimed_add(&delivery, GetCurrentSubTransactionId());
	}
	else if (is_overtaken && rs_may_have_cleared_lease(&delivery))
	{
		rs_failure_record(engine->subscription, &delivery, rs_cleared_lease_error(&delivery));
		engine->has_recorded_failures = true;
		rs_stats_count_for(engine->subscription_id);
		rs_stats_count(RS_COUNT_FAILED);
	}
	rs_claim_end_call(&call);
	PG_RETURN_VOID();
}

/* ruststream_internal.lost_attempts(subscription text, ids text[]) is strict. */
RS_QUEUE_FUNCTION(rs_sql_lost_attempts)
{
	RsRow *row = rs_claim_find_subscription(text_to_cstring(PG_GETARG_TEXT_PP(0)));
	NullableDatum arguments[] = {{.value = rs_row_get(row, RS_SUBSCRIPTION_ID)}, fcinfo->args[1]};
	NullableDatum result = rs_call_as_extension("lost_attempts_of", 2, arguments);

	fcinfo->isnull = result.isnull;
	return result.value;
}
