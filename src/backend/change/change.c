/*-------------------------------------------------------------------------
 *
 * change.c
 *	  Record the changes of a table that a subscription of ruststream.on_change follows:
 *	  convert the key to text, and insert a row into the change queue.
 *
 * Changes are inserted without SPI.  So the privileges and the search_path of the writer do not
 * matter, the queue's triggers do not run, and bulk loads stay fast.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/distrust.h"
#include "backend/change/change.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "access/htup_details.h"
#include "access/table.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "catalog/pg_type.h"
#include "commands/sequence.h"
#include "executor/executor.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/datetime.h"
#include "utils/fmgroids.h"
#include "utils/fmgrprotos.h"
#include "utils/json.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/syscache.h"
#include "utils/xid8.h"

/* ----------------------------------------------------------------------- keys */

/*
 * Return true if a key can have this column.  Equal keys must have the same text in every session.
 * Equal values of numeric, float, interval, citext and jsonb can have different texts, and the text
 * of some other types depends on settings.
 */
bool
rs_is_key_column(Form_pg_attribute attribute)
{
	if (OidIsValid(attribute->attcollation) &&
		!get_collation_isdeterministic(attribute->attcollation))
		return false;
	switch (getBaseType(attribute->atttypid))
	{
		case INT2OID:
		case INT4OID:
		case INT8OID:
		case TEXTOID:
		case VARCHAROID:
		case UUIDOID:
		case BOOLOID:
		case DATEOID:
		case TIMESTAMPOID:
		case TIMESTAMPTZOID:
		case BPCHAROID:
			return true;
		default:
			return get_typtype(attribute->atttypid) == TYPTYPE_ENUM;
	}
}

/* Return the text of a value.  It does not depend on settings of this session. */
static char *
value_text(const RsRecorder *recorder, int i, Datum value)
{
	Oid type = getBaseType(recorder->key_type[i]);
	int utc = 0;

	if (type == DATEOID || type == TIMESTAMPOID || type == TIMESTAMPTZOID)
		return JsonEncodeDateTime(palloc(MAXDATELEN + 1), value, type, &utc);
	/*
	 * Remove trailing spaces like a cast to text, so that a handler that takes text finds the row.
	 */
	if (type == BPCHAROID)
		return TextDatumGetCString(DirectFunctionCall1(rtrim1, value));
	return OutputFunctionCall(unconstify(FmgrInfo *, &recorder->key_output[i]), value);
}

char *
rs_recorder_key(const RsRecorder *recorder, TupleTableSlot *slot)
{
	Datum texts[INDEX_MAX_KEYS];
	char *text = NULL;

	for (int i = 0; i < recorder->key_count; i++)
	{
		bool isnull;
		Datum value = slot_getattr(slot, recorder->key[i], &isnull);

		if (isnull)
			return NULL;
		text = value_text(recorder, i, value);
		texts[i] = CStringGetTextDatum(text);
	}
	if (recorder->key_count == 1)
		return text;
	return OidOutputFunctionCall(F_ARRAY_OUT, rs_array(TEXTOID, texts, recorder->key_count));
}

Datum *
rs_key_values(const char *key, const Oid *types, int count)
{
	Datum *values = palloc(sizeof(Datum) * count);
	Datum *texts = values;
	int found = 1;

	if (count == 1)
		values[0] = CStringGetTextDatum(key);
	else
		deconstruct_array(
			DatumGetArrayTypeP(OidInputFunctionCall(F_ARRAY_IN, pstrdup(key), TEXTOID, -1)),
			TEXTOID, -1, false, TYPALIGN_INT, &texts, NULL, &found);
	if (found != count)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("the key \"%s\" has %d columns instead of %d", key, found, count),
				errhint("Write a key of several columns as an array, such as {1,2}."));
	for (int i = 0; i < count; i++)
	{
		Oid input;
		Oid parameter;

		getTypeInputInfo(types[i], &input, &parameter);
		values[i] = OidInputFunctionCall(input, TextDatumGetCString(texts[i]), parameter, -1);
	}
	return values;
}

/* ------------------------------------------------------------------ recording */

/*
 * Insert the tuple in the slot, and its index entries.  Do this as the queue's owner, because
 * constraints and indexes can run that role's code.
 */
static void
insert(Relation queue, TupleTableSlot *slot)
{
	EState *estate = CreateExecutorState();
	ResultRelInfo *result = makeNode(ResultRelInfo);
	RsIdentity writer;

	rs_become(queue->rd_rel->relowner, &writer);
	if (rs_update_runs_code(queue, ""))
		rs_distrust_caller("pg_catalog");
	InitResultRelInfo(result, queue, 0, NULL, 0);
	ExecOpenIndices(result, false);
	if (queue->rd_att->constr != NULL)
		ExecConstraints(result, slot, estate);
	simple_table_tuple_insert(queue, slot);
	(void) rs_insert_index_tuples(result, slot, estate);
	ExecCloseIndices(result);
	FreeExecutorState(estate);
	rs_become_again(&writer);
}

/*
 * Set the column with this name, if the queue still has it.  Raise an error if its type was
 * changed.
 */
static void
set_column(TupleTableSlot *slot, const char *name, Oid type, Datum value)
{
	for (int i = 0; i < slot->tts_tupleDescriptor->natts; i++)
	{
		Form_pg_attribute attribute = TupleDescAttr(slot->tts_tupleDescriptor, i);

		if (strcmp(NameStr(attribute->attname), name) != 0)
			continue;
		if (attribute->atttypid != type)
			ereport(ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
					errmsg("column \"%s\" of change queue %s is of type %s instead of %s", name,
						   rs_relation_label(attribute->attrelid),
						   format_type_be(attribute->atttypid), format_type_be(type)),
					errhint("Change its type back with ALTER TABLE."));
		slot->tts_values[i] = value;
		slot->tts_isnull[i] = false;
	}
}

void
rs_record_change(const RsRecorder *recorder, const RsChange *change)
{
	/* If the queue was dropped in the meantime, the writer must not fail. */
	Relation queue = try_table_open(recorder->queue, RowExclusiveLock);
	TupleTableSlot *slot;

	if (queue == NULL)
		return;
	slot = table_slot_create(queue, NULL);
	memset(slot->tts_isnull, true, sizeof(bool) * slot->tts_tupleDescriptor->natts);
	set_column(slot, "id", INT8OID, Int64GetDatum(nextval_internal(recorder->sequence, false)));
	set_column(slot, "attempt", INT4OID, Int32GetDatum(1));
	set_column(slot, "published_at", TIMESTAMPTZOID, TimestampTzGetDatum(GetCurrentTimestamp()));
	set_column(slot, "transaction_id", XID8OID, FullTransactionIdGetDatum(change->transaction));
	if (change->key != NULL)
		set_column(slot, "key", TEXTOID, CStringGetTextDatum(change->key));
	if (change->due != 0)
		set_column(slot, "retry_after", TIMESTAMPTZOID, TimestampTzGetDatum(change->due));
	if (change->headers != NULL)
		set_column(slot, "headers", JSONBOID,
				   DirectFunctionCall1(jsonb_in, CStringGetDatum(change->headers)));
	ExecStoreVirtualTuple(slot);
	insert(queue, slot);
	ExecDropSingleTupleTableSlot(slot);
	table_close(queue, NoLock);
	rs_wake_at_commit(recorder->queue);
}
