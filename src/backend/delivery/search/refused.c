/*-------------------------------------------------------------------------
 *
 * refused.c
 *	  An engine's copy of ruststream_internal.refused_row: the rows that a claim has failed on.
 *
 * Claims skip these rows until their backoff ends.  refusal.c finds them, and
 * sql/shared/refusal.sql describes the table.
 *
 * A claim does not read that table.  The engine loads it with the subscription and after a failed
 * claim, so an outdated copy costs at most one more such failure.  While the copy has entries, the
 * engine reviews them now and then, because no claim meets a row that a user has deleted.
 *
 * Twin: src/sql/plain/delivery/search/refused_rows.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/search/search.h"
#include "backend/shmem/shmem.h"
#include "backend/subtransaction.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/namespace.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* The columns of ruststream_internal.refused_row. */
enum
{
	COLUMN_SUBSCRIPTION_ID = 1,
	COLUMN_ROW_ID,
	COLUMN_FAILURES,
	COLUMN_UNTIL,
	COLUMN_SUBSCRIPTION_VERSION
};

/* The time between two reviews is at least this, and ten times the duration of the last one. */
#define REVIEW_INTERVAL USECS_PER_SEC
#define REVIEW_REST_FACTOR 10

/* The most bytes of ids that are noted for one claim.  The last ones matter most. */
#define MAX_MET_BYTES 65536

/* ------------------------------------------------------------------- the copy */

static Datum
read_column(HeapTuple tuple, Relation table, AttrNumber column)
{
	bool isnull;
	Datum value = heap_getattr(tuple, column, RelationGetDescr(table), &isnull);

	Assert(!isnull);
	return value;
}

static void
copy_entry(RsEngine *engine, HeapTuple tuple, Relation table)
{
	RsRefusedRows *refused = &engine->claims.refused;
	char *id = TextDatumGetCString(read_column(tuple, table, COLUMN_ROW_ID));
	Datum version = read_column(tuple, table, COLUMN_SUBSCRIPTION_VERSION);
	uint64 id_hash = rs_id_hash(id);
	RsRefused entry = {.id_hash = id_hash};

	if (refused->context == NULL)
		refused->context =
			AllocSetContextCreate(engine->context, "ruststream refused", ALLOCSET_DEFAULT_SIZES);
	if (refused->entries == NULL)
	{
		HASHCTL control = {
			.keysize = sizeof(uint64), .entrysize = sizeof(RsRefused), .hcxt = refused->context};

		refused->entries = hash_create("ruststream refused rows", 16, &control,
									   HASH_ELEM | HASH_BLOBS | HASH_CONTEXT);
	}
	entry.id = MemoryContextStrdup(refused->context, id);
	entry.failures = DatumGetInt32(read_column(tuple, table, COLUMN_FAILURES));
	entry.until = DatumGetTimestampTz(read_column(tuple, table, COLUMN_UNTIL));
	if (DatumGetTransactionId(version) == engine->subscription->version)
		entry.waits_until = rs_steady_time(entry.until);
	*(RsRefused *) hash_search(refused->entries, &id_hash, HASH_ENTER, NULL) = entry;
	pfree(id);
}

void
rs_refused_load(RsEngine *engine, const char *id)
{
	RsRefusedRows *refused = &engine->claims.refused;
	Oid schema = get_namespace_oid(RS_INTERNAL_SCHEMA, false);
	Relation table = table_open(get_relname_relid("refused_row", schema), AccessShareLock);
	Snapshot snapshot = RegisterSnapshot(GetLatestSnapshot());
	ScanKeyData keys[2];
	SysScanDesc scan;
	HeapTuple tuple;

	ScanKeyInit(&keys[0], COLUMN_SUBSCRIPTION_ID, BTEqualStrategyNumber, F_INT4EQ,
				Int32GetDatum(engine->subscription_id));
	if (id != NULL)
	{
		ScanKeyInit(&keys[1], COLUMN_ROW_ID, BTEqualStrategyNumber, F_TEXTEQ,
					CStringGetTextDatum(id));
		keys[1].sk_collation = TupleDescAttr(table->rd_att, COLUMN_ROW_ID - 1)->attcollation;
	}
	else if (refused->entries != NULL)
	{
		refused->entries = NULL;
		MemoryContextReset(refused->context);
	}
	scan = systable_beginscan(table, get_relname_relid("refused_row_pkey", schema), true, snapshot,
							  id != NULL ? 2 : 1, keys);
	while (HeapTupleIsValid(tuple = systable_getnext(scan)))
		copy_entry(engine, tuple, table);
	systable_endscan(scan);
	UnregisterSnapshot(snapshot);
	table_close(table, AccessShareLock);
}

const RsRefused *
rs_refused_find(const RsEngine *engine, const char *id)
{
	uint64 id_hash;

	if (engine->claims.refused.entries == NULL)
		return NULL;
	id_hash = rs_id_hash(id);
	return hash_search(engine->claims.refused.entries, &id_hash, HASH_FIND, NULL);
}

/* --------------------------------------------------------------------- claims */

bool
rs_refused_is_waiting(RsEngine *engine, const char *id)
{
	const RsRefused *entry = rs_refused_find(engine, id);

	if (entry == NULL || entry->waits_until <= engine->claims.backoff.claim_began)
		return false;
	/* A drain must end, and such a row may never become claimable. */
	if (!engine->is_drain)
		engine->claims.backoff.until = Min(engine->claims.backoff.until, entry->waits_until);
	return true;
}

void
rs_note_met_row(RsEngine *engine, const char *id)
{
	StringInfo met = &engine->claims.refused.met;

	if (met->len > MAX_MET_BYTES)
		met->len = 0;
	appendBinaryStringInfoNT(met, id, (int) strlen(id) + 1);
}

List *
rs_met_rows(const RsEngine *engine)
{
	const StringInfoData *met = &engine->claims.refused.met;
	List *ids = NIL;

	for (int offset = 0; offset < met->len; offset += (int) strlen(met->data + offset) + 1)
		ids = lappend(ids, pstrdup(met->data + offset));
	return ids;
}

Datum
rs_id_of_text(const RsEngine *engine, const char *id)
{
	Oid input;
	Oid parameter;

	/* A stored id may violate a newer constraint of its domain. */
	getTypeInputInfo(getBaseType(engine->id_type.oid), &input, &parameter);
	return OidInputFunctionCall(input, unconstify(char *, id), parameter, -1);
}

Datum
rs_id_texts(const List *ids)
{
	Datum *texts = palloc(sizeof(Datum) * list_length(ids));
	ListCell *cell;

	foreach (cell, ids)
		texts[foreach_current_index(cell)] = CStringGetTextDatum(lfirst(cell));
	return rs_array(TEXTOID, texts, list_length(ids));
}

/* ----------------------------------------------------------------- forgetting */

void
rs_refused_forget(RsEngine *engine, const List *ids)
{
	NullableDatum arguments[] = {{Int32GetDatum(engine->subscription_id)}, {rs_id_texts(ids)}};

	(void) rs_call_as_extension("forget_refusals", lengthof(arguments), arguments);
}

void
rs_refused_forget_claimed(const RsClaim *claim)
{
	List *ids = NIL;

	for (int i = 0; i < claim->count && claim->engine->claims.refused.entries != NULL; i++)
	{
		if (rs_refused_find(claim->engine, claim->deliveries[i].row.id_text) != NULL)
			ids = lappend(ids, claim->deliveries[i].row.id_text);
	}
	if (ids != NIL)
		rs_refused_forget(claim->engine, ids);
}

static bool
read_id(void *arg)
{
	RsDelivery *delivery = arg;

	delivery->row.id = rs_id_of_text(delivery->engine, delivery->row.id_text);
	return true;
}

/* Return true if a claim will meet the entry's row again, once its wait is over. */
static bool
is_still_due(RsEngine *engine, const RsRefused *entry)
{
	RsDelivery delivery = {.engine = engine, .row.id_text = entry->id};
	RsValues values;
	ErrorData *error;

	/* The queue was distributed after the refusal, so it can no longer be searched as a whole. */
	if (engine->subscription->queue.is_distributed)
		return false;
	/* The id column may have another type now. */
	error = rs_in_subtransaction(read_id, &delivery);
	if (error != NULL && ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_DATA_EXCEPTION)
		return false;
	if (error != NULL)
		ReThrowError(error);
	rs_delivery_values(engine, &delivery, &values);
	rs_value_set(&values, RS_PARAM_UNTIL, TimestampTzGetDatum(Max(entry->until, values.clock)));
	return rs_execute(engine->queue_plans, RS_OP_DUE_BY, &values) > 0;
}

bool
rs_refused_needs_review(const RsEngine *engine)
{
	return engine->claims.refused.entries != NULL &&
		   engine->claims.refused.review_after <= rs_steady_now();
}

void
rs_refused_review(RsEngine *engine)
{
	RsRefusedRows *refused = &engine->claims.refused;
	TimestampTz began = rs_steady_now();
	List *obsolete = NIL;
	HASH_SEQ_STATUS scan;
	const RsRefused *entry;

	/* Set this first, so that a review that fails is not repeated immediately. */
	refused->review_after = began + REVIEW_INTERVAL;
	rs_refused_load(engine, NULL);
	if (refused->entries == NULL)
		return;
	hash_seq_init(&scan, refused->entries);
	while ((entry = hash_seq_search(&scan)) != NULL)
	{
		CHECK_FOR_INTERRUPTS();
		if (!is_still_due(engine, entry))
			obsolete = lappend(obsolete, entry->id);
	}
	if (obsolete != NIL)
	{
		rs_refused_forget(engine, obsolete);
		rs_refused_load(engine, NULL);
	}
	refused->review_after =
		began + Max(REVIEW_INTERVAL, (rs_steady_now() - began) * REVIEW_REST_FACTOR);
}
