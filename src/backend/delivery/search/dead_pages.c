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
 * But checking the LSNs still reads one block per dead page.  So the searches for due rows,
 * ordering groups and expired leases also have cursors.  A cursor leads from the first to the last
 * of many dead pages, and the pages between them are not checked until it expires, within
 * RS_CURSOR_MAX_LIFE.  It passes only times of the past, within one group, key and priority.  So it
 * does not hide these rows:
 *
 * - New, urgent, retried and redriven rows, which are due at the present time or later.  But a
 *	 redriven row that goes before the other rows of its key gets an earlier time.
 * - Rows that are leased, locked or not yet committed, because their pages are not dead.
 *
 * It hides only an entry that is written later with a time of the past.  Statements that find the
 * head or the live leases of an ordering group must miss nothing, and use no cursor (execute.c).
 *
 * The cursor of claim.c cannot do this work.  It is one position for one statement, so it hides
 * urgent rows and expired leases, and does not help a claim that finds nothing.
 *
 * A scan gets its next entry from amgettuple in the index's relcache entry.  This file replaces
 * that function, but skips pages only in our own statements.  Other scans get every entry, because
 * their snapshots may still see the ended rows.
 *
 * This depends on the internals of B-trees, so ruststream.skip_dead_pages can turn it off.  A minor
 * release may change them, so a session skips no page until it has compared a scan's position with
 * a real page (check_layout).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/delivery/search/search.h"

#include "access/htup_details.h"
#include "access/nbtree.h"
#include "access/relation.h"
#include "access/tableam.h"
#include "access/xact.h"
#include "catalog/pg_am_d.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_type_d.h"
#include "common/hashfn.h"
#include "storage/bufmgr.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/hsearch.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* Clear the remembered pages when they reach this number, at which they use 16 MB. */
#define MAX_PAGES 200000

/* Fewer dead pages than this are cheap to check, and get no cursor. */
#define MIN_CURSOR_PAGES 8

/*
 * A session stops checking the layout, and never skips pages, after this many mismatches.  A single
 * one proves nothing, because another session may have changed the page since the scan read it.
 */
#define MAX_MISMATCHES 100

typedef struct PageKey
{
	Oid file; /* the index's file, which changes with each rewrite */
	BlockNumber block;
} PageKey;

typedef struct PageCursor
{
	uint64 search;     /* the number of the search that has created it; 0: there is no cursor */
	BlockNumber block; /* the dead page to which it leads */
	XLogRecPtr lsn;    /* of that page, which a vacuum may move to another part of the index */
} PageCursor;

typedef struct DeadPage
{
	PageKey key;
	BlockNumber next; /* its right neighbour */
	uint32 range;     /* see past_range */
	XLogRecPtr lsn;   /* the page's LSN when it was found dead */
	PageCursor cursor;
} DeadPage;

bool rs_skips_dead_pages = true;

static HTAB *dead_pages;

/* What this session knows about the layout of BTScanPosData in the server. */
static struct
{
	bool is_verified; /* it is the layout of our headers */
	int mismatches;
} layout;

/* All cursors of a session expire together, so that the next search misses no row. */
static struct
{
	uint64 search;       /* the number of the current search */
	uint64 first_search; /* the cursors of earlier searches have expired */
	TimestampTz until;   /* when the others expire, on the steady clock */
	bool may_hide_rows;  /* the current search has followed the cursor of an earlier one */
} cursors = {.first_search = 1};

static bool
is_found(IndexFetchTableData *fetch, ItemPointerData row, Snapshot snapshot, TupleTableSlot *slot)
{
	bool again = false;
	bool all_dead;

	return table_index_fetch_tuple(fetch, &row, snapshot, slot, &again, &all_dead);
}

/* Return true if a rollback of this transaction may bring back a version of the row. */
static bool
may_come_back(IndexFetchTableData *fetch, ItemPointerData row, TupleTableSlot *slot)
{
	bool again = false;
	bool all_dead;

	if (!TransactionIdIsValid(GetTopTransactionIdIfAny()))
		return false;
	if (fetch->rel->rd_tableam != GetHeapamTableAmRoutine())
		return true;
	while (table_index_fetch_tuple(fetch, &row, SnapshotAny, slot, &again, &all_dead))
	{
		HeapTuple version = ExecFetchSlotHeapTuple(slot, /* materialize */ false, NULL);

		if (TransactionIdIsCurrentTransactionId(HeapTupleHeaderGetUpdateXid(version->t_data)))
			return true;
		if (!again)
			break;
	}
	return false;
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

			found = is_found(fetch, row, &dirty, slot) ||
					is_found(fetch, row, scan->xs_snapshot, slot) ||
					may_come_back(fetch, row, slot);
		}
	}
	table_index_fetch_end(fetch);
	ExecDropSingleTupleTableSlot(slot);
	return !found;
}

/*
 * Return a hash of the columns in front of the due time in a page's upper bound: the group, the
 * partition key and the priority.  Return 0 unless that bound has a due time of the past.  If a
 * page has the same range as its left neighbour, no row that is due from now on belongs on it.
 */
static uint32
past_range(Relation index, Page page)
{
	TupleDesc columns = RelationGetDescr(index);
	int due = IndexRelationGetNumberOfKeyAttributes(index);
	uint32 hash = 0;
	IndexTuple bound;
	Datum value;
	bool isnull;

	/* The index of leases ends with their expiry.  In the others, the id follows the due time. */
	if (TupleDescAttr(columns, due - 1)->atttypid != TIMESTAMPTZOID)
		due--;
	if (due < 1 || TupleDescAttr(columns, due - 1)->atttypid != TIMESTAMPTZOID ||
		P_RIGHTMOST(BTPageGetOpaque(page)))
		return 0;
	/* The delay index has an expression there, which is '-infinity' for new rows too. */
	if (index->rd_index->indkey.values[due - 1] == InvalidAttrNumber)
		return 0;
	bound = (IndexTuple) PageGetItem(page, PageGetItemId(page, P_HIKEY));
	if (BTreeTupleGetNAtts(bound, index) < due)
		return 0;
	value = index_getattr(bound, due, columns, &isnull);
	if (isnull || DatumGetTimestampTz(value) >= GetCurrentTimestamp())
		return 0;

	for (int number = 1; number < due; number++)
	{
		Form_pg_attribute column = TupleDescAttr(columns, number - 1);

		value = index_getattr(bound, number, columns, &isnull);
		if (!isnull)
			hash = hash_combine(hash, datum_image_hash(value, column->attbyval, column->attlen));
	}
	return Max(hash, 1);
}

/* Remember a page that a scan has passed, if it is dead. */
static void
examine(IndexScanDesc scan, BlockNumber block)
{
	Relation index = scan->indexRelation;
	PageKey key = {.file = index->rd_rel->relfilenode, .block = block};
	PGAlignedBlock copy;
	Buffer buffer;
	DeadPage found = {.key = key};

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
	found.next = BTPageGetOpaque((Page) copy.data)->btpo_next;
	found.range = past_range(index, (Page) copy.data);
	found.lsn = PageGetLSN((Page) copy.data);
	*(DeadPage *) hash_search(dead_pages, &key, HASH_ENTER, NULL) = found;
}

/* Return a page that was found dead and has not changed since, or NULL. */
static DeadPage *
find_dead_page(Relation index, BlockNumber block)
{
	PageKey key = {.file = index->rd_rel->relfilenode, .block = block};
	DeadPage *page;
	Buffer buffer;
	XLogRecPtr lsn;

	if (dead_pages == NULL || (page = hash_search(dead_pages, &key, HASH_FIND, NULL)) == NULL)
		return NULL;
	buffer = ReadBuffer(index, block);
	lsn = BufferGetLSNAtomic(buffer);
	ReleaseBuffer(buffer);
	return lsn == page->lsn ? page : NULL;
}

/* ------------------------------------------------------------------- cursors */

static bool
has_cursor(const DeadPage *page)
{
	return page->cursor.search >= cursors.first_search;
}

/* Return the dead page to which a page's cursor leads, or the page itself. */
static DeadPage *
follow_cursor(Relation index, DeadPage *page)
{
	DeadPage *last;

	if (!has_cursor(page))
		return page;
	last = find_dead_page(index, page->cursor.block);
	if (last == NULL || last->lsn != page->cursor.lsn)
	{
		page->cursor.search = 0;
		return page;
	}
	cursors.may_hide_rows |= page->cursor.search != cursors.search;
	return last;
}

/* Return the last of the consecutive dead pages of one range, and move the cursor there. */
static DeadPage *
skip_range(Relation index, DeadPage *first)
{
	DeadPage *last = follow_cursor(index, first);
	DeadPage *next;
	int count = 1;

	while ((next = find_dead_page(index, last->next)) != NULL && next->range == first->range)
	{
		last = follow_cursor(index, next);
		count++;
	}
	if (!has_cursor(first) && count >= MIN_CURSOR_PAGES)
		first->cursor.search = cursors.search;
	first->cursor.block = last->key.block;
	first->cursor.lsn = last->lsn;
	return last;
}

static void
begin_search(void)
{
	TimestampTz now = rs_steady_now();

	cursors.search++;
	cursors.may_hide_rows = false;
	if (now < cursors.until)
		return;
	cursors.first_search = cursors.search;
	cursors.until = now + RS_CURSOR_MAX_LIFE;
}

void
rs_expire_page_cursors(void)
{
	cursors.until = DT_NOBEGIN;
}

TimestampTz
rs_rows_hidden_until(void)
{
	if (!cursors.may_hide_rows)
		return 0;
	return GetCurrentTimestamp() + (cursors.until - rs_steady_now());
}

/* --------------------------------------------------------------------- scans */

/*
 * Return the page that a scan must read: its current one, or the next after some dead pages.  Stop
 * after a range, because the scan may end there.
 */
static BlockNumber
skip_pages(Relation index, BTScanPos position, bool uses_cursors)
{
	BlockNumber block = position->currPage;
	DeadPage *page;

	while ((page = find_dead_page(index, block)) != NULL)
	{
		/* check_layout may have seen only a last page, whose link of 0 proves little. */
		if (block == position->currPage && page->next != position->nextPage)
			break;
		if (!position->moreRight)
			return page->next;
		if (uses_cursors && page->range != 0)
			return skip_range(index, page)->next;
		block = page->next;
	}
	return block;
}

/* Return true if a scan's item is still at its offset on its locked page. */
static bool
is_on_page(Page page, BTScanPosItem *item)
{
	BTPageOpaque opaque = BTPageGetOpaque(page);
	IndexTuple entry;

	if (P_IGNORE(opaque) || item->indexOffset < P_FIRSTDATAKEY(opaque) ||
		item->indexOffset > PageGetMaxOffsetNumber(page))
		return false;
	entry = (IndexTuple) PageGetItem(page, PageGetItemId(page, item->indexOffset));
	if (!BTreeTupleIsPosting(entry))
		return ItemPointerEquals(&entry->t_tid, &item->heapTid);
	for (int i = 0; i < BTreeTupleGetNPosting(entry); i++)
	{
		if (ItemPointerEquals(BTreeTupleGetPostingN(entry, i), &item->heapTid))
			return true;
	}
	return false;
}

/* Return true if a scan's item is marked as dead on its locked page, which may have changed. */
static bool
is_marked(Page page, BTScanPosItem *item)
{
	return is_on_page(page, item) && ItemIdIsDead(PageGetItemId(page, item->indexOffset));
}

/*
 * Remove the marked entries from a scan that has just reached a page.  The next call of btgettuple
 * returns the first remaining entry, or leaves the page.
 */
static void
drop_marked_entries(Relation index, BTScanPos position)
{
	Buffer buffer = ReadBuffer(index, position->currPage);
	int kept = position->firstItem;

	Assert(position->itemIndex == position->firstItem);
	LockBuffer(buffer, BUFFER_LOCK_SHARE);
	for (int i = position->firstItem; i <= position->lastItem; i++)
	{
		if (!is_marked(BufferGetPage(buffer), &position->items[i]))
			position->items[kept++] = position->items[i];
	}
	UnlockReleaseBuffer(buffer);
	position->lastItem = kept - 1;
	position->itemIndex = position->firstItem - 1;
}

/*
 * Call btgettuple.  It usually reads through all pages whose entries are marked as dead, and does
 * not return in between.  To skip those pages too, a scan must ask for the marked entries.
 */
static bool
read_entry(IndexScanDesc scan, bool with_marked)
{
	bool ignores_marked = scan->ignore_killed_tuples;
	bool found;

	scan->ignore_killed_tuples = ignores_marked && !with_marked;
	found = btgettuple(scan, ForwardScanDirection);
	scan->ignore_killed_tuples = ignores_marked;
	return found;
}

/* A trigger of the queue runs inside our statement, but its queries must miss no row. */
static bool
may_use_cursors(IndexScanDesc scan)
{
	return rs_own_statement->may_use_cursor && !scan->xactStartedInRecovery &&
		   DatumGetInt32(DirectFunctionCall1(pg_trigger_depth, (Datum) 0)) == 0;
}

/* Return true if a position describes the entry that its forward scan has just returned. */
static bool
matches_entry(IndexScanDesc scan, BTScanPos position)
{
	return position->firstItem == 0 && position->itemIndex >= 0 &&
		   position->itemIndex <= position->lastItem && position->lastItem < MaxTIDsPerBTreePage &&
		   memcmp(&position->items[position->itemIndex].heapTid, &scan->xs_heaptid,
				  sizeof(ItemPointerData)) == 0;
}

/* Return true if the page of a position has its current item, its last item and its right link. */
static bool
matches_page(Relation index, BTScanPos position)
{
	Buffer buffer;
	Page page;
	bool matches;

	if (position->currPage == BTREE_METAPAGE ||
		position->currPage >= RelationGetNumberOfBlocks(index))
		return false;
	buffer = ReadBuffer(index, position->currPage);
	LockBuffer(buffer, BUFFER_LOCK_SHARE);
	page = BufferGetPage(buffer);
	matches = !PageIsNew(page) && P_ISLEAF(BTPageGetOpaque(page)) &&
			  BTPageGetOpaque(page)->btpo_next == position->nextPage &&
			  is_on_page(page, &position->items[position->itemIndex]) &&
			  is_on_page(page, &position->items[position->lastItem]);
	UnlockReleaseBuffer(buffer);
	return matches;
}

/*
 * Check that the server has the fields of a position where our headers have them.  Call this after
 * the scan has returned an entry.  The function only reads, and trusts no field.
 *
 * The proof needs the second of at least three items, because firstItem, itemIndex and lastItem
 * then differ.  A scan that passes a dead page always gets there.
 */
static void
check_layout(IndexScanDesc scan, BTScanPos position)
{
	if (matches_entry(scan, position))
	{
		if (position->itemIndex != 1 || position->lastItem < 2)
			return;
		layout.is_verified = matches_page(scan->indexRelation, position);
	}
	if (!layout.is_verified && ++layout.mismatches == MAX_MISMATCHES)
		ereport(LOG, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("ruststream.skip_dead_pages has no effect on this server"),
				errdetail("B-tree scans have another layout than in PostgreSQL %s, for which the "
						  "library was built.",
						  PG_VERSION),
				errhint("Build ruststream for the version of this server."));
}

/* Return the position of a scan.  A test moves it, as a new field in the server would. */
static BTScanPos
position_of(BTScanOpaque state)
{
	if (RS_DEFECT("moved_scan_position"))
		return (BTScanPos) ((char *) &state->currPos + MAXIMUM_ALIGNOF);
	return &state->currPos;
}

/* Return the next entry like btgettuple, but skip dead pages. */
static bool
next_entry(IndexScanDesc scan, ScanDirection direction)
{
	BTScanOpaque state = scan->opaque;
	BTScanPos position = position_of(state);
	BlockNumber passed;
	bool uses_cursors;

	/*
	 * Only our own statements skip pages.  A serializable transaction must read each page to take
	 * its predicate lock.  A scan for several values (an array) chooses its next page itself.
	 */
	if (!rs_skips_dead_pages || rs_own_statement == NULL || !ScanDirectionIsForward(direction) ||
		IsolationIsSerializable() || state->numArrayKeys != 0 ||
		!RelationNeedsWAL(scan->indexRelation) || layout.mismatches >= MAX_MISMATCHES)
		return btgettuple(scan, direction);

	uses_cursors = may_use_cursors(scan);
	if (!layout.is_verified)
	{
		/* The check needs entries, even if all of them are marked.  The caller finds no row for
		 * those. */
		if (!read_entry(scan, /* with_marked */ uses_cursors))
			return false;
		check_layout(scan, position);
		return true;
	}

	passed = BTScanPosIsValid(*position) ? position->currPage : InvalidBlockNumber;
	while (read_entry(scan, /* with_marked */ uses_cursors))
	{
		BlockNumber page = position->currPage;
		BlockNumber next;

		/* From PostgreSQL 17 on, a scan knows its arrays only after its first entry. */
		if (page == passed || state->numArrayKeys != 0)
			return true;
		if (passed != InvalidBlockNumber)
			examine(scan, passed);
		next = skip_pages(scan->indexRelation, position, uses_cursors);
		if (next == page && !uses_cursors)
			return true;

		/* This refers to an earlier entry, and must not mark one of this page as dead. */
		scan->kill_prior_tuple = false;
		if (next == page)
		{
			drop_marked_entries(scan->indexRelation, position);
			passed = page;
		}
		else
		{
			/* Leave the page as if its last entry had been returned. */
			position->itemIndex = position->lastItem;
			position->nextPage = next;
			passed = InvalidBlockNumber;
		}
	}
	return false;
}

/* Let the scans of a locked table's B-trees call next_entry. */
static void
replace_scans(Oid table)
{
	/* From PostgreSQL 19 on, all B-trees share one constant structure, so use a copy. */
	static IndexAmRoutine skipping;
	Relation relation = RelationIdGetRelation(table);
	ListCell *cell;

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

void
rs_skip_dead_pages(Oid table)
{
	ListCell *cell;

	begin_search();
	if (!rs_skips_dead_pages)
		return;
	if (get_rel_relkind(table) != RELKIND_PARTITIONED_TABLE)
	{
		replace_scans(table);
		return;
	}
	/* A statement on the whole table locks each partition anyway. */
	foreach (cell, find_all_inheritors(table, AccessShareLock, NULL))
		replace_scans(lfirst_oid(cell));
}
