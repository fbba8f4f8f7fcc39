-- The warehouse of soak_plain.py, which has created the tables published, handled and deployment.

-- Managed servers often set this.  It is long enough for an innocent task on an overloaded machine.
ALTER ROLE migration IN DATABASE warehouse SET statement_timeout = '1 min';

-- Each queue numbers its rows separately, so the payload has an id that is unique among all queues.
CREATE SEQUENCE task_id;

-- Publish and record a task, and return its id.  A guilty task gets two sequences, because they survive rollbacks.  One
-- counts all its starts, and the other counts those that have run for the whole timeout.
CREATE FUNCTION add_task(kind text, queue regclass, release int) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
	id bigint := nextval('task_id');
BEGIN
	IF kind IN ('hanging', 'crashing') THEN
		EXECUTE format('CREATE SEQUENCE starts_%1$s; CREATE SEQUENCE overdue_%1$s', id);
	END IF;
	PERFORM ruststream.publish(queue, jsonb_build_object('id', id, 'kind', kind, 'release', release));
	INSERT INTO published VALUES (id, kind);
	RETURN id;
END $$;

-- Each start writes a row, which only an innocent task may commit.
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	id bigint := task ->> 'id';
	kind text := task ->> 'kind';
BEGIN
	INSERT INTO handled VALUES (id, d.attempt);
	IF kind = 'hanging' THEN
		PERFORM nextval('starts_' || id), pg_sleep(3), nextval('overdue_' || id), pg_sleep(3600);
	ELSIF kind = 'crashing' THEN
		PERFORM nextval('starts_' || id), pg_terminate_backend(pg_backend_pid());
	ELSIF kind = 'failing' AND d.attempt = 1 THEN
		RAISE 'the first attempt fails';
	ELSIF kind = 'long' AND task ->> 'release' = current_setting('soak.release') THEN
		-- Run until the worker of this release is stopped.
		PERFORM set_config('application_name', 'outlast ' || (task ->> 'release'), true), pg_sleep(3600);
	END IF;
	PERFORM pg_sleep(0.1);
END $$;

-- Crashing tasks share the queues of innocent ones.  Hanging tasks have their own, because they need a short timeout.
SELECT ruststream.subscribe(prefix || form,
	ruststream.create_queue(prefix || form, form, lock_key => CASE form WHEN 'advisory_lock' THEN prefix || 'task-{id}' END),
	'handle', workers => workers, max_attempts => 2, timeout => timeout, lease => '3 s')
FROM unnest(enum_range(NULL::ruststream.form)) AS form,
	(VALUES ('', 2, NULL), ('timed_', 1, interval '3 s')) AS settings (prefix, workers, timeout);

CREATE VIEW task AS
SELECT (payload ->> 'id')::bigint AS id, tableoid::regclass AS queue, outcome, processed_at FROM (
	SELECT tableoid, payload, outcome, processed_at FROM row_lock
	UNION ALL SELECT tableoid, payload, outcome, processed_at FROM lease
	UNION ALL SELECT tableoid, payload, outcome, processed_at FROM advisory_lock
	UNION ALL SELECT tableoid, payload, outcome, processed_at FROM timed_row_lock
	UNION ALL SELECT tableoid, payload, outcome, processed_at FROM timed_lease
	UNION ALL SELECT tableoid, payload, outcome, processed_at FROM timed_advisory_lock) AS queues;

CREATE VIEW counter AS SELECT sequencename AS name, coalesce(last_value, 0) AS value FROM pg_sequences;
CREATE VIEW guilty_task AS
SELECT id, kind, queue, starts, starts - overdue AS short_starts,
	(SELECT count(*) FROM deployment WHERE period && tstzrange(published_at, processed_at)) AS deployments
FROM published JOIN task USING (id)
	JOIN counter AS s (name, starts) ON s.name = 'starts_' || id
	JOIN counter AS o (name, overdue) ON o.name = 'overdue_' || id;

-- A command does not receive its scheduled time, so this one reads the time from the schedule's row.
CREATE TABLE tick (run_at timestamptz, ran_at timestamptz DEFAULT clock_timestamp());
SELECT ruststream.schedule('tick', '5 seconds', command => 'INSERT INTO tick SELECT run_at FROM ruststream.schedule');

-- The pauses between the runs, including those before the first run and after the last one.
CREATE VIEW tick_gap AS
SELECT lead(ran_at, 1, now()) OVER (ORDER BY ran_at) - ran_at AS gap
FROM (SELECT ran_at FROM tick UNION ALL SELECT min(published_at) FROM published) AS times;
