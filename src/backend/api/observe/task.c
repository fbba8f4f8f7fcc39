/*-------------------------------------------------------------------------
 *
 * task.c
 *	  Read one task by its id.
 *
 * This reads the table without a query, because a query would run the code that users have attached
 * to the table.
 *
 * Twin: src/sql/plain/api/observe/why.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/holder.h"
#include "backend/api/observe/inspect.h"
#include "backend/api/observe/observe.h"
#include "backend/api/observe/task.h"
#include "backend/catalog/citus.h"
#include "backend/compat.h"
#include "backend/delivery/delivery.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/multixact.h"
#include "access/subtrans.h"
#include "access/table.h"
#include "access/tableam.h"
#include "catalog/pg_am_d.h"
#include "catalog/pg_inherits.h"
#include "storage/procarray.h"
#include "utils/datum.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* Return an index that finds a row by its id, or InvalidOid. */
static Oid
find_index(Relation relation, AttrNumber id)
{
	ListCell *cell;
	Oid result = InvalidOid;

	foreach (cell, RelationGetIndexList(relation))
	{
		Relation index = index_open(lfirst_oid(cell), NoLock);

		if (index->rd_index->indisvalid && index->rd_rel->relam == BTREE_AM_OID &&
			index->rd_index->indkey.values[0] == id &&
			heap_attisnull(index->rd_indextuple, Anum_pg_index_indpred, NULL))
			result = lfirst_oid(cell);
		index_close(index, NoLock);
	}
	return result;
}

/* A search for a task's row. */
typedef struct Search
{
	const RsQueue *queue;
	RsTask *task;
	Oid *locked;
	bool seeks_duplicate; /* go on after the first row */
} Search;

static bool read_task(Search *search, TupleTableSlot *slot);

static bool
find_by_id(Search *search, Relation relation, AttrNumber id, Snapshot snapshot)
{
	Oid index_id = find_index(relation, id);
	TupleTableSlot *slot;
	Relation index;
	Oid type;
	ScanKeyData key;
	IndexScanDesc scan;
	bool found = false;

	if (!OidIsValid(index_id))
	{
		search->task->lacks_index = true;
		return false;
	}
	index = index_open(index_id, NoLock);
	slot = table_slot_create(relation, NULL);
	type = index->rd_opcintype[0];
	ScanKeyEntryInitialize(
		&key, 0, 1, BTEqualStrategyNumber, InvalidOid, index->rd_indcollation[0],
		get_opcode(get_opfamily_member(index->rd_opfamily[0], type, type, BTEqualStrategyNumber)),
		search->task->id);
	scan = rs_index_beginscan(relation, index, snapshot, 1);
	index_rescan(scan, &key, 1, NULL, 0);
	while (!found && index_getnext_slot(scan, ForwardScanDirection, slot))
		found = read_task(search, slot);
	index_endscan(scan);
	ExecDropSingleTupleTableSlot(slot);
	index_close(index, NoLock);
	return found;
}

/*
 * Return the number of the column that has a role in the queue, or InvalidAttrNumber.
 *
 * Partitions may number their columns differently.
 */
static AttrNumber
find_column(const Search *search, Oid relid, rs_role role)
{
	const char *name = search->queue->table.column[role];

	if (name == NULL)
		return InvalidAttrNumber;
	return get_attnum(relid, name);
}

/* Find the task's id in a table or its partitions, and read its row. */
static bool
find_row(Search *search, Oid relid, Snapshot snapshot)
{
	Relation relation = rs_open_without_waiting(relid, search->locked);
	AttrNumber id = find_column(search, relid, RS_ROLE_ID);
	ListCell *cell;
	bool found = false;

	if (relation == NULL)
		return false;
	if (relation->rd_rel->relkind == RELKIND_PARTITIONED_TABLE)
	{
		foreach (cell, find_inheritance_children(relid, NoLock))
			found = found || find_row(search, lfirst_oid(cell), snapshot);
	}
	else
		found = find_by_id(search, relation, id, snapshot);
	table_close(relation, NoLock);
	return found;
}

/* Like find_row, but for a distributed queue search the table's shards on this node. */
static bool
find_here(Search *search, Oid relid, Snapshot snapshot)
{
	ListCell *cell;
	bool found = false;

	if (!search->queue->is_distributed)
		return find_row(search, relid, snapshot);
	foreach (cell, rs_local_shards(relid))
		found = found || find_row(search, ((RsLeaf *) lfirst(cell))->relid, snapshot);
	return found;
}

/* Read the column that has a role.  Return false if it is NULL or does not exist. */
static bool
read_column(const Search *search, TupleTableSlot *slot, rs_role role, Datum *value)
{
	AttrNumber attnum = find_column(search, slot->tts_tableOid, role);
	Form_pg_attribute attribute;
	bool isnull;

	if (attnum == InvalidAttrNumber)
		return false;
	attribute = TupleDescAttr(slot->tts_tupleDescriptor, attnum - 1);
	*value = slot_getattr(slot, attnum, &isnull);
	if (!isnull)
		*value = datumCopy(*value, attribute->attbyval, attribute->attlen);
	return !isnull;
}

static char *
read_text(const Search *search, TupleTableSlot *slot, rs_role role)
{
	Datum value;

	if (!read_column(search, slot, role, &value))
		return NULL;
	return rs_datum_text(value, search->queue->type[role]);
}

static char *
read_headers(const Search *search, TupleTableSlot *slot)
{
	Datum value;

	if (!read_column(search, slot, RS_ROLE_HEADERS, &value))
		return NULL;
	return rs_shown_headers(search->queue, value);
}

static TimestampTz
read_time(const Search *search, TupleTableSlot *slot, rs_role role)
{
	Datum value;

	return read_column(search, slot, role, &value) ? DatumGetTimestampTz(value) : 0;
}

/*
 * Return the top-level transaction of a running (sub)transaction, or InvalidTransactionId.  After a
 * savepoint was released, pg_locks shows only the top-level transaction.
 */
static TransactionId
running_transaction(TransactionId xid)
{
	if (!TransactionIdIsInProgress(xid))
		return InvalidTransactionId;
	return SubTransGetTopmostTransaction(xid);
}

/*
 * Return a transaction that has locked or changed the row and is in progress.  If the queue keeps
 * its rows, ignore the lock of a foreign key, because it does not stop a claim.
 */
static TransactionId
find_locker(HeapTupleHeader row, bool keeps_rows)
{
	TransactionId xmax = HeapTupleHeaderGetRawXmax(row);
	MultiXactMember *members;
	int count;

	if ((row->t_infomask & HEAP_XMAX_INVALID) != 0 ||
		(keeps_rows && HEAP_XMAX_IS_KEYSHR_LOCKED(row->t_infomask)))
		return InvalidTransactionId;
	if ((row->t_infomask & HEAP_XMAX_IS_MULTI) == 0)
		return running_transaction(xmax);
	count = GetMultiXactIdMembers(xmax, &members, false, HEAP_XMAX_IS_LOCKED_ONLY(row->t_infomask));
	for (int i = 0; i < count; i++)
	{
		if (keeps_rows && members[i].status == MultiXactStatusForKeyShare)
			continue;
		if (TransactionIdIsInProgress(members[i].xid))
			return running_transaction(members[i].xid);
	}
	return InvalidTransactionId;
}

/* Read a row that has the task's id.  Return false if the search must go on. */
static bool
read_task(Search *search, TupleTableSlot *slot)
{
	const rs_table *table = &search->queue->table;
	rs_role role = rs_ordering_group_role(table);
	RsTask *task = search->task;

	if (task->found)
	{
		task->has_duplicate = true;
		return true;
	}
	if (TTS_IS_BUFFERTUPLE(slot))
	{
		HeapTupleHeader row = ExecFetchSlotHeapTuple(slot, false, NULL)->t_data;

		task->writer = running_transaction(HeapTupleHeaderGetXmin(row));
		task->locker = find_locker(row, rs_table_keeps_ended(table));
	}
	task->found = true;
	task->table = slot->tts_tableOid;
	task->group = read_text(search, slot, RS_ROLE_GROUP);
	task->headers = read_headers(search, slot);
	task->outcome = read_text(search, slot, RS_ROLE_OUTCOME);
	task->attempt = read_text(search, slot, RS_ROLE_ATTEMPT);
	task->published_at = read_time(search, slot, RS_ROLE_PUBLISHED_AT);
	task->retry_after = read_time(search, slot, RS_ROLE_RETRY_AFTER);
	task->processed_at = read_time(search, slot, RS_ROLE_PROCESSED_AT);
	task->locked_until = read_time(search, slot, RS_ROLE_LOCKED_UNTIL);
	if (rs_table_ordering(table) != RS_ORDERING_NONE &&
		read_column(search, slot, role, &task->ordering_group))
		task->ordering_group_text = read_text(search, slot, role);
	if (table->lock_key != NULL)
		task->lock_key = rs_row_key(table->lock_key, slot);
	return !search->seeks_duplicate;
}

Datum
rs_task_id(const RsQueue *queue, char *text)
{
	Oid input;
	Oid parameter;

	/* A domain's constraints would run the table owner's code. */
	getTypeInputInfo(getBaseType(queue->type[RS_ROLE_ID]), &input, &parameter);
	return OidInputFunctionCall(input, text, parameter, -1);
}

void
rs_task_find(const RsQueue *queue, Datum id, RsTask *task, Oid *locked)
{
	Search search = {.queue = queue, .task = task, .locked = locked};
	Snapshot snapshot = RegisterSnapshot(GetLatestSnapshot());
	SnapshotData dirty;

	*task = (RsTask){.id = id, .id_text = rs_datum_text(id, queue->type[RS_ROLE_ID])};
	search.seeks_duplicate = queue->id_may_repeat;
	(void) find_here(&search, queue->relid, snapshot);
	if (!task->found && !OidIsValid(*locked))
	{
		/* This snapshot can see several versions of one row. */
		search.seeks_duplicate = false;
		InitDirtySnapshot(dirty);
		(void) find_here(&search, queue->relid, &dirty);
	}
	UnregisterSnapshot(snapshot);
}
