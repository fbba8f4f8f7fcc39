-- The settings, running tasks and failures of subscription $1, for "ruststream serve".
SELECT jsonb_build_object(
	'has_tasks', s.kind = 'queue',
	'has_functions', s.queue::text = 'ruststream_tasks.task',
	'keeps_ended', s.queue_settings ? 'processed_at_column',
	'has_outcome', s.queue_settings ? 'outcome_column',
	'times', ARRAY(SELECT o.name FROM ruststream_internal.options() AS o WHERE o.type = 'interval'),
	'settings', (to_jsonb(s) || jsonb_build_object('retention', s.queue_settings -> 'retention') || (
		SELECT jsonb_object_agg(o.name, extract(epoch FROM (to_jsonb(s) ->> o.name)::interval))
		FROM ruststream_internal.options() AS o WHERE o.type = 'interval'))
		-- Remove the settings that have no effect on this subscription.
		- '{kind, retry_after_column, queue_settings}'::text[]
		- CASE
			WHEN s.kind IN ('change', 'view') THEN ARRAY['queue'] || ARRAY(
				SELECT o.name FROM ruststream_internal.options() AS o WHERE 'on_change' <> ALL (o.functions))
			WHEN s.kind = 'schedule' THEN '{queue, group_name, dead_letter, on_decode_error}'
			ELSE '{}' END::text[]
		- CASE WHEN s.kind = 'view' OR s.name IN (SELECT r.name FROM ruststream.schedules AS r WHERE r.handler IS NULL)
			THEN '{handler}' ELSE '{}' END::text[]
		- CASE WHEN s.kind = 'queue' AND s.handler IS NULL
			THEN '{workers, transactional, on_decode_error}' ELSE '{}' END::text[]
		- CASE WHEN s.deliveries_per_commit = 1 THEN '{deliveries_per_commit, max_commit_wait}' ELSE '{}' END::text[]
		- CASE WHEN s.queue_settings ? 'locked_until_column' THEN '{}' ELSE '{lease}' END::text[]
		- CASE WHEN s.shares_rows THEN '{}' ELSE '{shares_rows}' END::text[]
		- CASE WHEN s.rate_limit IS NULL THEN '{rate_limit}' ELSE '{}' END::text[]
		- CASE WHEN s.rate_limit_per_key IS NULL THEN '{rate_limit_per_key}' ELSE '{}' END::text[]
		- CASE WHEN coalesce(s.rate_limit, s.rate_limit_per_key) IS NULL THEN '{rate_period}' ELSE '{}' END::text[]
		- CASE WHEN s.queue_settings ? 'partition_key_column' OR s.coalescing THEN '{}'
			ELSE '{coalescing, fair, workers_per_key}' END::text[],
	'schedule', (
		SELECT to_jsonb(r) || jsonb_build_object('duration', extract(epoch FROM r.duration), 'is_retry', EXISTS (
			SELECT FROM ruststream.schedule_runs AS x WHERE x.name = r.name AND x.retry_at = r.next_time
		), 'failed_run', (
			-- A run with several attempts has failed too, even if it is running again.
			SELECT CASE WHEN x.result IN ('failed', 'running', 'waiting') THEN x.run_at END
			FROM ruststream.schedule_runs AS x
			WHERE x.name = r.name AND (x.result IN ('succeeded', 'failed') OR x.attempts > 1)
			ORDER BY x.retry_at IS NULL, x.started_at DESC NULLS LAST LIMIT 1))
		FROM ruststream.schedules AS r
		WHERE r.name = s.name),
	'runs', (
		SELECT coalesce(jsonb_agg(to_jsonb(r) || jsonb_build_object(
			'seconds', extract(epoch FROM r.ended_at - r.started_at)) ORDER BY r.started_at DESC), '[]')
		FROM ruststream.schedule_runs AS r
		WHERE r.name = s.name),
	'running', (
		SELECT coalesce(jsonb_agg(to_jsonb(d) || jsonb_build_object(
			-- The plain SQL edition cannot interrupt a run, and no edition can interrupt a worker outside the server.
			'can_cancel', (s.handler IS NOT NULL OR s.kind = 'view')
				AND to_regclass('ruststream_internal.memo') IS NULL,
			'seconds', extract(epoch FROM clock_timestamp() - d.since)) ORDER BY d.since), '[]')
		FROM ruststream.running_delivery AS d
		WHERE d.subscription = s.name),
	-- errors.c groups the failures.  Merging equal messages here saves sending their tracebacks.
	'failures', (
		SELECT coalesce(
			jsonb_agg(to_jsonb(g.newest) || jsonb_build_object('count', g.count) ORDER BY (g.newest).at DESC), '[]')
		FROM (
			SELECT count(*), (array_agg(f ORDER BY f.at DESC))[1] AS newest
			FROM ruststream.failure AS f
			WHERE f.subscription = s.name
			GROUP BY f.sqlstate, f.message) AS g))
FROM ruststream.subscriptions AS s
WHERE s.name = $1
