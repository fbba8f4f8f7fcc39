-- The state and counters of each subscription, for "ruststream serve".
SELECT jsonb_build_object(
	'database', current_database(),
	'server', 'PostgreSQL ' || substring(current_setting('server_version') FROM '^[^ ]+'),
	'unsubscribed', (
		SELECT coalesce(
			jsonb_agg(jsonb_build_object('queue', q.queue, 'groups', q.unsubscribed_groups) ORDER BY q.queue), '[]')
		FROM ruststream.stat_queue AS q WHERE q.unsubscribed_groups <> '{}'),
	'functions', (SELECT coalesce(jsonb_agg(f ORDER BY f.subscription, f.function), '[]')
		FROM ruststream.stat_function AS f),
	'external_workers', (SELECT coalesce(jsonb_agg(w ORDER BY w.host, w.pid, w.subscription), '[]')
		FROM ruststream.external_workers AS w),
	'subscriptions', coalesce(
		jsonb_agg(coalesce(to_jsonb(c), '{}') || to_jsonb(s) || jsonb_build_object(
			'address', v.address,
			'oldest', extract(epoch FROM s.oldest),
			'max_wait', extract(epoch FROM o.max_wait),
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
	LEFT JOIN ruststream_internal.visible_subscription AS v ON v.name = s.subscription
	LEFT JOIN ruststream.subscriptions AS o ON o.name = s.subscription
	LEFT JOIN ruststream.schedules AS r ON r.name = s.subscription
