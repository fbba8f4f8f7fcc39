/*-------------------------------------------------------------------------
 *
 * on_change.h
 *	  Functions that on_change.c shares with the files that create queues and
 *	  subscriptions.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_ON_CHANGE_H
#define RUSTSTREAM_ON_CHANGE_H

#include "backend/catalog/catalog.h"

/* ----------------------------------------------------------------- queue.c */

/* Execute a command as the caller. */
extern void rs_execute_as_caller(const char *sql);

/*
 * Raise an error if the table has inheritance children, because queries would not read their rows.
 */
extern void rs_refuse_inheritance(Oid relid);

/* Create a queue for the keys of changed rows.  name is qualified and quoted. */
extern Oid rs_create_change_queue(const char *name);

/* ---------------------------------------------------------------- source.c */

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

#endif /* RUSTSTREAM_ON_CHANGE_H */
