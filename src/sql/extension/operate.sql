/*
 * Cancel a delivery, delete processed rows, and reset counters.
 */

/*
 * cancel: cancel the running handler of a row, in a worker or in a drain.  The
 * delivery counts as failed: the handler's writes are undone, and on_error decides
 * what happens to the row.  id is the one that running_delivery shows.  Returns
 * false if no handler is running for that row.  Only members of the subscription's
 * owner may call it.  Errors: 42704 not a queue, 42501, 55000 ruststream is not in
 * shared_preload_libraries.
 */
CREATE OR REPLACE FUNCTION ruststream.cancel(queue regclass, id text)
RETURNS boolean
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_cancel';

/*
 * purge: delete rows that were processed longer ago than older_than, in the
 * caller's transaction.  Locked rows remain.  With an index on the processed_at
 * column, it reads only the rows that it deletes.  Returns their number.  Only
 * members of the table's owner may call it.  Errors: 42704 not a queue, 42501,
 * 55000 the queue keeps no processed rows.
 */
CREATE OR REPLACE FUNCTION ruststream.purge(queue regclass, older_than interval)
RETURNS bigint
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_purge';

/*
 * reset_stats: reset the counters of a subscription; NULL: of all subscriptions
 * whose owner the caller is a member of.  Errors: 42704 no such subscription, 42501.
 */
CREATE OR REPLACE FUNCTION ruststream.reset_stats(subscription text DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_reset_stats';
