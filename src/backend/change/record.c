/*-------------------------------------------------------------------------
 *
 * record.c
 *	  The trigger that records the changes of a table for ruststream.on_change.
 *
 * It is a row trigger, not a statement trigger.  So it also fires for partitions, even if a
 * statement names the partition itself, and for a table that becomes a partition later.
 *
 * The trigger's argument names a subscription.  A change is recorded only if that subscription
 * follows this table.  So a role that attaches the trigger to a table of its own records nothing,
 * and a leftover trigger does no harm.
 *
 * If a statement changes many rows with one key, the key is usually recorded once, because the
 * trigger remembers the statement's last keys.  It forgets them after the statement, because the
 * recorded rows may be rolled back with a savepoint.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/change/change.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "access/detoast.h"
#include "access/table.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "catalog/partition.h"
#include "catalog/pg_inherits.h"
#include "commands/trigger.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/hsearch.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

PG_FUNCTION_INFO_V1(rs_sql_record_change);

/* ------------------------------------------------------------------ recorders */

/* A trigger and its recorder.  The recorder is valid until the catalog changes. */
typedef struct TriggerEntry
{
	Oid trigger;
	uint64 generation; /* the generation of the catalog that the recorder was made from; 0: none */
	MemoryContext context;
	RsRecorder *recorder; /* NULL: the trigger records nothing */
} TriggerEntry;

static HTAB *triggers;

static bool
follows(const RsRow *row, Relation relation)
{
	Oid relid = RelationGetRelid(relation);
	Oid source = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE));

	return !rs_row_isnull(row, RS_SUBSCRIPTION_SOURCE) &&
		   (source == relid || (relation->rd_rel->relispartition &&
								list_member_oid(get_partition_ancestors(relid), source)));
}

/*
 * Make the recorder of a subscription for a relation, in the current context.  Return NULL if the
 * subscription does not follow the relation.
 */
static RsRecorder *
bind_recorder(const char *subscription, Relation relation)
{
	RsRow *row = rs_subscription_row_for_writer(subscription);
	RsRecorder *recorder;

	if (row == NULL || !follows(row, relation))
		return NULL;
	rs_watch_relation(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE)));
	rs_watch_relation(RelationGetRelid(relation));
	recorder = palloc(sizeof(RsRecorder));
	return rs_recorder_bind(row, RelationGetRelid(relation), recorder) ? recorder : NULL;
}

static const RsRecorder *
recorder_of(const TriggerData *trigger)
{
	Oid id = trigger->tg_trigger->tgoid;
	uint64 generation = rs_catalog_generation();
	TriggerEntry *entry;
	MemoryContext save;
	bool found;

	if (triggers == NULL)
	{
		HASHCTL control = {.keysize = sizeof(Oid), .entrysize = sizeof(TriggerEntry)};

		triggers = hash_create("ruststream triggers", 16, &control, HASH_ELEM | HASH_BLOBS);
	}
	entry = hash_search(triggers, &id, HASH_ENTER, &found);
	if (!found)
		*entry = (TriggerEntry){.trigger = id};
	if (entry->generation == generation)
		return entry->recorder;

	/*
	 * Keep the old recorder until the transaction ends.  A caller may still use it, if an index of
	 * the change queue has run code that fired this trigger again.
	 */
	if (entry->context != NULL)
		MemoryContextSetParent(entry->context, TopTransactionContext);
	entry->context = NULL;
	entry->generation = 0;
	entry->context =
		AllocSetContextCreate(CacheMemoryContext, "ruststream recorder", ALLOCSET_SMALL_SIZES);
	save = MemoryContextSwitchTo(entry->context);
	entry->recorder = trigger->tg_trigger->tgnargs == 1
						  ? bind_recorder(trigger->tg_trigger->tgargs[0], trigger->tg_relation)
						  : NULL;
	MemoryContextSwitchTo(save);
	/* If the catalog has changed since, the next call binds the recorder again. */
	entry->generation = generation;
	return entry->recorder;
}

/* ----------------------------------------------------------------- recording */

/* A key that does not fit into this many bytes is not remembered, so it is recorded each time. */
#define REMEMBERED_BYTES 40
#define REMEMBERED 64

/*
 * Return true if this statement has recorded the key before.  Otherwise, remember the key.
 *
 * The keys are stored in fn_extra, which exists only as long as the statement.
 */
static bool
is_recorded(FmgrInfo *function, const char *key)
{
	char(*remembered)[REMEMBERED_BYTES] = function->fn_extra;
	char *slot;

	if (remembered == NULL)
		function->fn_extra = remembered =
			MemoryContextAllocZero(function->fn_mcxt, REMEMBERED * REMEMBERED_BYTES);
	if (strlen(key) >= REMEMBERED_BYTES)
		return false;
	slot = remembered[rs_id_hash(key) % REMEMBERED];
	/* An empty key looks like an empty slot. */
	if (key[0] != '\0' && strcmp(slot, key) == 0)
		return true;
	strcpy(slot, key);
	return false;
}

/* Return true if the subscription's handler makes this change while it runs for the same key. */
static bool
is_own(const RsRecorder *recorder, const char *key)
{
	return rs_subscription_in_handler != NULL &&
		   rs_subscription_in_handler->id == recorder->subscription &&
		   rs_delivery_in_handler->row.has_series &&
		   strcmp(TextDatumGetCString(rs_delivery_in_handler->row.series), key) == 0;
}

/* Record a key.  It is NULL if one of its columns is null, and is then not recorded. */
static void
record(const RsRecorder *recorder, FmgrInfo *function, const char *key)
{
	if (key != NULL && !is_own(recorder, key) && !is_recorded(function, key))
		rs_record_change(recorder,
						 &(RsChange){.key = key, .transaction = GetTopFullTransactionId()});
}

/* -------------------------------------------------------------------- updates */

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
	Form_pg_attribute attribute = TupleDescAttr(before->tts_tupleDescriptor, column - 1);
	bool was_null;
	bool is_null;
	Datum old_value;
	Datum new_value;

	if (attribute->attisdropped)
		return false;
	old_value = slot_getattr(before, column, &was_null);
	new_value = slot_getattr(after, column, &is_null);
	return was_null != is_null || (!is_null && !is_same(old_value, new_value, attribute));
}

static bool
has_changed_columns(const RsRecorder *recorder, TupleTableSlot *before, TupleTableSlot *after)
{
	int count =
		recorder->every_column ? before->tts_tupleDescriptor->natts : recorder->column_count;

	for (int i = 0; i < count; i++)
	{
		AttrNumber column = recorder->every_column ? i + 1 : recorder->columns[i];

		if (column != InvalidAttrNumber && has_changed(before, after, column))
			return true;
	}
	return false;
}

/*
 * Record the key of an updated row, and its old key if that has changed.
 *
 * Do not record an update that changes nothing.  Otherwise, two handlers could wake each other
 * forever.
 */
static void
record_update(const RsRecorder *recorder, FmgrInfo *function, TupleTableSlot *before,
			  TupleTableSlot *after)
{
	char *old_key = rs_recorder_key(recorder, before);
	char *new_key = rs_recorder_key(recorder, after);
	bool has_moved = old_key == NULL || new_key == NULL || strcmp(old_key, new_key) != 0;

	if (has_moved)
		record(recorder, function, old_key);
	if (has_moved || has_changed_columns(recorder, before, after))
		record(recorder, function, new_key);
}

/* ------------------------------------------------------------------- TRUNCATE */

/*
 * Record the keys of all rows of a table before a TRUNCATE.  Use the latest snapshot, because
 * TRUNCATE also removes rows that its transaction's snapshot does not show.
 */
static void
record_table(const char *subscription, FmgrInfo *function, Oid relid)
{
	Relation relation = table_open(relid, NoLock);
	RsRecorder *recorder = bind_recorder(subscription, relation);
	Snapshot snapshot;
	TableScanDesc scan;
	TupleTableSlot *slot;
	MemoryContext context;
	MemoryContext save;

	if (recorder == NULL || !RELKIND_HAS_TABLE_AM(relation->rd_rel->relkind))
	{
		table_close(relation, NoLock);
		return;
	}
	context = AllocSetContextCreate(CurrentMemoryContext, "ruststream keys", ALLOCSET_SMALL_SIZES);
	snapshot = RegisterSnapshot(GetLatestSnapshot());
	scan = table_beginscan(relation, snapshot, 0, NULL);
	slot = table_slot_create(relation, NULL);
	save = MemoryContextSwitchTo(context);
	while (table_scan_getnextslot(scan, ForwardScanDirection, slot))
	{
		CHECK_FOR_INTERRUPTS();
		record(recorder, function, rs_recorder_key(recorder, slot));
		MemoryContextReset(context);
	}
	MemoryContextSwitchTo(save);
	ExecDropSingleTupleTableSlot(slot);
	table_endscan(scan);
	UnregisterSnapshot(snapshot);
	MemoryContextDelete(context);
	table_close(relation, NoLock);
}

/* ----------------------------------------------------------------- the trigger */

/*
 * ruststream.record_change(subscription): record the key of a changed row in the change queue of
 * a subscription.  Before a TRUNCATE, record the keys of all rows.
 */
Datum
rs_sql_record_change(PG_FUNCTION_ARGS)
{
	const TriggerData *trigger = (const TriggerData *) fcinfo->context;
	const RsRecorder *recorder;
	bool is_truncate;

	if (!CALLED_AS_TRIGGER(fcinfo))
		ereport(ERROR, errcode(ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED),
				errmsg("function \"ruststream.record_change\" can only be called by a trigger"));
	is_truncate = TRIGGER_FIRED_BY_TRUNCATE(trigger->tg_event);
	/* In a BEFORE row trigger, returning NULL would discard the row. */
	if (!is_truncate &&
		(!TRIGGER_FIRED_AFTER(trigger->tg_event) || !TRIGGER_FIRED_FOR_ROW(trigger->tg_event)))
		ereport(ERROR, errcode(ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED),
				errmsg("function \"ruststream.record_change\" must be called after each row"),
				errhint("Let ruststream.on_change create the trigger."));

	recorder = recorder_of(trigger);
	if (recorder == NULL)
		PG_RETURN_POINTER(NULL);
	if (is_truncate)
	{
		ListCell *cell;

		foreach (cell, find_all_inheritors(RelationGetRelid(trigger->tg_relation), NoLock, NULL))
			record_table(trigger->tg_trigger->tgargs[0], fcinfo->flinfo, lfirst_oid(cell));
	}
	else if (TRIGGER_FIRED_BY_UPDATE(trigger->tg_event))
		record_update(recorder, fcinfo->flinfo, trigger->tg_trigslot, trigger->tg_newslot);
	else
		record(recorder, fcinfo->flinfo, rs_recorder_key(recorder, trigger->tg_trigslot));
	PG_RETURN_POINTER(NULL);
}
