/*
 * The functions for on_change and derive that are written in C.
 */

-- The trigger function of a source.  Its argument is the name of the subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.record_change()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_record_change';
COMMENT ON FUNCTION ruststream_internal.record_change
	IS 'trigger function: records a changed row for a subscription of on_change';

-- Write the changes that this transaction has collected in memory to the log.
CREATE OR REPLACE FUNCTION ruststream_internal.flush_changes()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_flush_changes';

-- After the commit, wake a worker for a subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.wake_runs(subscription_id integer)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_wake_runs';

-- Wait for the runs in progress, and keep new ones from starting until the transaction ends.
CREATE OR REPLACE FUNCTION ruststream_internal.stop_runs(subscription_id integer)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_stop_runs';

-- Check a subscription's settings and privileges, and return its function.  Error: 42501 not a member of its owner.
CREATE OR REPLACE FUNCTION ruststream_internal.function_of(subscription_id integer)
RETURNS oid
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_function_of';

-- Execute DDL for a table.  A superuser does so as its owner, because opening a table may evaluate its partition key.
CREATE OR REPLACE FUNCTION ruststream_internal.alter_table(relation regclass, statement text)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_alter_table';

-- Create a trigger for rows or for TRUNCATE that fires always.  With "replaces", one with this name may exist.
CREATE OR REPLACE FUNCTION ruststream_internal.create_trigger(relation regclass, name name, subscription text,
	for_rows boolean, replaces boolean)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_create_trigger';

CREATE OR REPLACE FUNCTION ruststream_internal.drop_trigger(relation regclass, trigger oid)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_drop_trigger';

/*
 * Lock a relation and its partitions in the mode ShareRowExclusiveLock or AccessExclusiveLock.  Wait at most "wait"
 * milliseconds for all of them together, or as any statement does if that is NULL.  Error: 55P03.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_tree(root regclass, mode text, wait integer)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_lock_tree';

-- Try the rows of ruststream_internal.pending just before the commit, and wake the supervisor for the remaining ones.
CREATE OR REPLACE FUNCTION ruststream_internal.reconcile_at_commit()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_reconcile_at_commit';

-- Check a key query, and add or replace a source.  Error: 42501 not a member of the subscription's owner.
CREATE OR REPLACE FUNCTION ruststream_internal.add_source(subscription_id integer, path text, source regclass,
	key name[], columns name[], key_query text, backfill boolean)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_add_source';

-- Delete the row of a source.  Error: 42501 not a member of the subscription's owner.
CREATE OR REPLACE FUNCTION ruststream_internal.remove_source(subscription_id integer, source regclass)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_remove_source';

/*
 * refresh: handle keys again, behind the live changes.
 *
 *	key_query	a query that returns the keys; it runs now, as the owner.  NULL: all keys of all sources.  That also
 *				ends the state "broken" after keys may have vanished unrecorded, and drops the rows for which
 *				a source's key_query keeps failing
 *
 * Only members of the subscription's owner may call it.  Errors: 42704 no such subscription, 42809 it does not follow
 * tables, 42501, 42804 the query does not return the key, 55000 for a query while REASSIGN OWNED has paused the
 * subscription, and the reason if it is broken.
 */
CREATE OR REPLACE FUNCTION ruststream.refresh(subscription text, key_query text DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_refresh';

/*
 * run_pending: handle the waiting changes now, in the caller's transaction, including that transaction's own.  It is
 * meant for tests.  An error of the function is raised.  Workers wait for the subscription until the transaction ends.
 *
 *	subscription	includes the derived tables that it reads; NULL: all subscriptions of on_change and derive, until
 *					they cause no more changes.  The caller must be a member of an owner, as which the runs work
 *
 * Returns the number of keys.  Errors: 42704 no such subscription, 42809 it does not follow tables, 42501 not a member
 * of its owner, 0A000 not at read committed, 55000 it was copied, REASSIGN OWNED has paused it, or a run calls, and
 * the reason if it is broken.
 */
CREATE OR REPLACE FUNCTION ruststream.run_pending(subscription text DEFAULT NULL)
RETURNS bigint
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_run_pending';
