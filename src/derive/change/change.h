/*-------------------------------------------------------------------------
 *
 * change.h
 *	  The directory change/: the log of changes and the runs.  It knows no views.
 *
 * This header is about recording.  The row trigger of a source (record.c) turns changed rows into
 * text (recorder.c), and buffer.c appends them to the log (log.h).  removal.c records rows that
 * vanish without a row trigger.  The runs of a materialized view record its changes themselves
 * (derive/apply/matview.c).  run.h is about the runs, which consume the log.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CHANGE_H
#define RUSTSTREAM_CHANGE_H

#include "derive/catalog/catalog.h"
#include "backend/text_form.h"

#include "access/transam.h"
#include "executor/tuptable.h"
#include "lib/stringinfo.h"
#include "pgtime.h"

/* -------------------------------------------------------------- recorder.c */

/* A source, as its entries in the log need it. */
typedef struct RsOrigin
{
	int32 subscription;
	int32 source;
	bool holds_keys; /* its recorded columns are the key */
	bool is_signed;  /* for deltas: rows are not merged, and old ones have their own entries */
	bool is_lapsed;  /* the owner may not see its rows, so an entry only asks for a refresh */
	int width;       /* the number of values per row, at least 1 */
	Oid log;
} RsOrigin;

typedef struct RsRecordedColumn
{
	AttrNumber number; /* InvalidAttrNumber: it was dropped, and is recorded as NULL */
	bool is_trimmed;   /* it is a key of type char(n); a key query needs the padding */
	RsTextForm form;
} RsRecordedColumn;

/* What to record of one table, which is a source or one of its partitions. */
typedef struct RsRecorder
{
	RsOrigin origin;
	RsRecordedColumn *columns; /* origin.width of them */
	List *watched;             /* the numbers of the columns whose changes count */
	bool uses_settings;        /* the text of a column may depend on search_path or lc_monetary */
	const char *monetary;      /* the lc_monetary of the runs, or NULL */
	pg_tz *time_zone;          /* that of the log */
} RsRecorder;

/* Return a table and the tables of which it is a partition, even if it is being detached. */
extern List *rs_table_and_ancestors(Oid relid);

/*
 * Return the recorder of a source for a table, in the current context.  The arguments are rows of
 * ruststream_internal.subscription and ruststream_internal.source.  For on_change, return NULL if
 * the subscription's owner no longer has the privileges of the source's owner.
 */
extern RsRecorder *rs_recorder_make(const RsRow *subscription, const RsRow *source, Relation table);

/*
 * Do the same for the subscription that a trigger names.  If that does not follow the table, return
 * NULL, and warn once per session if "warns" is true.
 */
extern RsRecorder *rs_recorder_find(const char *subscription, Relation table, bool warns);

/*
 * Return the recorders of all subscriptions that follow a materialized view, which has no triggers.
 * The caller must have locked it as a writer, so that a new follower waits for it.
 */
extern List *rs_recorders_of_matview(Relation view);

typedef enum RsRowKind
{
	RS_ROW_NEW,    /* the table has these values now */
	RS_ROW_OLD,    /* it was deleted, or has got other recorded values */
	RS_ROW_REMOVED /* it vanishes with all rows of its table */
} RsRowKind;

/* Record a row.  This leaves garbage in the current context. */
extern void rs_record_row(const RsRecorder *recorder, TupleTableSlot *row, RsRowKind kind);

/* ---------------------------------------------------------------- record.c */

/* Record a change as the row trigger does.  An insert has no "before", and a delete no "after". */
extern void rs_record_change(const RsRecorder *recorder, TupleTableSlot *before,
							 TupleTableSlot *after);

/* ---------------------------------------------------------------- buffer.c */

/* In a row for rs_buffer_add, each value is RS_VALUE_NULL, or RS_VALUE_TEXT and a C string. */
#define RS_VALUE_NULL 'n'
#define RS_VALUE_TEXT 't'

/* Add a row to the log before the current subtransaction commits. */
extern void rs_buffer_add(const RsOrigin *origin, const StringInfoData *row, RsRowKind kind);

/* For a lapsed source, add a request for a refresh instead, once per subtransaction. */
extern void rs_buffer_add_refresh(const RsOrigin *origin);

/* Append all rows to the log now. */
extern void rs_flush_changes(void);

/* A run, while it writes. */
typedef struct RsWriter
{
	int32 subscription;
	FullTransactionId origin_xid;
	int width; /* of its key.  Its function may define the subscription again, with another one */

	/* Return true if it writes the key in a row for rs_buffer_add.  May be NULL. */
	bool (*is_being_written)(const char *row, void *arg);
	void *arg;
} RsWriter;

extern const RsWriter *rs_writing_run;

/* Register the transaction callbacks.  Called by rs_derive_init. */
extern void rs_buffer_init(void);

/* ------------------------------------------------------------- reconcile.c */

/* Just before the commit, carry out a subscription's pending rows whose locks are free. */
extern void rs_reconcile_at_commit(int32 subscription);

/*
 * For the supervisor: try the next pending row, in a transaction that does nothing else.  Return
 * the milliseconds until the next call is due, or -1 if no row is left.
 */
extern int rs_reconcile_step(void);

/* Raise 55000 if a locked table's partition key has code that must not run here as this role. */
extern void rs_reconcile_check_key(Oid table, Oid role);

/* Install the callback and the hook.  Called by rs_derive_init. */
extern void rs_reconcile_init(void);

/* --------------------------------------------------------------- removal.c */

/* Record the rows that a TRUNCATE is about to remove, for a subscription's trigger on a table. */
extern void rs_record_truncate(const char *subscription, Relation table);

/* Install the hook for TRUNCATE, DROP and DETACH of partitions.  Called by rs_derive_init. */
extern void rs_removal_init(void);

#endif /* RUSTSTREAM_CHANGE_H */
