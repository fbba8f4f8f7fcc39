/*-------------------------------------------------------------------------
 *
 * status.c
 *	  Other functions that the views call: the state of this server, the privileges
 *	  of the reader, and the transaction plan.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/shmem/shared.h"

#include "access/xlog.h"
#include "catalog/pg_authid.h"
#include "funcapi.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/tuplestore.h"

PG_FUNCTION_INFO_V1(rs_sql_is_here);
PG_FUNCTION_INFO_V1(rs_sql_no_workers);
PG_FUNCTION_INFO_V1(rs_sql_transaction_plan);

/* ------------------------------------------------------------------ this server */

/* internal_is_here(database oid, catalog oid, system_identifier bigint) returns boolean */
Datum
rs_sql_is_here(PG_FUNCTION_ARGS)
{
	PG_RETURN_BOOL(PG_GETARG_OID(0) == MyDatabaseId &&
				   PG_GETARG_OID(1) == rs_objects(false)->subscription &&
				   (uint64) PG_GETARG_INT64(2) == GetSystemIdentifier());
}

/* internal_no_workers(subscription_id integer) returns text: a keyword for status, or NULL */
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

/* ------------------------------------------------------------------- visibility */

static RsVisibility
visibility(const RsRow *row)
{
	Oid viewer = GetUserId();

	if (has_privs_of_role(viewer, rs_subscription_owner(row)))
		return RS_SEES_ALL;
	if (has_privs_of_role(viewer, ROLE_PG_MONITOR) ||
		rs_owns_table(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE))))
		return RS_SEES_FIGURES;
	return RS_SEES_NOTHING;
}

RsVisibility
rs_subscription_visibility(int32 id)
{
	RsRow *row = rs_subscription_row_by_id(id);

	return row == NULL ? RS_SEES_NOTHING : visibility(row);
}

/* ------------------------------------------------------------- transaction plan */

/* Add the steps of one part of a delivery.  Return the number of the last one. */
static int
put_steps(ReturnSetInfo *result, rs_form form, bool transactional, rs_outcome outcome,
		  const rs_step *steps, int number)
{
	for (; *steps != RS_STEP_END; steps++)
	{
		char *action = pstrdup(rs_step_word(*steps));
		Datum values[5];
		bool nulls[5] = {false};

		if (*steps == RS_STEP_SETTLE)
			action = psprintf("%s %s", action, rs_outcome_word(outcome));
		values[0] = CStringGetTextDatum(rs_form_word(form));
		values[1] = BoolGetDatum(transactional);
		values[2] = CStringGetTextDatum(rs_outcome_word(outcome));
		values[3] = Int32GetDatum(++number);
		values[4] = CStringGetTextDatum(action);
		tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	}
	return number;
}

/* Add the steps of a form, outcome by outcome. */
static void
put_form(ReturnSetInfo *result, rs_form form, bool transactional)
{
	for (int i = 0; i < RS_OUTCOME_COUNT; i++)
	{
		rs_outcome outcome = (rs_outcome) i;
		int number = put_steps(result, form, transactional, outcome,
							   rs_form_opening(form, transactional), 0);

		(void) put_steps(result, form, transactional, outcome,
						 rs_form_ending(form, transactional, outcome), number);
	}
}

/* internal_transaction_plan() returns setof (form, transactional, outcome, step, action) */
Datum
rs_sql_transaction_plan(PG_FUNCTION_ARGS)
{
	ReturnSetInfo *result = (ReturnSetInfo *) fcinfo->resultinfo;

	InitMaterializedSRF(fcinfo, 0);
	for (int form = 0; form < RS_FORM_COUNT; form++)
	{
		put_form(result, (rs_form) form, true);
		put_form(result, (rs_form) form, false);
	}
	return (Datum) 0;
}
