/*
 * The parts of on_change that each edition has in its own way.  The others are in shared/.
 */

-- The trigger function of a source.  Its argument is the name of the subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.record_change()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_record_change';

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

-- Check a subscription's settings and privileges, and return its function.  Error: 42501 not a member of its owner.
CREATE OR REPLACE FUNCTION ruststream_internal.function_of(subscription_id integer)
RETURNS oid
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_function_of';

-- Execute DDL for a table.  A superuser does so as the table's owner, because opening a table may evaluate its partition key.
CREATE OR REPLACE FUNCTION ruststream_internal.alter_table(relation regclass, statement text)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_alter_table';

-- Call start_derived as another role.  Error: 42501 the caller is no superuser, or workers cannot connect as that role.
CREATE OR REPLACE FUNCTION ruststream_internal.derive_as(owner oid, path text, u ruststream_internal.subscription,
	d ruststream_internal.derived)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_derive_as';

/*
 * Open a cursor for a query, with the next three arguments.  Workers and drains keep the plans of small runs.
 * Error: 40001 the query has found an object that is not in "named".
 */
CREATE OR REPLACE FUNCTION ruststream_internal.open_mapping(statement text, entries ruststream_internal.change[],
	slice integer, skipped integer, is_small boolean, named ruststream_internal.named_objects)
RETURNS refcursor
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_open_mapping';

-- Execute the statement that calls a run's function for these keys.  Workers and drains enforce the timeout.
CREATE OR REPLACE FUNCTION ruststream_internal.call_function(statement text, keys text[], path text, timeout interval,
	named ruststream_internal.named_objects)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_call_function';

/*
 * wait_for: return when all changes that were committed before the call have been handled.
 *
 *	subscription	a subscription of on_change or derive, including the derived tables that it reads; NULL: all those of whose
 *					owner the caller is a member, including the changes that their runs cause
 *
 * Errors: 25001 inside a transaction block, 42704 no such subscription, 42809 it does not follow tables, 55000 it is
 * paused or broken, or the timeout has passed.
 */
CREATE OR REPLACE PROCEDURE ruststream.wait_for(subscription text DEFAULT NULL, timeout interval DEFAULT '10 s')
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait_for';

-- Return the role as which a subscription runs.  The subscription must not be a copy.
CREATE OR REPLACE FUNCTION ruststream_internal.owner_of(s ruststream_internal.subscription)
RETURNS oid
LANGUAGE sql STABLE
AS $$
SELECT s.owner;
$$;
