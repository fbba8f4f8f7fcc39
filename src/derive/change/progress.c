/*-------------------------------------------------------------------------
 *
 * progress.c
 *	  The locks of a subscription's runs, and the state that they keep between transactions.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"
#include "derive/change/store.h"

#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "storage/lock.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/inval.h"
#include "utils/snapmgr.h"
#include "utils/timestamp.h"
#include "utils/xid8.h"

/* -------------------------------------------------------------------- locks */

/* Use an object lock and no advisory lock, which any role could take to block the runs. */
static LOCKTAG
tag_of(int32 subscription, RsRunLock lock)
{
	LOCKTAG tag;

	SET_LOCKTAG_OBJECT(tag, MyDatabaseId, rs_objects()->subscription, subscription, lock);
	return tag;
}

bool
rs_lock_run(int32 subscription, RsRunLock lock, bool waits)
{
	LOCKTAG tag = tag_of(subscription, lock);

	return LockAcquire(&tag, ExclusiveLock, false, !waits) != LOCKACQUIRE_NOT_AVAIL;
}

void
rs_unlock_run(int32 subscription, RsRunLock lock)
{
	LOCKTAG tag = tag_of(subscription, lock);

	(void) LockRelease(&tag, ExclusiveLock, false);
}

void
rs_stop_runs(int32 subscription)
{
	(void) rs_lock_run(subscription, RS_LOCK_RUN, true);
	/* Unlike LockRelationOid, LockAcquire does not catch up with the DDL during its wait. */
	AcceptInvalidationMessages();
}

void
rs_set_awaited(int32 subscription, bool is_awaited)
{
	LOCKTAG tag = tag_of(subscription, RS_LOCK_AWAITED);

	/* It is a session lock, because wait_for commits before each sleep. */
	if (is_awaited)
		(void) LockAcquire(&tag, RowShareLock, true, false);
	else
		(void) LockRelease(&tag, RowShareLock, true);
}

bool
rs_is_awaited(int32 subscription)
{
	/* The exclusive lock is only a probe, which fails if a session shares the lock. */
	if (!rs_lock_run(subscription, RS_LOCK_AWAITED, false))
		return true;
	rs_unlock_run(subscription, RS_LOCK_AWAITED);
	return false;
}

/* ------------------------------------------------------------------ the row */

/* The columns, in the order of change_tables.sql. */
enum
{
	SUBSCRIPTION_ID,
	BATCH_KEYS,
	SHORTEST,
	PAGE_TIME,
	CONSUMED_AT,
	PERIODIC_AT,
	CLOCK,
	PARTIALS_ID,
	PARTIAL_BOUNDS,
	FILL_AT,
	PARTIAL_ERROR,
	HAS_WAITING,
	ADDED,
	HANDLED,
	ADDED_SINCE,
	REFRESH_ORIGIN_XID,
	NEXT_ORIGIN_XID,
	REFRESH_COOLS_DOWN,
	NEXT_COOLS_DOWN,
	REFRESH_KEYS,
	NEXT_KEYS,
	ADDED_BY_REQUEST,
	ADDED_BY_RANGE,
	LOOKUP_TIME,
	PACED_AT,
	LIVE_COOLDOWN,
	BULK_COOLDOWN,
	SPLIT_COOLDOWN,
	REFRESH_SINCE,
	REFRESH_COLUMN,
	REFRESH_POSITION,
	REFRESH_ROWS,
	REFRESH_TOTAL,
	REFRESH_DURATION,
	REFRESH_LOOKUP_TIME,
	FAILURES,
	WAITS,
	FAILED_AT,
	RETRY_AT,
	WHOLE_TIME,
	WHOLE_PAGES,
	SLOW_RUNS,
	FALLBACK_AT,
	NATTS
};

static const Oid types[NATTS] = {
	INT4OID,        INT4OID,        INT8OID,        FLOAT8OID,      TIMESTAMPTZOID, TIMESTAMPTZOID,
	TEXTARRAYOID,   INT8OID,        TEXTARRAYOID,   TIMESTAMPTZOID, TEXTOID,        BOOLOID,
	INT8OID,        INT8OID,        TIMESTAMPTZOID, XID8OID,        XID8OID,        BOOLOID,
	BOOLOID,        INT8OID,        INT8OID,        BOOLOID,        BOOLOID,        INT8OID,
	TIMESTAMPTZOID, TIMESTAMPTZOID, TIMESTAMPTZOID, TIMESTAMPTZOID, TIMESTAMPTZOID, INT4OID,
	TEXTOID,        INT8OID,        INT8OID,        INT8OID,        INT8OID,        INT4OID,
	INT4OID,        TIMESTAMPTZOID, TIMESTAMPTZOID, INT8OID,        INT8OID,        INT8OID,
	TIMESTAMPTZOID};
static const RsStoreLayout layout = {"progress", NATTS, types};

FullTransactionId
rs_older_xid(FullTransactionId left, FullTransactionId right)
{
	if (!FullTransactionIdIsValid(left))
		return right;
	if (!FullTransactionIdIsValid(right) || FullTransactionIdPrecedes(left, right))
		return left;
	return right;
}

void
rs_refresh_end(RsRun *run)
{
	RsRunProgress *progress = &run->progress;

	progress->refresh = (RsRefresh){.origin_xid = progress->refresh.next_origin_xid,
									.cools_down = progress->refresh.next_cools_down,
									.keys = progress->refresh.next_keys,
									.since = GetCurrentTimestamp()};
	progress->is_changed = true;
	run->compiled->range_rows = run->compiled->shortest_range = 0;
}

static FullTransactionId
xid_in(const TupleTableSlot *row, int column)
{
	if (row->tts_isnull[column])
		return InvalidFullTransactionId;
	return DatumGetFullTransactionId(row->tts_values[column]);
}

static char *
text_in(const TupleTableSlot *row, int column)
{
	if (row->tts_isnull[column])
		return NULL;
	return TextDatumGetCString(row->tts_values[column]);
}

static RsRunProgress
progress_of(const TupleTableSlot *row)
{
	const Datum *values = row->tts_values;
	RsRunProgress progress = {
		.tid = row->tts_tid,
		.pace.batch_keys = DatumGetInt32(values[BATCH_KEYS]),
		.pace.shortest = DatumGetInt64(values[SHORTEST]),
		.pace.page_time = DatumGetFloat8(values[PAGE_TIME]),
		.consumed_at = DatumGetTimestampTz(values[CONSUMED_AT]),
		.periodic_at = DatumGetTimestampTz(values[PERIODIC_AT]),
		.partials_id = DatumGetInt64(values[PARTIALS_ID]),
		.fill_at = DatumGetTimestampTz(values[FILL_AT]),
		.partial_error = text_in(row, PARTIAL_ERROR),
		.has_waiting = DatumGetBool(values[HAS_WAITING]),
		.added = DatumGetInt64(values[ADDED]),
		.handled = DatumGetInt64(values[HANDLED]),
		.added_since = DatumGetTimestampTz(values[ADDED_SINCE]),
		.refresh.origin_xid = xid_in(row, REFRESH_ORIGIN_XID),
		.refresh.next_origin_xid = xid_in(row, NEXT_ORIGIN_XID),
		.refresh.cools_down = DatumGetBool(values[REFRESH_COOLS_DOWN]),
		.refresh.next_cools_down = DatumGetBool(values[NEXT_COOLS_DOWN]),
		.refresh.keys = DatumGetInt64(values[REFRESH_KEYS]),
		.refresh.next_keys = DatumGetInt64(values[NEXT_KEYS]),
		.added_by_request = DatumGetBool(values[ADDED_BY_REQUEST]),
		.added_by_range = DatumGetBool(values[ADDED_BY_RANGE]),
		.lookup_time = DatumGetInt64(values[LOOKUP_TIME]),
		.paced_at = DatumGetTimestampTz(values[PACED_AT]),
		.live_cooldown = DatumGetTimestampTz(values[LIVE_COOLDOWN]),
		.bulk_cooldown = DatumGetTimestampTz(values[BULK_COOLDOWN]),
		.split_cooldown = DatumGetTimestampTz(values[SPLIT_COOLDOWN]),
		.refresh.since = DatumGetTimestampTz(values[REFRESH_SINCE]),
		.refresh.column = DatumGetInt32(values[REFRESH_COLUMN]),
		.refresh.position = text_in(row, REFRESH_POSITION),
		.refresh.rows = DatumGetInt64(values[REFRESH_ROWS]),
		.refresh.total = DatumGetInt64(values[REFRESH_TOTAL]),
		.refresh.duration = DatumGetInt64(values[REFRESH_DURATION]),
		.refresh.lookup_time = DatumGetInt64(values[REFRESH_LOOKUP_TIME]),
		.failures = DatumGetInt32(values[FAILURES]),
		.waits = DatumGetInt32(values[WAITS]),
		.failed_at = DatumGetTimestampTz(values[FAILED_AT]),
		.retry_at = DatumGetTimestampTz(values[RETRY_AT]),
		.fallback.whole_time = DatumGetInt64(values[WHOLE_TIME]),
		.fallback.whole_pages = DatumGetInt64(values[WHOLE_PAGES]),
		.fallback.slow_runs = DatumGetInt64(values[SLOW_RUNS]),
		.fallback.not_before = DatumGetTimestampTz(values[FALLBACK_AT]),
	};

	if (!row->tts_isnull[PARTIAL_BOUNDS])
		progress.partial_bounds = PointerGetDatum(PG_DETOAST_DATUM_COPY(values[PARTIAL_BOUNDS]));
	if (!row->tts_isnull[CLOCK])
		progress.clock = PointerGetDatum(PG_DETOAST_DATUM_COPY(values[CLOCK]));
	return progress;
}

void
rs_progress_read(int32 subscription, Snapshot snapshot, RsRunProgress *progress)
{
	RsStore *store = rs_store_open(&layout, AccessShareLock);
	RsScan *scan = rs_scan_open(store, "progress_pkey", snapshot, 1);
	const TupleTableSlot *row;
	ScanKeyData key;

	ScanKeyInit(&key, 1, BTEqualStrategyNumber, F_INT4EQ, Int32GetDatum(subscription));
	/*
	 * If a view uses the clock, each run adds a version of the row, and an old snapshot keeps them
	 * all.  The newest is usually last in the index, so search backward.
	 */
	scan->direction = BackwardScanDirection;
	rs_scan_search(scan, &key);
	row = rs_scan_next(scan);
	/* Without a row, nothing is known about the set, so a run has to look at it. */
	if (row != NULL)
		*progress = progress_of(row);
	else
		*progress = (RsRunProgress){.has_waiting = true};
	rs_scan_close(scan);
	rs_store_close(store);
}

void
rs_progress_write(int32 subscription, RsRunProgress *progress)
{
	const char *position = progress->refresh.position;
	Datum values[NATTS] = {
		[SUBSCRIPTION_ID] = Int32GetDatum(subscription),
		[BATCH_KEYS] = Int32GetDatum(progress->pace.batch_keys),
		[SHORTEST] = Int64GetDatum(progress->pace.shortest),
		[PAGE_TIME] = Float8GetDatum(progress->pace.page_time),
		[CONSUMED_AT] = TimestampTzGetDatum(progress->consumed_at),
		[PERIODIC_AT] = TimestampTzGetDatum(progress->periodic_at),
		[CLOCK] = progress->clock,
		[PARTIALS_ID] = Int64GetDatum(progress->partials_id),
		[PARTIAL_BOUNDS] = progress->partial_bounds,
		[FILL_AT] = TimestampTzGetDatum(progress->fill_at),
		[HAS_WAITING] = BoolGetDatum(progress->has_waiting),
		[ADDED] = Int64GetDatum(progress->added),
		[HANDLED] = Int64GetDatum(progress->handled),
		[ADDED_SINCE] = TimestampTzGetDatum(progress->added_since),
		[REFRESH_ORIGIN_XID] = FullTransactionIdGetDatum(progress->refresh.origin_xid),
		[NEXT_ORIGIN_XID] = FullTransactionIdGetDatum(progress->refresh.next_origin_xid),
		[REFRESH_COOLS_DOWN] = BoolGetDatum(progress->refresh.cools_down),
		[NEXT_COOLS_DOWN] = BoolGetDatum(progress->refresh.next_cools_down),
		[REFRESH_KEYS] = Int64GetDatum(progress->refresh.keys),
		[NEXT_KEYS] = Int64GetDatum(progress->refresh.next_keys),
		[ADDED_BY_REQUEST] = BoolGetDatum(progress->added_by_request),
		[ADDED_BY_RANGE] = BoolGetDatum(progress->added_by_range),
		[LOOKUP_TIME] = Int64GetDatum(progress->lookup_time),
		[PACED_AT] = TimestampTzGetDatum(progress->paced_at),
		[LIVE_COOLDOWN] = TimestampTzGetDatum(progress->live_cooldown),
		[BULK_COOLDOWN] = TimestampTzGetDatum(progress->bulk_cooldown),
		[SPLIT_COOLDOWN] = TimestampTzGetDatum(progress->split_cooldown),
		[REFRESH_SINCE] = TimestampTzGetDatum(progress->refresh.since),
		[REFRESH_COLUMN] = Int32GetDatum(progress->refresh.column),
		[REFRESH_ROWS] = Int64GetDatum(progress->refresh.rows),
		[REFRESH_TOTAL] = Int64GetDatum(progress->refresh.total),
		[REFRESH_DURATION] = Int64GetDatum(progress->refresh.duration),
		[REFRESH_LOOKUP_TIME] = Int64GetDatum(progress->refresh.lookup_time),
		[FAILURES] = Int32GetDatum(progress->failures),
		[WAITS] = Int32GetDatum(progress->waits),
		[FAILED_AT] = TimestampTzGetDatum(progress->failed_at),
		[RETRY_AT] = TimestampTzGetDatum(progress->retry_at),
		[WHOLE_TIME] = Int64GetDatum(progress->fallback.whole_time),
		[WHOLE_PAGES] = Int64GetDatum(progress->fallback.whole_pages),
		[SLOW_RUNS] = Int64GetDatum(progress->fallback.slow_runs),
		[FALLBACK_AT] = TimestampTzGetDatum(progress->fallback.not_before),
	};
	bool nulls[NATTS] = {
		[CLOCK] = progress->clock == 0,
		[PARTIAL_BOUNDS] = progress->partial_bounds == 0,
		[PARTIAL_ERROR] = progress->partial_error == NULL,
		[REFRESH_ORIGIN_XID] = !FullTransactionIdIsValid(progress->refresh.origin_xid),
		[NEXT_ORIGIN_XID] = !FullTransactionIdIsValid(progress->refresh.next_origin_xid),
		[REFRESH_POSITION] = position == NULL};
	RsRunProgress present;
	RsStore *store;

	if (!progress->is_changed)
		return;
	if (progress->partial_error != NULL)
		values[PARTIAL_ERROR] = CStringGetTextDatum(progress->partial_error);
	if (position != NULL)
		values[REFRESH_POSITION] = CStringGetTextDatum(position);
	/*
	 * Find the row again, because it may have been deleted or updated since the run read it.
	 * unsubscribe waits for no run, and the user's function may have called unsubscribe or resume.
	 * A deleted row must not come back.
	 */
	CommandCounterIncrement();
	rs_progress_read(subscription, SnapshotSelf, &present);
	store = rs_store_open(&layout, RowExclusiveLock);
	if (ItemPointerIsValid(&present.tid))
		rs_store_update(store, &present.tid, values, nulls);
	else if (!ItemPointerIsValid(&progress->tid))
		rs_store_insert(store, values, nulls);
	rs_store_close(store);
}
