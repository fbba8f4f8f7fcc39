/*-------------------------------------------------------------------------
 *
 * depth_scan.c
 *	  Read a queue's waiting and dead rows without a query, for the views and for why.
 *
 * A query would run code that users have attached to the table: policies for each
 * row, and functions of indexes, constraints and statistics when it is planned.
 * Such code could hang the view.  So this file reads the indexes of the claims and
 * of the dead tasks directly.  It never waits for a lock.
 *
 * All limits are amounts of work and not of time, so a busy server gives the same numbers.
 *
 * Twin: src/sql/plain/api/observe/status.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/depth_scan.h"
#include "backend/api/observe/holder.h"
#include "backend/api/observe/inspect.h"
#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/hold.h"
#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/delivery/delivery.h"

#include "access/genam.h"
#include "access/table.h"
#include "access/tableam.h"
#include "access/xlog.h"
#include "catalog/partition.h"
#include "catalog/pg_class.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_type_d.h"
#include "common/hashfn.h"
#include "executor/tuptable.h"
#include "miscadmin.h"
#include "storage/bufmgr.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/jsonb.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"
#include "utils/tuplestore.h"

/* Count at most this many tasks, and as many dead ones. */
#define DEPTH_LIMIT 10000

/* Read at most this many rows of a dead-letter group, which other groups may share. */
#define SHARED_LIMIT 100000

/* Skip at most this many index entries of invisible rows.  An old snapshot lets them pile up. */
#define SKIP_LIMIT 1000000

/* Beyond DEPTH_LIMIT, search an index at most this often for older tasks. */
#define PROBE_LIMIT 500

/* The size of the largest table whose tasks are counted without an index, in bytes. */
#define MAX_HEAP_SIZE (8 * 1024 * 1024)

/* A task that is unfinished after this many attempts can make its subscription degraded. */
#define STUCK_ATTEMPTS 3

/* The search of rs_oldest_due_task, which has no limits. */
struct RsDueSearch
{
	List *dead_groups; /* String nodes */
	RsOldest task;     /* the best task so far, if it has an id */
	bool is_running;
};

/* A retried task that holds its key.  See sql/shared/key_order.sql. */
typedef struct Head
{
	uint64 key_hash;
	Oid table;
	ItemPointerData tid;
} Head;

/*
 * Go to the next index entry, and return false at the end.  dead_pages.c skips pages only for our
 * own statements.  This one uses no cursor, so that the count includes a backdated task.
 */
static bool
next_entry(IndexScanDesc scan, ScanDirection direction)
{
	static const RsOwnStatement own = {.text = ""};
	const RsOwnStatement *outer = rs_own_statement;
	volatile bool found = false;

	rs_own_statement = &own;
	PG_TRY();
	{
		found = index_getnext_tid(scan, direction) != NULL;
	}
	PG_FINALLY();
	{
		rs_own_statement = outer;
	}
	PG_END_TRY();
	return found;
}

/* Fetch the next visible row.  Return false at the end of the scan, or at SKIP_LIMIT. */
static bool
next_row(RsRowRange *rows, IndexScanDesc scan, ScanDirection direction, TupleTableSlot *slot)
{
	while (next_entry(scan, direction))
	{
		CHECK_FOR_INTERRUPTS();
		if (index_fetch_heap(scan, slot))
			return true;
		if (++rows->skipped >= SKIP_LIMIT && !rows->is_unlimited)
		{
			rows->partial = true;
			break;
		}
	}
	return false;
}

/* Read the time in the column that has a role.  Return false if there is none. */
static bool
read_time(const RsRowRange *rows, TupleTableSlot *slot, rs_role role, TimestampTz *time)
{
	const char *name = rows->queue->table.column[role];
	bool isnull;

	if (name == NULL)
		return false;
	/* Partitions may number their columns differently. */
	*time = DatumGetTimestampTz(slot_getattr(slot, get_attnum(slot->tts_tableOid, name), &isnull));
	return !isnull;
}

/* Return true for a run of a schedule whose time is after the pause began.  resume skips it. */
static bool
falls_into_pause(const RsRowRange *rows, TupleTableSlot *slot)
{
	bool isnull;
	Datum paused_at;

	if (rows->queue->schedule == 0)
		return false;
	paused_at = slot_getattr(slot, get_attnum(slot->tts_tableOid, "paused_at"), &isnull);
	return !isnull &&
		   DatumGetTimestampTz(slot_getattr(slot, get_attnum(slot->tts_tableOid, "run_at"),
											&isnull)) > DatumGetTimestampTz(paused_at);
}

/* Read a column of the Python package's table.  Its owner may have dropped or retyped it. */
static Datum
read_column(TupleTableSlot *slot, const char *name, Oid type, bool *isnull)
{
	AttrNumber number = get_attnum(slot->tts_tableOid, name);

	*isnull = number <= 0 || TupleDescAttr(slot->tts_tupleDescriptor, number - 1)->atttypid != type;
	return *isnull ? (Datum) 0 : slot_getattr(slot, number, isnull);
}

/* Return true if a row's lease comes from ruststream.release, so that no worker has it. */
static bool
is_released(const RsRowRange *rows, TupleTableSlot *slot, TimestampTz until)
{
	const char *name = rows->queue->table.column[RS_ROLE_HEADERS];
	NullableDatum arguments[] = {{0}, {TimestampTzGetDatum(until)}};
	bool isnull;
	Datum headers;

	if (name == NULL)
		return false;
	headers = slot_getattr(slot, get_attnum(slot->tts_tableOid, name), &isnull);
	if (isnull)
		return false;
	arguments[0].value = CStringGetTextDatum(rs_shown_headers(rows->queue, headers));
	return !rs_call_own("release_reason", 2, arguments).isnull;
}

/* Return the column that has a role as text, or NULL. */
static char *
read_text(const RsRowRange *rows, TupleTableSlot *slot, rs_role role)
{
	const char *name = rows->queue->table.column[role];
	bool isnull;
	Datum value;

	if (name == NULL)
		return NULL;
	value = slot_getattr(slot, get_attnum(slot->tts_tableOid, name), &isnull);
	return isnull ? NULL : rs_datum_text(value, rows->queue->type[role]);
}

/* Return true if the text column that has a role has this value.  NULL stands for any value. */
static bool
has_text(const RsRowRange *rows, TupleTableSlot *slot, rs_role role, const char *wanted)
{
	AttrNumber attnum = get_attnum(slot->tts_tableOid, rows->queue->table.column[role]);
	bool isnull;
	Datum value = slot_getattr(slot, attnum, &isnull);

	return !isnull && (wanted == NULL || strcmp(TextDatumGetCString(value), wanted) == 0);
}

/* Return the entry for a row's partition key in depth->heads, as hash_search does, or NULL. */
static Head *
search_head(const RsRowRange *rows, TupleTableSlot *slot, const RsDepth *depth, HASHACTION action,
			bool *found)
{
	char *key = read_text(rows, slot, RS_ROLE_PARTITION_KEY);
	uint64 hash;

	if (key == NULL)
		return NULL;
	hash = hash_bytes_extended((const unsigned char *) key, (int) strlen(key), 0);
	pfree(key);
	return hash_search(depth->heads, &hash, action, found);
}

/* Return true if a row has used an attempt, and its key has no head yet.  If so, note the row. */
static bool
note_head(const RsRowRange *rows, TupleTableSlot *slot, RsDepth *depth)
{
	char *attempt = read_text(rows, slot, RS_ROLE_ATTEMPT);
	TimestampTz time;
	int first_attempt = read_time(rows, slot, RS_ROLE_LOCKED_UNTIL, &time) ? 2 : 1;
	Head *head;
	bool found;

	if (attempt == NULL || pg_strtoint64(attempt) <= first_attempt ||
		read_time(rows, slot, RS_ROLE_PROCESSED_AT, &time) ||
		(rows->group != NULL && !has_text(rows, slot, RS_ROLE_GROUP, rows->group)))
		return false;
	head = search_head(rows, slot, depth, HASH_ENTER, &found);
	if (head == NULL || found)
		return false;
	*head = (Head){head->key_hash, slot->tts_tableOid, slot->tts_tid};
	return true;
}

/* Return true if another task holds a task's key. */
static bool
is_follower(const RsRowRange *rows, TupleTableSlot *slot, const RsDepth *depth)
{
	Head *head = depth->heads != NULL ? search_head(rows, slot, depth, HASH_FIND, NULL) : NULL;

	return head != NULL &&
		   (head->table != slot->tts_tableOid || !ItemPointerEquals(&head->tid, &slot->tts_tid));
}

/* Add a row to the result of tasks(), if its payload names a function. */
static void
list_task(const RsRowRange *rows, TupleTableSlot *slot, const RsDepth *depth)
{
	ReturnSetInfo *result = depth->tasks;
	Datum values[5];
	bool nulls[5] = {0};
	Datum stored = read_column(slot, "payload", JSONBOID, &nulls[0]);
	Jsonb *payload;
	JsonbValue name;

	if (nulls[0])
		return;
	payload = DatumGetJsonbPCopy(stored);
	if (JB_ROOT_IS_OBJECT(payload) &&
		getKeyJsonValueFromContainer(&payload->root, "task", strlen("task"), &name) != NULL &&
		name.type == jbvString)
	{
		values[0] =
			PointerGetDatum(cstring_to_text_with_len(name.val.string.val, name.val.string.len));
		values[1] = BoolGetDatum(rows->kind != RS_ROWS_LIVE);
		values[2] = read_column(slot, "attempt", INT4OID, &nulls[2]);
		values[3] = read_column(slot, "retry_after", TIMESTAMPTZOID, &nulls[3]);
		if (is_follower(rows, slot, depth))
			values[3] = TimestampTzGetDatum(DT_NOEND);
		values[4] = read_column(slot, "locked_until", TIMESTAMPTZOID, &nulls[4]);
		nulls[4] = nulls[4] || is_released(rows, slot, DatumGetTimestampTz(values[4]));
		tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	}
	pfree(payload);
}

/* Return true if a worker is known to run the task. */
static bool
is_running(const RsRowRange *rows, TupleTableSlot *slot, const RsDepth *depth)
{
	TimestampTz until;
	char *id;

	if (read_time(rows, slot, RS_ROLE_LOCKED_UNTIL, &until))
		return until > depth->now && !is_released(rows, slot, until);
	if (depth->running_ids == NIL)
		return false;
	id = read_text(rows, slot, RS_ROLE_ID);
	return id != NULL && list_member(depth->running_ids, makeString(id));
}

/* Note a task if it is the oldest so far that has had STUCK_ATTEMPTS. */
static void
note_if_stuck(const RsRowRange *rows, TupleTableSlot *slot, RsDepth *depth)
{
	const rs_table *table = &rows->queue->table;
	bool claim_counts = table->column[RS_ROLE_LOCKED_UNTIL] != NULL || table->lock_key != NULL;
	char *attempt = read_text(rows, slot, RS_ROLE_ATTEMPT);
	int64 next_attempt = attempt == NULL ? 1 : pg_strtoint64(attempt);
	TimestampTz published;

	/* An attempt that is still running may succeed. */
	if (next_attempt > STUCK_ATTEMPTS && claim_counts && is_running(rows, slot, depth))
		next_attempt--;
	if (next_attempt <= STUCK_ATTEMPTS ||
		!read_time(rows, slot, RS_ROLE_PUBLISHED_AT, &published) || TIMESTAMP_NOT_FINITE(published))
		return;
	if (depth->stuck.since == 0 || published < depth->stuck.since)
		depth->stuck = (RsOldest){published, read_text(rows, slot, RS_ROLE_ID)};
}

/* Return true if a task is due.  If so, *since is the start of its wait, or DT_NOEND if unknown. */
static bool
is_due(const RsRowRange *rows, TupleTableSlot *slot, TimestampTz now, TimestampTz *since)
{
	TimestampTz published;
	bool has_time = read_time(rows, slot, RS_ROLE_RETRY_AFTER, since);

	if ((has_time && *since > now) || falls_into_pause(rows, slot))
		return false;
	/* retry_after can have a constant default, which is long before the row's arrival. */
	if (read_time(rows, slot, RS_ROLE_PUBLISHED_AT, &published))
		*since = has_time ? Max(*since, published) : published;
	else if (!has_time)
		*since = DT_NOEND;
	return true;
}

/* Note a task if it is the oldest due one so far.  A running task counts only if no other is due.
 */
static void
search_task(const RsRowRange *rows, TupleTableSlot *slot, const RsDepth *depth)
{
	RsDueSearch *search = depth->search;
	TimestampTz since;
	char *group;
	bool is_older;
	bool runs;

	if (!is_due(rows, slot, depth->now, &since))
		return;
	is_older = search->task.id == NULL || since < search->task.since;
	if (!is_older && !search->is_running)
		return;
	group = read_text(rows, slot, RS_ROLE_GROUP);
	if (group != NULL && list_member(search->dead_groups, makeString(group)))
		return;
	runs = is_running(rows, slot, depth);
	if (runs && search->task.id != NULL && !(search->is_running && is_older))
		return;
	search->task = (RsOldest){since, read_text(rows, slot, RS_ROLE_ID)};
	search->is_running = runs;
}

/* Return true if a task is due, and no retry holds its key.  If so, also note its age. */
static bool
note_if_due(const RsRowRange *rows, TupleTableSlot *slot, RsDepth *depth)
{
	TimestampTz since;

	if (!is_due(rows, slot, depth->now, &since) || is_follower(rows, slot, depth))
		return false;
	/* A row that is due since -infinity has no age. */
	if (TIMESTAMP_NOT_FINITE(since) || since > depth->now)
		return true;
	if (depth->oldest == 0 || since < depth->oldest)
		depth->oldest = since;
	/* Beyond the limit, a running task stands for the unread tasks behind it. */
	if ((depth->unstarted.since == 0 || since < depth->unstarted.since) &&
		(rows->partial || !is_running(rows, slot, depth)))
		depth->unstarted = (RsOldest){since, read_text(rows, slot, RS_ROLE_ID)};
	return true;
}

/* Return true if a dead row counts for rows->sender.  Note a dead letter of unknown origin. */
static bool
is_own(const RsRowRange *rows, TupleTableSlot *slot, RsDepth *depth)
{
	RsOrigin origin;

	/* A subscription to all groups does not read its dead-letter group. */
	if (rows->kind == RS_ROWS_DEAD_IN_PLACE)
		return !has_text(rows, slot, RS_ROLE_GROUP, rows->sender->dead_letter_group);
	origin = rs_origin_of(rows->sender, slot, rows->default_origin);
	if (origin == RS_ORIGIN_UNKNOWN && depth->unknown_id == NULL)
		depth->unknown_id = read_text(rows, slot, RS_ROLE_ID);
	return origin == RS_ORIGIN_OWN;
}

/* Count a row.  Return false instead if DEPTH_LIMIT or SHARED_LIMIT has been reached. */
static bool
count_row(RsRowRange *rows, TupleTableSlot *slot, RsDepth *depth)
{
	if (depth->search != NULL)
	{
		search_task(rows, slot, depth);
		return true;
	}
	if (rows->kind == RS_ROWS_HEADS)
	{
		/* A head is behind its followers in the index of the claims, so the count may miss it. */
		if (note_head(rows, slot, depth))
		{
			note_if_stuck(rows, slot, depth);
			(void) note_if_due(rows, slot, depth);
		}
		return ++rows->count < DEPTH_LIMIT;
	}
	if (rows->sender != NULL && rows->count + rows->foreign >= SHARED_LIMIT)
	{
		depth->uncounted = "the dead-letter group has over 100000 rows: redrive or cancel some";
		depth->capped = true;
		return false;
	}
	if (rows->sender != NULL && !is_own(rows, slot, depth))
	{
		rows->foreign++;
		return true;
	}
	if (rows->count >= DEPTH_LIMIT)
	{
		rows->partial = true;
		return false;
	}
	rows->count++;
	if (depth->tasks != NULL)
		list_task(rows, slot, depth);
	if (rows->kind != RS_ROWS_LIVE)
	{
		if (depth->dead++ == 0)
			depth->dead_id = read_text(rows, slot, RS_ROLE_ID);
		return true;
	}
	note_if_stuck(rows, slot, depth);
	if (!note_if_due(rows, slot, depth))
		depth->waiting++;
	else
	{
		depth->ready++;
		if (depth->locks != NIL && depth->holder == NULL)
			depth->holder = rs_row_holder(depth->locks, rows->queue, slot);
	}
	return true;
}

/* Make the condition on the first column of an index.  Return the number of conditions, 0 or 1. */
static int
make_key(const RsRowRange *rows, Relation index, ScanKey key)
{
	if (rows->is_whole_queue ||
		(rows->group == NULL && rows->queue->table.column[RS_ROLE_GROUP] == NULL))
		return 0;
	if (rows->group == NULL)
		ScanKeyEntryInitialize(key, SK_ISNULL | SK_SEARCHNOTNULL, 1, InvalidStrategy, InvalidOid,
							   InvalidOid, InvalidOid, (Datum) 0);
	else
		rs_index_key(key, index, 0, rows->strategy, CStringGetTextDatum(rows->group));
	return 1;
}

/* Count the rows of a scan, up to a limit or the row "stop".  Return the last counted row. */
static ItemPointerData
read_scan(RsRowRange *rows, IndexScanDesc scan, ScanDirection direction, ItemPointerData stop,
		  RsDepth *depth)
{
	TupleTableSlot *slot = table_slot_create(scan->heapRelation, NULL);
	ItemPointerData last = {0};

	while (next_row(rows, scan, direction, slot) &&
		   ItemPointerCompare(&slot->tts_tid, &stop) != 0 && count_row(rows, slot, depth))
		last = slot->tts_tid;
	ExecDropSingleTupleTableSlot(slot);
	return last;
}

/*
 * After a scan has stopped at the row "last", also read the rows at the end of its range, with new
 * limits.  A task that has failed is there, because it waits behind the untried tasks.
 */
static void
read_end(RsRowRange rows, IndexScanDesc scan, ItemPointerData last, RsDepth depth)
{
	rows.count = rows.skipped = 0;
	rows.partial = false;
	(void) read_scan(&rows, scan, BackwardScanDirection, last, &depth);
}

/*
 * Note the age of the first task that matches the keys, and return one of its index columns in
 * *value.  Return false if there is no such task or value.
 */
static bool
probe(RsRowRange *rows, IndexScanDesc outer, ScanKey keys, int count, AttrNumber attnum,
	  Datum *value, RsDepth *depth)
{
	IndexScanDesc scan =
		rs_index_beginscan(outer->heapRelation, outer->indexRelation, GetActiveSnapshot(), count);
	TupleTableSlot *slot = table_slot_create(outer->heapRelation, NULL);
	Form_pg_attribute attribute = TupleDescAttr(slot->tts_tupleDescriptor, attnum - 1);
	bool isnull = true;

	index_rescan(scan, keys, count, NULL, 0);
	if (next_row(rows, scan, ForwardScanDirection, slot))
	{
		(void) note_if_due(rows, slot, depth);
		*value = slot_getattr(slot, attnum, &isnull);
	}
	if (!isnull)
		*value = datumCopy(*value, attribute->attbyval, attribute->attlen);
	ExecDropSingleTupleTableSlot(slot);
	index_endscan(scan);
	return !isnull;
}

/*
 * Find the oldest task beyond DEPTH_LIMIT, by jumping from one value of an index column to the
 * next.  The first "count" keys fix the earlier columns.  Each group and priority has two
 * candidates: its first task, and the first with a later retry_after.  The second matters if fresh
 * tasks have a constant retry_after, because all delayed tasks are then behind them.
 */
static void
find_oldest(RsRowRange *rows, IndexScanDesc scan, ScanKey keys, int count, int column,
			RsDepth *depth)
{
	Relation index = scan->indexRelation;
	AttrNumber attnum = index->rd_index->indkey.values[column];
	rs_role roles[RS_ROLE_COUNT];
	Datum value = 0;

	(void) rs_index_columns(RS_DIALECT_POSTGRESQL, &rows->queue->table, RS_INDEX_CLAIM, roles);
	for (int n = 0; rows->probes++ < PROBE_LIMIT; n++)
	{
		if (!probe(rows, scan, keys, count + (n > 0), attnum, &value, depth))
			return;
		if (roles[column] == RS_ROLE_GROUP || roles[column] == RS_ROLE_PRIORITY)
		{
			rs_index_key(&keys[count], index, column, BTEqualStrategyNumber, value);
			find_oldest(rows, scan, keys, count + 1, column + 1, depth);
		}
		else if (roles[column] != RS_ROLE_RETRY_AFTER || n > 0)
			return;
		rs_index_key(&keys[count], index, column, BTGreaterStrategyNumber, value);
	}
}

static void
read_index(RsRowRange *rows, Relation relation, Oid index_id, RsDepth *depth)
{
	Relation index = index_open(index_id, NoLock);
	ScanKeyData key[RS_ROLE_COUNT];
	int keys = make_key(rows, index, key);
	IndexScanDesc scan = rs_index_beginscan(relation, index, GetActiveSnapshot(), keys);
	ItemPointerData last;

	rs_skip_dead_pages(RelationGetRelid(relation));
	index_rescan(scan, key, keys, NULL, 0);
	last = read_scan(rows, scan, ForwardScanDirection, (ItemPointerData){0}, depth);
	if (rows->partial && depth->tasks != NULL)
	{
		index_rescan(scan, key, keys, NULL, 0);
		read_end(*rows, scan, last, *depth);
	}
	else if (rows->partial && rows->kind == RS_ROWS_LIVE)
	{
		rows->probes = 0;
		find_oldest(rows, scan, key, keys, 0, depth);
	}
	index_endscan(scan);
	index_close(index, NoLock);
}

/* Count the rows without an index, if their table is small enough. */
static void
read_table(RsRowRange *rows, Relation relation, RsDepth *depth)
{
	bool has_groups = !rows->is_whole_queue && rows->queue->table.column[RS_ROLE_GROUP] != NULL;
	TupleTableSlot *slot;
	TableScanDesc scan;
	TimestampTz ended;

	if (RelationGetNumberOfBlocks(relation) > MAX_HEAP_SIZE / BLCKSZ && !rows->is_unlimited)
	{
		if (rows->kind == RS_ROWS_LIVE)
			rows->partial = true;
		else
		{
			depth->uncounted = "dead tasks need the index that attach_queue suggests";
			depth->dead_known = false;
		}
		return;
	}
	slot = table_slot_create(relation, NULL);
	scan = rs_table_beginscan(relation, GetActiveSnapshot(), 0, NULL);
	while (!rows->partial && table_scan_getnextslot(scan, ForwardScanDirection, slot))
	{
		bool has_ended = read_time(rows, slot, RS_ROLE_PROCESSED_AT, &ended);
		bool is_wanted = rows->kind == RS_ROWS_LIVE
							 ? !has_ended
							 : has_ended && has_text(rows, slot, RS_ROLE_OUTCOME, "dead");

		if (is_wanted && (!has_groups || has_text(rows, slot, RS_ROLE_GROUP, rows->group)))
			(void) count_row(rows, slot, depth);
	}
	table_endscan(scan);
	ExecDropSingleTupleTableSlot(slot);
}

/* Count the rows of a table that has no partitions. */
static void
read_leaf(RsRowRange *rows, Relation relation, Oid claim_index, RsDepth *depth)
{
	Oid index = claim_index;

	if (!RelationIsPermanent(relation) && RecoveryInProgress())
	{
		rows->partial = true;
		depth->uncounted = "a standby cannot read an unlogged table";
		return;
	}
	if (rows->kind == RS_ROWS_DEAD_IN_PLACE)
		index = rs_dead_index(relation, &rows->queue->table);
	/* A subscription that lacks the index of the claims cannot be loaded, but a queue can. */
	Assert(OidIsValid(index) || rows->kind == RS_ROWS_DEAD_IN_PLACE || rows->is_whole_queue);
	if (OidIsValid(index))
		read_index(rows, relation, index, depth);
	else
		read_table(rows, relation, depth);
}

void
rs_count_relation(RsRowRange *rows, Oid relid, Oid index, RsDepth *depth)
{
	Relation relation = rs_open_without_waiting(relid, &depth->locked);
	ListCell *cell;

	if (relation == NULL)
		return;
	if (relid != rows->queue->relid && OidIsValid(index))
		index = index_get_partition(relation, index);
	if (relation->rd_rel->relkind == RELKIND_PARTITIONED_TABLE)
	{
		foreach (cell, find_inheritance_children(relid, NoLock))
			rs_count_relation(rows, lfirst_oid(cell), index, depth);
	}
	else
		read_leaf(rows, relation, index, depth);
	table_close(relation, NoLock);
}

void
rs_find_heads(const RsSubscription *subscription, RsDepth *depth)
{
	const RsQueue *queue = &subscription->queue;
	NullableDatum record = rs_queue_record(rs_queue_row_of(queue->relid));
	NullableDatum index = rs_call_as_extension("find_retry_index", 1, &record);
	HASHCTL control = {
		.keysize = sizeof(uint64), .entrysize = sizeof(Head), .hcxt = CurrentMemoryContext};
	RsRowRange retried = {.queue = queue,
						  .kind = RS_ROWS_HEADS,
						  .group = subscription->group_name,
						  .strategy = BTEqualStrategyNumber};
	RsRowRange leased = retried;

	depth->heads = hash_create("heads", 64, &control, HASH_ELEM | HASH_BLOBS | HASH_CONTEXT);
	/* A retry that runs under a lease is only in the index of leases, which has all groups. */
	leased.is_whole_queue = true;
	if (queue->table.column[RS_ROLE_LOCKED_UNTIL] != NULL)
		rs_count_relation(&leased, queue->relid, rs_queue_index(queue, RS_INDEX_LEASE), depth);
	if (!index.isnull)
		rs_count_relation(&retried, queue->relid, DatumGetObjectId(index.value), depth);
}

void
rs_count_shards(RsRowRange *rows, const RsSubscription *subscription, RsDepth *depth)
{
	ListCell *cell;

	foreach (cell, subscription->leaves)
	{
		const RsLeaf *leaf = lfirst(cell);
		Relation shard = rs_open_without_waiting(leaf->relid, &depth->locked);

		if (shard == NULL)
			continue;
		if (LockAcquire(&leaf->move_lock, ShareLock, false, true) == LOCKACQUIRE_NOT_AVAIL)
			depth->holder = "Citus is moving or splitting a shard of the queue";
		read_leaf(rows, shard, rs_queue_claim_index(rs_leaf_queue(&subscription->queue, shard)),
				  depth);
		table_close(shard, NoLock);
	}
}

char *
rs_oldest_due_task(const RsQueue *queue, List *dead_groups, List *running_ids, Oid *locked)
{
	RsDueSearch search = {.dead_groups = dead_groups};
	RsDepth depth = {.now = GetCurrentTimestamp(), .running_ids = running_ids, .search = &search};
	RsRowRange live = {
		.queue = queue, .kind = RS_ROWS_LIVE, .is_whole_queue = true, .is_unlimited = true};

	rs_count_relation(&live, queue->relid, rs_queue_claim_index(queue), &depth);
	*locked = depth.locked;
	return search.task.id;
}
