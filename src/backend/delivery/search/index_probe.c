/*-------------------------------------------------------------------------
 *
 * index_probe.c
 *	  Tell from its claim index whether a leaf may have a due row, without a statement.
 *
 * A claim that finds nothing costs 50 times as much, and its plans need half a megabyte.  An index
 * probe reads the first row of each priority in the subscription's group.  It ignores locks,
 * leases, ordering groups and policies, so it can be wrong only by asking for a needless claim.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/delivery/search/search.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

typedef struct IndexProbe
{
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

/* Read a column of an integer or time type, or NULL if no column has the role. */
static NullableDatum
read_role(const IndexProbe *probe, HeapTuple row, rs_role role)
{
	NullableDatum result = {.isnull = true};

	if (probe->queue->attnum[role] != InvalidAttrNumber)
		result.value = heap_getattr(row, probe->queue->attnum[role], RelationGetDescr(probe->table),
									&result.isnull);
	return result;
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
	row = systable_getnext_ordered(scan, ForwardScanDirection);
	if (HeapTupleIsValid(row))
	{
		NullableDatum retry_after = read_role(probe, row, RS_ROLE_RETRY_AFTER);

		*due = retry_after.isnull ? DT_NOBEGIN : DatumGetTimestampTz(retry_after.value);
		probe->priority = read_role(probe, row, RS_ROLE_PRIORITY);
		probe->has_priority = true;
	}
	systable_endscan_ordered(scan);
	return HeapTupleIsValid(row);
}

static bool
has_due_row(IndexProbe *probe, bool every_group, RsRemainingRows *remaining)
{
	TimestampTz now = GetCurrentTimestamp();
	TimestampTz due = DT_NOEND;

	while (next_priority(probe, &due))
	{
		if (due <= now || every_group)
			return true;
		rs_note_due(remaining, due);
		CHECK_FOR_INTERRUPTS();
	}
	return false;
}

bool
rs_probe_index(const RsSubscription *subscription, const RsQueue *leaf, Relation table,
			   Oid claim_index, RsRemainingRows *remaining)
{
	/* dead_pages.c helps only our own statements. */
	const RsOwnStatement own = {.text = "",
								.may_use_cursor = rs_table_form(&leaf->table) == RS_FORM_LEASE};
	const RsOwnStatement *outer = rs_own_statement;
	IndexProbe probe = {.queue = leaf, .table = table, .group = subscription->group_name};
	volatile bool found = true;

	if (!list_member_oid(RelationGetIndexList(table), claim_index))
		return true;
	probe.index = index_open(claim_index, NoLock);
	rs_skip_dead_pages(leaf->relid);
	rs_own_statement = &own;
	PG_TRY();
	{
		found = has_due_row(&probe, subscription->every_group, remaining);
	}
	PG_FINALLY();
	{
		rs_own_statement = outer;
	}
	PG_END_TRY();
	rs_note_due(remaining, rs_rows_hidden_until());
	index_close(probe.index, NoLock);
	return found;
}
