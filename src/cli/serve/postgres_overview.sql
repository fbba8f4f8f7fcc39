-- The state and counters of each subscription, for "ruststream serve".
SELECT jsonb_build_object(
	'database', current_database(),
	'server', 'PostgreSQL ' || substring(current_setting('server_version') FROM '^[^ ]+'),
	'derived', (SELECT coalesce(jsonb_agg(d ORDER BY d.target, d.source), '[]')
		FROM (SELECT o.subscription, coalesce(o.source::text, 'the clock') AS source, o.target::text
			FROM ruststream.sources AS o WHERE o.target IS NOT NULL) AS d),
	-- A mere reader of a target sees no definition, and a dropped materialized view has no metrics.
	'views', (
		SELECT coalesce(jsonb_agg(coalesce(to_jsonb(v), '{}') || coalesce(to_jsonb(t), '{}') || jsonb_build_object(
			'lag', extract(epoch FROM v.lag),
			'busy', v.busy,
			'total_time', extract(epoch FROM v.total_time),
			'target_lag', extract(epoch FROM t.target_lag),
			'refresh_interval', extract(epoch FROM t.refresh_interval)) ORDER BY v.target::text), '[]')
		FROM ruststream_internal.visible_target AS t FULL JOIN ruststream.stat_view AS v ON v.target = t.target),
	-- The plain SQL edition cannot derive a view.  Other roles cannot see whether a view is derived.
	'not_derived', ARRAY(
		SELECT m.oid::regclass::text FROM pg_class AS m
		WHERE m.relkind = 'm' AND to_regclass('ruststream_internal.derived') IS NOT NULL
			AND m.relnamespace <> 'ruststream_internal'::regnamespace
			AND (pg_has_role(m.relowner, 'USAGE') OR pg_has_role('pg_monitor', 'USAGE'))
			AND NOT EXISTS (SELECT FROM ruststream_internal.visible_target AS t WHERE t.target = m.oid)
		ORDER BY 1),
	'functions', (SELECT coalesce(jsonb_agg(f ORDER BY f.subscription, f.function), '[]')
		FROM ruststream.stat_function AS f),
	'subscriptions', coalesce(
		jsonb_agg(coalesce(to_jsonb(c), '{}') || to_jsonb(s) || jsonb_build_object(
			'oldest', extract(epoch FROM s.oldest),
			'last_periodic_refresh', extract(epoch FROM s.last_periodic_refresh_at),
			'next_time', r.next_time,
			'time_left', extract(epoch FROM s.time_left),
			'waiting_p50', extract(epoch FROM c.waiting_p50),
			'waiting_p95', extract(epoch FROM c.waiting_p95),
			'waiting_p99', extract(epoch FROM c.waiting_p99),
			'running_p50', extract(epoch FROM c.running_p50),
			'running_p95', extract(epoch FROM c.running_p95),
			'running_p99', extract(epoch FROM c.running_p99))
			ORDER BY s.subscription),
		'[]'))
FROM ruststream_internal.full_status AS s
	-- Its other columns would count the rows again.
	LEFT JOIN (
		SELECT subscription, deliveries, acked, retried, delayed, discarded, dead_lettered, decode_failed,
			settle_failed, transient, lease_lost, two_phase, stats_reset,
			waiting_p50, waiting_p95, waiting_p99, running_p50, running_p95, running_p99
		FROM ruststream.stat_subscription) AS c ON c.subscription = s.subscription
	LEFT JOIN ruststream.schedules AS r ON r.name = s.subscription
