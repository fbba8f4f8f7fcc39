/*-------------------------------------------------------------------------
 *
 * store.h
 *	  Read and write the log, the waiting keys and the progress directly, without the executor.
 *
 * Writers and runs have no privileges on these tables, and a statement would cost more than their
 * whole work.  The tables have no triggers and no constraints to check.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_STORE_H
#define RUSTSTREAM_STORE_H

#include "access/genam.h"
#include "access/skey.h"
#include "catalog/indexing.h"
#include "executor/tuptable.h"
#include "storage/lockdefs.h"

/* One of our tables, as the C code expects it. */
typedef struct RsStoreLayout
{
	const char *name;
	int natts;
	const Oid *types;
} RsStoreLayout;

typedef struct RsStore
{
	Relation table;
	CatalogIndexState indexes; /* NULL until the first insert */
	struct EState *state;      /* NULL unless an index has an expression */
	TupleTableSlot *row;       /* likewise */
} RsStore;

/*
 * Open a table, and lock it until the transaction ends.  Error: 55000 if a superuser has altered
 * it. This also works if the extension has another version, so that writes to sources do not fail.
 */
extern RsStore *rs_store_open(const RsStoreLayout *layout, LOCKMODE mode);
extern void rs_store_close(RsStore *store);
extern void rs_store_insert(RsStore *store, Datum *values, bool *nulls);

/* Replace or delete a row.  The caller's locks must keep other sessions from changing it. */
extern void rs_store_update(RsStore *store, ItemPointer tid, Datum *values, bool *nulls);
extern void rs_store_delete(RsStore *store, ItemPointer tid);

/* Insert a list of HeapTuple, with one record of WAL per page.  No index may have expressions. */
extern void rs_store_insert_all(RsStore *store, const List *tuples);

typedef struct RsScan
{
	Relation index;
	IndexScanDesc scan;
	ScanDirection direction; /* forward, unless the caller changes it */
	TupleTableSlot *row;
} RsScan;

/* Open a scan of the named index, with this number of keys.  Each search can give other keys. */
extern RsScan *rs_scan_open(RsStore *store, const char *index, Snapshot snapshot, int keys);
extern void rs_scan_search(RsScan *scan, ScanKey keys);

/* Return the next row with all its values, or NULL.  Its TID is in tts_tid. */
extern TupleTableSlot *rs_scan_next(RsScan *scan);
extern void rs_scan_close(RsScan *scan);

#endif /* RUSTSTREAM_STORE_H */
