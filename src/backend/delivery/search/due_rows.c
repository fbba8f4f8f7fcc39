/*-------------------------------------------------------------------------
 *
 * due_rows.c
 *	  Find the rows that a claim could take, in a part of the claim index and without a statement.
 *
 * A search begins where it is told, and reads the due rows of one priority after another.  It locks
 * no row, and its result is only a hint.  index_probe.c answers a cheaper question: whether a table
 * has any due row.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/delivery/search/listed.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/nbtree.h"
#include "access/tableam.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "storage/procarray.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/lsyscache.h"
#include "utils/snapmgr.h"

/* A statement passes many priorities faster, because it needs no descent for each of them. */
#define MAX_PRIORITIES 100

typedef struct DueScan
{
	const RsDueSearch *search;
	const RsQueue *queue;
	Relation index;
	int first_column; /* of the index, after the group; counted from 0 */
	RsDueRow *rows;
	int count;               /* -1: the search has given up */
	int64 finished_priority; /* of the row that was not due */
} DueScan;

/* --------------------------------------------------------------------- rows */

static Datum
read_role(const RsQueue *queue, Relation table, HeapTuple tuple, rs_role role, bool *isnull)
{
	*isnull = true;
	if (queue->attnum[role] == InvalidAttrNumber)
		return (Datum) 0;
	return heap_getattr(tuple, queue->attnum[role], RelationGetDescr(table), isnull);
}

int64
rs_read_integer(const RsQueue *queue, rs_role role, Datum value)
{
	int16 length = TupleDescAttr(queue->tupdesc, queue->attnum[role] - 1)->attlen;

	if (length == sizeof(int16))
		return DatumGetInt16(value);
	return length == sizeof(int32) ? DatumGetInt32(value) : DatumGetInt64(value);
}

/* Return false if a column is NULL, which only a statement handles. */
static bool
read_position(const DueScan *scan, HeapTuple tuple, RsPosition *position)
{
	const RsQueue *queue = scan->queue;
	Relation table = scan->search->table;
	bool isnull;

	*position = (RsPosition){.due = DT_NOBEGIN};
	if (queue->attnum[RS_ROLE_PRIORITY] != InvalidAttrNumber)
	{
		Datum priority = read_role(queue, table, tuple, RS_ROLE_PRIORITY, &isnull);

		if (isnull)
			return false;
		position->priority = rs_read_integer(queue, RS_ROLE_PRIORITY, priority);
	}
	if (queue->attnum[RS_ROLE_RETRY_AFTER] != InvalidAttrNumber)
	{
		Datum due = read_role(queue, table, tuple, RS_ROLE_RETRY_AFTER, &isnull);

		if (isnull)
			return false;
		position->due = DatumGetTimestampTz(due);
	}
	position->id = read_role(queue, table, tuple, RS_ROLE_ID, &isnull);
	return !isnull;
}

/* Return false if the id is too long for a list. */
static bool
store_row(const RsIdType *type, HeapTuple tuple, RsPosition position, RsDueRow *row)
{
	Datum id = position.id;
	Size size;

	*row = (RsDueRow){.priority = position.priority,
					  .due = position.due,
					  .xmin = HeapTupleHeaderGetRawXmin(tuple->t_data),
					  .tid = tuple->t_self};
	if (type->byval)
	{
		row->id.value = id;
		return true;
	}
	if (type->length == -1 && VARATT_IS_EXTERNAL(DatumGetPointer(id)))
		return false;
	size = datumGetSize(id, false, type->length);
	if (size > sizeof(row->id.bytes))
		return false;
	memcpy(row->id.bytes, DatumGetPointer(id), size);
	return true;
}

RsPosition
rs_due_position(const RsEngine *engine, const RsDueRow *row)
{
	Datum id = engine->id_type.byval ? row->id.value : PointerGetDatum(row->id.bytes);

	return (RsPosition){.priority = row->priority, .due = row->due, .id = id};
}

/* Return true if a claim would certainly skip the row.  The lock of a foreign key may let it in. */
static bool
is_locked(Relation table, HeapTupleHeader row)
{
	return table->rd_tableam == GetHeapamTableAmRoutine() &&
		   (row->t_infomask & (HEAP_XMAX_INVALID | HEAP_XMAX_IS_MULTI)) == 0 &&
		   !HEAP_XMAX_IS_KEYSHR_LOCKED(row->t_infomask) &&
		   TransactionIdIsInProgress(HeapTupleHeaderGetRawXmax(row));
}

/* Return true unless a due row is running, or waits for its backoff. */
static bool
is_available(const DueScan *scan, HeapTuple tuple, Datum id)
{
	const RsDueSearch *search = scan->search;
	const RsQueue *queue = scan->queue;
	bool isnull;
	Datum lease = read_role(queue, search->table, tuple, RS_ROLE_LOCKED_UNTIL, &isnull);

	if ((!isnull && DatumGetTimestampTz(lease) > search->due_by) ||
		is_locked(search->table, tuple->t_data) ||
		rs_is_waiting(search->engine, rs_datum_text(id, queue->type[RS_ROLE_ID])))
		return false;
	/* Without a list, any number of rows can share a held key.  Only passed.c may read them all. */
	if (queue->table.lock_key == NULL || scan->rows == NULL)
		return true;
	return rs_free_key(queue, search->table, tuple) != NULL;
}

/* Evaluate the lock key as the statements do, with concat(). */
static char *
evaluate_key(const RsQueue *queue, Relation table, HeapTuple tuple)
{
	TupleDesc columns = RelationGetDescr(table);
	const char *cursor = queue->table.lock_key;
	StringInfoData key;
	const char *start;
	size_t length;
	bool is_column;

	initStringInfo(&key);
	while (rs_key_next(&cursor, &is_column, &start, &length))
	{
		const char *text = pnstrdup(start, length);

		if (is_column)
			text = SPI_getvalue(tuple, columns, SPI_fnumber(columns, text));
		if (text != NULL)
			appendStringInfoString(&key, text);
	}
	return key.data;
}

char *
rs_free_key(const RsQueue *queue, Relation table, HeapTuple tuple)
{
	char *key = evaluate_key(queue, table, tuple);
	RsLockSet locks = {0};

	rs_lock_set_add(&locks, key);
	if (!rs_lock_set_try(&locks, /* for_session */ false))
		return NULL;
	rs_lock_set_release(&locks, /* for_session */ false);
	return key;
}

/* ---------------------------------------------------------------- scan keys */

/*
 * Compare a column of the index to a value of the given type, or of its own type.  The member of a
 * row comparison has another function and another column number than a key of its own.
 */
static ScanKeyData
make_key(const DueScan *scan, int column, int flags, StrategyNumber strategy, Oid type, Datum value)
{
	Relation index = scan->index;
	Oid family = index->rd_opfamily[column];
	Oid left = index->rd_opcintype[column];
	Oid right = OidIsValid(type) ? type : left;
	bool is_member = (flags & SK_ROW_MEMBER) != 0;
	ScanKeyData key;

	ScanKeyEntryInitialize(
		&key, flags, is_member ? column + 1 : index->rd_index->indkey.values[column], strategy,
		right, index->rd_indcollation[column],
		is_member ? get_opfamily_proc(family, left, right, BTORDER_PROC)
				  : get_opcode(get_opfamily_member(family, left, right, strategy)),
		value);
	return key;
}

static ScanKeyData
priority_key(const DueScan *scan, StrategyNumber strategy, int64 priority)
{
	return make_key(scan, scan->first_column, 0, strategy, INT8OID, Int64GetDatum(priority));
}

/* Return the key for the rows from a position on.  It may refer to three "members". */
static ScanKeyData
position_key(const DueScan *scan, const RsPosition *from, ScanKey members)
{
	const StrategyNumber strategy = BTGreaterEqualStrategyNumber;
	int column = scan->first_column;
	ScanKey member = members;

	if (scan->queue->attnum[RS_ROLE_PRIORITY] != InvalidAttrNumber)
		*member++ = make_key(scan, column++, SK_ROW_MEMBER, strategy, INT8OID,
							 Int64GetDatum(from->priority));
	if (scan->queue->attnum[RS_ROLE_RETRY_AFTER] != InvalidAttrNumber)
		*member++ = make_key(scan, column++, SK_ROW_MEMBER, strategy, InvalidOid,
							 TimestampTzGetDatum(from->due));
	if (member == members)
		return make_key(scan, column, 0, strategy, InvalidOid, from->id);
	*member = make_key(scan, column, SK_ROW_MEMBER | SK_ROW_END, strategy, InvalidOid, from->id);
	return (ScanKeyData){.sk_flags = SK_ROW_HEADER,
						 .sk_attno = scan->index->rd_index->indkey.values[scan->first_column],
						 .sk_strategy = strategy,
						 .sk_argument = PointerGetDatum(members)};
}

/* ------------------------------------------------------------------- search */

static bool
is_past_end(const DueScan *scan, RsPosition position)
{
	const RsDueSearch *search = scan->search;

	return search->before != NULL &&
		   rs_compare_positions(scan->queue, position, *search->before) >= 0;
}

/* Collect the rows of an index scan.  Return true if it has stopped at a row that is not due. */
static bool
collect_rows(DueScan *scan, SysScanDesc index_scan)
{
	const RsDueSearch *search = scan->search;

	while (scan->count < search->limit)
	{
		HeapTuple tuple = systable_getnext_ordered(index_scan, ForwardScanDirection);
		RsPosition position;

		CHECK_FOR_INTERRUPTS();
		if (!HeapTupleIsValid(tuple))
			break;
		if (!read_position(scan, tuple, &position))
		{
			scan->count = -1;
			break;
		}
		if (is_past_end(scan, position))
			break;
		if (position.due > search->due_by)
		{
			scan->finished_priority = position.priority;
			return true;
		}
		if (!is_available(scan, tuple, position.id))
			continue;
		if (scan->rows != NULL &&
			!store_row(&search->engine->id_type, tuple, position, &scan->rows[scan->count]))
		{
			scan->count = -1;
			break;
		}
		scan->count++;
	}
	return false;
}

/* Scan from the search's start, or after finished_priority.  Return true if more scans follow. */
static bool
scan_once(DueScan *scan, bool is_first)
{
	const RsDueSearch *search = scan->search;
	ScanKeyData members[3];
	ScanKeyData keys[3];
	int count = 0;
	SysScanDesc index_scan;
	bool goes_on;

	if (scan->first_column > 0)
		keys[count++] = make_key(scan, 0, 0, BTEqualStrategyNumber, InvalidOid,
								 CStringGetTextDatum(search->engine->subscription->group_name));
	if (!is_first)
		keys[count++] = priority_key(scan, BTGreaterStrategyNumber, scan->finished_priority);
	else if (search->from != NULL)
		keys[count++] = position_key(scan, search->from, members);
	/* This key stops the scan before the entries of that priority's ended rows. */
	if (search->more_urgent_than != NULL)
		keys[count++] = priority_key(scan, BTLessStrategyNumber, *search->more_urgent_than);
	/* This snapshot takes no predicate locks, and sees all commits at any isolation level. */
	index_scan = systable_beginscan_ordered(search->table, scan->index, SnapshotSelf, count, keys);
	goes_on = collect_rows(scan, index_scan);
	systable_endscan_ordered(index_scan);
	return goes_on && scan->queue->attnum[RS_ROLE_PRIORITY] != InvalidAttrNumber;
}

static void
scan_priorities(DueScan *scan)
{
	for (int priorities = 0; priorities < MAX_PRIORITIES; priorities++)
	{
		if (!scan_once(scan, priorities == 0))
			return;
	}
	scan->count = -1;
}

int
rs_find_due_rows(const RsDueSearch *search, RsDueRow *rows)
{
	/* dead_pages.c helps only our own statements.  Its cursors would add to a row's wait. */
	static const RsOwnStatement own = {.text = ""};
	const RsOwnStatement *outer = rs_own_statement;
	const RsQueue *queue = search->engine->table;
	DueScan scan = {.search = search,
					.queue = queue,
					.first_column = queue->attnum[RS_ROLE_GROUP] != InvalidAttrNumber ? 1 : 0,
					.rows = rows};

	Assert(!queue->table.fifo && ActiveSnapshotSet());

	if (!list_member_oid(RelationGetIndexList(search->table), search->index))
		return -1;
	scan.index = index_open(search->index, NoLock);
	rs_own_statement = &own;
	PG_TRY();
	{
		scan_priorities(&scan);
	}
	PG_FINALLY();
	{
		rs_own_statement = outer;
	}
	PG_END_TRY();
	index_close(scan.index, NoLock);
	return scan.count;
}
