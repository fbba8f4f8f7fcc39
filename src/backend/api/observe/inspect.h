/*-------------------------------------------------------------------------
 *
 * inspect.h
 *	  Inspect a queue as the owner of a subscription, without waiting for locks.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_INSPECT_H
#define RUSTSTREAM_INSPECT_H

#include "backend/catalog/catalog.h"

#include "access/skey.h"

/*
 * Open a table and lock its indexes, without waiting.  Returns NULL if the table no longer exists,
 * or if another session holds one of the locks.  *locked is then that table or index.
 */
extern Relation rs_open_without_waiting(Oid relid, Oid *locked);

/* Make a condition on a column of an index, counted from 0. */
extern void rs_index_key(ScanKey key, Relation index, int column, StrategyNumber strategy,
						 Datum value);

/*
 * Become a subscription's owner, load the subscription, and pass it to a function.  If the owner
 * lacks a privilege, this fails.  The subscription is in the current context.
 *
 * This runs in a subtransaction that is rolled back, so it leaves no locks behind.  Returns the
 * error, or NULL.  If another session has locked one of the tables, *locked is that table or index,
 * and the function is not called.  A query cancel is raised again.
 *
 * Unless the caller has the owner's privileges, the function must not even plan a query on the
 * owner's tables.  The caller has prepared this session, and could make the owner's code run its
 * own: PL/pgSQL, for example, keeps the types that a function has found in its first call.
 */
extern ErrorData *rs_inspect(const RsRow *row,
							 void (*inspect)(RsSubscription *subscription, void *arg), void *arg,
							 Oid *locked);

/*
 * Within rs_inspect, before a query: apply the stored settings of the owner and the subscription,
 * so that a policy gives the same result as in a worker.  This is no protection from the caller.
 */
extern void rs_use_owners_settings(const RsSubscription *subscription);

#define RS_MAX_ANSWERS 7

/*
 * Execute a query as the current user, and return its first row as texts.  Returns false if there
 * is no row.  In the query, $1 is the number and $2 is the text, or empty if that is NULL.
 */
extern bool rs_ask(const char *sql, int64 number, const char *text, char **answers);

/*
 * Call a function in a subtransaction, and roll back.  Return the function's error, or NULL.  A
 * query cancel is raised again instead.  Afterwards, rs_remedy returns the error's remedy.
 */
extern ErrorData *rs_try(void (*function)(void *arg), void *arg);

#endif /* RUSTSTREAM_INSPECT_H */
