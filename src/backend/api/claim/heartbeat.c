/*-------------------------------------------------------------------------
 *
 * heartbeat.c
 *	  ruststream.heartbeat, by which a worker outside the server reports that it is alive.
 *
 * Twin: src/sql/plain/api/drain/claim.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"

#include "miscadmin.h"

RS_FUNCTION_INFO(rs_sql_heartbeat);

/* ruststream.heartbeat(host, pid, started_at, subscriptions).  See sql/shared/heartbeat.sql. */
Datum
rs_sql_heartbeat(PG_FUNCTION_ARGS)
{
	NullableDatum caller = {ObjectIdGetDatum(GetUserId())};
	NullableDatum arguments[] = {fcinfo->args[0], fcinfo->args[1], fcinfo->args[2], fcinfo->args[3],
								 caller};

	return rs_call_as_extension("store_heartbeat", lengthof(arguments), arguments).value;
}
