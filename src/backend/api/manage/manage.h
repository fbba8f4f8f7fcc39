/*-------------------------------------------------------------------------
 *
 * manage.h
 *	  The directory api/manage/: the functions that create, change and fill queues and
 *	  subscriptions.
 *
 * Each file is named after the SQL functions or objects that it implements.  These functions run in
 * the caller's transaction, and check the caller's privileges.  They write our tables through
 * catalog/.  sweep.c processes many rows in portions for redrive.c and purge.c.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_MANAGE_H
#define RUSTSTREAM_MANAGE_H

#include "backend/catalog/catalog.h"

/* ------------------------------------------------------------------ queue.c */

/*
 * Raise an error if the table has inheritance children, because queries would not read their rows.
 */
extern void rs_refuse_inheritance(Oid relid);

/*
 * Create the queue for the changed keys of a new subscription, in the schema of its source.  If a
 * restore has left that table without its subscription, attach it with the changes that it has.
 */
extern Oid rs_create_change_queue(Oid source, const char *subscription);

/* Return true if two rows have the same value in a column.  length is that of the column's type. */
extern bool rs_is_same(const RsRow *row, const RsRow *other, AttrNumber column, int length);

/* ----------------------------------------------------------- subscription.c */

/*
 * Lock a subscription and return its row, or NULL if it does not exist.  Error: 42501 the caller
 * may not change it.
 */
extern RsRow *rs_own_subscription(const char *name);

/*
 * Store a subscription.  If existing is not NULL, replace that subscription.  row contains the
 * name, queue, handler and source.  first is the number of the argument with the first setting.
 */
extern void rs_subscribe(FunctionCallInfo fcinfo, int first, const RsRow *existing, RsRow *row);

#endif /* RUSTSTREAM_MANAGE_H */
