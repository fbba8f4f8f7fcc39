/*
 * The least work that a delivery from the queue of ../schema.sql needs inside the server.
 *
 * A background worker knows the TIDs of all tasks.  For each one, it locks the row, calls the
 * handler below a savepoint, marks the row as completed, adds the two index entries of an ended
 * row, and commits.  It does not search, check privileges, handle errors or count anything.
 */
#include "postgres.h"

#include "access/genam.h"
#include "access/table.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "catalog/index.h"
#include "catalog/pg_collation_d.h"
#include "executor/spi.h"
#include "fmgr.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"
#include "utils/timestamp.h"

PG_MODULE_MAGIC;
PG_FUNCTION_INFO_V1(start_floor);

extern PGDLLEXPORT void floor_main(Datum database);

#define INDEXES 2

typedef struct Backlog
{
	Oid table;
	Oid handler;
	AttrNumber processed_at;
	AttrNumber outcome;
	Oid index[INDEXES];
	IndexInfo *info[INDEXES];
	ItemPointerData *tids;
	uint64 count;
} Backlog;

static Oid
find_relation(const char *name)
{
	return DatumGetObjectId(DirectFunctionCall1(regclassin, CStringGetDatum(name)));
}

static void
load_backlog(Backlog *backlog)
{
	static const char *const indexes[INDEXES] = {"task_pkey", "task_processed_at_idx"};

	StartTransactionCommand();
	PushActiveSnapshot(GetTransactionSnapshot());
	SPI_connect();
	SPI_execute("SELECT ctid FROM task ORDER BY id", true, 0);
	MemoryContextSwitchTo(TopMemoryContext);
	backlog->count = SPI_processed;
	backlog->tids = palloc(sizeof(ItemPointerData) * backlog->count);
	for (uint64 i = 0; i < backlog->count; i++)
	{
		bool isnull;
		Datum tid = SPI_getbinval(SPI_tuptable->vals[i], SPI_tuptable->tupdesc, 1, &isnull);

		backlog->tids[i] = *(ItemPointer) DatumGetPointer(tid);
	}
	backlog->table = find_relation("task");
	backlog->handler = DatumGetObjectId(DirectFunctionCall1(regprocin, CStringGetDatum("work")));
	backlog->processed_at = get_attnum(backlog->table, "processed_at");
	backlog->outcome = get_attnum(backlog->table, "outcome");
	for (int i = 0; i < INDEXES; i++)
	{
		Relation index = index_open(find_relation(indexes[i]), AccessShareLock);

		backlog->index[i] = RelationGetRelid(index);
		backlog->info[i] = BuildIndexInfo(index);
		index_close(index, AccessShareLock);
	}
	SPI_finish();
	PopActiveSnapshot();
	CommitTransactionCommand();
}

static void
call_handler(Oid handler, TupleTableSlot *row)
{
	ResourceOwner owner = CurrentResourceOwner;
	MemoryContext context = CurrentMemoryContext;
	LOCAL_FCINFO(call, 1);
	FmgrInfo function;

	BeginInternalSubTransaction(NULL);
	fmgr_info(handler, &function);
	InitFunctionCallInfoData(*call, &function, 1, DEFAULT_COLLATION_OID, NULL, NULL);
	call->args[0] = (NullableDatum){.value = ExecFetchSlotHeapTupleDatum(row)};
	(void) FunctionCallInvoke(call);
	ReleaseCurrentSubTransaction();
	CurrentResourceOwner = owner;
	MemoryContextSwitchTo(context);
}

static void
complete(const Backlog *backlog, Relation table, TupleTableSlot *old_row)
{
	TupleTableSlot *row = MakeSingleTupleTableSlot(RelationGetDescr(table), &TTSOpsVirtual);
#if PG_VERSION_NUM < 160000
	bool needs_entries;
#else
	TU_UpdateIndexes needs_entries;
#endif

	slot_getallattrs(old_row);
	memcpy(row->tts_values, old_row->tts_values, sizeof(Datum) * old_row->tts_nvalid);
	memcpy(row->tts_isnull, old_row->tts_isnull, sizeof(bool) * old_row->tts_nvalid);
	row->tts_values[backlog->processed_at - 1] = TimestampTzGetDatum(GetCurrentTimestamp());
	row->tts_values[backlog->outcome - 1] = CStringGetTextDatum("completed");
	row->tts_isnull[backlog->processed_at - 1] = row->tts_isnull[backlog->outcome - 1] = false;
	ExecStoreVirtualTuple(row);
	simple_table_tuple_update(table, &old_row->tts_tid, row, GetActiveSnapshot(), &needs_entries);
	for (int i = 0; i < INDEXES; i++)
	{
		Relation index = index_open(backlog->index[i], RowExclusiveLock);
		IndexInfo *info = backlog->info[i];
		int column = info->ii_IndexAttrNumbers[0] - 1;

		(void) index_insert(index, &row->tts_values[column], &row->tts_isnull[column],
							&row->tts_tid, table,
							info->ii_Unique ? UNIQUE_CHECK_YES : UNIQUE_CHECK_NO,
							/* has the same key */ info->ii_Unique, info);
		index_close(index, NoLock);
	}
	ExecDropSingleTupleTableSlot(row);
}

static void
deliver(const Backlog *backlog, ItemPointer tid)
{
	Relation table;
	TupleTableSlot *row;
	TM_FailureData failure;

	StartTransactionCommand();
	PushActiveSnapshot(GetTransactionSnapshot());
	table = table_open(backlog->table, RowExclusiveLock);
	row = table_slot_create(table, NULL);
	if (table_tuple_lock(table, tid, GetActiveSnapshot(), row, GetCurrentCommandId(true),
						 LockTupleNoKeyExclusive, LockWaitSkip, 0, &failure) != TM_Ok)
		elog(ERROR, "could not lock a task");
	call_handler(backlog->handler, row);
	complete(backlog, table, row);
	ExecDropSingleTupleTableSlot(row);
	table_close(table, NoLock);
	PopActiveSnapshot();
	CommitTransactionCommand();
}

void
floor_main(Datum database)
{
	Backlog backlog;

	BackgroundWorkerUnblockSignals();
	BackgroundWorkerInitializeConnectionByOid(DatumGetObjectId(database), InvalidOid, 0);
	load_backlog(&backlog);
	for (uint64 i = 0; i < backlog.count; i++)
		deliver(&backlog, &backlog.tids[i]);
}

Datum
start_floor(PG_FUNCTION_ARGS)
{
	BackgroundWorker worker = {
		.bgw_name = "floor",
		.bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION,
		.bgw_start_time = BgWorkerStart_RecoveryFinished,
		.bgw_restart_time = BGW_NEVER_RESTART,
		.bgw_library_name = "floor",
		.bgw_function_name = "floor_main",
		.bgw_main_arg = ObjectIdGetDatum(MyDatabaseId),
	};

	if (!RegisterDynamicBackgroundWorker(&worker, NULL))
		elog(ERROR, "could not start the worker");
	PG_RETURN_VOID();
}
