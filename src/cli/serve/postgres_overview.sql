-- The state and counters of each subscription, for "ruststream serve".
WITH status AS MATERIALIZED (TABLE ruststream_internal.full_status),
recently_failed AS (SELECT s.subscription FROM status AS s WHERE s.last_error_at > now() - interval '1 h'),
-- The failures of the last hour.  If there are none, EXISTS saves asking the other nodes of Citus.
recent AS MATERIALIZED (
	SELECT f.subscription, f.worker, count(*) AS in_hour,
		count(*) FILTER (WHERE f.at > now() - interval '5 min') AS in_five_minutes
	FROM ruststream.failure AS f
	WHERE EXISTS (TABLE recently_failed) AND f.subscription = ANY (ARRAY(TABLE recently_failed))
		AND f.at > now() - interval '1 h'
	GROUP BY f.subscription, f.worker)
SELECT jsonb_build_object(
	'database', current_database(),
	'server', 'PostgreSQL ' || substring(current_setting('server_version') FROM '^[^ ]+'),
	'unsubscribed', (
		SELECT coalesce(jsonb_agg(
			jsonb_build_object('queue', q.queue, 'groups', q.unsubscribed_groups) || coalesce(t.counts, '{}')
			ORDER BY q.queue), '[]')
		FROM ruststream.stat_queue AS q
			-- The counts of stat_queue would read the other queues again.
			LEFT JOIN LATERAL (
				SELECT jsonb_build_object('ready', u.ready, 'waiting', u.waiting, 'capped', u.capped,
					'oldest', extract(epoch FROM u.oldest))
				FROM ruststream_internal.unsubscribed_tasks(q.queue) AS u
				WHERE u.ready + u.waiting > 0 OR u.capped) AS t (counts) ON true
		WHERE q.unsubscribed_groups <> '{}' OR t.counts IS NOT NULL),
	'functions', (SELECT coalesce(jsonb_agg(f ORDER BY f.subscription, f.function), '[]')
		FROM ruststream.stat_function AS f),
	'external_workers', (
		SELECT coalesce(jsonb_agg(to_jsonb(w) || jsonb_build_object('failed', coalesce(f.in_five_minutes, 0))
			ORDER BY w.host, w.pid, w.subscription), '[]')
		FROM ruststream.external_workers AS w
			LEFT JOIN recent AS f ON f.subscription = w.subscription AND f.worker = w.host || ':' || w.pid),
	'subscriptions', coalesce(
		jsonb_agg(coalesce(to_jsonb(c), '{}') || to_jsonb(s) || jsonb_build_object(
			'address', v.address,
			'oldest', extract(epoch FROM s.oldest),
			'max_wait', extract(epoch FROM o.max_wait + s.rest),
			'last_periodic_refresh', extract(epoch FROM s.last_periodic_refresh_at),
			'failed_in_hour', (SELECT sum(f.in_hour) FROM recent AS f WHERE f.subscription = s.subscription),
			'schedule', r.schedule,
			'time_zone', r.time_zone,
			'next_time', r.next_time,
			'last_time', r.last_time,
			'last_result', r.result,
			'time_left', extract(epoch FROM s.time_left),
			'waiting_p50', extract(epoch FROM c.waiting_p50),
			'waiting_p95', extract(epoch FROM c.waiting_p95),
			'waiting_p99', extract(epoch FROM c.waiting_p99),
			'running_p50', extract(epoch FROM c.running_p50),
			'running_p95', extract(epoch FROM c.running_p95),
			'running_p99', extract(epoch FROM c.running_p99))
			ORDER BY s.subscription),
		'[]'))
FROM status AS s
	-- Its other columns would count the rows again.
	LEFT JOIN (
		SELECT subscription, deliveries, acked, retried, delayed, discarded, dead_lettered, decode_failed,
			settle_failed, transient, lease_lost, two_phase, stats_reset,
			waiting_p50, waiting_p95, waiting_p99, running_p50, running_p95, running_p99
		FROM ruststream.stat_subscription) AS c ON c.subscription = s.subscription
	LEFT JOIN ruststream_internal.visible_subscription AS v ON v.name = s.subscription
	LEFT JOIN ruststream.subscriptions AS o ON o.name = s.subscription
	LEFT JOIN ruststream.schedules AS r ON r.name = s.subscription
