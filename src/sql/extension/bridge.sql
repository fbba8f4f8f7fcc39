/*
 * The bridge to ruststream_derive.  Only this file and bridge_unsubscribe.sql use objects of that extension
 * (test/lint/walls).
 *
 * ruststream_derive can be created and dropped at any time, so no object here may depend on it.  The queue reads what
 * it must know from the views below, which are empty without it.  In the other direction, ruststream_derive uses our
 * objects freely, and has triggers on the table of subscriptions.
 */

-- Return true if this database has ruststream_derive.  Unlike a query of pg_extension, this works with an old snapshot.
CREATE OR REPLACE FUNCTION ruststream_internal.has_views()
RETURNS boolean
LANGUAGE sql STABLE
AS $$ SELECT pg_catalog.to_regclass('ruststream_internal.derived') IS NOT NULL $$;

-- Return the rows of an internal view of ruststream_derive, with the caller's privileges.
CREATE OR REPLACE FUNCTION ruststream_internal.view_rows(view name)
RETURNS SETOF record
LANGUAGE plpgsql STABLE ROWS 5
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	IF ruststream_internal.has_views() THEN
		RETURN QUERY EXECUTE format('TABLE ruststream_internal.%I', view);
	END IF;
END $$;

-- For status: how the runs of each subscription fail and wait.
CREATE OR REPLACE VIEW ruststream_internal.view_retry_state WITH (security_barrier) AS
SELECT * FROM ruststream_internal.view_rows('retry_state') AS r (subscription_id integer, is_stopped boolean,
	failures integer, waits integer, failure text, is_in_backoff boolean, last_periodic_refresh_at timestamptz,
	cooldown_until timestamptz);

-- For status: the triggers that record for no subscription.
CREATE OR REPLACE VIEW ruststream_internal.view_orphan WITH (security_barrier) AS
SELECT * FROM ruststream_internal.view_rows('orphan') AS r (subscription text, subscription_id integer,
	relation regclass, owner oid);

-- For definitions: the calls that define each subscription.
CREATE OR REPLACE VIEW ruststream_internal.view_definition WITH (security_barrier) AS
SELECT * FROM ruststream_internal.view_rows('change_definition') AS r (subscription_id integer, set_settings text,
	calls text, restore_settings text, lacks_view boolean, upstream integer[]);

-- For refuse_replacement: the sources and the target of each subscription.
CREATE OR REPLACE VIEW ruststream_internal.view_table WITH (security_barrier) AS
SELECT * FROM ruststream_internal.view_rows('used_table') AS r (subscription_id integer, relation regclass);

-- For advance_sequences: the highest id that it has got from next_id and still uses.
CREATE OR REPLACE VIEW ruststream_internal.view_last_id WITH (security_barrier) AS
SELECT * FROM ruststream_internal.view_rows('last_id') AS r (id integer);

-- For visible_subscription: the names of the targets.  Many calls read them, so this function keeps its plan.
CREATE OR REPLACE FUNCTION ruststream_internal.target_names()
RETURNS TABLE (subscription_id integer, relation regclass, in_path text, elsewhere text)
LANGUAGE plpgsql STABLE ROWS 1
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	IF ruststream_internal.has_views() THEN
		RETURN QUERY TABLE ruststream_internal.target_name;
	END IF;
END $$;

-- For rs_is_target, without the library of the views: return true if a table, a descendant or an ancestor is a target.
CREATE OR REPLACE FUNCTION ruststream_internal.has_target(relation regclass)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	-- pg_partition_tree would wait for locks.
	RETURN EXISTS (
		WITH RECURSIVE tree (relid) AS (
			SELECT $1::oid UNION SELECT i.inhrelid FROM pg_inherits AS i JOIN tree AS t ON i.inhparent = t.relid)
		SELECT FROM ruststream_internal.derived AS d
		WHERE d.target IN (TABLE tree) OR d.target IN (SELECT pg_partition_ancestors($1)));
END $$;
