/*-------------------------------------------------------------------------
 *
 * status.c
 *	  Other functions that the views call: the state of this server, and the
 *	  privileges of the reader.
 *
 * Twin: src/sql/plain/api/observe/status.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/shmem/key_rate.h"
#include "backend/shmem/subscriptions.h"

#include "access/xlog.h"
#include "catalog/pg_authid.h"
#include "miscadmin.h"
#include "utils/builtins.h"

RS_ANY_VERSION_FUNCTION_INFO(rs_sql_is_here);
RS_ANY_VERSION_FUNCTION_INFO(rs_sql_no_workers);
RS_FUNCTION_INFO(rs_sql_lacks_key_room);

/* ------------------------------------------------------------------ this server */

/* is_here(database oid, catalog oid, system_identifier bigint) returns boolean */
Datum
rs_sql_is_here(PG_FUNCTION_ARGS)
{
	PG_RETURN_BOOL(PG_GETARG_OID(0) == MyDatabaseId &&
				   PG_GETARG_OID(1) == rs_objects()->subscription &&
				   (uint64) PG_GETARG_INT64(2) == GetSystemIdentifier());
}

/* no_workers(subscription_id integer) returns text: a keyword for status, or NULL */
Datum
rs_sql_no_workers(PG_FUNCTION_ARGS)
{
	const char *obstacle = rs_database_obstacle(PG_GETARG_INT32(0));

	if (!rs_preloaded())
		PG_RETURN_TEXT_P(cstring_to_text("not_preloaded"));
	if (RecoveryInProgress())
		PG_RETURN_TEXT_P(cstring_to_text("standby"));
	if (!rs_workers_enabled)
		PG_RETURN_TEXT_P(cstring_to_text("off"));
	if (obstacle != NULL)
		PG_RETURN_TEXT_P(cstring_to_text(obstacle));
	PG_RETURN_NULL();
}

/* lacks_key_room(subscription_id integer) returns boolean */
Datum
rs_sql_lacks_key_room(PG_FUNCTION_ARGS)
{
	RsSubscription subscription = {.id = PG_GETARG_INT32(0)};
	const RsRow *row = rs_subscription_row_by_id(subscription.id);

	if (!rs_preloaded() || row == NULL || !rs_option_is_set(row, "rate_limit_per_key") ||
		rs_subscription_visibility(subscription.id) == RS_SEES_NOTHING)
		PG_RETURN_BOOL(false);
	/* Do not load the subscription, because that would lock its table. */
	subscription.owner = rs_subscription_owner(row);
	subscription.queue.relid = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE));
	subscription.rate_limit_per_key = rs_option_integer(row, "rate_limit_per_key");
	subscription.rate_period = rs_option_interval(row, "rate_period");
	PG_RETURN_BOOL(rs_key_rate_is_full(&subscription));
}

/* ------------------------------------------------------------------- visibility */

static RsVisibility
visibility(const RsRow *row)
{
	Oid viewer = GetUserId();

	if (has_privs_of_role(viewer, rs_subscription_owner(row)))
		return RS_SEES_ALL;
	if (has_privs_of_role(viewer, ROLE_PG_MONITOR) ||
		rs_owns_table(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE))))
		return RS_SEES_METRICS;
	return RS_SEES_NOTHING;
}

RsVisibility
rs_subscription_visibility(int32 id)
{
	RsRow *row = rs_subscription_row_by_id(id);

	return row == NULL ? RS_SEES_NOTHING : visibility(row);
}
