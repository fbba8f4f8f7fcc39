/*-------------------------------------------------------------------------
 *
 * backfill.c
 *	  Record the rows that a table had before ruststream.on_change followed it.
 *
 * A task in the change queue records the next keys in order, and adds a task for the remaining
 * keys.  So a large table neither delays the call of on_change nor fills the queue.  The recorded
 * rows get a retry_after in the past, so that live changes, which have none, come first.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/own_statement.h"
#include "backend/change/change.h"

#include "catalog/pg_class.h"
#include "catalog/pg_collation.h"
#include "executor/executor.h"
#include "utils/builtins.h"
#include "utils/json.h"
#include "utils/jsonb.h"
#include "utils/lsyscache.h"
#include "utils/xid8.h"

/* How many keys a task records. */
#define PORTION 1000

/* Return the key after which this task begins, or NULL. */
static char *
key_before(const RsDelivery *delivery)
{
	Datum name = CStringGetTextDatum("after");
	LOCAL_FCINFO(fcinfo, 2);
	Datum value;

	if (delivery->row.headers_isnull)
		return NULL;
	InitFunctionCallInfoData(*fcinfo, NULL, 2, DEFAULT_COLLATION_OID, NULL, NULL);
	fcinfo->args[0] = (NullableDatum){.value = delivery->row.headers};
	fcinfo->args[1] = (NullableDatum){.value = name};
	value = jsonb_object_field_text(fcinfo);
	return fcinfo->isnull ? NULL : TextDatumGetCString(value);
}

/* Select the next keys; $1, $2, .. are the columns of the previous key. */
static char *
select_sql(Oid source, const RsRecorder *recorder, bool begins)
{
	StringInfoData columns;
	StringInfoData conditions;
	StringInfoData parameters;

	initStringInfo(&columns);
	initStringInfo(&conditions);
	initStringInfo(&parameters);
	for (int i = 0; i < recorder->key_count; i++)
	{
		const char *name = quote_identifier(get_attname(source, recorder->key[i], false));

		appendStringInfo(&columns, "%s%s", i > 0 ? ", " : "", name);
		appendStringInfo(&conditions, "%s%s IS NOT NULL", i > 0 ? " AND " : "", name);
		appendStringInfo(&parameters, "%s$%d", i > 0 ? ", " : "", i + 1);
	}
	if (!begins)
		appendStringInfo(&conditions, " AND ROW(%s) OPERATOR(pg_catalog.>) ROW(%s)", columns.data,
						 parameters.data);
	return psprintf("SELECT DISTINCT %s FROM %s%s WHERE %s ORDER BY %s LIMIT %d", columns.data,
					get_rel_relkind(source) == RELKIND_RELATION ? "ONLY " : "",
					rs_relation_label(source), conditions.data, columns.data, PORTION);
}

/* Record the keys that were selected.  Return the last one. */
static char *
record_keys(RsRecorder *recorder, FullTransactionId transaction)
{
	TupleTableSlot *slot = MakeSingleTupleTableSlot(SPI_tuptable->tupdesc, &TTSOpsHeapTuple);
	char *key = NULL;

	for (int i = 0; i < recorder->key_count; i++)
		recorder->key[i] = i + 1;
	for (uint64 i = 0; i < SPI_processed; i++)
	{
		ExecStoreHeapTuple(SPI_tuptable->vals[i], slot, false);
		key = rs_recorder_key(recorder, slot);
		rs_record_change(
			recorder,
			&(RsChange){.key = key, .transaction = transaction, .due = GetCurrentTimestamp()});
	}
	ExecDropSingleTupleTableSlot(slot);
	return key;
}

RsAnswer
rs_backfill(const RsSubscription *subscription, const RsDelivery *delivery)
{
	RsRow *row = rs_subscription_row_by_id(subscription->id);
	const char *before = key_before(delivery);
	Datum *values = NULL;
	RsRecorder recorder;
	FullTransactionId transaction;
	bool isnull;

	if (row == NULL || !rs_recorder_bind(row, subscription->source, &recorder))
		return (RsAnswer){.outcome = RS_OUTCOME_ACK};
	/* If wait_for waits for this task, it must also wait for the rows that the task records. */
	transaction = DatumGetFullTransactionId(GetAttributeByName(
		DatumGetHeapTupleHeader(delivery->row.input), "transaction_id", &isnull));
	if (before != NULL)
		values = rs_key_values(before, recorder.key_type, recorder.key_count);

	SPI_connect();
	rs_select(&(RsOwnStatement){.text = select_sql(subscription->source, &recorder, before == NULL),
								.table = subscription->source},
			  before == NULL ? 0 : recorder.key_count, recorder.key_type, values);
	if (SPI_processed > 0)
	{
		bool is_last = SPI_processed < PORTION;
		char *last = record_keys(&recorder, transaction);
		StringInfoData headers;

		initStringInfo(&headers);
		appendStringInfoString(&headers, "{\"after\": ");
		escape_json(&headers, last);
		appendStringInfoChar(&headers, '}');
		if (!is_last)
			rs_record_change(&recorder, &(RsChange){.transaction = transaction,
													.due = GetCurrentTimestamp(),
													.headers = headers.data});
	}
	SPI_finish();
	return (RsAnswer){.outcome = RS_OUTCOME_ACK};
}
