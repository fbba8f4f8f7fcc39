/*
 * Dumps and copies of a database: include our rows in a dump, define the same objects without these rows, and
 * start copied subscriptions.
 */

/*
 * Make pg_dump include the rows of these tables.  The plain edition needs this only if pg_tle installs it as an
 * extension.  Otherwise the calls raise feature_not_supported.
 *
 * The owner of the database may read these tables (extension/end.sql).  They must not have row-level security, because
 * pg_dump would fail for that role.
 */
DO $$
BEGIN
	PERFORM pg_extension_config_dump('ruststream_internal.queue', '');
	PERFORM pg_extension_config_dump('ruststream_internal.subscription', '');
	PERFORM pg_extension_config_dump('ruststream_internal.subscription_id', '');
	PERFORM pg_extension_config_dump('ruststream.schedule', '');
	PERFORM pg_extension_config_dump('ruststream_internal.source', '');
	PERFORM pg_extension_config_dump('ruststream_internal.derived', '');
	PERFORM pg_extension_config_dump('ruststream_internal.change', '');
	PERFORM pg_extension_config_dump('ruststream_internal.waiting', '');
	PERFORM pg_extension_config_dump('ruststream_internal.progress', '');
	PERFORM pg_extension_config_dump('ruststream_internal.loss', '');
EXCEPTION
	WHEN feature_not_supported THEN
		NULL;
END $$;

-- Return a call of one of our functions.  arguments is an object.  Its null values are left out, except for a handler.
CREATE OR REPLACE FUNCTION ruststream_internal.call(function text, arguments json)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('ruststream.%s(%s)', function, string_agg(a.key || ' => '
	|| CASE WHEN json_typeof(a.value) IN ('boolean', 'number') THEN a.value::text
		ELSE quote_nullable(a.value #>> '{}') END,
	', ' ORDER BY a.n))
FROM json_each(arguments) WITH ORDINALITY AS a (key, value, n)
WHERE json_typeof(a.value) <> 'null' OR a.key = 'handler';
$$;

/*
 * The statements that definitions() returns.  This is a view, because the caller may not read the tables.
 *
 * A subscription belongs to the role that runs its statement.  So a role does not get the subscriptions of the roles
 * of which it is a member.  Each subscription has a single SELECT, so that no worker delivers before its pause.
 */
CREATE OR REPLACE VIEW ruststream_internal.definition WITH (security_barrier) AS
SELECT 0 AS subscription_id, 'SELECT ' || ruststream_internal.call('attach_queue', json_build_object(
	'queue', q.relation, 'id_column', q.id_column, 'group_column', q.group_column, 'fifo', q.fifo,
	'priority_column', q.priority_column, 'partition_key_column', q.partition_key_column,
	'retry_after_column', q.retry_after_column, 'attempt_column', q.attempt_column,
	'processed_at_column', q.processed_at_column, 'locked_until_column', q.locked_until_column,
	'headers_column', q.headers_column, 'payload_column', q.payload_column, 'lock_key', q.lock_key,
	'isolation', q.isolation, 'published_at_column', q.published_at_column,
	'delete_finished', q.processed_at_column IS NULL)) || ';' AS statement, NULL AS missing
FROM ruststream_internal.queue AS q JOIN pg_class AS c ON c.oid = q.relation
WHERE pg_has_role(c.relowner, 'USAGE')
	AND c.relnamespace NOT IN (to_regnamespace('ruststream'), to_regnamespace('ruststream_internal'))
UNION ALL
SELECT s.id, concat(
	coalesce(
		'SELECT pg_catalog.set_config(key, value, false) FROM pg_catalog.jsonb_each_text('
			|| quote_literal(s.settings) || E');\n',
		'SELECT pg_catalog.set_config(''search_path'', ' || quote_literal(s.search_path) || E', false);\n'),
	'SELECT ', CASE
		WHEN s.queue = 'ruststream_internal.change'::regclass THEN coalesce((
			SELECT ruststream_internal.call('derive', json_build_object(
				'target', coalesce(d.target::text, d.names[cardinality(d.names)]),
				'view', CASE WHEN d.view <> d.target THEN d.view END,
				'key', d.key::text, 'reset', nullif(d.reset, '{}')::text,
				'refresh_interval', d.refresh_interval, 'deltas', nullif(d.deltas, false),
				'consistent', nullif(d.consistent, false), 'workers', s.workers, 'min_interval', s.min_interval,
				'timeout', s.timeout, 'retry_delay', s.retry_delay, 'max_retry_delay', s.max_retry_delay))
			FROM ruststream_internal.derived AS d WHERE d.subscription_id = s.id), (
			SELECT string_agg(ruststream_internal.call('on_change', json_build_object(
				'source', o.relation, 'handler', h.handler,
				'key', CASE WHEN o.key_query IS NULL THEN o.recorded::text END,
				'columns', ruststream_internal.watched(o)::text, 'key_query', o.key_query, 'name', s.name,
				'backfill', o.backfill, 'workers', s.workers, 'min_interval', s.min_interval, 'timeout', s.timeout,
				'retry_delay', s.retry_delay, 'max_retry_delay', s.max_retry_delay)), E',\n\t' ORDER BY o.id)
			FROM ruststream_internal.source AS o WHERE o.subscription_id = s.id))
			|| CASE WHEN (s.backoff, s.poll_interval) = ('exponential', '1 s') THEN ''
				ELSE ', ' || ruststream_internal.call('alter_subscription',
					json_build_object('name', s.name, 'backoff', s.backoff, 'poll_interval', s.poll_interval)) END
		WHEN r.name IS NOT NULL THEN concat_ws(', ',
			ruststream_internal.call('schedule', json_build_object(
				'name', s.name, 'schedule', r.schedule, 'handler', h.handler, 'time_zone', r.time_zone,
				'catch_up', r.catch_up, 'transactional', s.transactional, 'max_attempts', s.max_attempts,
				'on_error', s.on_error, 'retry_delay', s.retry_delay,
				'backoff', s.backoff, 'max_retry_delay', s.max_retry_delay, 'timeout', s.timeout)),
			CASE WHEN (s.workers, s.poll_interval) <> (1, '1 min') OR s.on_decode_error IS NOT NULL THEN
				ruststream_internal.call('alter_subscription', json_build_object(
					'name', s.name, 'workers', s.workers, 'poll_interval', s.poll_interval,
					'on_decode_error', s.on_decode_error))
			END)
		ELSE ruststream_internal.call('subscribe', json_build_object(
			'name', s.name, 'queue', s.queue, 'handler', h.handler,
			'group_name', s.group_name, 'transactional', coalesce(s.transactional, true), 'workers', s.workers,
			'batch_size', s.batch_size, 'max_attempts', s.max_attempts,
			'dead_letter', coalesce(s.dead_letter_group, s.dead_letter_table::text),
			'on_error', s.on_error, 'on_decode_error', s.on_decode_error,
			'retry_delay', s.retry_delay, 'backoff', s.backoff, 'max_retry_delay', s.max_retry_delay,
			'lease', s.lease, 'timeout', s.timeout, 'poll_interval', s.poll_interval,
			'deliveries_per_commit', s.deliveries_per_commit, 'max_commit_wait', s.max_commit_wait,
			'coalescing', coalesce(s.coalescing, false), 'rate_limit', s.rate_limit, 'rate_period', s.rate_period,
			'fair', s.fair, 'workers_per_key', s.workers_per_key))
	END,
	CASE WHEN s.paused THEN format(', ruststream.pause(%L)', s.name) END, ';',
	CASE WHEN s.settings IS NOT NULL THEN
			E'\nSELECT pg_catalog.set_config(name, NULL, false) '
			'FROM pg_catalog.unnest(ruststream_internal.setting_names()) AS name;'
		WHEN s.search_path IS NOT NULL THEN E'\nRESET search_path;' END),
	CASE WHEN s.handler <> '' AND p.oid IS NULL THEN format('the handler of subscription "%s"', s.name) ELSE (
		SELECT format('the view of subscription "%s"', s.name) FROM ruststream_internal.derived AS d
		WHERE d.subscription_id = s.id AND NOT EXISTS (SELECT FROM pg_class AS o WHERE o.oid = d.view)
			AND (d.target IS NOT NULL OR d.columns = '{}')) END -- a restored materialized view has only its name
FROM ruststream_internal.subscription AS s
	JOIN ruststream_internal.visible_subscription AS v ON v.id = s.id
	JOIN pg_class AS c ON c.oid = s.queue
	LEFT JOIN ruststream.schedule AS r ON r.name = s.name AND r.schedule IS NOT NULL
	-- The handler may have been renamed.  If it was dropped, its successor has the same signature, or takes the row.
	CROSS JOIN coalesce(CASE WHEN v.copied THEN s.renamed_handler END, nullif(s.handler, '')) AS k (signature)
	CROSS JOIN LATERAL parse_ident(k.signature, false) AS n (part)
	CROSS JOIN LATERAL (SELECT coalesce(
		(SELECT f.oid FROM pg_proc AS f WHERE f.oid = s.handler_oid AND NOT v.copied),
		(SELECT f.oid
		 FROM pg_proc AS f JOIN pg_namespace AS o ON o.oid = f.pronamespace,
			LATERAL (SELECT k.signature IN (f.oid::regprocedure::text,
				(pg_identify_object(f.tableoid, f.oid, 0)).identity)) AS e (is_same)
		 WHERE o.nspname = n.part[1]::name AND f.proname = n.part[2]::name
			AND (e.is_same OR f.proargtypes[0] = c.reltype)
		 ORDER BY e.is_same DESC LIMIT 1))) AS p (oid)
	CROSS JOIN coalesce(p.oid::regprocedure::text, k.signature) AS h (handler)
WHERE v.is_own
OFFSET 0;

/*
 * definitions: return the statements that define the caller's queues, subscriptions and schedules, in the order in
 * which they must run.  All names are qualified.  Running them again changes nothing.  If a handler or a view does not
 * exist, warn and return its statement as a comment, because an error would stop the other statements.
 */
CREATE OR REPLACE FUNCTION ruststream.definitions()
RETURNS SETOF text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET IntervalStyle = postgres
AS $$
DECLARE
	d pg_catalog.record;
BEGIN
	-- Move a follower behind its targets, because derive cannot read a materialized view that has no data yet.
	FOR d IN SELECT i.statement, i.missing
		FROM ruststream_internal.definition AS i, ruststream_internal.upstream(i.subscription_id) AS u (ids)
		ORDER BY (SELECT max(n) FROM unnest(u.ids || i.subscription_id) AS n), cardinality(u.ids),
			i.subscription_id, i.statement COLLATE "C"
	LOOP
		IF d.missing IS NOT NULL THEN
			RAISE WARNING '% does not exist', d.missing USING ERRCODE = 'undefined_function',
				DETAIL = 'Its statement is returned as a comment.', HINT = 'Create it again, or unsubscribe.';
			d.statement := '-- ' || regexp_replace(d.statement, E'[\r\n]', E'\n-- ', 'g');
		END IF;
		RETURN NEXT d.statement;
	END LOOP;
END $$;

/*
 * resume: start all copied subscriptions of whose owner the caller is a member.  A subscription that was paused in the
 * original database stays paused.  If resume(name) refuses a subscription, warn and start the others.
 */
CREATE OR REPLACE FUNCTION ruststream.resume()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s pg_catalog.record;
BEGIN
	FOR s IN SELECT v.name, v.paused FROM ruststream_internal.visible_subscription AS v
		WHERE v.copied AND v.is_member ORDER BY v.id
	LOOP
		BEGIN
			PERFORM ruststream.resume(s.name);
			IF s.paused THEN
				PERFORM ruststream.pause(s.name);
			END IF;
		EXCEPTION
			WHEN OTHERS THEN
				RAISE WARNING 'subscription "%" was not resumed: %', s.name, SQLERRM
					USING ERRCODE = SQLSTATE, HINT = 'Fix the cause, then call ruststream.resume() again.';
		END;
	END LOOP;
END $$;
