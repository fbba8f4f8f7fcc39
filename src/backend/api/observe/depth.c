/*-------------------------------------------------------------------------
 *
 * depth.c
 *	  Count the waiting rows of a subscription, for the views.
 *
 * A query would run code that users have attached to the table: policies for each
 * row, and functions of indexes, constraints and statistics when it is planned.
 * Such code could hang the view.  So this file reads the index of the claims, and
 * the dead-letter table, directly.  It never waits for a lock.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view_methods.h"
#include "backend/api/observe/holder.h"
#include "backend/api/observe/inspect.h"
#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/compat.h"

#include "access/genam.h"
#include "access/table.h"
#include "access/tableam.h"
#include "catalog/namespace.h"
#include "catalog/partition.h"
#include "catalog/pg_class.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_type_d.h"
#include "executor/executor.h"
#include "executor/tuptable.h"
#include "funcapi.h"
#include "miscadmin.h"
#include "storage/bufmgr.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/fmgrprotos.h"
#include "utils/jsonb.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/rls.h"
#include "utils/snapmgr.h"
#include "utils/tuplestore.h"

PG_FUNCTION_INFO_V1(rs_sql_depth);
PG_FUNCTION_INFO_V1(rs_sql_tasks);

/* Count at most this many rows, or fewer if the time limit is reached. */
#define DEPTH_LIMIT 10000

/*
 * Count at least this many rows of each partition despite the time limit, so that short queues are
 * counted on a busy server, and also if opening many partitions has used up the time.
 */
#define LEAST_STEPS 100

/*
 * The time is limited, because deleted rows stay in the index until a vacuum, and rows may have to
 * be read from disk.  All subscriptions of a query share COUNT_USEC.  Each gets at least
 * MIN_COUNT_USEC, even if a slow queue before it has used up the rest.
 */
#define COUNT_USEC 25000
#define MIN_COUNT_USEC 2000

/* Check the time each time this many blocks of a dead-letter table were read. */
#define DEPTH_BLOCKS 16

typedef struct Depth
{
	int64 ready;
	int64 waiting;
	int64 dead;
	bool live_known; /* ready and waiting have been counted */
	bool dead_known;
	bool has_policies; /* rows were not counted, because that would run the owner's policies */
	bool capped;       /* there may be more rows than were counted */
	TimestampTz now;
	TimestampTz until;  /* when counting must end */
	TimestampTz oldest; /* the time since which the oldest ready row has been waiting; 0: unknown */
	char *problem;      /* the reason why the rows could not be counted, or NULL */
	Oid locked;         /* a table or index that another session has locked, or InvalidOid */
	List *locks;        /* advisory locks that may keep rows from being claimed */
	char *holder;       /* the holder of a ready row's lock, in words, or NULL */
	Datum log;          /* the result of the method "depth", if the subscription has runs */
	ReturnSetInfo *tasks; /* if not NULL, it gets a row for each task */
} Depth;

/*
 * The rows to count: either a range of an index, whose first column is the group,
 * or a whole table.
 */
typedef struct Rows
{
	const RsQueue *queue; /* NULL: the rows are dead letters, which are only counted */
	Oid table;
	Oid index;               /* an index of the table; InvalidOid: read the table itself */
	const char *group;       /* NULL: every group, but not rows whose group is NULL */
	StrategyNumber strategy; /* the comparison with the group */
	int steps;               /* see LEAST_STEPS */
	int64 count;
	bool partial; /* there may be more rows */
} Rows;

/* ----------------------------------------------------------------------- the rows */

/* Return true if the row limit and the time limit allow counting one more row. */
static bool
may_go_on(Rows *rows, const Depth *depth)
{
	CHECK_FOR_INTERRUPTS();
	if (rows->count >= DEPTH_LIMIT ||
		(rows->steps++ >= LEAST_STEPS && GetCurrentTimestamp() >= depth->until))
		rows->partial = true;
	return !rows->partial;
}

/* Read the time in the column that has a role.  Return false if there is none. */
static bool
read_time(const Rows *rows, TupleTableSlot *slot, rs_role role, TimestampTz *time)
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
falls_into_pause(const Rows *rows, TupleTableSlot *slot)
{
	bool isnull;
	Datum paused_at;

	if (rows->queue->schedule == 0)
		return false;
	paused_at = slot_getattr(slot, get_attnum(rows->table, "paused_at"), &isnull);
	return !isnull && DatumGetTimestampTz(slot_getattr(slot, get_attnum(rows->table, "run_at"),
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

/* Add a row to the result of tasks(), if its payload names a function. */
static void
list_task(const Rows *rows, TupleTableSlot *slot, ReturnSetInfo *result)
{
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
		values[1] = BoolGetDatum(rows->queue == NULL);
		values[2] = read_column(slot, "attempt", INT4OID, &nulls[2]);
		values[3] = read_column(slot, "retry_after", TIMESTAMPTZOID, &nulls[3]);
		values[4] = read_column(slot, "locked_until", TIMESTAMPTZOID, &nulls[4]);
		tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	}
	pfree(payload);
}

static void
count_row(Rows *rows, TupleTableSlot *slot, Depth *depth)
{
	TimestampTz since;
	TimestampTz published;
	bool has_time;

	rows->count++;
	if (depth->tasks != NULL)
		list_task(rows, slot, depth->tasks);
	if (rows->queue == NULL)
		return;
	has_time = read_time(rows, slot, RS_ROLE_RETRY_AFTER, &since);
	if ((has_time && since > depth->now) || falls_into_pause(rows, slot))
	{
		depth->waiting++;
		return;
	}
	depth->ready++;
	if (depth->locks != NIL && depth->holder == NULL)
		depth->holder = rs_row_holder(depth->locks, rows->queue, slot);
	/* retry_after can have a constant default, which is long before the row's arrival. */
	if (read_time(rows, slot, RS_ROLE_PUBLISHED_AT, &published))
	{
		since = has_time ? Max(since, published) : published;
		has_time = true;
	}
	/* A row that is due since -infinity has no age. */
	if (has_time && !TIMESTAMP_NOT_FINITE(since) && since <= depth->now &&
		(depth->oldest == 0 || since < depth->oldest))
		depth->oldest = since;
}

/* Make the condition on the first column of an index.  Return the number of conditions, 0 or 1. */
static int
make_key(const Rows *rows, Relation index, ScanKey key)
{
	Oid type = index->rd_opcintype[0];

	/* Dead letters are read through an index only if they have a group. */
	Assert(rows->group != NULL || rows->queue != NULL);

	if (rows->group == NULL && rows->queue->table.column[RS_ROLE_GROUP] == NULL)
		return 0;
	if (rows->group == NULL)
		ScanKeyEntryInitialize(key, SK_ISNULL | SK_SEARCHNOTNULL, 1, InvalidStrategy, InvalidOid,
							   InvalidOid, InvalidOid, (Datum) 0);
	else
		ScanKeyEntryInitialize(
			key, 0, 1, rows->strategy, InvalidOid, index->rd_indcollation[0],
			get_opcode(get_opfamily_member(index->rd_opfamily[0], type, type, rows->strategy)),
			CStringGetTextDatum(rows->group));
	return 1;
}

/* Count the rows of a scan, up to a limit or the row "stop".  Return the last counted row. */
static ItemPointerData
read_scan(Rows *rows, IndexScanDesc scan, ScanDirection direction, ItemPointerData stop,
		  Depth *depth)
{
	TupleTableSlot *slot = table_slot_create(scan->heapRelation, NULL);
	ItemPointerData last = {0};

	while (index_getnext_tid(scan, direction) != NULL && may_go_on(rows, depth))
	{
		if (!index_fetch_heap(scan, slot))
			continue;
		if (ItemPointerCompare(&slot->tts_tid, &stop) == 0)
			break;
		last = slot->tts_tid;
		count_row(rows, slot, depth);
	}
	ExecDropSingleTupleTableSlot(slot);
	return last;
}

/*
 * After a scan has stopped at the row "last", also read the rows at the end of its range, with new
 * limits.  A task that has failed is there, because it waits behind the untried tasks.
 */
static void
read_end(Rows rows, IndexScanDesc scan, ItemPointerData last, Depth depth)
{
	rows.count = rows.steps = 0;
	rows.partial = false;
	depth.until = GetCurrentTimestamp() + COUNT_USEC;
	(void) read_scan(&rows, scan, BackwardScanDirection, last, &depth);
}

static void
read_index(Rows *rows, Relation relation, Oid index_id, Depth *depth)
{
	Relation index = index_open(index_id, NoLock);
	ScanKeyData key;
	int keys = make_key(rows, index, &key);
	IndexScanDesc scan = rs_index_beginscan(relation, index, GetActiveSnapshot(), keys);
	ItemPointerData last;

	index_rescan(scan, &key, keys, NULL, 0);
	last = read_scan(rows, scan, ForwardScanDirection, (ItemPointerData){0}, depth);
	if (rows->partial && depth->tasks != NULL)
	{
		index_rescan(scan, &key, keys, NULL, 0);
		read_end(*rows, scan, last, *depth);
	}
	index_endscan(scan);
	index_close(index, NoLock);
}

/*
 * Read some blocks at a time, so that the time is also checked in a table with many empty blocks.
 */
static void
read_table(Rows *rows, Relation relation, Depth *depth)
{
	TupleTableSlot *slot = table_slot_create(relation, NULL);
	BlockNumber blocks = RelationGetNumberOfBlocks(relation);
	BlockNumber next;

	for (BlockNumber block = 0; block < blocks && may_go_on(rows, depth); block = next)
	{
		ItemPointerData first;
		ItemPointerData last;
		TableScanDesc scan;

		next = block + Min(DEPTH_BLOCKS, blocks - block);
		ItemPointerSet(&first, block, FirstOffsetNumber);
		ItemPointerSet(&last, next - 1, PG_UINT16_MAX);
		scan = rs_table_beginscan_tidrange(relation, GetActiveSnapshot(), &first, &last);
		while (table_scan_getnextslot_tidrange(scan, ForwardScanDirection, slot) &&
			   may_go_on(rows, depth))
			count_row(rows, slot, depth);
		table_endscan(scan);
	}
	ExecDropSingleTupleTableSlot(slot);
}

/* Count the rows of a table or its partitions.  For a partition, index is the parent's index. */
static void
read_relation(Rows *rows, Oid relid, Oid index, Depth *depth)
{
	Relation relation = rs_open_without_waiting(relid, &depth->locked);
	ListCell *cell;

	if (relation == NULL)
		return;
	rows->steps = 0;
	if (OidIsValid(rows->index) && relid != rows->table)
		index = index_get_partition(relation, index);
	if (relation->rd_rel->relkind == RELKIND_PARTITIONED_TABLE)
	{
		foreach (cell, find_inheritance_children(relid, NoLock))
			read_relation(rows, lfirst_oid(cell), index, depth);
	}
	else if (OidIsValid(rows->index))
		read_index(rows, relation, index, depth);
	else if (relation->rd_tableam != NULL && relation->rd_tableam->scan_set_tidrange != NULL)
		read_table(rows, relation, depth);
	else
		rows->partial = true; /* a foreign table, or a table access method without such scans */
	table_close(relation, NoLock);
}

/* Count the rows of a distributed queue, or of its dead-letter table, on this node. */
static void
read_shards(Rows *rows, const RsSubscription *subscription, Depth *depth)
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
		rows->steps = 0;
		read_index(rows, shard, rs_queue_claim_index(rs_leaf_queue(&subscription->queue, shard)),
				   depth);
		table_close(shard, NoLock);
	}
}

/* ------------------------------------------------------------------ a subscription */

/*
 * Count the rows.  Return false if their number is unknown.
 *
 * Rows are not counted if row-level security applies to the subscription's owner.
 */
static bool
count(Rows *rows, const RsSubscription *subscription, Depth *depth)
{
	if (check_enable_rls(rows->table, subscription->owner, true) == RLS_ENABLED)
		rows->partial = depth->has_policies = true;
	else if (subscription->queue.is_distributed)
		read_shards(rows, subscription, depth);
	else
		read_relation(rows, rows->table, rows->index, depth);
	depth->capped |= rows->partial;
	return rows->count > 0 || !rows->partial;
}

static void
count_queue(RsSubscription *subscription, void *arg)
{
	Depth *depth = arg;
	const RsQueue *queue = &subscription->queue;
	Oid index = rs_queue_claim_index(queue);
	Rows live = {.queue = queue,
				 .table = queue->relid,
				 .index = index,
				 .group = subscription->group_name,
				 .strategy = BTEqualStrategyNumber};
	Rows dead = {.table = queue->relid,
				 .index = index,
				 .group = subscription->dead_letter_group,
				 .strategy = BTEqualStrategyNumber};

	if (queue->schedule == 0 &&
		(rs_table_ordering(&queue->table) != RS_ORDERING_NONE || queue->table.lock_key != NULL))
		depth->locks = rs_held_locks();

	/* Count all groups except the dead-letter group: first those before it, then those after it. */
	if (subscription->every_group && subscription->dead_letter_group != NULL)
	{
		live.group = subscription->dead_letter_group;
		live.strategy = BTLessStrategyNumber;
		(void) count(&live, subscription, depth);
		live.strategy = BTGreaterStrategyNumber;
	}
	depth->live_known = count(&live, subscription, depth);

	if (subscription->dead_letter_group == NULL)
		return;
	depth->dead_known = count(&dead, subscription, depth);
	depth->dead = dead.count;
}

static void
count_log(RsSubscription *subscription, void *arg)
{
	Depth *depth = arg;

	depth->log = rs_views->depth(subscription, &depth->locked);
}

/* Count the rows of a subscription.  An error becomes the subscription's problem in the view. */
static void
inspect(const RsRow *row, Depth *depth)
{
	bool has_runs = rs_subscription_has_runs(row);
	ErrorData *error = rs_inspect(row, has_runs ? count_log : count_queue, depth, &depth->locked);

	/* For a queue, ruststream.why gives the remedy. */
	if (error != NULL && !OidIsValid(depth->locked))
	{
		depth->problem = error->message;
		if (has_runs && error->hint != NULL)
			depth->problem = psprintf("%s. %s", error->message, error->hint);
	}
	if (depth->problem != NULL || OidIsValid(depth->locked))
		depth->live_known = depth->capped = false;
}

/* Return the rest of the time that this query may spend on counting, in microseconds. */
static int64 *
time_left(FmgrInfo *function)
{
	if (function->fn_extra == NULL)
	{
		function->fn_extra = MemoryContextAlloc(function->fn_mcxt, sizeof(int64));
		*(int64 *) function->fn_extra = COUNT_USEC;
	}
	return function->fn_extra;
}

/*
 * depth(subscription_id) returns (ready, waiting, dead, capped, oldest, problem, blocker, progress,
 * time_left, uncounted).  An unknown number is NULL.  capped is true if there may be more rows.
 */
Datum
rs_sql_depth(PG_FUNCTION_ARGS)
{
	enum
	{
		READY,
		WAITING,
		DEAD,
		CAPPED,
		OLDEST,
		PROBLEM,
		BLOCKER,
		PROGRESS,
		TIME_LEFT,
		UNCOUNTED,
		COLUMNS
	};
	int64 *left = time_left(fcinfo->flinfo);
	Depth depth = {.now = GetCurrentTimestamp()};
	const RsRow *row = rs_subscription_row_by_id(PG_GETARG_INT32(0));
	RsVisibility seen =
		row == NULL ? RS_SEES_NOTHING : rs_subscription_visibility(PG_GETARG_INT32(0));
	TupleDesc descriptor;
	Datum values[COLUMNS] = {0};
	bool nulls[COLUMNS];

	if (get_call_result_type(fcinfo, NULL, &descriptor) != TYPEFUNC_COMPOSITE)
		elog(ERROR, "return type must be a row type");
	memset(nulls, true, sizeof(nulls));

	if (seen != RS_SEES_NOTHING)
	{
		depth.until = depth.now + Max(*left, MIN_COUNT_USEC);
		if (!rs_subscription_is_copied(row))
			inspect(row, &depth);
		*left -= Min(*left, GetCurrentTimestamp() - depth.now);
	}

	if (depth.log != (Datum) 0)
	{
		static const int columns[] = {READY,   WAITING,  CAPPED,    OLDEST,
									  PROBLEM, PROGRESS, TIME_LEFT, BLOCKER};

		for (int i = 0; i < (int) lengthof(columns); i++)
			values[columns[i]] =
				GetAttributeByNum(DatumGetHeapTupleHeader(depth.log), i + 1, &nulls[columns[i]]);
		if (!nulls[PROBLEM])
			depth.problem = TextDatumGetCString(values[PROBLEM]);
	}
	if (OidIsValid(depth.locked))
		depth.holder =
			psprintf("another session holds a lock on %s", rs_relation_label(depth.locked));
	if (depth.problem != NULL)
	{
		values[PROBLEM] = CStringGetTextDatum(seen == RS_SEES_ALL ? depth.problem : "not shown");
		nulls[PROBLEM] = false;
	}
	else if (depth.holder != NULL)
	{
		values[BLOCKER] = CStringGetTextDatum(depth.holder);
		nulls[BLOCKER] = false;
	}
	if (depth.has_policies)
	{
		values[UNCOUNTED] = CStringGetTextDatum("row-level security applies to the owner");
		nulls[UNCOUNTED] = false;
	}
	if (depth.live_known || depth.capped)
	{
		values[READY] = Int64GetDatum(depth.ready);
		values[WAITING] = Int64GetDatum(depth.waiting);
		values[DEAD] = Int64GetDatum(depth.dead);
		values[CAPPED] = BoolGetDatum(depth.capped);
		nulls[READY] = nulls[WAITING] = !depth.live_known;
		nulls[DEAD] = !depth.dead_known;
		nulls[CAPPED] = false;
		if (depth.oldest != 0)
		{
			values[OLDEST] = DirectFunctionCall2(timestamp_mi, TimestampTzGetDatum(depth.now),
												 TimestampTzGetDatum(depth.oldest));
			nulls[OLDEST] = false;
		}
	}
	PG_RETURN_DATUM(HeapTupleGetDatum(heap_form_tuple(BlessTupleDesc(descriptor), values, nulls)));
}

/*
 * tasks(subscription_id) returns (function, is_dead, attempt, retry_after, locked_until) for the
 * rows that depth counts, and as many at the end of the queue.  It serves only the table of the
 * Python package, because a monitoring role must not learn anything about the payloads of other
 * queues.
 */
Datum
rs_sql_tasks(PG_FUNCTION_ARGS)
{
	Oid table = get_relname_relid("task", get_namespace_oid("ruststream_tasks", true));
	const RsRow *row = rs_subscription_row_by_id(PG_GETARG_INT32(0));
	Depth depth = {.now = GetCurrentTimestamp(), .tasks = (ReturnSetInfo *) fcinfo->resultinfo};

	InitMaterializedSRF(fcinfo, 0);
	depth.until = depth.now + COUNT_USEC;
	if (row != NULL && DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)) == table &&
		rs_subscription_visibility(PG_GETARG_INT32(0)) != RS_SEES_NOTHING &&
		!rs_subscription_is_copied(row))
		inspect(row, &depth);
	return (Datum) 0;
}
