/*-------------------------------------------------------------------------
 *
 * listed.c
 *	  Let the workers of a backlog share one search: a list of the next due rows.
 *
 * Starting the executor and descending an index cost many times as much as locking a row.  And if
 * each worker searches alone, each passes the ended rows and the rows of all other workers.  So a
 * claim that has a cursor (claim.c) takes the first row of a list in shared memory (due_list.c)
 * instead.  The claim that reaches the end of the list adds the following rows (due_rows.c).
 *
 * A list is only a hint, and reserves nothing:
 *
 * - A claim takes only the very version of a row that the search has seen, which therefore still
 *	 meets the search's conditions.  It compares xmin, because a vacuum gives TIDs to other rows.
 * - If the row has changed, the claim searches from its position up to the list's head.  So a new
 *	 version keeps its place.
 * - A row can appear in front of the head, or be lost with a worker.  So now and then, one claim
 *	 checks the index from its beginning, and puts such rows first.  The much cheaper probe for more
 *	 urgent rows runs more often.
 * - Only a statement can say that nothing is due.
 *
 * A list checks no privileges.  An engine has a cursor only after a statement has claimed a row,
 * and each change of a privilege, of the table or of the subscription drops the cursor.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/search/listed.h"
#include "backend/shortcut.h"

#include "access/heaptoast.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "miscadmin.h"
#include "storage/bufmgr.h"
#include "utils/datum.h"
#include "utils/snapmgr.h"

/* A claim turns to a statement if it has found the list empty, or has failed on a row, so often. */
#define MAX_STARTS 2
#define MAX_STEPS (4 * RS_DUE_ROWS)

typedef enum Attempt
{
	ATTEMPT_TAKEN,
	ATTEMPT_SKIPPED, /* a statement would skip the row, too */
	ATTEMPT_CHANGED, /* the listed version is gone */
	ATTEMPT_IGNORED  /* a trigger has prevented the lease */
} Attempt;

/* ------------------------------------------------------- who can use a list */

/* A row whose key is held gets skipped, so the next row of the same key could overtake it. */
static bool
shares_lock_keys(const rs_table *table)
{
	const char *id = table->column[RS_ROLE_ID];
	const char *cursor = table->lock_key;
	const char *start;
	size_t length;

	while (cursor != NULL && rs_key_next_column(&cursor, &start, &length))
	{
		if (strlen(id) == length && memcmp(id, start, length) == 0)
			return false;
	}
	return cursor != NULL;
}

/* Return true if a worker claims one row at a time, and would claim the same one as any other. */
static bool
claims_first_row(const RsEngine *engine)
{
	const RsSubscription *subscription = engine->subscription;
	const RsQueue *queue = &subscription->queue;
	const RsSkipList *skipped = &engine->claims.skipped;

	if (!engine->session->is_process || subscription->kind != RS_FOR_QUEUE ||
		subscription->batch_size > 0 || subscription->deliveries_per_commit > 1)
		return false;
	if (engine->table != queue || !queue->table.only || queue->id_may_repeat ||
		rs_table_ordering(&queue->table) != RS_ORDERING_NONE || shares_lock_keys(&queue->table))
		return false;
	return skipped->rows == NIL && skipped->lower_bound == NULL &&
		   skipped->yield.lower_bound == NULL && subscription->quarantined_count == 0;
}

/* Return true if a statement would see the same rows, and no other library needs to see it. */
static bool
may_read_directly(Relation table)
{
	return !table->rd_rel->relrowsecurity && rs_allows_shortcuts();
}

/* Return true if a statement would do nothing but lock and read the stored row. */
static bool
has_plain_claim(Relation table)
{
#if PG_VERSION_NUM >= 180000
	if (table->rd_att->constr != NULL && table->rd_att->constr->has_generated_virtual)
		return false;
#endif
	return may_read_directly(table) && table->rd_tableam == GetHeapamTableAmRoutine() &&
		   !IsolationUsesXactSnapshot() && !XactReadOnly;
}

static Oid
claim_index(RsEngine *engine)
{
	RsSubscription *subscription = engine->subscription;

	if (engine->table != &subscription->queue)
		return rs_queue_claim_index(engine->table);
	/* Finding the index takes longer than searching it. */
	if (!OidIsValid(subscription->claim_index))
		subscription->claim_index = rs_queue_claim_index(engine->table);
	return subscription->claim_index;
}

/* ------------------------------------------------------------ taking a row */

static bool
has_value(const RsQueue *queue, const TupleTableSlot *slot, rs_role role)
{
	return queue->attnum[role] != InvalidAttrNumber && !slot->tts_isnull[queue->attnum[role] - 1];
}

/* Copy the value of a role.  Only a payload stays in the TOAST table. */
static Datum
copy_value(const RsQueue *queue, const TupleTableSlot *slot, rs_role role)
{
	Form_pg_attribute column = TupleDescAttr(slot->tts_tupleDescriptor, queue->attnum[role] - 1);
	Datum value = slot->tts_values[queue->attnum[role] - 1];

	if (column->attlen == -1 && role != RS_ROLE_PAYLOAD &&
		VARATT_IS_EXTERNAL(DatumGetPointer(value)))
		return PointerGetDatum(PG_DETOAST_DATUM(value));
	return datumCopy(value, column->attbyval, column->attlen);
}

/* Read the remaining columns of a locked row, as rs_read_delivery does. */
static void
read_row(const RsEngine *engine, TupleTableSlot *slot, RsClaimedRow *row)
{
	const RsQueue *queue = engine->table;

	slot_getallattrs(slot);
	row->table_oid = queue->relid;
	row->old_lease = row->published_at = DT_NOBEGIN;
	if (has_value(queue, slot, RS_ROLE_ATTEMPT))
		row->attempt =
			rs_read_integer(queue, RS_ROLE_ATTEMPT, copy_value(queue, slot, RS_ROLE_ATTEMPT));
	row->attempt = Max(row->attempt, 1);
	if (has_value(queue, slot, RS_ROLE_PUBLISHED_AT))
		row->published_at = DatumGetTimestampTz(copy_value(queue, slot, RS_ROLE_PUBLISHED_AT));
	row->headers_isnull = !has_value(queue, slot, RS_ROLE_HEADERS);
	if (!row->headers_isnull)
		row->headers = copy_value(queue, slot, RS_ROLE_HEADERS);
	if (engine->subscription->handler.input != RS_INPUT_PAYLOAD)
	{
		/* Form the row again, because the stored one lacks the defaults of added columns. */
		HeapTuple whole = toast_build_flattened_tuple(slot->tts_tupleDescriptor, slot->tts_values,
													  slot->tts_isnull);

		row->input = PointerGetDatum(whole->t_data);
	}
	else if (has_value(queue, slot, RS_ROLE_PAYLOAD))
		row->input = copy_value(queue, slot, RS_ROLE_PAYLOAD);
	else
		row->input_isnull = true;
}

/* Write the lease of a locked row.  A statement does that, so that the table's triggers run. */
static bool
lease_row(RsEngine *engine, Datum id, RsDelivery *delivery)
{
	RsValues values;

	rs_claim_values(engine, 1, &values);
	rs_value_set(&values, RS_PARAM_ID, id);
	return rs_query_claim(engine, RS_OP_CLAIM_BUNDLE_ROW, RS_OP_CLAIM_BUNDLE_PAYLOAD, &values,
						  delivery) > 0;
}

/* Lock the version in the slot.  The slot pins its page, so the TID cannot pass to another row. */
static Attempt
lock_row(const RsQueue *queue, Relation table, ItemPointerData tid, TupleTableSlot *slot)
{
	LockTupleMode mode =
		rs_table_keeps_ended(&queue->table) ? LockTupleNoKeyExclusive : LockTupleExclusive;
	TM_FailureData failure;
	TM_Result result =
		table_tuple_lock(table, &tid, GetActiveSnapshot(), slot, GetCurrentCommandId(false), mode,
						 LockWaitSkip, 0, &failure);

	if (result == TM_Ok)
		return ATTEMPT_TAKEN;
	return result == TM_WouldBlock ? ATTEMPT_SKIPPED : ATTEMPT_CHANGED;
}

/* Take the version in the slot as the queue's form does. */
static Attempt
take_version(RsEngine *engine, Relation table, const RsDueRow *listed, TupleTableSlot *slot,
			 RsDelivery *delivery)
{
	const RsQueue *queue = engine->table;
	RsClaimedRow row = {.priority = listed->priority, .due = listed->due, .tid = listed->tid};
	Attempt attempt;

	slot_getsomeattrs(slot, queue->attnum[RS_ROLE_ID]);
	row.id = copy_value(queue, slot, RS_ROLE_ID);
	row.id_text = rs_datum_text(row.id, queue->type[RS_ROLE_ID]);
	if (rs_is_waiting(engine, row.id_text))
		return ATTEMPT_SKIPPED;
	rs_note_met_row(engine, row.id_text);
	if (rs_table_form(&queue->table) == RS_FORM_ADVISORY_LOCK)
	{
		char *key = rs_free_key(queue, table, ExecFetchSlotHeapTuple(slot, false, NULL));

		if (key == NULL)
			return ATTEMPT_SKIPPED;
		delivery->row.id = row.id;
		delivery->lock.key = key;
		rs_lock_set_add(&delivery->lock.set, key);
		return ATTEMPT_TAKEN;
	}
	attempt = lock_row(queue, table, listed->tid, slot);
	if (attempt != ATTEMPT_TAKEN)
		return attempt;
	if (!engine->form->locks_rows)
		return lease_row(engine, row.id, delivery) ? ATTEMPT_TAKEN : ATTEMPT_IGNORED;
	read_row(engine, slot, &row);
	delivery->row = row;
	delivery->claimed_at = GetCurrentTimestamp();
	return ATTEMPT_TAKEN;
}

static bool
fetch_version(Relation table, const RsDueRow *listed, TupleTableSlot *slot)
{
	ItemPointerData tid = listed->tid;

	/* A vacuum may have cut the block off. */
	if (ItemPointerGetBlockNumber(&tid) >= RelationGetNumberOfBlocks(table) ||
		!table_tuple_fetch_row_version(table, &tid, SnapshotSelf, slot))
		return false;
	return HeapTupleHeaderGetRawXmin(ExecFetchSlotHeapTuple(slot, false, NULL)->t_data) ==
			   listed->xmin ||
		   RS_DEFECT("trust_listed_tid");
}

static Attempt
take_row(RsEngine *engine, Relation table, const RsDueRow *listed, RsDelivery *delivery)
{
	MemoryContext save = MemoryContextSwitchTo(engine->claim_context);
	TupleTableSlot *slot = table_slot_create(table, NULL);
	Attempt attempt = ATTEMPT_CHANGED;

	if (fetch_version(table, listed, slot))
		attempt = take_version(engine, table, listed, slot, delivery);
	ExecDropSingleTupleTableSlot(slot);
	MemoryContextSwitchTo(save);
	return attempt;
}

/* ------------------------------------------------------- following the list */

/* Make the search that a step asks for, and return the number of rows that it has found. */
static int
search_for_list(RsEngine *engine, Relation table, const RsDueStep *step, const RsPosition *own)
{
	RsPosition head = rs_due_position(engine, &step->row);
	RsDueSearch search = {.engine = engine,
						  .table = table,
						  .index = step->key.index,
						  .due_by = step->due_by,
						  .limit = RS_DUE_ROWS};
	RsDueRow rows[RS_DUE_ROWS];
	int count;

	if (step->action == RS_DUE_START || step->action == RS_DUE_INSERT)
		search.from = own;
	if (step->action == RS_DUE_EXTEND)
		search.from = &head;
	if (step->action == RS_DUE_INSERT || step->action == RS_DUE_CHECK)
		search.before = &head;
	if (step->action == RS_DUE_PROBE)
		search.more_urgent_than = &head.priority;
	count = rs_find_due_rows(&search, rows);
	rs_due_list_add(step, rows, count);
	return count;
}

static bool
follow_list(RsEngine *engine, Relation table, RsDelivery *delivery)
{
	const RsSubscription *subscription = engine->subscription;
	RsCursor *cursor = &engine->claims.cursor;
	RsDueStep step = {.key = {.database = MyDatabaseId,
							  .subscription = subscription->id,
							  .version = subscription->version,
							  .file = table->rd_rel->relfilenode,
							  .index = claim_index(engine),
							  .id_type = engine->id_type.oid},
					  .due_by = rs_claim_time(engine),
					  .has_priorities = engine->table->attnum[RS_ROLE_PRIORITY] != 0,
					  /* A statement's row may be the first of several that the list lacks. */
					  .knows_gap = !cursor->follows_list};
	RsPosition own = cursor->position;
	RsDueRow changed;
	int starts = 0;

	for (int steps = 0; steps < MAX_STEPS; steps++)
	{
		RsDueAction action = rs_due_list_next(&step);

		if (action == RS_DUE_UNAVAILABLE || (action == RS_DUE_START && starts++ == MAX_STARTS))
			return false;
		if (action == RS_DUE_TAKE)
		{
			Attempt attempt = take_row(engine, table, &step.row, delivery);

			if (attempt == ATTEMPT_TAKEN)
				return true;
			if (attempt == ATTEMPT_IGNORED)
			{
				/* Only a claim from the beginning reports such a row (refusal.c). */
				cursor->is_set = false;
				return false;
			}
			step.knows_gap = attempt == ATTEMPT_CHANGED && !RS_DEFECT("skip_changed_row");
			changed = step.row;
			own = rs_due_position(engine, &changed);
			continue;
		}
		if (search_for_list(engine, table, &step, &own) == 0 && action == RS_DUE_START)
		{
			/* The statement behind the cursor would find nothing either. */
			cursor->is_set = false;
			return false;
		}
		step.knows_gap = false;
		step.has_checked |= action == RS_DUE_CHECK || action == RS_DUE_PROBE;
	}
	return false;
}

bool
rs_claim_listed(RsEngine *engine, RsDelivery *delivery)
{
	Relation table;
	bool is_claimed = false;

	Assert(engine->claims.cursor.is_set);

	if (!claims_first_row(engine))
		return false;
	/* rs_engine_begin_claim has locked the table and its indexes. */
	table = table_open(engine->table->relid, NoLock);
	if (has_plain_claim(table))
	{
		PushActiveSnapshot(GetTransactionSnapshot());
		is_claimed = follow_list(engine, table, delivery);
		PopActiveSnapshot();
	}
	table_close(table, NoLock);
	return is_claimed;
}

/* ---------------------------------------------------- workers without a list */

/* Return false if the claim index shows that no row is more urgent than the cursor. */
static bool
may_have_urgent_row(RsEngine *engine)
{
	RsDueSearch search = {.engine = engine,
						  .due_by = rs_claim_time(engine),
						  .limit = 1,
						  .more_urgent_than = &engine->claims.cursor.position.priority};
	int count = -1;

	search.table = table_open(engine->table->relid, NoLock);
	if (engine->table->table.only && may_read_directly(search.table))
	{
		search.index = claim_index(engine);
		PushActiveSnapshot(GetTransactionSnapshot());
		count = rs_find_due_rows(&search, NULL);
		PopActiveSnapshot();
	}
	table_close(search.table, NoLock);
	return count != 0;
}

bool
rs_cursor_is_overtaken(RsEngine *engine)
{
	const RsSkipList *skipped = &engine->claims.skipped;
	RsProbes *probes = &engine->claims.cursor.probes;
	TimestampTz now = rs_steady_now();

	if (!engine->session->is_process ||
		engine->table->attnum[RS_ROLE_PRIORITY] == InvalidAttrNumber ||
		!rs_probe_is_due(probes, now))
		return false;
	/* During a round, skip.c deliberately lets less urgent rows go first. */
	if (skipped->rows != NIL || skipped->lower_bound != NULL)
		return false;
	if (may_have_urgent_row(engine))
		return true;
	probes->began = now;
	rs_probe_has_taken(probes, rs_steady_now() - now);
	return false;
}
