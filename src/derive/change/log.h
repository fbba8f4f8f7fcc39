/*-------------------------------------------------------------------------
 *
 * log.h
 *	  The log, ruststream_internal.change.
 *
 * src/derive/sql/change_tables.sql explains its columns.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_LOG_H
#define RUSTSTREAM_LOG_H

#include "derive/change/stats.h"

#include "access/transam.h"
#include "datatype/timestamp.h"
#include "nodes/pg_list.h"
#include "utils/snapshot.h"

typedef enum RsEntryKind
{
	RS_ENTRY_KEYS,
	RS_ENTRY_ROWS,
	RS_ENTRY_TABLE,
	RS_ENTRY_REFRESH
} RsEntryKind;

typedef struct RsLogEntry
{
	int32 subscription;
	RsEntryKind kind;
	bool is_bulk;
	FullTransactionId origin_xid;
	TimestampTz at; /* rs_log_append sets it */
	int32 source;   /* for rows and a table */
	Oid part;       /* for a table: a partition, or InvalidOid */
	int rows;
	Datum values; /* for keys and rows: an array of texts, rows by columns */
	bool has_old;
} RsLogEntry;

/*
 * Append a list of RsLogEntry, and wake workers after the commit.  This does not read the log, and
 * leaves garbage in the current context.
 */
extern void rs_log_append(const List *entries);

/* A search for the entries of a subscription. */
typedef struct RsLogSearch
{
	int32 subscription;
	Snapshot snapshot;
	FullTransactionId horizon; /* older transactions have left no entry; may be invalid */
	bool deletes;              /* only the holder of the subscription's lock may set this */
} RsLogSearch;

/*
 * Pass each entry that the snapshot shows to a function.  Return their number, or -1 if the
 * function has returned false, which ends the search.
 */
extern int64 rs_log_read(const RsLogSearch *search, bool (*use)(const RsLogEntry *entry, void *arg),
						 void *arg);

/* Return true if the snapshot shows a bulk entry, or any entry that was written after a time. */
extern bool rs_log_has_bulk(const RsLogSearch *search);
extern bool rs_log_has_newer(const RsLogSearch *search, TimestampTz time);

/*
 * Return true if an entry of a derived table asks for a fill or a refresh, of all keys or of some,
 * or if the snapshot shows such an entry from after a time.  The triggers of its sources record
 * rows instead.
 */
extern bool rs_is_request(const RsLogEntry *entry);
extern bool rs_log_has_request(const RsLogSearch *search, TimestampTz after);

/* Return the reason of an entry of the kind "refresh". */
extern RsRefreshReason rs_reason_of(const RsLogEntry *entry);

/* Return the horizon that holds when all entries of this snapshot have been deleted. */
extern FullTransactionId rs_log_horizon(Snapshot snapshot);

#endif /* RUSTSTREAM_LOG_H */
