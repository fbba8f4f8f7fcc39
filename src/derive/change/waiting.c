/*-------------------------------------------------------------------------
 *
 * waiting.c
 *	  The set of waiting keys, ruststream_internal.waiting.
 *
 * A key has one row, however often it changes, because its batch is still to come and so has a
 * later snapshot.  (Equal keys with different texts have a row each.)  A batch deletes the rows
 * of its keys.
 *
 * Only the holder of RS_LOCK_RUN adds rows.  But ruststream.refresh and unsubscribe delete rows
 * without waiting for a run, and a run must not wait for their commit.  So its scans skip the rows
 * that another transaction has deleted.  RS_LOCK_SET keeps refresh from deleting a row that a scan
 * has just found.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"
#include "derive/change/store.h"
#include "backend/compat.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/fmgroids.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"
#include "utils/timestamp.h"
#include "utils/xid8.h"

/* Long work lets other sessions have RS_LOCK_SET after this many keys. */
#define KEYS_PER_LOCK 1000

/* The columns, in the order of change_tables.sql. */
enum
{
	SUBSCRIPTION_ID,
	LANE,
	DUE,
	HASH,
	ORIGIN_XID,
	FAILURES,
	WAITS,
	SOURCE_ID,
	PART,
	VALS,
	SINCE,
	NATTS
};

static const Oid types[NATTS] = {INT4OID,     TEXTOID,      TIMESTAMPTZOID, INT4OID,
								 XID8OID,     INT4OID,      INT4OID,        INT4OID,
								 REGCLASSOID, TEXTARRAYOID, TIMESTAMPTZOID};
static const RsStoreLayout layout = {"waiting", NATTS, types};

static const char *const lane_words[] = {[RS_LANE_LIVE] = "live",
										 [RS_LANE_SPLIT] = "split",
										 [RS_LANE_BULK] = "bulk",
										 [RS_LANE_FAILED] = "failed"};

/*
 * The open set of a subscription, with one scan by hash and one by lane.  Both use dirty snapshots.
 * Such a snapshot reports which running transaction has changed the last row found, so each scan
 * has its own.
 */
typedef struct Set
{
	RsRun *run;
	int32 subscription;
	RsStore *store;
	SnapshotData duplicate_snapshot;
	RsScan *duplicates;
	SnapshotData lane_snapshot;
	RsScan *lane;
} Set;

/* --------------------------------------------------------------------- rows */

/* Open the scans, and hold RS_LOCK_SET until close_set. */
static void
open_set(Set *set, RsRun *run)
{
	set->run = run;
	set->subscription = run->compiled->subscription->id;
	set->store = rs_store_open(&layout, RowExclusiveLock);
	InitDirtySnapshot(set->duplicate_snapshot);
	InitDirtySnapshot(set->lane_snapshot);
	set->duplicates = rs_scan_open(set->store, "waiting_hash", &set->duplicate_snapshot, 2);
	set->lane = rs_scan_open(set->store, "waiting_order", &set->lane_snapshot, 2);
	(void) rs_lock_run(set->subscription, RS_LOCK_SET, true);
	/* A command cannot delete a row that it has inserted itself. */
	CommandCounterIncrement();
}

static void
close_set(Set *set)
{
	rs_unlock_run(set->subscription, RS_LOCK_SET);
	rs_scan_close(set->duplicates);
	rs_scan_close(set->lane);
	rs_store_close(set->store);
}

/* Read a row.  The texts are not copied, so they are valid only until the scan moves on. */
static RsWaitingKey
item_of(const TupleTableSlot *row)
{
	const Datum *values = row->tts_values;
	const char *word = TextDatumGetCString(values[LANE]);
	RsWaitingKey item = {
		.lane = RS_LANE_FAILED,
		.due = DatumGetTimestampTz(values[DUE]),
		.hash = DatumGetInt32(values[HASH]),
		.tries.origin_xid = DatumGetFullTransactionId(values[ORIGIN_XID]),
		.tries.since = DatumGetTimestampTz(values[SINCE]),
		.tries.failures = DatumGetInt32(values[FAILURES]),
		.tries.waits = DatumGetInt32(values[WAITS]),
	};

	if (!row->tts_isnull[SOURCE_ID])
		item.source = DatumGetInt32(values[SOURCE_ID]);
	if (!row->tts_isnull[PART])
		item.part = DatumGetObjectId(values[PART]);
	if (!row->tts_isnull[VALS])
		item.texts = values[VALS];
	while (item.lane > 0 && strcmp(word, lane_words[item.lane]) != 0)
		item.lane--;
	pfree((char *) word);
	return item;
}

static void
insert(Set *set, const RsWaitingKey *item)
{
	Datum values[NATTS] = {
		[SUBSCRIPTION_ID] = Int32GetDatum(set->subscription),
		[LANE] = CStringGetTextDatum(lane_words[item->lane]),
		[DUE] = TimestampTzGetDatum(item->due),
		[HASH] = Int32GetDatum(item->hash),
		[ORIGIN_XID] = FullTransactionIdGetDatum(item->tries.origin_xid),
		[FAILURES] = Int32GetDatum(item->tries.failures),
		[WAITS] = Int32GetDatum(item->tries.waits),
		[SOURCE_ID] = Int32GetDatum(item->source),
		[PART] = ObjectIdGetDatum(item->part),
		[VALS] = item->texts,
		[SINCE] = TimestampTzGetDatum(item->tries.since),
	};
	bool nulls[NATTS] = {[SOURCE_ID] = item->source == 0,
						 [PART] = !OidIsValid(item->part),
						 [VALS] = item->texts == 0};

	rs_store_insert(set->store, values, nulls);
}

/* Return true if another transaction has inserted or deleted the row that a scan has just found. */
static bool
is_in_use(const SnapshotData *snapshot)
{
	return TransactionIdIsValid(snapshot->xmin) || TransactionIdIsValid(snapshot->xmax);
}

static void
search(RsScan *scan, int32 subscription, RegProcedure equal, Datum value)
{
	ScanKeyData keys[2];

	ScanKeyInit(&keys[0], 1, BTEqualStrategyNumber, F_INT4EQ, Int32GetDatum(subscription));
	ScanKeyInit(&keys[1], 2, BTEqualStrategyNumber, equal, value);
	rs_scan_search(scan, keys);
}

static void
search_lane(RsScan *scan, int32 subscription, RsLane lane)
{
	search(scan, subscription, F_TEXTEQ, CStringGetTextDatum(lane_words[lane]));
}

static bool
is_same_item(const RsWaitingKey *left, const RsWaitingKey *right)
{
	if (left->source != right->source || left->part != right->part)
		return false;
	if (left->texts == 0 || right->texts == 0)
		return left->texts == right->texts;
	return datum_image_eq(left->texts, right->texts, false, -1);
}

/* Find a row for the same key that is not in use.  It stays in set->duplicates->row. */
static bool
find_duplicate(Set *set, const RsWaitingKey *item, RsWaitingKey *duplicate)
{
	const TupleTableSlot *row;

	search(set->duplicates, set->subscription, F_INT4EQ, Int32GetDatum(item->hash));
	while ((row = rs_scan_next(set->duplicates)) != NULL)
	{
		*duplicate = item_of(row);
		if (!is_in_use(&set->duplicate_snapshot) && is_same_item(duplicate, item))
			return true;
	}
	return false;
}

/* ------------------------------------------------------------------- adding */

static bool
is_same_tries(const RsTries *left, const RsTries *right)
{
	return FullTransactionIdEquals(left->origin_xid, right->origin_xid) &&
		   left->since == right->since && left->failures == right->failures &&
		   left->waits == right->waits;
}

/*
 * Let a key's row, which find_duplicate has just found, also stand for a new item.
 *
 * The row gets the older origin_xid, the older "since" and the higher counts.  It keeps its lane
 * and its position, so that a key that changes often does not starve.  There are three exceptions.
 * An item that comes back after an error brings its own lane and time.  A small change moves a key
 * from the bulk lane to the live lane.  And any change makes a failed key due.
 */
static void
merge(Set *set, const RsWaitingKey *duplicate, RsWaitingKey item)
{
	bool is_retry = item.lane == RS_LANE_SPLIT || item.lane == RS_LANE_FAILED;
	bool is_faster = item.lane == RS_LANE_LIVE && duplicate->lane == RS_LANE_BULK;

	item.tries.origin_xid = rs_older_xid(item.tries.origin_xid, duplicate->tries.origin_xid);
	item.tries.since = Min(item.tries.since, duplicate->tries.since);
	item.tries.failures = Max(item.tries.failures, duplicate->tries.failures);
	item.tries.waits = Max(item.tries.waits, duplicate->tries.waits);
	if (!is_retry && duplicate->lane == RS_LANE_FAILED)
	{
		/* The change may have removed the reason of the failure. */
		item.lane = RS_LANE_FAILED;
		item.due = Min(duplicate->due, GetCurrentTimestamp());
	}
	else if (!is_retry && !is_faster)
	{
		item.lane = duplicate->lane;
		item.due = duplicate->due;
	}
	/* Usually nothing has changed, and the row needs no new version. */
	if (item.lane == duplicate->lane && item.due == duplicate->due &&
		is_same_tries(&item.tries, &duplicate->tries))
		return;
	rs_store_delete(set->store, &set->duplicates->row->tts_tid);
	insert(set, &item);
	if (duplicate->lane == RS_LANE_BULK && item.lane != RS_LANE_BULK)
		set->run->handled++;
}

/*
 * Insert or merge an item.  "is_new" saves the search, if the caller knows that there is no
 * duplicate.
 */
static void
add(Set *set, const RsWaitingKey *item, bool is_new)
{
	RsRunProgress *progress = &set->run->progress;
	RsWaitingKey duplicate;

	if (!is_new && find_duplicate(set, item, &duplicate))
	{
		merge(set, &duplicate, *item);
		return;
	}
	insert(set, item);
	progress->is_changed |= !progress->has_waiting || item->lane == RS_LANE_BULK;
	progress->has_waiting = true;
	if (item->lane == RS_LANE_BULK && progress->added++ == 0)
		progress->added_since = GetCurrentTimestamp();
}

/* Call a function for the item of each key, with bounded memory. */
static void
for_each_key(RsRun *run, RsRows *keys, RsWaitingKey item,
			 void (*use)(Set *set, const RsWaitingKey *item, TupleTableSlot *key, void *arg),
			 void *arg)
{
	int nest_level = rs_use_portable_styles();
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream keys", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	TupleTableSlot *key = rs_rows_first(keys);

	while (key != NULL)
	{
		Set set;

		open_set(&set, run);
		for (int i = 0; i < KEYS_PER_LOCK && key != NULL; i++, key = rs_rows_next(keys))
		{
			item.hash = rs_hash_key(key);
			item.texts = rs_encode_key(key, keys->columns->natts);
			use(&set, &item, key, arg);
		}
		close_set(&set);
		MemoryContextReset(context);
	}
	MemoryContextSwitchTo(save);
	MemoryContextDelete(context);
	AtEOXact_GUC(false, nest_level);
}

static void
add_key(Set *set, const RsWaitingKey *item, TupleTableSlot *key, void *was_empty)
{
	add(set, item, *(bool *) was_empty);
}

void
rs_waiting_add_keys(RsRun *run, RsRows *keys, RsLane lane, FullTransactionId origin_xid,
					TimestampTz since)
{
	RsWaitingKey model = {.lane = lane, .due = since, .tries = {origin_xid, since}};
	bool was_empty = !run->progress.has_waiting;

	if (keys->count == 0 || run->has_written_all)
		return;
	if (lane == RS_LANE_BULK && run->is_requested)
		run->progress.added_by_request = run->progress.is_changed = true;
	/* The keys are distinct, so in an empty set none of them can meet a duplicate. */
	for_each_key(run, keys, model, add_key, &was_empty);
}

List *
rs_waiting_of_keys(RsRows *keys, RsTries tries)
{
	int nest_level = rs_use_portable_styles();
	List *items = NIL;

	rs_each_stored_row (key, keys)
	{
		RsWaitingKey *item = palloc(sizeof(RsWaitingKey));

		*item = (RsWaitingKey){.hash = rs_hash_key(key),
							   .tries = tries,
							   .texts = rs_encode_key(key, keys->columns->natts)};
		items = lappend(items, item);
	}
	AtEOXact_GUC(false, nest_level);
	return items;
}

static char *
id_of(const RsRun *run, const RsWaitingKey *item)
{
	Oid relation = InvalidOid;
	ListCell *cell;

	foreach (cell, run->compiled->sources)
	{
		if (((RsSource *) lfirst(cell))->id == item->source)
			relation = ((RsSource *) lfirst(cell))->relation;
	}
	return rs_failure_id(relation, item->texts);
}

void
rs_waiting_put_back(RsRun *run, List *items, const ErrorData *error)
{
	TimestampTz now = GetCurrentTimestamp();
	ListCell *cell;
	Set set;

	if (run->host == NULL)
		ReThrowError((ErrorData *) error);
	foreach (cell, items)
	{
		RsWaitingKey *item = lfirst(cell);

		item->lane = RS_LANE_SPLIT;
		/*
		 * A batch of this lane has the rows with one time, so a microsecond separates the halves.
		 */
		item->due = now;
		if (foreach_current_index(cell) >= list_length(items) / 2)
			item->due++;
		if (list_length(items) > 1)
			continue;
		/* The item is alone, so the error is its own.  A failure resets "waits". */
		item->due = rs_count_error(run, &item->tries, id_of(run, item), error);
		if (item->tries.waits == 0)
			item->lane = RS_LANE_FAILED;
	}
	open_set(&set, run);
	foreach (cell, items)
	{
		add(&set, lfirst(cell), false);
		/* Rows of a source can be equal, so the next item may replace this row. */
		CommandCounterIncrement();
	}
	close_set(&set);
}

/* ----------------------------------------------------------------- removing */

static void
remove_row(Set *set, const RsScan *scan, const RsWaitingKey *item)
{
	rs_store_delete(set->store, &scan->row->tts_tid);
	if (item->lane == RS_LANE_BULK)
		set->run->handled++;
}

/*
 * Return true if an item can be tried together with the first one of a batch.  A batch has one
 * source, a failed key is tried alone, and the halves of a failed batch must stay apart.
 */
static bool
belongs_to(const RsWaitingKey *item, const RsWaitingKey *first)
{
	return item->source == first->source && item->lane != RS_LANE_FAILED &&
		   (item->lane != RS_LANE_SPLIT || item->due == first->due);
}

List *
rs_waiting_pick(RsRun *run, RsLane lane, int limit)
{
	const TupleTableSlot *row;
	List *items = NIL;
	Set set;

	open_set(&set, run);
	search_lane(set.lane, set.subscription, lane);
	while (list_length(items) < limit && (row = rs_scan_next(set.lane)) != NULL)
	{
		RsWaitingKey item = item_of(row);
		bool has_delay = lane == RS_LANE_FAILED || (lane == RS_LANE_SPLIT && item.tries.waits > 0);

		if (is_in_use(&set.lane_snapshot))
			continue;
		if (items != NIL && !belongs_to(&item, linitial(items)))
			break;
		/* The scan is in the order of "due", so no later row has an earlier time. */
		if (has_delay && !rs_is_due(run, item.due))
			break;
		if (item.texts != 0)
			item.texts = PointerGetDatum(PG_DETOAST_DATUM_COPY(item.texts));
		items = lappend(items, memcpy(palloc(sizeof(item)), &item, sizeof(item)));
		remove_row(&set, set.lane, &item);
	}
	close_set(&set);
	return items;
}

typedef struct Absorption
{
	RsRows *remaining;
	RsTries *tries;
} Absorption;

static void
absorb_key(Set *set, const RsWaitingKey *item, TupleTableSlot *key, void *arg)
{
	Absorption *absorption = arg;
	RsWaitingKey duplicate;
	bool has_duplicate = find_duplicate(set, item, &duplicate);

	/* A key that may fail again stays in the set, or it would fail the other keys too. */
	if (has_duplicate && (duplicate.lane == RS_LANE_SPLIT || duplicate.lane == RS_LANE_FAILED))
	{
		merge(set, &duplicate, *item);
		return;
	}
	if (has_duplicate)
	{
		absorption->tries->origin_xid =
			rs_older_xid(absorption->tries->origin_xid, duplicate.tries.origin_xid);
		absorption->tries->since = Min(absorption->tries->since, duplicate.tries.since);
		remove_row(set, set->duplicates, &duplicate);
	}
	rs_rows_add(key, absorption->remaining);
}

RsRows *
rs_waiting_absorb(RsRun *run, RsRows *keys, RsTries *tries)
{
	Absorption absorption = {.tries = tries};

	if (!run->progress.has_waiting)
		return keys;
	absorption.remaining = rs_rows_create(&run->scope, keys->columns);
	for_each_key(run, keys, (RsWaitingKey){.tries = *tries}, absorb_key, &absorption);
	return absorption.remaining;
}

FullTransactionId
rs_waiting_clear(RsRun *run, bool only_bulk)
{
	FullTransactionId origin_xid = InvalidFullTransactionId;
	Set set;

	if (!run->progress.has_waiting)
		return origin_xid;
	open_set(&set, run);
	for (RsLane lane = 0; lane < lengthof(lane_words); lane++)
	{
		const TupleTableSlot *row;

		if (only_bulk && lane != RS_LANE_BULK)
			continue;
		search_lane(set.lane, set.subscription, lane);
		while ((row = rs_scan_next(set.lane)) != NULL)
		{
			RsWaitingKey item = item_of(row);

			if (is_in_use(&set.lane_snapshot))
				continue;
			origin_xid = rs_older_xid(origin_xid, item.tries.origin_xid);
			remove_row(&set, set.lane, &item);
		}
	}
	close_set(&set);
	return origin_xid;
}

void
rs_waiting_hasten(RsRun *run)
{
	TimestampTz now = GetCurrentTimestamp();
	const TupleTableSlot *row;
	Set set;

	if (!run->progress.has_waiting)
		return;
	open_set(&set, run);
	search_lane(set.lane, set.subscription, RS_LANE_FAILED);
	while ((row = rs_scan_next(set.lane)) != NULL)
	{
		RsWaitingKey item = item_of(row);

		/* The test of "due" also skips the rows that this loop has inserted. */
		if (is_in_use(&set.lane_snapshot) || item.due <= now)
			continue;
		item.due = now;
		insert(&set, &item);
		remove_row(&set, set.lane, &item);
	}
	close_set(&set);
}

/* ------------------------------------------------------------------ reading */

static bool
has_rows(RsScan *scan, int32 subscription, RsLane lane)
{
	search_lane(scan, subscription, lane);
	return rs_scan_next(scan) != NULL;
}

int64
rs_waiting_count(RsRun *run, RsLane lane, int64 limit)
{
	int64 count = 0;
	Set set;

	open_set(&set, run);
	search_lane(set.lane, set.subscription, lane);
	while (count < limit && rs_scan_next(set.lane) != NULL)
		count++;
	close_set(&set);
	return count;
}

void
rs_waiting_note_empty(RsRun *run)
{
	int32 subscription = run->compiled->subscription->id;
	RsRunProgress *progress = &run->progress;
	RsStore *store = rs_store_open(&layout, AccessShareLock);
	RsScan *scan;

	/* Show this run's own changes of the set. */
	rs_scope_renew(&run->scope);
	scan = rs_scan_open(store, "waiting_order", run->scope.snapshot, 2);
	if (!has_rows(scan, subscription, RS_LANE_BULK))
	{
		bool has_batches = has_rows(scan, subscription, RS_LANE_LIVE) ||
						   has_rows(scan, subscription, RS_LANE_SPLIT);

		progress->has_waiting = has_batches || has_rows(scan, subscription, RS_LANE_FAILED);
		progress->is_changed |= !progress->has_waiting || progress->added > 0;
		progress->added = progress->handled = 0;
		progress->added_by_request = progress->added_by_range = false;
		if (!has_batches)
			progress->lookup_time = 0;
	}
	rs_scan_close(scan);
	rs_store_close(store);
}

void
rs_waiting_read(RsRun *run, RsRows *keys)
{
	RsStore *store = rs_store_open(&layout, AccessShareLock);
	RsScan *scan = rs_scan_open(store, "waiting_order", run->scope.snapshot, 2);
	const TupleTableSlot *row;

	for (RsLane lane = 0; lane < lengthof(lane_words); lane++)
	{
		search_lane(scan, run->compiled->subscription->id, lane);
		while ((row = rs_scan_next(scan)) != NULL)
		{
			if (row->tts_isnull[SOURCE_ID] && !row->tts_isnull[VALS])
				rs_decode(run->compiled->key, row->tts_values[VALS], keys);
		}
	}
	rs_scan_close(scan);
	rs_store_close(store);
}
