/*-------------------------------------------------------------------------
 *
 * record.c
 *	  The trigger that records the changes of a source, for on_change and derive.
 *
 * It is a row trigger, so it also fires for a statement that names a partition, and on a subscriber
 * of logical replication.
 *
 * The trigger's argument names a subscription.  A change is recorded only if that subscription
 * follows this table.  So a role that attaches the trigger to a table of its own records nothing.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/change.h"
#include "backend/compat.h"

#include "access/detoast.h"
#include "commands/trigger.h"
#include "utils/datum.h"
#include "utils/hsearch.h"
#include "utils/memutils.h"
#include "utils/rel.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_record_change);

/* ---------------------------------------------------------------- recorders */

typedef struct TriggerEntry
{
	Oid trigger;
	const RsRecorder *recorder; /* NULL: the trigger records nothing */
} TriggerEntry;

/* Return the recorder of a row trigger, or NULL.  It is valid until the next call. */
static const RsRecorder *
recorder_of(const TriggerData *trigger)
{
	static MemoryContext context;
	static HTAB *triggers;
	static uint64 generation = 0;
	Oid id = trigger->tg_trigger->tgoid;
	const RsRecorder *recorder;
	TriggerEntry *entry;
	MemoryContext save;

	if (generation != rs_catalog_generation())
	{
		HASHCTL control = {.keysize = sizeof(Oid), .entrysize = sizeof(TriggerEntry)};

		/*
		 * During a run, recording a row can run a user's code (write.c), which can fire this
		 * trigger again.  The outer call still needs its recorder.
		 */
		if (context != NULL && rs_writing_run != NULL)
		{
			MemoryContextSetParent(context, TopTransactionContext);
			context = NULL;
		}
		if (context == NULL)
			context = AllocSetContextCreate(CacheMemoryContext, "ruststream recorders",
											ALLOCSET_SMALL_SIZES);
		MemoryContextReset(context);
		control.hcxt = context;
		triggers =
			hash_create("ruststream triggers", 16, &control, HASH_ELEM | HASH_BLOBS | HASH_CONTEXT);
		generation = rs_catalog_generation();
	}
	entry = hash_search(triggers, &id, HASH_FIND, NULL);
	if (entry != NULL)
		return entry->recorder;

	save = MemoryContextSwitchTo(context);
	recorder = rs_recorder_find(trigger->tg_trigger->tgargs[0], trigger->tg_relation, true);
	MemoryContextSwitchTo(save);
	/* Enter it only now, so that an error above leaves no incomplete entry. */
	entry = hash_search(triggers, &id, HASH_ENTER, NULL);
	entry->recorder = recorder;
	return recorder;
}

/* ------------------------------------------------------------------ updates */

/*
 * Return true if two values have the same bytes.  If both refer to the same value in the TOAST
 * table, that value is not read.
 */
static bool
is_same(Datum before, Datum after, Form_pg_attribute attribute)
{
	if (attribute->attlen == -1 && VARATT_IS_EXTERNAL_ONDISK(DatumGetPointer(before)) &&
		VARATT_IS_EXTERNAL_ONDISK(DatumGetPointer(after)) &&
		memcmp(DatumGetPointer(before), DatumGetPointer(after), TOAST_POINTER_SIZE) == 0)
		return true;
	return datum_image_eq(before, after, attribute->attbyval, attribute->attlen);
}

static bool
has_changed(TupleTableSlot *before, TupleTableSlot *after, AttrNumber column)
{
	bool was_null;
	bool is_null;
	Datum old_value = slot_getattr(before, column, &was_null);
	Datum new_value = slot_getattr(after, column, &is_null);

	if (was_null || is_null)
		return was_null != is_null;
	return !is_same(old_value, new_value, TupleDescAttr(before->tts_tupleDescriptor, column - 1));
}

/*
 * Record an updated row, and its old version if a recorded column has changed.
 *
 * Do not record an update that changes nothing.  Otherwise, two functions could wake each other
 * forever.
 */
static void
record_update(const RsRecorder *recorder, TupleTableSlot *before, TupleTableSlot *after)
{
	ListCell *cell;

	for (int i = 0; i < recorder->origin.width; i++)
	{
		AttrNumber column = recorder->columns[i].number;

		if (column != InvalidAttrNumber && has_changed(before, after, column))
		{
			rs_record_row(recorder, before, RS_ROW_OLD);
			rs_record_row(recorder, after, RS_ROW_NEW);
			return;
		}
	}
	foreach (cell, recorder->watched)
	{
		if (has_changed(before, after, lfirst_int(cell)))
		{
			/* The recorded values are the same, but a new row alone would count as an insert. */
			if (recorder->origin.is_signed)
				rs_record_row(recorder, before, RS_ROW_OLD);
			rs_record_row(recorder, after, RS_ROW_NEW);
			return;
		}
	}
}

void
rs_record_change(const RsRecorder *recorder, TupleTableSlot *before, TupleTableSlot *after)
{
	Assert(before != NULL || after != NULL);
	if (before == NULL)
		rs_record_row(recorder, after, RS_ROW_NEW);
	else if (after == NULL)
		rs_record_row(recorder, before, RS_ROW_OLD);
	else
		record_update(recorder, before, after);
}

/* -------------------------------------------------------------- the trigger */

/* Return true for a call as on_change arranges it.  In a BEFORE row trigger, rows would be lost. */
static bool
is_proper_call(const TriggerData *trigger)
{
	TriggerEvent event = trigger->tg_event;

	if (trigger->tg_trigger->tgnargs != 1)
		return false;
	if (TRIGGER_FIRED_BY_TRUNCATE(event))
		return TRIGGER_FIRED_BEFORE(event);
	return TRIGGER_FIRED_AFTER(event) && TRIGGER_FIRED_FOR_ROW(event);
}

/*
 * ruststream_internal.record_change(subscription): record a changed row, or all rows before a
 * TRUNCATE.
 */
Datum
rs_sql_record_change(PG_FUNCTION_ARGS)
{
	const TriggerData *trigger = (const TriggerData *) fcinfo->context;
	const RsRecorder *recorder;

	if (!CALLED_AS_TRIGGER(fcinfo))
		ereport(
			ERROR, errcode(ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED),
			errmsg(
				"function \"ruststream_internal.record_change\" can only be called by a trigger"));
	if (!is_proper_call(trigger))
		ereport(
			ERROR, errcode(ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED),
			errmsg("function \"ruststream_internal.record_change\" must be called after each row"),
			errhint("Let ruststream.on_change create the trigger."));

	if (TRIGGER_FIRED_BY_TRUNCATE(trigger->tg_event))
	{
		rs_record_truncate(trigger->tg_trigger->tgargs[0], trigger->tg_relation);
		PG_RETURN_POINTER(NULL);
	}
	recorder = recorder_of(trigger);
	if (recorder == NULL)
		PG_RETURN_POINTER(NULL);
	if (TRIGGER_FIRED_BY_INSERT(trigger->tg_event))
		rs_record_change(recorder, NULL, trigger->tg_trigslot);
	else if (TRIGGER_FIRED_BY_UPDATE(trigger->tg_event))
		rs_record_change(recorder, trigger->tg_trigslot, trigger->tg_newslot);
	else
		rs_record_change(recorder, trigger->tg_trigslot, NULL);
	PG_RETURN_POINTER(NULL);
}
