/*-------------------------------------------------------------------------
 *
 * overtaken.c
 *	  Record the failure of an attempt whose cleared lease has let another claim take its row.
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
#include "backend/api/claim/claimed.h"
#include "backend/api/observe/task.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/hold.h"
#include "backend/delivery/settle/settle.h"
#include "backend/shmem/shmem.h"

#include "utils/builtins.h"

RS_FUNCTION_INFO(rs_sql_record_overtaken);

/* Read a row, and return true if claims have counted a later attempt than this one. */
static bool
has_later_attempt(RsDelivery *delivery, Datum id, int64 attempt)
{
	RsEngine *engine = delivery->engine;
	RsValues values;

	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_ID, id);
	values.clock = GetCurrentTimestamp();
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(values.clock));
	if (rs_query(engine->plans, RS_OP_READ_ROW, &values) == 0)
		return false;
	rs_read_delivery(engine, &values, 0, delivery);
	SPI_freetuptable(SPI_tuptable);
	/* The row has the number of its next attempt. */
	return delivery->row.attempt - 1 > attempt;
}

/*
 * ruststream_internal.record_overtaken(subscription text, id text, attempt bigint, lease text,
 * worker text) is strict.  Errors: those of ruststream.claim.
 */
RS_QUEUE_FUNCTION(rs_sql_record_overtaken)
{
	RsClaimCall call;
	RsEngine *engine =
		rs_claim_begin_call(TextDatumGetCString(PG_GETARG_DATUM(0)), /* settles */ false, &call);
	Datum id = rs_task_id(&engine->subscription->queue, TextDatumGetCString(PG_GETARG_DATUM(1)));
	int64 attempt = PG_GETARG_INT64(2);
	TimestampTz token = rs_lease_of(TextDatumGetCString(PG_GETARG_DATUM(3)));
	RsDelivery delivery = {.engine = engine};
	bool is_overtaken = rs_has_leases(engine) && token > GetCurrentTimestamp() &&
						has_later_attempt(&delivery, id, attempt);

	delivery.row.attempt = attempt;
	delivery.lease.token = token;
	delivery.ran.worker = TextDatumGetCString(PG_GETARG_DATUM(4));
	if (is_overtaken && rs_may_have_cleared_lease(&delivery))
	{
		rs_failure_record(engine->subscription, &delivery, rs_cleared_lease_error(&delivery));
		engine->has_recorded_failures = true;
		rs_stats_count_for(engine->subscription_id);
		rs_stats_count(RS_COUNT_FAILED);
	}
	rs_claim_end_call(&call);
	PG_RETURN_VOID();
}
