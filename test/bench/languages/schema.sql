-- The tables of script/bench python and go.  The library, River and Procrastinate create their own.
SELECT ruststream.create_queue('task', form => 'lease', retention => '0');
SELECT ruststream.subscribe('task', 'task', handler => NULL, max_attempts => 5);

CREATE TABLE result (task bigint NOT NULL, at timestamptz NOT NULL DEFAULT clock_timestamp());
CREATE TABLE published (LIKE result INCLUDING DEFAULTS);

-- Insert numbered tasks into a queue, and wake its workers as the queue's own client does.
CREATE FUNCTION publish(queue text, first integer, last integer) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	CASE queue
		WHEN 'task' THEN
			INSERT INTO task (payload) SELECT jsonb_build_object('number', i) FROM generate_series(first, last) AS i;
		WHEN 'ruststream_tasks.task' THEN
			INSERT INTO ruststream_tasks.task (group_name, payload)
			SELECT 'default', jsonb_build_object('task', 'task', 'kwargs', jsonb_build_object('number', i)) FROM generate_series(first, last) AS i;
		WHEN 'river_job' THEN
			PERFORM publish_to_river(first, last);
		WHEN 'procrastinate_jobs' THEN
			INSERT INTO procrastinate_jobs (queue_name, task_name, args)
			SELECT 'default', 'task', jsonb_build_object('number', i) FROM generate_series(first, last) AS i;
	END CASE;
END $$;

-- Publish one task after another, so slowly that the worker is idle in between.
CREATE PROCEDURE trickle(queue text, tasks integer) LANGUAGE plpgsql AS $$
BEGIN
	FOR i IN 1 .. tasks LOOP
		PERFORM pg_sleep(0.02 + random() * 0.005);
		INSERT INTO published VALUES (i);
		PERFORM publish(queue, i, i);
		COMMIT;
	END LOOP;
END $$;
