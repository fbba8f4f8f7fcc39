/*-------------------------------------------------------------------------
 *
 * rows.c
 *	  Sets of rows that spill to disk, and the scope that owns them.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/query/query.h"

#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "utils/memutils.h"
#include "utils/resowner.h"
#include "utils/snapmgr.h"

void
rs_scope_begin(RsScope *scope)
{
	scope->context =
		AllocSetContextCreate(CurTransactionContext, "ruststream scope", ALLOCSET_DEFAULT_SIZES);
	scope->outer = MemoryContextSwitchTo(scope->context);
	scope->owner = ResourceOwnerCreate(CurrentResourceOwner, "ruststream scope");
	scope->snapshot = NULL;
	scope->subject = scope->activity = NULL;
	rs_scope_renew(scope);
}

void
rs_scope_advance(RsScope *scope)
{
	CommandCounterIncrement();
	scope->snapshot->curcid = GetCurrentCommandId(false);
}

void
rs_scope_renew(RsScope *scope)
{
	UnregisterSnapshotFromOwner(scope->snapshot, scope->owner);
	CommandCounterIncrement();
	scope->snapshot = RegisterSnapshotOnOwner(GetTransactionSnapshot(), scope->owner);
}

void
rs_scope_end(RsScope *scope)
{
	/* As after an abort, because a commit would report the remaining files as leaks. */
	ResourceOwnerRelease(scope->owner, RESOURCE_RELEASE_BEFORE_LOCKS, false, false);
	ResourceOwnerRelease(scope->owner, RESOURCE_RELEASE_LOCKS, false, false);
	ResourceOwnerRelease(scope->owner, RESOURCE_RELEASE_AFTER_LOCKS, false, false);
	ResourceOwnerDelete(scope->owner);
	MemoryContextSwitchTo(scope->outer);
	MemoryContextDelete(scope->context);
}

RsRows *
rs_rows_create(const RsScope *scope, TupleDesc columns)
{
	MemoryContext context = MemoryContextSwitchTo(scope->context);
	ResourceOwner owner = CurrentResourceOwner;
	RsRows *rows = palloc0(sizeof(RsRows));

	rows->columns = columns;
	rows->slot = MakeSingleTupleTableSlot(columns, &TTSOpsMinimalTuple);
	/* A tuplestore remembers the current owner for its files. */
	CurrentResourceOwner = scope->owner;
	rows->store = tuplestore_begin_heap(false, false, work_mem);
	CurrentResourceOwner = owner;
	MemoryContextSwitchTo(context);
	return rows;
}

void
rs_rows_free(RsRows *rows)
{
	ExecDropSingleTupleTableSlot(rows->slot);
	tuplestore_end(rows->store);
	pfree(rows);
}

void
rs_rows_add_values(RsRows *rows, Datum *values, bool *nulls)
{
	tuplestore_putvalues(rows->store, rows->columns, values, nulls);
	rows->count++;
}

void
rs_rows_add(TupleTableSlot *row, void *rows)
{
	tuplestore_puttupleslot(((RsRows *) rows)->store, row);
	((RsRows *) rows)->count++;
}

TupleTableSlot *
rs_rows_first(RsRows *rows)
{
	tuplestore_select_read_pointer(rows->store, 0);
	tuplestore_rescan(rows->store);
	return rs_rows_next(rows);
}

TupleTableSlot *
rs_rows_next(RsRows *rows)
{
	/* A row from a file is allocated in the current context, and the slot frees it later. */
	MemoryContext context = MemoryContextSwitchTo(rows->slot->tts_mcxt);
	bool is_found;

	CHECK_FOR_INTERRUPTS();
	/* Statements that read these rows have their own positions. */
	tuplestore_select_read_pointer(rows->store, 0);
	is_found = tuplestore_gettupleslot(rows->store, true, false, rows->slot);
	MemoryContextSwitchTo(context);
	if (!is_found)
		return NULL;
	slot_getallattrs(rows->slot);
	return rows->slot;
}

static Bitmapset *
nulls_of(const TupleTableSlot *row, int width)
{
	Bitmapset *nulls = NULL;

	for (int i = 0; i < width; i++)
	{
		if (row->tts_isnull[i])
			nulls = bms_add_member(nulls, i);
	}
	return nulls;
}

static RsPatternRows *
create_pattern(const Bitmapset *nulls, RsRows *rows)
{
	RsPatternRows *pattern = palloc(sizeof(RsPatternRows));

	*pattern = (RsPatternRows){bms_copy(nulls), rows};
	return pattern;
}

List *
rs_rows_by_nulls(const RsScope *scope, RsRows *rows, int width)
{
	TupleTableSlot *row = width > 0 ? rs_rows_first(rows) : NULL;
	List *patterns = NIL;

	while (row != NULL && nulls_of(row, width) == NULL)
		row = rs_rows_next(rows);
	if (row == NULL)
		return list_make1(create_pattern(NULL, rows));
	for (row = rs_rows_first(rows); row != NULL; row = rs_rows_next(rows))
	{
		Bitmapset *nulls = nulls_of(row, width);
		int i = 0;

		while (i < list_length(patterns) &&
			   !bms_equal(((RsPatternRows *) list_nth(patterns, i))->nulls, nulls))
			i++;
		if (i == list_length(patterns))
			patterns =
				lappend(patterns, create_pattern(nulls, rs_rows_create(scope, rows->columns)));
		rs_rows_add(row, ((RsPatternRows *) list_nth(patterns, i))->rows);
		bms_free(nulls);
	}
	return patterns;
}

TupleDesc
rs_columns_like(List *expressions)
{
	TupleDesc columns = CreateTemplateTupleDesc(list_length(expressions));
	ListCell *cell;

	foreach (cell, expressions)
	{
		AttrNumber number = foreach_current_index(cell) + 1;

		TupleDescInitEntry(columns, number, psprintf("c%d", number), exprType(lfirst(cell)),
						   exprTypmod(lfirst(cell)), 0);
		TupleDescInitEntryCollation(columns, number, exprCollation(lfirst(cell)));
	}
	rs_finish_columns(columns);
	return columns;
}
