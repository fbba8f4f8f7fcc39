/*-------------------------------------------------------------------------
 *
 * tid.c
 *	  Check and delete a locked row by its TID.
 *
 * A DELETE statement costs about as much as a small handler, because it starts the executor and
 * searches an index.  In the row lock form, the claim has already found and locked the row.  So an
 * ack deletes the row directly, if the statement would do nothing else.  If the table keeps ended
 * rows, complete.c updates the row directly, or the rows of a batch share one UPDATE.
 *
 * Only a rewrite of the table can give the TID to another row.  The claim's lock keeps other
 * sessions from that, but a handler can TRUNCATE its queue.  So a TID is valid only in the
 * claim's transaction, and only until the engine is outdated.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/settle/complete.h"
#include "backend/delivery/settle/settle.h"
#include "backend/shortcut.h"

#include "access/heapam.h"
#include "access/table.h"
#include "access/xact.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "storage/bufmgr.h"
#include "storage/lmgr.h"
#include "utils/acl.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

static bool
is_at_tid(Relation relation, ItemPointerData tid)
{
	TupleTableSlot *slot = table_slot_create(relation, NULL);
	bool found = table_tuple_fetch_row_version(relation, &tid, SnapshotSelf, slot);

	ExecDropSingleTupleTableSlot(slot);
	return found;
}

bool
rs_is_as_claimed(const RsDelivery *delivery)
{
	Relation relation = table_open(delivery->row.table_oid, NoLock);
	bool found = is_at_tid(relation, delivery->row.tid);

	table_close(relation, NoLock);
	return found;
}

/*
 * Return true if a DELETE would be allowed, and would have no other effect than to delete rows.
 * Foreign keys that refer to the table are among its triggers.
 */
static bool
has_plain_delete(Relation relation)
{
	const TriggerDesc *triggers = relation->trigdesc;

	if (triggers != NULL &&
		(triggers->trig_delete_before_row || triggers->trig_delete_after_row ||
		 triggers->trig_delete_before_statement || triggers->trig_delete_after_statement))
		return false;
	return relation->rd_rules == NULL && !relation->rd_rel->relrowsecurity &&
		   relation->rd_tableam == GetHeapamTableAmRoutine() && !XactReadOnly &&
		   pg_class_aclcheck(RelationGetRelid(relation), GetUserId(), ACL_DELETE) == ACLCHECK_OK;
}

/*
 * If the statement fails, the responsible row is unknown, so recover.c halves the batch until it
 * has one row.  A user's trigger needs checks after each row, so such a table gets no shared
 * statement.
 */
void
rs_ack_batch(const RsClaim *claim)
{
	const RsEngine *engine = claim->engine;
	const RsQueue *queue = &engine->subscription->queue;
	Datum *ids;
	int count = 0;
	RsValues values;

	Assert(claim->is_batch && engine->form->locks_rows);

	if (claim->count == 1 || claim->below_savepoint || !rs_table_keeps_ended(&queue->table) ||
		queue->may_undo || queue->id_may_repeat || rs_engine_is_outdated(engine))
		return;
	ids = palloc(sizeof(Datum) * claim->count);
	for (int i = 0; i < claim->count; i++)
	{
		RsDelivery *delivery = &claim->deliveries[i];

		delivery->is_acked = delivery->status == RS_ATTEMPT_ANSWERED &&
							 delivery->answer.outcome == RS_OUTCOME_ACK &&
							 rs_is_as_claimed(delivery);
		if (delivery->is_acked)
			ids[count++] = delivery->row.id;
	}
	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(GetCurrentTimestamp()));
	rs_value_set(&values, RS_PARAM_IDS, rs_array(queue->type[RS_ROLE_ID], ids, count));
	if (rs_execute(engine->plans, RS_OP_ACK_MANY, &values) == count)
		return;
	/* A policy has kept a row.  The ordinary settlements find it, and accept the ended rows. */
	for (int i = 0; i < claim->count; i++)
		claim->deliveries[i].is_acked = false;
}

/* Delete a locked row of the queue.  Return false if that needs a statement. */
static bool
delete_in_place(const RsDelivery *delivery, Relation relation)
{
	ItemPointerData tid = delivery->row.tid;

	if (!has_plain_delete(relation) || !is_at_tid(relation, tid))
		return false;
	rs_trace_step(delivery->engine, RS_STEP_SETTLE, rs_outcome_word(RS_OUTCOME_ACK));
	CheckCmdReplicaIdentity(relation, CMD_DELETE);
	/* Deleting a value in the TOAST table needs a snapshot. */
	PushActiveSnapshot(GetTransactionSnapshot());
	simple_heap_delete(relation, &tid);
	PopActiveSnapshot();
	return true;
}

bool
rs_ack_in_place(const RsDelivery *delivery)
{
	const RsEngine *engine = delivery->engine;
	const RsQueue *queue = engine->table;
	Relation relation;
	bool is_done;

	Assert(engine->form->locks_rows && ItemPointerIsValid(&delivery->row.tid));

	if (delivery->is_acked)
	{
		rs_trace_step(engine, RS_STEP_SETTLE, rs_outcome_word(RS_OUTCOME_ACK));
		RS_FAILPOINT("after_settle");
		return true;
	}
	/* A partition that is no leaf needs a statement, because the queue can have triggers, too. */
	if (delivery->row.table_oid != queue->relid || !rs_allows_shortcuts())
		return false;
	/* Let the ack be a command of its own, which sees all changes of the handler. */
	CommandCounterIncrement();
	/* After rs_engine_renew, the transaction has only weaker locks, which allow CREATE INDEX. */
	LockRelationOid(queue->relid, RowExclusiveLock);
	if (rs_engine_is_outdated(engine))
		return false;

	relation = table_open(queue->relid, NoLock);
	if (rs_table_keeps_ended(&queue->table))
		is_done = rs_complete_in_place(delivery, relation);
	else
		is_done = delete_in_place(delivery, relation);
	table_close(relation, NoLock);
	if (!is_done)
		return false;
	/* Hide the row from the next handler of a shared commit. */
	CommandCounterIncrement();
	RS_FAILPOINT("after_settle");
	return true;
}
