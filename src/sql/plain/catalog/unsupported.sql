/*
 * The functions that need C.  In this edition, they raise an error, and the views about them are empty.
 */

CREATE OR REPLACE FUNCTION ruststream_internal.need_extension(function text, hint text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE feature_not_supported USING
		MESSAGE = format('ruststream.%s needs the extension', function),
		DETAIL = 'This is the plain SQL edition of ruststream.',
		HINT = hint;
END $$;

CREATE OR REPLACE FUNCTION ruststream.autonomous(sql text)
RETURNS bigint
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('autonomous', 'Install the extension on a server that can load it.');
END $$;

-- Raise that error for a function that records changes, or works on recorded changes.
CREATE OR REPLACE FUNCTION ruststream_internal.need_change_log(function text)
RETURNS void
LANGUAGE sql
AS $$
SELECT ruststream_internal.need_extension(function, 'Write a trigger that publishes to a coalescing queue '
	'(see "Following tables" in docs/editions/plain-sql.md), or install ruststream_derive '
	'on a server that can load it.');
$$;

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
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_change_log('on_change');
END $$;

CREATE OR REPLACE FUNCTION ruststream.refresh(subscription text, key_query text DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_change_log('refresh');
END $$;

-- Without a name, report that no change waits.  So the helpers of a test can call this in either edition.
CREATE OR REPLACE FUNCTION ruststream.run_pending(subscription text DEFAULT NULL)
RETURNS bigint
LANGUAGE plpgsql
AS $$
BEGIN
	IF subscription IS NOT NULL THEN
		PERFORM ruststream_internal.need_change_log('run_pending');
	END IF;
	RETURN 0;
END $$;

CREATE OR REPLACE FUNCTION ruststream.derive(
	target text,
	view regclass DEFAULT NULL,
	key name[] DEFAULT NULL,
	reset name[] DEFAULT NULL,
	refresh_interval interval DEFAULT NULL,
	consistent boolean DEFAULT false,
	deltas boolean DEFAULT NULL,
	target_lag interval DEFAULT NULL,
	workers integer DEFAULT NULL,
	timeout interval DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL)
RETURNS regclass
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_change_log('derive');
END $$;

CREATE OR REPLACE FUNCTION ruststream.explain(view regclass, key name[] DEFAULT NULL)
RETURNS TABLE (source regclass, key_columns name[], method text, relative_cost real, missing_index text, note text)
LANGUAGE plpgsql ROWS 3
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('explain', 'Install ruststream_derive on a server that can load it.');
END $$;

CREATE OR REPLACE FUNCTION ruststream.verify(target regclass, repair boolean DEFAULT false)
RETURNS TABLE (key text, difference text)
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('verify',
		'Compare the tables with a query, or install ruststream_derive on a server that can load it.');
END $$;

CREATE OR REPLACE VIEW ruststream.sources WITH (security_barrier) AS
SELECT NULL::text AS subscription, NULL::regclass AS source, NULL::name[] AS columns, NULL::name[] AS key,
	NULL::text AS key_query, NULL::text COLLATE "C" AS missing_index, NULL::text AS note, NULL::regclass AS target,
	NULL::name[] AS key_columns, NULL::text AS method, NULL::real AS relative_cost
WHERE false;

CREATE OR REPLACE VIEW ruststream.stat_view WITH (security_barrier) AS
SELECT NULL::regclass AS target, NULL::text AS state, NULL::interval AS lag, NULL::bigint AS runs,
	NULL::bigint AS full_refreshes, NULL::text AS last_full_refresh_reason, NULL::bigint AS changes,
	NULL::bigint AS rows_written, NULL::interval AS total_time, NULL::float8 AS busy, NULL::float8 AS progress,
	NULL::interval AS time_left, NULL::timestamptz AS last_periodic_refresh_at
WHERE false;

CREATE OR REPLACE VIEW ruststream_internal.visible_target AS
SELECT NULL::text AS subscription, NULL::regclass AS target, NULL::regclass AS view, NULL::name[] AS key,
	NULL::interval AS target_lag, NULL::interval AS refresh_interval
WHERE false;

-- The shared files read these views, so they need the same columns as those of extension/bridge.sql.
CREATE OR REPLACE VIEW ruststream_internal.view_retry_state AS
SELECT NULL::integer AS subscription_id, NULL::boolean AS is_stopped, NULL::integer AS failures, NULL::integer AS waits,
	NULL::text AS failure, NULL::boolean AS is_in_backoff, NULL::timestamptz AS last_periodic_refresh_at,
	NULL::timestamptz AS cooldown_until
WHERE false;

CREATE OR REPLACE VIEW ruststream_internal.view_orphan AS
SELECT NULL::text AS subscription, NULL::integer AS subscription_id, NULL::regclass AS relation, NULL::oid AS owner
WHERE false;

CREATE OR REPLACE VIEW ruststream_internal.view_definition AS
SELECT NULL::integer AS subscription_id, NULL::text AS set_settings, NULL::text AS calls,
	NULL::text AS restore_settings, NULL::boolean AS lacks_view, NULL::integer[] AS upstream
WHERE false;
