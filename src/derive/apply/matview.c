/*-------------------------------------------------------------------------
 *
 * matview.c
 *	  Write differences into a materialized view, in place.
 *
 * No SQL statement may change a materialized view, so this writes its heap and its indexes.  It has
 * no defaults, constraints or partitions.  It has no triggers either, so this records each change
 * for the subscriptions that follow it.
 *
 * A row of the target is found by the ctid that the run's snapshot shows.  That is still its newest
 * version, because the run took RowExclusiveLock before the snapshot, and is the only run of its
 * subscription.  The lock keeps out each REFRESH, CLUSTER and VACUUM FULL, but no reader.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/change.h"
#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "access/table.h"
#include "catalog/pg_type_d.h"
#include "executor/executor.h"
#include "nodes/makefuncs.h"
#include "storage/lmgr.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* The columns of a row version that still needs its index entries. */
enum
{
	TID,
	IS_UPDATE,
	INDEXES /* an RsIndexesToUpdate */
};

typedef struct Writing
{
	Relation view;
	Snapshot snapshot;
	AttrNumber *numbers; /* for each column of the comparison, its number in the view */
	EState *state;
	TupleTableSlot *row;
	RsRows *unindexed;
	List *recorders;
	TupleTableSlot *old_row;
} Writing;

/* ----------------------------------------------------------------- the heap */

/* Put a row of the query into writing->row.  It has the key first, so its columns are reordered. */
static void
fill_row(Writing *writing, const TupleTableSlot *wanted)
{
	TupleTableSlot *row = ExecClearTuple(writing->row);

	for (int i = 0; i < row->tts_tupleDescriptor->natts; i++)
	{
		row->tts_values[writing->numbers[i] - 1] = wanted->tts_values[i];
		row->tts_isnull[writing->numbers[i] - 1] = wanted->tts_isnull[i];
	}
	ExecStoreVirtualTuple(row);
}

/* Remember the version that has just been written.  The write has put its TID into the slot. */
static void
index_later(Writing *writing, bool is_update, RsIndexesToUpdate indexes)
{
	rs_rows_add_values(writing->unindexed,
					   (Datum[]){[TID] = PointerGetDatum(&writing->row->tts_tid),
								 [IS_UPDATE] = BoolGetDatum(is_update),
								 [INDEXES] = Int32GetDatum(indexes)},
					   (bool[]){false, false, false});
}

static void
insert_row(Writing *writing)
{
	simple_table_tuple_insert(writing->view, writing->row);
	index_later(writing, false, RS_ALL_INDEXES);
}

static void
update_row(Writing *writing, ItemPointer old)
{
	RsIndexesToUpdate indexes;

	simple_table_tuple_update(writing->view, old, writing->row, writing->snapshot, &indexes);
	/* After a HOT update, the old index entries lead to the new version. */
	if (indexes != RS_NO_INDEXES)
		index_later(writing, true, indexes);
}

static void
delete_row(Writing *writing, ItemPointer old)
{
	simple_table_tuple_delete(writing->view, old, writing->snapshot);
}

/*
 * Record a difference for the subscriptions that read this materialized view, before it is written.
 * They need the columns in their stored order, so the old row comes from the heap.
 */
static void
record_difference(Writing *writing, const RsDifference *difference)
{
	TupleTableSlot *before = NULL;
	TupleTableSlot *after = NULL;
	ListCell *cell;

	if (difference->target_row != NULL)
		before = writing->old_row;
	if (difference->view_row != NULL)
		after = writing->row;
	if (before != NULL &&
		!table_tuple_fetch_row_version(writing->view, rs_tid_of(difference->target_row),
									   SnapshotAny, before))
		elog(ERROR, "could not fetch an old row of \"%s\"", RelationGetRelationName(writing->view));
	foreach (cell, writing->recorders)
		rs_record_change(lfirst(cell), before, after);
}

static void
write_difference(Writing *writing, const RsDifference *difference)
{
	if (difference->view_row != NULL)
		fill_row(writing, difference->view_row);
	if (writing->recorders != NIL)
		record_difference(writing, difference);
	if (difference->target_row == NULL)
		insert_row(writing);
	else if (difference->view_row == NULL)
		delete_row(writing, rs_tid_of(difference->target_row));
	else
		update_row(writing, rs_tid_of(difference->target_row));
}

/* -------------------------------------------------------------- the indexes */

/* This comes last, when all old versions are gone, so that rows can swap unique values. */
static void
index_rows(Writing *writing)
{
	ResultRelInfo *result = makeNode(ResultRelInfo);

	InitResultRelInfo(result, writing->view, 0, NULL, 0);
	ExecOpenIndices(result, false);
	rs_each_stored_row (entry, writing->unindexed)
	{
		MemoryContext save = MemoryContextSwitchTo(GetPerTupleMemoryContext(writing->state));

		CHECK_FOR_INTERRUPTS();
		/* The run's snapshot does not show a version that this command has written. */
		if (!table_tuple_fetch_row_version(writing->view,
										   (ItemPointer) DatumGetPointer(entry->tts_values[TID]),
										   SnapshotAny, writing->row))
			elog(ERROR, "could not fetch a new row of \"%s\"",
				 RelationGetRelationName(writing->view));
		rs_insert_index_tuples(result, writing->row, writing->state,
							   DatumGetBool(entry->tts_values[IS_UPDATE]),
							   DatumGetInt32(entry->tts_values[INDEXES]));
		MemoryContextSwitchTo(save);
		ResetPerTupleExprContext(writing->state);
	}
	ExecCloseIndices(result);
}

/* ---------------------------------------------------------------- a writing */

/* Nothing below checks privileges or types, and a wrong type would corrupt the heap. */
static void
begin_writing(Writing *writing, const RsScope *scope, const RsComparer *comparer)
{
	Oid target = comparer->definition->target;
	Relation view = table_open(target, NoLock);
	TupleDesc stored = RelationGetDescr(view);
	ListCell *cell;

	Assert(CheckRelationLockedByMe(view, RowExclusiveLock, true));
	if (!rs_class_ownercheck(target, GetUserId()))
		aclcheck_error(ACLCHECK_NOT_OWNER, OBJECT_MATVIEW, RelationGetRelationName(view));
	if (view->rd_rel->relkind != RELKIND_MATVIEW || stored->natts != comparer->columns->natts)
		elog(ERROR, "\"%s\" does not have the columns of its query", RelationGetRelationName(view));
	*writing = (Writing){.view = view,
						 .snapshot = scope->snapshot,
						 .numbers = palloc(sizeof(AttrNumber) * stored->natts),
						 .state = CreateExecutorState(),
						 .row = table_slot_create(view, NULL),
						 .recorders = rs_recorders_of_matview(view),
						 .old_row = table_slot_create(view, NULL)};
	foreach (cell, comparer->names)
	{
		int i = foreach_current_index(cell);
		AttrNumber number = writing->numbers[i] =
			rs_column_number(rs_target_side(comparer->definition), lfirst(cell));

		if (number <= 0 || TupleDescAttr(stored, number - 1)->atttypid !=
							   TupleDescAttr(comparer->columns, i)->atttypid)
			elog(ERROR, "\"%s\" does not have the types of its query",
				 RelationGetRelationName(view));
	}
	writing->unindexed =
		rs_rows_create(scope, rs_columns_like(list_make3(makeNullConst(TIDOID, -1, InvalidOid),
														 makeNullConst(BOOLOID, -1, InvalidOid),
														 makeNullConst(INT4OID, -1, InvalidOid))));
}

static void
end_writing(Writing *writing)
{
	rs_rows_free(writing->unindexed);
	ExecDropSingleTupleTableSlot(writing->row);
	ExecDropSingleTupleTableSlot(writing->old_row);
	FreeExecutorState(writing->state);
	table_close(writing->view, NoLock);
	/* Let later commands of this transaction see the rows. */
	CommandCounterIncrement();
}

int64
rs_matview_write(const RsScope *scope, RsComparison *comparison)
{
	RsDifference difference;
	RsIdentity caller;
	Writing writing;
	int64 written = 0;

	if (!rs_comparison_next(comparison, &difference))
		return 0;
	begin_writing(&writing, scope, comparison->comparer);
	/* As in a REFRESH, the expressions of indexes run as the owner, in a restricted operation. */
	rs_become(GetUserId(), &caller);
	SetUserIdAndSecContext(writing.view->rd_rel->relowner,
						   caller.sec_context | SECURITY_RESTRICTED_OPERATION);
	PushCopiedSnapshot(scope->snapshot);
	do
	{
		MemoryContext save = MemoryContextSwitchTo(GetPerTupleMemoryContext(writing.state));

		write_difference(&writing, &difference);
		written++;
		MemoryContextSwitchTo(save);
		ResetPerTupleExprContext(writing.state);
	} while (rs_comparison_next(comparison, &difference));
	if (writing.unindexed->count > 0)
		index_rows(&writing);
	PopActiveSnapshot();
	rs_become_again(&caller);
	end_writing(&writing);
	return written;
}
