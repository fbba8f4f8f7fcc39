/*-------------------------------------------------------------------------
 *
 * index_probe.c
 *	  Tell from its claim index whether a table may have a due row, without a statement.
 *
 * A claim that finds nothing costs 50 times as much, and its plans need half a megabyte.  An index
 * probe reads the first row of each priority in the subscription's group.  It ignores locks,
 * ordering groups and policies, so it can be wrong only by asking for a needless claim.
 *
 * For ruststream.wait, a probe also passes leased rows, and notes when their leases expire.  And it
 * tells if nothing can keep a claim from the row that it has found, which saves a trial claim.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/own_statement.h"
#include "backend/catalog/table_triggers.h"
#include "backend/delivery/search/search.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/tableam.h"
#include "miscadmin.h"
#include "storage/procarray.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* A statement passes many priorities faster, because it needs no descent for each of them. */
#define MAX_PRIORITIES 100

typedef struct IndexProbe
{
	const RsSubscription *subscription;
	RsRemainingRows *remaining;
	TimestampTz now;
	int max_priorities; /* 0: no limit */
	bool keeps_row;
	HeapTuple due_row; /* with keeps_row: a copy of the row that was found, if any */
	const RsQueue *queue;
	Relation table;
	Relation index;
	const char *group;      /* NULL: the table has no groups */
	bool has_priority;      /* a row was read, so search only less urgent ones */
	NullableDatum priority; /* of that row */
} IndexProbe;

/* Compare a role's column, which is the index's column with this number, to a value. */
static ScanKeyData
make_key(const IndexProbe *probe, rs_role role, int number, StrategyNumber strategy, Datum value)
{
	Relation index = probe->index;
	Oid type = index->rd_opcintype[number];
	ScanKeyData key;

	ScanKeyEntryInitialize(
		&key, 0, probe->queue->attnum[role], strategy, InvalidOid, index->rd_indcollation[number],
		get_opcode(get_opfamily_member(index->rd_opfamily[number], type, type, strategy)), value);
	return key;
}

/* Read a column, or NULL if no column has the role. */
static NullableDatum
read_role(const IndexProbe *probe, HeapTuple row, rs_role role)
{
	NullableDatum result = {.isnull = true};

	if (probe->queue->attnum[role] != InvalidAttrNumber)
		result.value = heap_getattr(row, probe->queue->attnum[role], RelationGetDescr(probe->table),
									&result.isnull);
	return result;
}

static TimestampTz
read_time(const IndexProbe *probe, HeapTuple row, rs_role role)
{
	NullableDatum time = read_role(probe, row, role);

	return time.isnull ? DT_NOBEGIN : DatumGetTimestampTz(time.value);
}

/* Return the next row of a scan that is not running, and note when the leases before it expire. */
static HeapTuple
next_unleased(const IndexProbe *probe, SysScanDesc scan)
{
	HeapTuple row;

	while (HeapTupleIsValid(row = systable_getnext_ordered(scan, ForwardScanDirection)))
	{
		TimestampTz until = read_time(probe, row, RS_ROLE_LOCKED_UNTIL);

		/* A worker that serves leaf by leaf leaves the leases to its claim. */
		if (until <= probe->now || !probe->subscription->claims_whole)
			break;
		rs_note_due(probe->remaining, until);
		CHECK_FOR_INTERRUPTS();
	}
	return row;
}

/*
 * Go to the next priority, and return the time at which its first row is due.  Return false at the
 * end.
 */
static bool
next_priority(IndexProbe *probe, TimestampTz *due)
{
	ScanKeyData keys[2];
	int count = 0;
	SysScanDesc scan;
	HeapTuple row;

	if (probe->has_priority && probe->priority.isnull)
		return false;
	if (probe->group != NULL)
		keys[count++] = make_key(probe, RS_ROLE_GROUP, 0, BTEqualStrategyNumber,
								 CStringGetTextDatum(probe->group));
	if (probe->has_priority)
		keys[count++] = make_key(probe, RS_ROLE_PRIORITY, probe->group != NULL,
								 BTGreaterStrategyNumber, probe->priority.value);
	/* This snapshot neither takes predicate locks nor fixes the transaction's snapshot. */
	scan = systable_beginscan_ordered(probe->table, probe->index, SnapshotSelf, count, keys);
	row = next_unleased(probe, scan);
	if (HeapTupleIsValid(row))
	{
		*due = read_time(probe, row, RS_ROLE_RETRY_AFTER);
		if (probe->keeps_row && *due <= probe->now)
			probe->due_row = heap_copytuple(row);
		probe->priority = read_role(probe, row, RS_ROLE_PRIORITY);
		probe->has_priority = true;
	}
	systable_endscan_ordered(scan);
	return HeapTupleIsValid(row);
}

static bool
has_due_row(IndexProbe *probe)
{
	TimestampTz due = DT_NOEND;

	for (int count = 1; next_priority(probe, &due); count++)
	{
		if (due <= probe->now || probe->subscription->every_group || count == probe->max_priorities)
			return true;
		rs_note_due(probe->remaining, due);
		CHECK_FOR_INTERRUPTS();
	}
	return false;
}

static bool
run_probe(IndexProbe *probe, Oid claim_index)
{
	/* dead_pages.c helps only our own statements. */
	const RsOwnStatement own = {.text = "", .may_use_cursor = true};
	const RsOwnStatement *outer = rs_own_statement;
	volatile bool found = true;

	if (!list_member_oid(RelationGetIndexList(probe->table), claim_index))
		return true;
	probe->now = GetCurrentTimestamp();
	probe->group = probe->subscription->group_name;
	probe->index = index_open(claim_index, NoLock);
	rs_skip_dead_pages(probe->queue->relid);
	rs_own_statement = &own;
	PG_TRY();
	{
		found = has_due_row(probe);
	}
	PG_FINALLY();
	{
		rs_own_statement = outer;
	}
	PG_END_TRY();
	rs_note_due(probe->remaining, rs_rows_hidden_until());
	index_close(probe->index, NoLock);
	return found;
}

bool
rs_probe_index(const RsSubscription *subscription, const RsQueue *leaf, Relation table,
			   Oid claim_index, RsRemainingRows *remaining)
{
	IndexProbe probe = {
		.subscription = subscription, .remaining = remaining, .queue = leaf, .table = table};

	return run_probe(&probe, claim_index);
}

/* Return true if a user's code may hide a row from a claim, or prevent its lease. */
static bool
may_hide_rows(Relation table)
{
	return table->rd_rel->relrowsecurity || table->rd_rules != NULL ||
		   rs_has_before_update_trigger(table);
}

static bool
may_be_locked(Relation table, HeapTupleHeader row)
{
	if (table->rd_tableam != GetHeapamTableAmRoutine())
		return true;
	if ((row->t_infomask & HEAP_XMAX_INVALID) != 0)
		return false;
	return (row->t_infomask & HEAP_XMAX_IS_MULTI) != 0 ||
		   TransactionIdIsInProgress(HeapTupleHeaderGetRawXmax(row));
}

/* Return true if a claim would take the row.  A wrong "true" would make the worker spin. */
static bool
is_certain(RsEngine *engine, const IndexProbe *probe, HeapTuple row)
{
	NullableDatum id = read_role(probe, row, RS_ROLE_ID);

	if (probe->queue->table.fifo || !read_role(probe, row, RS_ROLE_PARTITION_KEY).isnull)
		return false;
	/* A claim compares the time, so for it NULL is never due. */
	if (probe->queue->attnum[RS_ROLE_RETRY_AFTER] != InvalidAttrNumber &&
		read_role(probe, row, RS_ROLE_RETRY_AFTER).isnull)
		return false;
	if (may_hide_rows(probe->table) || may_be_locked(probe->table, row->t_data))
		return false;
	return !id.isnull && engine->subscription->quarantined_count == 0 &&
		   !rs_is_waiting(engine, rs_datum_text(id.value, probe->queue->type[RS_ROLE_ID]));
}

RsProbeResult
rs_probe_queue(RsEngine *engine, Relation table, RsRemainingRows *remaining)
{
	const RsQueue *queue = &engine->subscription->queue;
	IndexProbe probe = {.subscription = engine->subscription,
						.remaining = remaining,
						.max_priorities = MAX_PRIORITIES,
						.keeps_row = true,
						.queue = queue,
						.table = table};

	/* A claim probes the leaves itself.  And only a claim ends the round of the skipped rows. */
	if (table->rd_rel->relkind != RELKIND_RELATION || queue->is_distributed ||
		rs_skipped_until(engine) != 0)
		return RS_PROBE_MAYBE;
	rs_backoff_begin_claim(engine);
	/* Finding the index takes longer than probing it. */
	if (!OidIsValid(engine->subscription->claim_index))
		engine->subscription->claim_index = rs_queue_claim_index(queue);
	if (!run_probe(&probe, engine->subscription->claim_index))
		return RS_PROBE_NONE;
	if (probe.due_row != NULL && is_certain(engine, &probe, probe.due_row))
		return RS_PROBE_CERTAIN;
	return RS_PROBE_MAYBE;
}
