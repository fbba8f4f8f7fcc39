/*
 * The part of definitions() that concerns on_change and derive.
 */

/*
 * The parts of the SELECT that defines each such subscription of the caller.
 *
 * on_change and derive store settings of the session.  So the SELECT saves the session's values in its FROM clause,
 * sets the stored values, makes the calls, and restores the saved values.  It saves NULL for a setting that the session
 * has not set (see shared/dump.sql).  All its changes are local, so none outlasts an error or the transaction.
 */
CREATE OR REPLACE VIEW ruststream_internal.change_definition WITH (security_barrier) AS
WITH handler AS MATERIALIZED (SELECT * FROM ruststream_internal.own_handler)
SELECT s.id AS subscription_id,
	E'(SELECT pg_catalog.count(pg_catalog.set_config(key, value, true))\n\t\tFROM pg_catalog.jsonb_each_text('
		|| quote_literal(x.settings) || E')),\n\t' AS set_settings,
	coalesce((
		SELECT ruststream_internal.call('derive', json_build_object(
			'target', n.name,
			'view', CASE WHEN d.view <> d.target THEN d.view END,
			'key', d.key::text, 'reset', nullif(d.reset, '{}')::text,
			'refresh_interval', d.refresh_interval, 'deltas', d.deltas,
			'consistent', nullif(d.consistent, false), 'target_lag', d.target_lag, 'workers', s.workers,
			'timeout', s.timeout, 'retry_delay', s.retry_delay, 'max_retry_delay', s.max_retry_delay))
		FROM ruststream_internal.derived AS d WHERE d.subscription_id = s.id), (
		SELECT string_agg(ruststream_internal.call('on_change', json_build_object(
			'source', o.relation, 'handler', h.handler,
			'key', CASE WHEN o.key_query IS NULL THEN o.recorded::text END,
			'columns', ruststream_internal.watched(o)::text, 'key_query', o.key_query, 'name', s.name,
			'backfill', o.backfill, 'workers', s.workers, 'min_interval', s.min_interval, 'timeout', s.timeout,
			'retry_delay', s.retry_delay, 'max_retry_delay', s.max_retry_delay)), E',\n\t' ORDER BY o.id)
		FROM ruststream_internal.source AS o WHERE o.subscription_id = s.id))
		|| CASE WHEN s.poll_interval = (
				SELECT o.default_value::interval FROM ruststream_internal.options() AS o WHERE o.name = 'poll_interval')
			THEN ''
			ELSE ', ' || ruststream_internal.call('alter_subscription',
				json_build_object('name', n.name, 'poll_interval', s.poll_interval)) END
		|| CASE WHEN s.paused THEN format(', ruststream.pause(%L)', n.name) ELSE '' END AS calls,
	CASE WHEN x.settings IS NOT NULL THEN format($restore$,
	(SELECT pg_catalog.count(pg_catalog.set_config(key, value, true)) FROM pg_catalog.jsonb_each_text(saved))
FROM (SELECT pg_catalog.jsonb_object_agg(key, CASE WHEN coalesce(source OPERATOR(pg_catalog.=) 'session', true)
		THEN pg_catalog.current_setting(key, true) END)
	FROM pg_catalog.unnest(%L::pg_catalog.text[]) AS key
		LEFT JOIN pg_catalog.pg_settings ON name OPERATOR(pg_catalog.=) key) AS session (saved)$restore$,
		ARRAY(SELECT jsonb_object_keys(x.settings))) END AS restore_settings,
	CASE WHEN t.dumped_name IS NOT NULL THEN s.id NOT IN (SELECT o.subscription_id FROM ruststream_internal.target AS o)
		ELSE t.target IS NOT NULL AND NOT EXISTS (SELECT FROM pg_class AS o WHERE o.oid = t.view) END AS lacks_view,
	ruststream_internal.upstream(s.id) AS upstream
FROM ruststream_internal.subscription AS s JOIN handler AS h ON h.subscription_id = s.id
	LEFT JOIN ruststream_internal.derived AS t ON t.subscription_id = s.id
	CROSS JOIN LATERAL (SELECT coalesce(t.target::text, t.dumped_name, s.name)) AS n (name)
	-- See orphans_of and was_derived.
	CROSS JOIN LATERAL (
		SELECT s.settings || CASE WHEN s.kind = 'change' THEN '{}'
			ELSE jsonb_build_object('ruststream_session.former_name', s.name) END) AS x (settings)
WHERE s.kind IN ('change', 'view')
OFFSET 0; -- see shared/views.sql
