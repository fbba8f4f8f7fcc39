/*-------------------------------------------------------------------------
 *
 * claim_row.c
 *	  A claimed row as ruststream.claim returns it: its columns as JSON, and its lease as text.
 *
 * Twin: src/sql/plain/delivery/base/session.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/claim_row.h"
#include "backend/api/claim/claimed.h"

#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "executor/executor.h"
#include "nodes/makefuncs.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/fmgrprotos.h"
#include "utils/tuplestore.h"

/*
 * A lease is passed as its time in microseconds since 1970, because some drivers lose the
 * microseconds of a timestamp.
 */
#define UNIX_EPOCH ((int64) (POSTGRES_EPOCH_JDATE - UNIX_EPOCH_JDATE) * USECS_PER_DAY)

Datum
rs_lease_text(TimestampTz token)
{
	return CStringGetTextDatum(psprintf(INT64_FORMAT, token + UNIX_EPOCH));
}

TimestampTz
rs_lease_of(const char *text)
{
	return pg_strtoint64(text) - UNIX_EPOCH;
}

static Datum
as_json(Datum value, Oid type)
{
	FuncExpr *call =
		makeFuncExpr(F_TO_JSONB, JSONBOID, list_make1(makeNullConst(type, -1, InvalidOid)),
					 InvalidOid, InvalidOid, COERCE_EXPLICIT_CALL);
	FmgrInfo function;

	fmgr_info(F_TO_JSONB, &function);
	fmgr_info_set_expr((Node *) call, &function);
	return FunctionCall1(&function, value);
}

static Datum
parse_json(Datum value, Oid type)
{
	if (type == BYTEAOID)
		value = DirectFunctionCall2(pg_convert_from, value, CStringGetDatum("UTF8"));
	return DirectFunctionCall1(jsonb_in, CStringGetDatum(TextDatumGetCString(value)));
}

/*
 * Convert a value to jsonb.  If that is impossible, return its text as a string, because an error
 * would stop all claims.  For example, json allows \u0000, but jsonb does not.
 */
static Datum
try_json(Datum (*convert)(Datum value, Oid type), Datum value, Oid type)
{
	MemoryContext save_context = CurrentMemoryContext;
	ResourceOwner save_owner = CurrentResourceOwner;
	volatile Datum result = 0;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(save_context);
	PG_TRY();
	{
		result = convert(value, type);
		ReleaseCurrentSubTransaction();
	}
	PG_CATCH();
	{
		ErrorData *error;

		MemoryContextSwitchTo(save_context);
		error = CopyErrorData();
		FlushErrorState();
		RollbackAndReleaseCurrentSubTransaction();
		MemoryContextSwitchTo(save_context);
		CurrentResourceOwner = save_owner;
		if (ERRCODE_TO_CATEGORY(error->sqlerrcode) != ERRCODE_DATA_EXCEPTION &&
			ERRCODE_TO_CATEGORY(error->sqlerrcode) != ERRCODE_PROGRAM_LIMIT_EXCEEDED)
			ReThrowError(error);
		result = as_json(CStringGetTextDatum(rs_datum_text(value, type)), TEXTOID);
	}
	PG_END_TRY();
	MemoryContextSwitchTo(save_context);
	CurrentResourceOwner = save_owner;
	return result;
}

bool
rs_claimed_column(const RsDelivery *delivery, rs_role role, Datum *value)
{
	AttrNumber column = delivery->engine->subscription->queue.attnum[role];
	bool isnull = true;

	if (column != 0)
		*value = GetAttributeByNum(DatumGetHeapTupleHeader(delivery->row.input), column, &isnull);
	return !isnull;
}

/* Read the column that has a role, as JSON.  Return false if it is NULL or does not exist. */
static bool
get_json(const RsDelivery *delivery, rs_role role, Datum *value)
{
	Oid type = delivery->engine->subscription->queue.type[role];

	if (!rs_claimed_column(delivery, role, value))
		return false;
	if (type == JSONOID || type == TEXTOID || type == VARCHAROID || type == BYTEAOID)
		*value = try_json(parse_json, *value, type);
	else if (type != JSONBOID)
		*value = try_json(as_json, *value, type);
	return true;
}

void
rs_claimed_put(ReturnSetInfo *result, const RsDelivery *delivery)
{
	Datum values[6];
	bool nulls[6] = {false};

	values[0] = CStringGetTextDatum(delivery->row.id_text);
	values[1] = Int32GetDatum((int32) Min(delivery->row.attempt, PG_INT32_MAX));
	nulls[2] = !get_json(delivery, RS_ROLE_PAYLOAD, &values[2]);
	nulls[3] = !get_json(delivery, RS_ROLE_HEADERS, &values[3]);
	values[4] =
		try_json(as_json, delivery->row.input, delivery->engine->subscription->queue.row_type);
	nulls[5] = !rs_has_leases(delivery->engine);
	if (!nulls[5])
		values[5] = rs_lease_text(delivery->lease.token);
	tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
}
