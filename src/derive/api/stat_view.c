/*-------------------------------------------------------------------------
 *
 * stat_view.c
 *	  The functions of ruststream.stat_view.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/stats.h"
#include "backend/api/observe/observe.h"
#include "derive/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/shmem/shared.h"

#include "funcapi.h"
#include "miscadmin.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/timestamp.h"
#include "utils/tuplestore.h"

RS_DERIVE_FUNCTION_INFO(rs_sql_view_metrics);
RS_DERIVE_FUNCTION_INFO(rs_sql_state_for_reader);

#define METRICS_COLUMNS 8

/* Monitoring roles read these texts, so they never quote an error. */
static const char *const reason_words[] = {
	[RS_REFRESH_NONE] = "",
	[RS_REFRESH_MANY_KEYS] = "many keys changed",
	[RS_REFRESH_PERIODIC] = "periodic refresh",
	[RS_REFRESH_PARTIALS] = "partial aggregates were rebuilt",
	[RS_REFRESH_UNTRACED] = "an untraced source changed",
	[RS_REFRESH_SLOW] = "the incremental run was too slow",
	[RS_REFRESH_FAILED] = "the incremental run failed",
	[RS_REFRESH_GAP] = "DDL or a restore",
	[RS_REFRESH_BACKLOG] = "the backlog grew too large",
	[RS_REFRESH_REQUEST] = "requested by refresh or verify",
	[RS_REFRESH_FILL] = "fill after a new definition",
};

static void
put_metrics(ReturnSetInfo *result, int32 subscription, const RsDeriveMetrics *metrics, double busy)
{
	const RsDeriveWork *work = &metrics->work;
	Interval total_time = {.time = metrics->total_time};
	Datum values[METRICS_COLUMNS] = {
		Int32GetDatum(subscription),         Int64GetDatum(work->runs),
		Int64GetDatum(work->full_refreshes), CStringGetTextDatum(reason_words[work->reason]),
		Int64GetDatum(work->changes),        Int64GetDatum(work->rows_written),
		IntervalPGetDatum(&total_time),      Float8GetDatum(busy)};
	bool nulls[METRICS_COLUMNS] = {[3] = work->reason == RS_REFRESH_NONE};

	tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
}

/* ruststream_internal.view_metrics(): the subscriptions of this database that the caller may see */
Datum
rs_sql_view_metrics(PG_FUNCTION_ARGS)
{
	ReturnSetInfo *result = (ReturnSetInfo *) fcinfo->resultinfo;

	InitMaterializedSRF(fcinfo, 0);
	if (result->setDesc->natts != METRICS_COLUMNS)
		elog(ERROR, "ruststream_internal.view_metrics does not fit this library");

	for (int i = 0; i < RS_MAX_COUNTERS && rs_shared != NULL; i++)
	{
		RsCounters *counters = &rs_shared->counters[i];
		int32 subscription = counters->subscription;
		RsDeriveMetrics metrics;
		double busy;

		if (counters->database != MyDatabaseId ||
			rs_subscription_visibility(subscription) == RS_SEES_NOTHING)
			continue;
		busy = rs_derive_stats_read(&counters->derive, &metrics);
		/* No lock is held, so the entry may have gone to another subscription in the meantime. */
		pg_read_barrier();
		if (counters->database == MyDatabaseId && counters->subscription == subscription)
			put_metrics(result, subscription, &metrics, busy);
	}
	PG_RETURN_NULL();
}

/*
 * ruststream_internal.state_for_reader(target regclass) returns (state, lag), or NULL unless the
 * caller may select from the target.  A SECURITY DEFINER function would not know its caller.
 */
Datum
rs_sql_state_for_reader(PG_FUNCTION_ARGS)
{
	Oid target = PG_GETARG_OID(0);
	Oid schema = get_rel_namespace(target);
	bool is_missing = false;
	NullableDatum answer;

	if (!OidIsValid(schema) ||
		pg_class_aclcheck_ext(target, GetUserId(), ACL_SELECT, &is_missing) != ACLCHECK_OK ||
		rs_namespace_aclcheck(schema, GetUserId(), ACL_USAGE) != ACLCHECK_OK)
		PG_RETURN_NULL();
	answer = rs_derive_call_as_extension("state_of_target", 1, fcinfo->args);
	fcinfo->isnull = answer.isnull;
	return answer.value;
}
