/*
 * on_change, and its part of unsubscribe.  These functions run as their caller.
 */

-- Create or alter the subscription for a call of on_change, and return its id.  The search path finds the handler.
CREATE OR REPLACE FUNCTION ruststream_internal.subscribe_to_changes(name text, handler text, workers integer,
	min_interval interval, timeout interval, retry_delay interval, max_retry_delay interval)
RETURNS integer
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_subscribe_to_changes';

CREATE OR REPLACE FUNCTION ruststream_internal.on_change(path text, source regclass, handler text, key name[],
	columns name[], key_query text, name text, backfill boolean, workers integer, min_interval interval,
	timeout interval, retry_delay interval, max_retry_delay interval)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	own_name pg_catalog.text;
	id integer;
BEGIN
	IF source IS NULL OR handler IS NULL THEN
		RAISE null_value_not_allowed USING HINT = 'Name a table and a function.',
			MESSAGE = format('argument "%s" must not be null',
				CASE WHEN source IS NULL THEN 'source' ELSE 'handler' END);
	ELSIF key IS NOT NULL AND key_query IS NOT NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = 'key and key_query cannot be given together',
			HINT = 'Use key if the table contains the key.';
	ELSIF key = '{}' THEN
		RAISE invalid_parameter_value USING MESSAGE = 'key cannot have 0 columns',
			HINT = 'Name at least one column, or leave out the argument.';
	END IF;
	PERFORM ruststream_internal.flush_changes();
	own_name := coalesce(name, (SELECT n[cardinality(n)]::name FROM parse_ident(handler, false) AS n));
	PERFORM ruststream_internal.check_table((SELECT r.oid FROM pg_roles AS r WHERE r.rolname = coalesce(
		(SELECT v.owner FROM ruststream_internal.visible_subscription AS v WHERE v.name = own_name), current_user)),
		source);
	IF (SELECT c.relkind FROM pg_class AS c WHERE c.oid = source) = 'm' THEN
		RAISE wrong_object_type USING MESSAGE = format('on_change cannot follow materialized view %s', source),
			DETAIL = 'A REFRESH does not say which keys it has removed.',
			HINT = 'Follow its tables, or a table that ruststream.derive keeps equal to it.';
	END IF;
	EXECUTE format('LOCK TABLE %s IN ACCESS SHARE MODE', source);
	PERFORM ruststream_internal.refuse_derived(t.target)
		FROM ruststream_internal.visible_subscription AS t WHERE t.label = own_name;
	PERFORM set_config('search_path', path, true);
	id := ruststream_internal.subscribe_to_changes(own_name, handler, workers, min_interval, timeout, retry_delay,
		max_retry_delay);
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	PERFORM ruststream_internal.add_source(id, path, source, key, columns, rtrim(key_query, E'; \t\r\n'),
		coalesce(backfill, true));
	RETURN own_name;
END $$;

/*
 * on_change: after each change of a table, call a function with the keys that the change affects.  Calls with the same
 * name make one subscription with several sources.  Returns that name.
 *
 *	source			a table that the subscription's owner owns
 *	handler			a function that returns void, and takes one value or one array for each column of the key
 *	key				the columns of the source that contain the key; NULL: the primary key.  Rows with a NULL in one of
 *					them are skipped
 *	columns			record an update only if it changes one of these columns, or one from which the key is found; NULL:
 *					record every update that changes the row
 *	key_query		instead of key: a SELECT that finds the keys.  It reads the old and the new rows from "changed"
 *	name			the name of the subscription; NULL: the name of the function
 *	backfill		also handle the rows that exist already
 *	workers			1, or 0 if only drain and run_pending do the runs
 *	min_interval	the shortest time between two runs for live changes
 *	..				as for subscribe.  For these and min_interval, NULL keeps the value
 *
 * Runs use the search_path, TimeZone and similar settings of this call, unless the subscription has other sources.  A
 * repeated call does not block writers, unless it changes the source or repairs its triggers.
 *
 * Errors: those of subscribe; 42501 not the owner, 42809 not an ordinary or partitioned permanent table, 0A000 forced
 * row-level security or a virtual column, 42703 no such column, 42704 no primary key, 42804 the key does not fit the
 * function, 42710 the name or the rows are taken, and those of key_query.
 */
CREATE OR REPLACE FUNCTION ruststream.on_change(
	source regclass,
	handler text,
	key name[] DEFAULT NULL,
	columns name[] DEFAULT NULL,
	key_query text DEFAULT NULL,
	name text DEFAULT NULL,
	backfill boolean DEFAULT true,
	workers integer DEFAULT NULL,
	min_interval interval DEFAULT NULL,
	timeout interval DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS $$
SELECT ruststream_internal.on_change(pg_catalog.current_setting('search_path'), source, handler, key, columns,
	key_query, name, backfill, workers, min_interval, timeout, retry_delay, max_retry_delay);
$$;

-- Do the work of unsubscribe, given the subscription's stored name or its address.
CREATE OR REPLACE FUNCTION ruststream_internal.unsubscribe_from(name text, source regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	u pg_catalog.record;
	relations pg_catalog.regclass[];
BEGIN
	SELECT v.* INTO u FROM ruststream_internal.visible_subscription AS v
	WHERE $1 IN (v.label, v.address) AND v.is_member;
	name := coalesce(u.label, name);
	IF source IS NOT NULL AND ruststream_internal.follower(name) = u.id THEN
		relations := ARRAY(SELECT s.source FROM ruststream.sources AS s WHERE s.subscription = u.name);
		IF source <> ALL (relations) THEN
			RAISE undefined_object USING MESSAGE = format('subscription "%s" does not follow table %s', name, source),
				HINT = 'Look up its tables in the view ruststream.sources.';
		END IF;
		PERFORM ruststream_internal.refuse_derived(u.target);
	END IF;
	IF u.kind IN ('change', 'view') THEN
		PERFORM ruststream_internal.flush_changes();
	END IF;
	IF cardinality(relations) > 1 THEN
		PERFORM ruststream_internal.remove_source(u.id, source);
	ELSE
		PERFORM ruststream_internal.unsubscribe(name);
	END IF;
END $$;
