/*-------------------------------------------------------------------------
 *
 * dead_pages.c
 *	  Keep claims from reading the index entries of ended rows again and again.
 *
 * The entries of ended rows stay in the index, in front of all others, until a vacuum.
 * PostgreSQL marks them for later scans to skip, but only when no transaction can see the rows
 * any more.  While some session keeps an old snapshot, each search from the beginning of a
 * queue would visit every row that has ended since then.
 *
 * So this session remembers the index pages that contain only entries of ended rows, and skips
 * them.  Such a page stays dead until its LSN changes, because a deleted row never comes back, and
 * each new entry is written to the WAL.  So skipping hides no row from a search, even if the row
 * commits late with a smaller id, is released by another session, or is more urgent.
 *
 * A scan gets its next entry from amgettuple in the index's relcache entry.  This file replaces
 * that function, but skips pages only in our own statements.  Other scans get every entry, because
 * their snapshots may still see the ended rows.
 *
 * This depends on the internals of B-trees, so ruststream.skip_dead_pages can turn it off.  A minor
 * release may change them, so it is also off on any other version than that of the build.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/delivery/search/search.h"

#include "access/nbtree.h"
#include "access/relation.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "catalog/pg_am_d.h"
#include "storage/bufmgr.h"
#include "utils/builtins.h"
#include "utils/hsearch.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* Clear the remembered pages when they reach this number, at which they use 10 MB. */
#define MAX_PAGES 200000

typedef struct PageKey
{
	Oid file; /* the index's file, which changes with each rewrite */
	BlockNumber block;
} PageKey;

typedef struct DeadPage
{
	PageKey key;
	BlockNumber next; /* its right neighbour */
	XLogRecPtr lsn;   /* the page's LSN when it was found dead */
} DeadPage;

bool rs_skips_dead_pages = true;

static bool is_built_for_server = false;
static HTAB *dead_pages;

void
rs_dead_pages_init(void)
{
	int server = pg_strtoint32(GetConfigOption("server_version_num", false, false));
	int build = PG_VERSION_NUM;

	if (RS_DEFECT("other_minor_version"))
		build++;
	is_built_for_server = (build == server);
	if (!is_built_for_server)
		ereport(
			LOG, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("ruststream.skip_dead_pages has no effect on this server"),
			errdetail(
				"The library was built for PostgreSQL %d.%d, but the server has version %d.%d.",
				build / 10000, build % 10000, server / 10000, server % 10000),
			errhint(
				"Build ruststream for this version, to keep claims fast beside an old snapshot."));
}

static bool
is_found(IndexFetchTableData *fetch, ItemPointerData row, Snapshot snapshot, TupleTableSlot *slot)
{
	bool again = false;
	bool all_dead;

	return table_index_fetch_tuple(fetch, &row, snapshot, slot, &again, &all_dead);
}

/*
 * Return true if this copy of a page has entries of ended rows only.  A row that the scan's
 * snapshot still sees does not count as ended, because later scans may use the same snapshot.
 */
static bool
is_dead(IndexScanDesc scan, Page page)
{
	TupleTableSlot *slot = table_slot_create(scan->heapRelation, NULL);
	IndexFetchTableData *fetch = rs_table_index_fetch_begin(scan->heapRelation);
	SnapshotData dirty;
	bool found = false;

	/* A dirty snapshot also sees rows whose insertion or deletion is not committed. */
	InitDirtySnapshot(dirty);
	for (OffsetNumber i = P_FIRSTDATAKEY(BTPageGetOpaque(page));
		 !found && i <= PageGetMaxOffsetNumber(page); i++)
	{
		IndexTuple entry = (IndexTuple) PageGetItem(page, PageGetItemId(page, i));
		int rows = BTreeTupleIsPosting(entry) ? BTreeTupleGetNPosting(entry) : 1;

		for (int j = 0; !found && j < rows && !ItemIdIsDead(PageGetItemId(page, i)); j++)
		{
			ItemPointerData row =
				BTreeTupleIsPosting(entry) ? *BTreeTupleGetPostingN(entry, j) : entry->t_tid;

			found =
				is_found(fetch, row, &dirty, slot) || is_found(fetch, row, scan->xs_snapshot, slot);
		}
	}
	table_index_fetch_end(fetch);
	ExecDropSingleTupleTableSlot(slot);
	return !found;
}

/* Remember a page that a scan has passed, if it is dead. */
static void
examine(IndexScanDesc scan, BlockNumber block)
{
	Relation index = scan->indexRelation;
	PageKey key = {.file = index->rd_rel->relfilenode, .block = block};
	PGAlignedBlock copy;
	Buffer buffer;
	DeadPage *entry;

	buffer = ReadBuffer(index, block);
	LockBuffer(buffer, BUFFER_LOCK_SHARE);
	memcpy(copy.data, BufferGetPage(buffer), BLCKSZ);
	UnlockReleaseBuffer(buffer);
	if (P_IGNORE(BTPageGetOpaque((Page) copy.data)) || !is_dead(scan, (Page) copy.data))
		return;

	if (dead_pages != NULL && hash_get_num_entries(dead_pages) >= MAX_PAGES)
	{
		hash_destroy(dead_pages);
		dead_pages = NULL;
	}
	if (dead_pages == NULL)
	{
		HASHCTL control = {.keysize = sizeof(PageKey), .entrysize = sizeof(DeadPage)};

		dead_pages = hash_create("ruststream dead pages", 256, &control, HASH_ELEM | HASH_BLOBS);
	}
	entry = hash_search(dead_pages, &key, HASH_ENTER, NULL);
	entry->next = BTPageGetOpaque((Page) copy.data)->btpo_next;
	entry->lsn = PageGetLSN((Page) copy.data);
}

/* Return the first page, from this one on, that is not known to be dead. */
static BlockNumber
skip_pages(Relation index, BlockNumber block)
{
	PageKey key = {.file = index->rd_rel->relfilenode, .block = block};
	const DeadPage *page;

	while (dead_pages != NULL && (page = hash_search(dead_pages, &key, HASH_FIND, NULL)) != NULL)
	{
		Buffer buffer = ReadBuffer(index, key.block);
		XLogRecPtr lsn = BufferGetLSNAtomic(buffer);

		ReleaseBuffer(buffer);
		if (lsn != page->lsn)
			break;
		key.block = page->next;
	}
	return key.block;
}

/* Return the next entry like btgettuple, but skip dead pages. */
static bool
next_entry(IndexScanDesc scan, ScanDirection direction)
{
	BTScanOpaque state = scan->opaque;
	BTScanPos position = &state->currPos;
	BlockNumber passed = BTScanPosIsValid(*position) ? position->currPage : InvalidBlockNumber;

	/*
	 * Only our own statements skip pages.  A serializable transaction must read each page to take
	 * its predicate lock.  A scan for several values (an array) chooses its next page itself.
	 */
	if (!rs_skips_dead_pages || rs_own_statement == NULL || !ScanDirectionIsForward(direction) ||
		IsolationIsSerializable() || state->numArrayKeys != 0 ||
		!RelationNeedsWAL(scan->indexRelation))
		return btgettuple(scan, direction);

	while (btgettuple(scan, direction))
	{
		BlockNumber page = position->currPage;
		BlockNumber next;

		if (page == passed)
			return true;
		/* Rows that this transaction has ended come back if it is rolled back. */
		if (passed != InvalidBlockNumber && !TransactionIdIsValid(GetTopTransactionIdIfAny()))
			examine(scan, passed);
		next = skip_pages(scan->indexRelation, page);
		if (next == page)
			return true;

		/*
		 * Leave the page as if its last entry had been returned.  Clear kill_prior_tuple, because
		 * it refers to an earlier entry and must not mark this one as dead.
		 */
		position->itemIndex = position->lastItem;
		position->nextPage = next;
		scan->kill_prior_tuple = false;
		passed = InvalidBlockNumber;
	}
	return false;
}

void
rs_skip_dead_pages(Oid table)
{
	/* From PostgreSQL 19 on, all B-trees share one constant structure, so use a copy. */
	static IndexAmRoutine skipping;
	Relation relation;
	ListCell *cell;

	if (!rs_skips_dead_pages || !is_built_for_server)
		return;
	relation = RelationIdGetRelation(table);
	if (relation == NULL)
		return;
	foreach (cell, RelationGetIndexList(relation))
	{
		Relation index = RelationIdGetRelation(lfirst_oid(cell));

		if (index == NULL)
			continue;
		if (index->rd_rel->relam == BTREE_AM_OID && index->rd_indam != &skipping)
		{
			skipping = *index->rd_indam;
			skipping.amgettuple = next_entry;
			index->rd_indam = &skipping;
		}
		RelationClose(index);
	}
	RelationClose(relation);
}
