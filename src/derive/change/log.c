/*-------------------------------------------------------------------------
 *
 * log.c
 *	  Append entries to the log, and read them.
 *
 * An entry is a row of the log.  It has the recorded columns of many changed rows.
 *
 * The index orders the entries by their writers.  Deleted entries stay in it until the next VACUUM,
 * so a search begins at the oldest transaction that an earlier search could not see.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/log.h"
#include "derive/change/store.h"
#include "backend/shmem/shmem.h"

#include "access/htup_details.h"
#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "common/pg_prng.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/rel.h"
#include "utils/timestamp.h"
#include "utils/xid8.h"

/*
 * The supervisor looks for large backlogs about whenever a subscription has got this many bytes of
 * entries (change_collapse.sql).  That is about 5,000 entries of single rows.
 */
#define BYTES_PER_LOOK (512 * 1024)

/* The columns, in the order of change_tables.sql. */
enum
{
	SUBSCRIPTION_ID,
	IS_BULK,
	WRITER,
	KIND,
	ORIGIN_XID,
	AT,
	SOURCE_ID,
	PART,
	ROWS,
	VALS,
	HAS_OLD,
	NATTS
};

static const Oid types[NATTS] = {INT4OID, BOOLOID,        XID8OID, TEXTOID,
								 XID8OID, TIMESTAMPTZOID, INT4OID, REGCLASSOID,
								 INT4OID, TEXTARRAYOID,   BOOLOID};
static const RsStoreLayout layout = {"change", NATTS, types};

static const char *const kind_words[] = {[RS_ENTRY_KEYS] = "keys",
										 [RS_ENTRY_ROWS] = "rows",
										 [RS_ENTRY_TABLE] = "table",
										 [RS_ENTRY_REFRESH] = "refresh"};

static HeapTuple
tuple_of(const RsLogEntry *entry, TupleDesc columns, TimestampTz now)
{
	Datum values[NATTS] = {
		[SUBSCRIPTION_ID] = Int32GetDatum(entry->subscription),
		[IS_BULK] = BoolGetDatum(entry->is_bulk),
		[WRITER] = FullTransactionIdGetDatum(GetTopFullTransactionId()),
		[KIND] = CStringGetTextDatum(kind_words[entry->kind]),
		[ORIGIN_XID] = FullTransactionIdGetDatum(entry->origin_xid),
		[AT] = TimestampTzGetDatum(now),
		[SOURCE_ID] = Int32GetDatum(entry->source),
		[ROWS] = Int32GetDatum(entry->rows),
		[VALS] = entry->values,
		[HAS_OLD] = BoolGetDatum(entry->has_old),
	};
	bool nulls[NATTS] = {[SOURCE_ID] = entry->kind != RS_ENTRY_ROWS,
						 [PART] = true,
						 [VALS] = entry->kind == RS_ENTRY_REFRESH};

	/* Only SQL statements insert the kind "table". */
	Assert(entry->values != 0 || entry->kind == RS_ENTRY_REFRESH);
	return heap_form_tuple(columns, values, nulls);
}

void
rs_log_append(const List *entries)
{
	RsStore *log = rs_store_open(&layout, RowExclusiveLock);
	List *tuples = NIL;
	TimestampTz now = GetCurrentTimestamp();
	uint32 largest = 0;
	ListCell *cell;

	foreach (cell, entries)
	{
		const RsLogEntry *entry = lfirst(cell);
		HeapTuple tuple = tuple_of(entry, RelationGetDescr(log->table), now);

		largest = Max(largest, tuple->t_len);
		tuples = lappend(tuples, tuple);
		rs_wake_subscription_at_commit(InvalidOid, entry->subscription);
	}
	rs_store_insert_all(log, tuples);
	rs_store_close(log);

	/* Chance replaces a counter, which all writers would have to share. */
	if (pg_prng_uint32(&pg_global_prng_state) % BYTES_PER_LOOK < largest)
		rs_wake_supervisor_at_commit();
}

/* An entry can come from an edited dump.  If it makes no sense, it stands for a refresh. */
static RsEntryKind
kind_of(const TupleTableSlot *row)
{
	const text *word = DatumGetTextPP(row->tts_values[KIND]);

	for (RsEntryKind kind = 0; kind < RS_ENTRY_REFRESH; kind++)
	{
		if (VARSIZE_ANY_EXHDR(word) == strlen(kind_words[kind]) &&
			memcmp(VARDATA_ANY(word), kind_words[kind], strlen(kind_words[kind])) == 0 &&
			row->tts_isnull[VALS] == (kind == RS_ENTRY_TABLE))
			return kind;
	}
	return RS_ENTRY_REFRESH;
}

static RsLogEntry
entry_of(const TupleTableSlot *row)
{
	const Datum *values = row->tts_values;
	RsLogEntry entry = {
		.subscription = DatumGetInt32(values[SUBSCRIPTION_ID]),
		.kind = kind_of(row),
		.is_bulk = DatumGetBool(values[IS_BULK]),
		.origin_xid = DatumGetFullTransactionId(values[ORIGIN_XID]),
		.at = DatumGetTimestampTz(values[AT]),
		.rows = DatumGetInt32(values[ROWS]),
		.has_old = DatumGetBool(values[HAS_OLD]),
	};

	if (!row->tts_isnull[VALS])
		entry.values = values[VALS];
	if (!row->tts_isnull[SOURCE_ID])
		entry.source = DatumGetInt32(values[SOURCE_ID]);
	if (!row->tts_isnull[PART])
		entry.part = DatumGetObjectId(values[PART]);
	return entry;
}

/* Visit the bulk entries and then, if wanted, the others, until the function returns false. */
static int64
visit(const RsLogSearch *search, bool only_bulk, bool (*use)(const RsLogEntry *, void *), void *arg)
{
	RsStore *log = rs_store_open(&layout, search->deletes ? RowExclusiveLock : AccessShareLock);
	RsScan *scan = rs_scan_open(log, "change_order", search->snapshot, 3);
	bool goes_on = true;
	int64 count = 0;

	/* The index has is_bulk before the writer, so each value needs its own search. */
	for (int is_bulk = 1; is_bulk >= only_bulk && goes_on; is_bulk--)
	{
		ScanKeyData keys[3];
		TupleTableSlot *row;

		ScanKeyInit(&keys[0], 1, BTEqualStrategyNumber, F_INT4EQ,
					Int32GetDatum(search->subscription));
		ScanKeyInit(&keys[1], 2, BTEqualStrategyNumber, F_BOOLEQ, BoolGetDatum(is_bulk));
		ScanKeyInit(&keys[2], 3, BTGreaterEqualStrategyNumber, F_XID8GE,
					FullTransactionIdGetDatum(search->horizon));
		rs_scan_search(scan, keys);
		while (goes_on && (row = rs_scan_next(scan)) != NULL)
		{
			RsLogEntry entry = entry_of(row);

			goes_on = use(&entry, arg);
			if (search->deletes)
				rs_store_delete(log, &row->tts_tid);
			count++;
		}
	}
	rs_scan_close(scan);
	rs_store_close(log);
	return goes_on ? count : -1;
}

int64
rs_log_read(const RsLogSearch *search, bool (*use)(const RsLogEntry *entry, void *arg), void *arg)
{
	return visit(search, false, use, arg);
}

static bool
is_not_after(const RsLogEntry *entry, void *time)
{
	return entry->at <= *(TimestampTz *) time;
}

bool
rs_log_has_bulk(const RsLogSearch *search)
{
	Assert(!search->deletes);
	/* Each entry is later than -infinity, so the search ends at the first. */
	return visit(search, true, is_not_after, &(TimestampTz){DT_NOBEGIN}) != 0;
}

bool
rs_log_has_newer(const RsLogSearch *search, TimestampTz time)
{
	Assert(!search->deletes);
	return visit(search, false, is_not_after, &time) < 0;
}

bool
rs_is_request(const RsLogEntry *entry)
{
	return entry->kind == RS_ENTRY_REFRESH || entry->kind == RS_ENTRY_KEYS;
}

RsRefreshReason
rs_reason_of(const RsLogEntry *entry)
{
	bool is_null = true;
	Datum first = 0;
	const char *word;

	Assert(entry->kind == RS_ENTRY_REFRESH);
	if (entry->values != 0)
		first =
			array_get_element(entry->values, 1, (int[]){1}, -1, -1, false, TYPALIGN_INT, &is_null);
	word = is_null ? "" : TextDatumGetCString(first);
	if (strcmp(word, "fill") == 0)
		return RS_REFRESH_FILL;
	if (strcmp(word, "request") == 0)
		return RS_REFRESH_REQUEST;
	if (strcmp(word, "backlog") == 0)
		return RS_REFRESH_BACKLOG;
	return RS_REFRESH_GAP;
}

static bool
is_no_new_request(const RsLogEntry *entry, void *after)
{
	return !rs_is_request(entry) || is_not_after(entry, after);
}

bool
rs_log_has_request(const RsLogSearch *search, TimestampTz after)
{
	Assert(!search->deletes);
	/* Requests are bulk entries. */
	return visit(search, true, is_no_new_request, &after) < 0;
}

/*
 * All transactions before the snapshot's xmin have ended, so they can add no entry.  xmin has only
 * 32 bits, and gets its epoch from its distance to the next transaction id.
 */
FullTransactionId
rs_log_horizon(Snapshot snapshot)
{
	FullTransactionId next = ReadNextFullTransactionId();
	uint32 age = XidFromFullTransactionId(next) - snapshot->xmin;

	return FullTransactionIdFromU64(U64FromFullTransactionId(next) - age);
}
