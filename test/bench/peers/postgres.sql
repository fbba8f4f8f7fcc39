-- One measurement of script/bench peers: fill the queue :queue with :tasks tasks, and empty the table of results.
-- The queue of our SQL handler has default settings, and a paused subscription with :workers workers.
SET client_min_messages = error;
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions WHERE name = 'task';
DROP TABLE IF EXISTS task, result CASCADE;
CREATE TABLE result (task bigint NOT NULL, at timestamptz NOT NULL DEFAULT clock_timestamp());

SELECT :'queue' IN ('default', 'shared') AS is_ours, :'queue' = 'shared' AS is_shared, :'queue' = 'river' AS is_river,
	:'queue' = 'graphile' AS is_graphile, :'queue' = 'pg_boss' AS is_pg_boss, :'queue' = 'node' AS is_node \gset
\if :is_ours
	SELECT ruststream.create_queue('task');
	CREATE FUNCTION work(t task) RETURNS void LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO result (task) VALUES ((t.payload ->> 'number')::bigint);
	END $$;
	SELECT ruststream.subscribe('task', 'task', 'work', workers => :workers), ruststream.pause('task');
	SELECT ruststream.alter_subscription('task', deliveries_per_commit => 50) WHERE :'is_shared';
	INSERT INTO task (payload) SELECT jsonb_build_object('number', i) FROM generate_series(1, :tasks) AS i;
	VACUUM (ANALYZE) task;
\elif :is_node
	TRUNCATE ruststream_jobs.node;
	INSERT INTO ruststream_jobs.node (payload)
	SELECT jsonb_build_object('number', i) FROM generate_series(1, :tasks) AS i;
	VACUUM (ANALYZE) ruststream_jobs.node;
\elif :is_river
	TRUNCATE river_job;
	SELECT publish_to_river(1, :tasks);
	VACUUM (ANALYZE) river_job;
\elif :is_graphile
	TRUNCATE graphile_worker._private_jobs;
	SELECT count(*) FROM graphile_worker.add_jobs(ARRAY(
		SELECT ROW('task', json_build_object('number', i), NULL, NULL, NULL, NULL, NULL, NULL)::graphile_worker.job_spec
		FROM generate_series(1, :tasks) AS i));
	VACUUM (ANALYZE) graphile_worker._private_jobs;
\elif :is_pg_boss
	TRUNCATE pgboss.job CASCADE;
	INSERT INTO pgboss.job (name, policy, data, created_on)
	SELECT 'task', 'standard', jsonb_build_object('number', i), clock_timestamp() FROM generate_series(1, :tasks) AS i;
	-- The burst mode depends on this count, which the monitor of pg-boss would store within a minute.
	UPDATE pgboss.queue SET ready_count = :tasks WHERE name = 'task';
	VACUUM (ANALYZE) pgboss.job;
\endif
