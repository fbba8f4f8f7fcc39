/*-------------------------------------------------------------------------
 *
 * change.h
 *	  The directory change/: how ruststream.on_change turns the changes of a table into tasks.
 *
 * The followed table is the subscription's source.  Its triggers (record.c) write the key of each
 * changed row into the subscription's change queue.  The key is the task's partition key, so the
 * delivery loop runs the handler for one key at a time.  source.c creates the triggers, backfill.c
 * adds tasks for the rows that existed before, and wait_for.c waits until changes are handled.
 * api/manage/on_change.c creates the subscription.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CHANGE_H
#define RUSTSTREAM_CHANGE_H

#include "backend/catalog/catalog.h"

/* ----------------------------------------------------------------- change.c */

/* Return true if equal values of this column always have the same text. */
extern bool rs_is_key_column(Form_pg_attribute attribute);

/*
 * Return the key of a row as text, or NULL if one of its columns is null.  A key of several columns
 * is an array.  rs_key_values converts such a text back to values of these types.
 */
extern char *rs_recorder_key(const RsRecorder *recorder, TupleTableSlot *slot);
extern Datum *rs_key_values(const char *key, const Oid *types, int count);

/* A row of a change queue. */
typedef struct RsChange
{
	const char *key;               /* NULL: a task of backfill.c instead of a change */
	FullTransactionId transaction; /* the transaction of the change, for wait_for */
	TimestampTz due;               /* 0: immediately, and before rows with a time */
	const char *headers;           /* a JSON object, or NULL */
} RsChange;

extern void rs_record_change(const RsRecorder *recorder, const RsChange *change);

/* ----------------------------------------------------------------- source.c */

/*
 * Find the columns of a subscription's source by their names, and store their numbers in row.
 * Errors: 42703 there is no such column, 42804 the type of a key column is unsuitable.
 */
extern void rs_source_find_columns(RsRow *row);

/*
 * Create missing triggers.  Record the dependencies by which the queue is dropped with its source,
 * and the triggers with the queue.
 */
extern void rs_source_attach(const RsRow *row);

/* Drop the triggers and the queue. */
extern void rs_source_detach(const RsRow *row);

/* --------------------------------------------------------------- backfill.c */

/* Add tasks for some of the rows that existed before on_change was called.  See backfill.c. */
extern RsAnswer rs_backfill(const RsSubscription *subscription, const RsDelivery *delivery);

#endif /* RUSTSTREAM_CHANGE_H */
