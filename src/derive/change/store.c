/*-------------------------------------------------------------------------
 *
 * store.c
 *	  Read and write the log, the waiting keys and the progress directly, without the executor.
 *
 * The functions for system catalogs do the writing, because they maintain indexes without an
 * executor state.  They check no types, so this file first checks that the table is as the C code
 * expects it.  They support no expression indexes, so some partial aggregates do need the executor.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/backend.h"
#include "derive/change/store.h"
#include "backend/compat.h"

#include "access/heaptoast.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/namespace.h"
#include "executor/executor.h"
#include "nodes/execnodes.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

static void
require_unaltered(bool is_unaltered, const char *name)
{
	if (!is_unaltered)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("table %s.%s was altered", RS_INTERNAL_SCHEMA, name),
				errdetail("Its columns or its indexes have changed."),
				errhint("Undo that change."));
}

RsStore *
rs_store_open(const RsStoreLayout *layout, LOCKMODE mode)
{
	Oid relid = get_relname_relid(layout->name, get_namespace_oid(RS_INTERNAL_SCHEMA, false));
	RsStore *store = palloc0(sizeof(RsStore));
	bool fits;

	require_unaltered(OidIsValid(relid), layout->name);
	store->table = table_open(relid, mode);
	fits = RelationGetNumberOfAttributes(store->table) == layout->natts;
	for (int i = 0; fits && i < layout->natts; i++)
		fits = TupleDescAttr(RelationGetDescr(store->table), i)->atttypid == layout->types[i];
	require_unaltered(fits, layout->name);
	return store;
}

void
rs_store_close(RsStore *store)
{
	if (store->indexes != NULL)
		CatalogCloseIndexes(store->indexes);
	if (store->state != NULL)
	{
		ExecResetTupleTable(store->state->es_tupleTable, false);
		FreeExecutorState(store->state);
	}
	table_close(store->table, NoLock);
	pfree(store);
}

/* Open the indexes.  Only those of a partial aggregate may have expressions, which are hashes. */
static void
open_indexes(RsStore *store)
{
	MemoryContext save = MemoryContextSwitchTo(GetMemoryChunkContext(store));
	bool has_expressions = false;

	store->indexes = CatalogOpenIndexes(store->table);
	for (int i = 0; i < store->indexes->ri_NumIndices; i++)
		has_expressions |= store->indexes->ri_IndexRelationInfo[i]->ii_Expressions != NIL;
	if (has_expressions)
	{
		require_unaltered(store->table->rd_rel->relkind == RELKIND_MATVIEW,
						  RelationGetRelationName(store->table));
		store->state = CreateExecutorState();
		store->row = table_slot_create(store->table, &store->state->es_tupleTable);
	}
	MemoryContextSwitchTo(save);
}

static void
write_with_executor(RsStore *store, ItemPointer tid, HeapTuple tuple)
{
	MemoryContext save = MemoryContextSwitchTo(GetPerTupleMemoryContext(store->state));
	RsIndexesToUpdate indexes = RS_ALL_INDEXES;

	ExecForceStoreHeapTuple(tuple, store->row, false);
	if (tid == NULL)
		simple_table_tuple_insert(store->table, store->row);
	else
		simple_table_tuple_update(store->table, tid, store->row, GetActiveSnapshot(), &indexes);
	if (indexes != RS_NO_INDEXES)
		rs_insert_index_tuples(store->indexes, store->row, store->state, tid != NULL, indexes);
	MemoryContextSwitchTo(save);
	ResetPerTupleExprContext(store->state);
}

/* A commit has no snapshot any more, but PostgreSQL 18 wants one for a table with TOAST. */
static void
push_snapshot(void)
{
	PushActiveSnapshot(ActiveSnapshotSet() ? GetActiveSnapshot() : GetTransactionSnapshot());
}

/* Insert a row, or replace the one with this TID. */
static void
write_row(RsStore *store, ItemPointer tid, Datum *values, bool *nulls)
{
	HeapTuple tuple = heap_form_tuple(RelationGetDescr(store->table), values, nulls);

	if (store->indexes == NULL)
		open_indexes(store);
	push_snapshot();
	if (store->state != NULL)
		write_with_executor(store, tid, tuple);
	else if (tid == NULL)
		CatalogTupleInsertWithInfo(store->table, tuple, store->indexes);
	else
		CatalogTupleUpdateWithInfo(store->table, tid, tuple, store->indexes);
	PopActiveSnapshot();
	heap_freetuple(tuple);
}

void
rs_store_insert(RsStore *store, Datum *values, bool *nulls)
{
	write_row(store, NULL, values, nulls);
}

void
rs_store_insert_all(RsStore *store, const List *tuples)
{
	/* Slots do not pin a copy, and so need not be dropped one by one. */
	TupleDesc columns = CreateTupleDescCopy(RelationGetDescr(store->table));
	TupleTableSlot **rows = palloc(sizeof(TupleTableSlot *) * list_length(tuples));
	int count = 0;
	ListCell *cell;

	if (store->indexes == NULL)
		open_indexes(store);
	Assert(store->state == NULL);
	push_snapshot();
	foreach (cell, tuples)
	{
		HeapTuple tuple = lfirst(cell);

		/* The function for many rows would give the index no TID for a tuple that it toasts. */
		if (HeapTupleHasExternal(tuple) || tuple->t_len > TOAST_TUPLE_THRESHOLD)
			CatalogTupleInsertWithInfo(store->table, tuple, store->indexes);
		else
			rows[count++] = ExecStoreHeapTuple(
				tuple, MakeSingleTupleTableSlot(columns, &TTSOpsHeapTuple), true);
	}
	CatalogTuplesMultiInsertWithInfo(store->table, rows, count, store->indexes);
	PopActiveSnapshot();
}

void
rs_store_update(RsStore *store, ItemPointer tid, Datum *values, bool *nulls)
{
	write_row(store, tid, values, nulls);
}

void
rs_store_delete(RsStore *store, ItemPointer tid)
{
	CatalogTupleDelete(store->table, tid);
}

RsScan *
rs_scan_open(RsStore *store, const char *index, Snapshot snapshot, int keys)
{
	Oid relid = get_relname_relid(index, RelationGetNamespace(store->table));
	RsScan *scan = palloc(sizeof(RsScan));

	require_unaltered(OidIsValid(relid), RelationGetRelationName(store->table));
	scan->index = index_open(relid, AccessShareLock);
	scan->scan = rs_index_beginscan(store->table, scan->index, snapshot, keys);
	scan->direction = ForwardScanDirection;
	scan->row = table_slot_create(store->table, NULL);
	return scan;
}

void
rs_scan_search(RsScan *scan, ScanKey keys)
{
	index_rescan(scan->scan, keys, scan->scan->numberOfKeys, NULL, 0);
}

TupleTableSlot *
rs_scan_next(RsScan *scan)
{
	CHECK_FOR_INTERRUPTS();
	if (!index_getnext_slot(scan->scan, scan->direction, scan->row))
		return NULL;
	slot_getallattrs(scan->row);
	return scan->row;
}

void
rs_scan_close(RsScan *scan)
{
	ExecDropSingleTupleTableSlot(scan->row);
	index_endscan(scan->scan);
	index_close(scan->index, NoLock);
	pfree(scan);
}
