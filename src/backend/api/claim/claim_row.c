/*-------------------------------------------------------------------------
 *
 * claim_row.c
 *	  A claimed row as ruststream.claim returns it: its columns as JSON, and its lease as text.
 *
 * An error while the server sends the result would undo the claim, and the next claim would meet
 * the same row.  So a row joins the result only if it is certain to reach the worker.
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
#include "mb/pg_wchar.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/fmgrprotos.h"
#include "utils/jsonb.h"
#include "utils/memutils.h"
#include "utils/tuplestore.h"

/*
 * A lease is passed as its time in microseconds since 1970, because some drivers lose the
 * microseconds of a timestamp.
 */
#define UNIX_EPOCH ((int64) (POSTGRES_EPOCH_JDATE - UNIX_EPOCH_JDATE) * USECS_PER_DAY)

/*
 * The longest JSON text that a worker gets, in bytes of its encoding.  jsonb has the same limit.
 * The three values of a row thus fit into one message of 1 GB.
 */
#define MAX_JSON_TEXT 0x0FFFFFFF

/* A jsonb up to this size cannot exceed that limit, even if it has only the longest numbers. */
#define SMALL_JSONB 16384

/* Apart from its digits, the text of a jsonb is at most this many times as long, as in \u0001. */
#define MAX_EXPANSION 6

typedef Datum (*Conversion)(Datum value, Oid type);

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

bool
rs_read_leased(RsDelivery *delivery, Datum id, TimestampTz token)
{
	RsEngine *engine = delivery->engine;
	const rs_table *table = &engine->subscription->queue.table;
	RsValues values;

	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_ID, id);
	values.clock = GetCurrentTimestamp();
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(values.clock));
	if (rs_query(engine->plans, RS_OP_READ_ROW, &values) == 0)
		return false;
	rs_read_delivery(engine, &values, 0, delivery);
	SPI_freetuptable(SPI_tuptable);
	delivery->lease.token = delivery->lease.announced = token;
	if (table->column[RS_ROLE_ATTEMPT] != NULL)
		delivery->row.attempt--; /* the claim has counted it */
	if (rs_table_ordering(table) != RS_ORDERING_NONE)
		delivery->row.has_ordering_group = rs_claimed_column(
			delivery, rs_ordering_group_role(table), &delivery->row.ordering_group);
	return true;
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

static Datum
as_string(Datum value, Oid type)
{
	return as_json(CStringGetTextDatum(rs_datum_text(value, type)), TEXTOID);
}

/*
 * Return a lower bound for the digits of all numbers, without printing them.  1e131000 takes a few
 * bytes in a jsonb, but 131,001 in its text.
 */
static int64
count_digits(Jsonb *json)
{
	JsonbIterator *iterator = JsonbIteratorInit(&json->root);
	JsonbIteratorToken token;
	JsonbValue item;
	int64 digits = 0;

	while ((token = JsonbIteratorNext(&iterator, &item, /* skipNested */ false)) != WJB_DONE)
	{
		bytea *sent;
		const uint8 *head;

		CHECK_FOR_INTERRUPTS();
		if ((token != WJB_VALUE && token != WJB_ELEM) || item.type != jbvNumeric)
			continue;
		/* The binary format begins with four int16: length, weight in base 10000, sign, scale. */
		sent = DatumGetByteaP(DirectFunctionCall1(numeric_send, NumericGetDatum(item.val.numeric)));
		head = (const uint8 *) VARDATA(sent);
		digits += 4 * Max((int16) (head[2] << 8 | head[3]), 0) + (head[6] << 8 | head[7]);
		pfree(sent);
	}
	return digits;
}

static bool
is_all_utf8(void)
{
	return pg_get_client_encoding() == PG_UTF8 && GetDatabaseEncoding() == PG_UTF8;
}

/*
 * Return the encoding that must hold a row.  If the server converts nothing, the worker's driver
 * usually converts to Unicode, which lacks bytes such as 0x81 of WIN1252.
 */
static int
worker_encoding(void)
{
	int client = pg_get_client_encoding();

#if PG_VERSION_NUM < 190000
	/* This encoding has no conversion to Unicode. */
	if (client == PG_MULE_INTERNAL)
		return client;
#endif
	if (client == GetDatabaseEncoding() && client != PG_SQL_ASCII)
		return PG_UTF8;
	return client;
}

static void
raise_too_large(void)
{
	ereport(ERROR, errcode(ERRCODE_PROGRAM_LIMIT_EXCEEDED), errmsg("the JSON is too large"));
}

/* Return a jsonb, unless its text is too long, or the worker's encoding cannot hold it. */
static Datum
check_sendable(Datum value, Oid type)
{
	Jsonb *json = DatumGetJsonbP(value);
	int64 size = VARSIZE(json);
	int64 digits = size > SMALL_JSONB ? count_digits(json) : 0;
	StringInfoData text;

	if (digits > MAX_JSON_TEXT)
		raise_too_large();
	if (digits + MAX_EXPANSION * size <= MAX_JSON_TEXT && is_all_utf8())
		return value;
	initStringInfo(&text);
	(void) JsonbToCString(&text, &json->root, (int) size);
	if (text.len > MAX_JSON_TEXT ||
		strlen(pg_server_to_any(text.data, text.len, worker_encoding())) > MAX_JSON_TEXT)
		raise_too_large();
	return value;
}

/* Convert a value below a savepoint.  Return the error instead of raising it, or NULL. */
static ErrorData *
try_conversion(Conversion convert, Datum value, Oid type, Datum *result)
{
	MemoryContext save_context = CurrentMemoryContext;
	ResourceOwner save_owner = CurrentResourceOwner;
	ErrorData *volatile error = NULL;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(save_context);
	PG_TRY();
	{
		*result = convert(value, type);
		ReleaseCurrentSubTransaction();
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(save_context);
		error = CopyErrorData();
		FlushErrorState();
		RollbackAndReleaseCurrentSubTransaction();
	}
	PG_END_TRY();
	MemoryContextSwitchTo(save_context);
	CurrentResourceOwner = save_owner;
	return error;
}

/*
 * Convert a value to a jsonb that the worker can receive, or return the error.  A value that jsonb
 * has no form for becomes a string.  For example, json allows \u0000, but jsonb does not.
 */
static ErrorData *
try_json(Conversion convert, Datum value, Oid type, Datum *result)
{
	ErrorData *error = try_conversion(convert, value, type, result);

	if (error != NULL && (ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_DATA_EXCEPTION ||
						  error->sqlerrcode == ERRCODE_STATEMENT_TOO_COMPLEX))
		error = try_conversion(as_string, value, type, result);
	if (error == NULL && (VARSIZE(DatumGetPointer(*result)) > SMALL_JSONB || !is_all_utf8()))
		error = try_conversion(check_sendable, *result, JSONBOID, result);
	return error;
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

/* Read the column that has a role, as JSON.  Return the error of its conversion, or NULL. */
static ErrorData *
get_json(const RsDelivery *delivery, rs_role role, Datum *value, bool *isnull)
{
	Oid type = delivery->engine->subscription->queue.type[role];
	bool is_text = type == JSONOID || type == TEXTOID || type == VARCHAROID || type == BYTEAOID;

	*isnull = !rs_claimed_column(delivery, role, value);
	/* The check of the whole row covers a jsonb. */
	if (*isnull || type == JSONBOID)
		return NULL;
	return try_json(is_text ? parse_json : as_json, *value, type, value);
}

/* Add a row to the result.  Return the error of a conversion instead, or NULL. */
static ErrorData *
put_row(ReturnSetInfo *result, const RsDelivery *delivery)
{
	Datum values[6];
	bool nulls[6] = {false};
	ErrorData *error = try_json(as_json, delivery->row.input,
								delivery->engine->subscription->queue.row_type, &values[4]);

	if (error == NULL)
		error = get_json(delivery, RS_ROLE_PAYLOAD, &values[2], &nulls[2]);
	if (error == NULL)
		error = get_json(delivery, RS_ROLE_HEADERS, &values[3], &nulls[3]);
	if (error != NULL)
		return error;
	values[0] = CStringGetTextDatum(delivery->row.id_text);
	values[1] = Int32GetDatum((int32) Min(delivery->row.attempt, PG_INT32_MAX));
	nulls[5] = !rs_has_leases(delivery->engine);
	if (!nulls[5])
		values[5] = rs_lease_text(delivery->lease.token);
	tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	return NULL;
}

/* Return true for an error that no content causes, such as a cancel or a missing privilege. */
static bool
is_unrelated_to_row(const ErrorData *error)
{
	int category = ERRCODE_TO_CATEGORY(error->sqlerrcode);

	return category == ERRCODE_TRANSACTION_ROLLBACK ||
		   category == ERRCODE_SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION ||
		   category == ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE ||
		   category == ERRCODE_OPERATOR_INTERVENTION || category == ERRCODE_SYSTEM_ERROR;
}

/* Return the failure of a row whose conversion has raised an error.  Omit the detail, which quotes
 * it. */
static ErrorData *
describe_failure(const ErrorData *cause)
{
	ErrorData *error = palloc0(sizeof(ErrorData));
	bool is_large = cause->sqlerrcode == ERRCODE_PROGRAM_LIMIT_EXCEEDED;

	error->sqlerrcode = cause->sqlerrcode;
	error->message = psprintf("the row cannot be sent to a worker: %s",
							  is_large ? "its JSON is larger than 256 MB" : cause->message);
	error->hint = pstrdup(
		is_large ? "Store large values elsewhere, and publish a reference."
				 : "Correct the row, or change the worker's client_encoding if that is the cause.");
	return error;
}

ErrorData *
rs_claimed_put(ReturnSetInfo *result, const RsDelivery *delivery)
{
	/* The conversions of one row can take a GB, so free them before the next row. */
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream row", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	ErrorData *error = put_row(result, delivery);

	MemoryContextSwitchTo(save);
	if (error != NULL && is_unrelated_to_row(error))
		ReThrowError(error);
	if (error != NULL)
		error = describe_failure(error);
	MemoryContextDelete(context);
	return error;
}
