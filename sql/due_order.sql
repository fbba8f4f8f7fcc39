-- Every task has a priority and a time, so a backlog starves neither retries nor delayed tasks.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_due_order;
SET search_path = rs_due_order;

-- Each task "more" publishes another one, so the backlog never ends.
CREATE TABLE seen (number serial, id text, task text);
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_due_order.seen (id, task) VALUES (d.id, task #>> '{}');
	IF task = '"more"' THEN
		PERFORM ruststream.publish(d.queue, task);
	END IF;
	RETURN CASE
		WHEN task = '"retry"' AND d.attempt = 1 THEN ruststream.retry()
		WHEN task = '"retry_after"' AND d.attempt = 1 THEN ruststream.retry_after('0')
		ELSE ruststream.ack() END;
END $$;
CREATE FUNCTION delivered(OUT ids text, OUT tasks text) LANGUAGE sql AS $$
	WITH s AS (DELETE FROM seen RETURNING *)
	SELECT string_agg(id, ' ' ORDER BY number), string_agg(task, ' ' ORDER BY number) FROM s $$;
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', retention => '0'), 'handle', workers => 0, deliveries_per_commit => 1);
INSERT INTO jobs (payload) VALUES ('"retry_after"'), ('"more"'), ('"more"');
SELECT ruststream.publish('jobs', '"delayed"', delay => '1 microsecond'), ruststream.publish('jobs', '"urgent"', priority => -1000);
CALL ruststream.drain('jobs', 8);
SELECT tasks FROM delivered();

-- After retry(), a task does not wait for rows that the backlog keeps claims from reaching.
TRUNCATE jobs;
INSERT INTO jobs (payload, priority, retry_after)
VALUES ('"retry"', 0, DEFAULT), ('"more"', 0, DEFAULT), ('"never"', 0, 'infinity'), ('"idle"', 1, DEFAULT);
CALL ruststream.drain('jobs', 7);
SELECT tasks FROM delivered();

-- publish uses the defaults of the table.  With a constant time, a task's age counts from published_at.
TRUNCATE jobs;
ALTER TABLE jobs ALTER priority SET DEFAULT 7, ALTER retry_after SET DEFAULT 'epoch';
SELECT count(ruststream.publish('jobs', '1'));
SELECT priority, retry_after = 'epoch' AS is_constant FROM jobs;
SELECT oldest < '1 h' AS is_young FROM ruststream.status WHERE subscription = 'jobs';

-- That holds for every column, and for the default of a domain.  A group without a default must be given.
CREATE DOMAIN lane AS text DEFAULT 'of the domain';
CREATE TABLE filled (id serial PRIMARY KEY, lane lane DEFAULT 'mail', key text DEFAULT 'k', attempt int DEFAULT 3,
	headers jsonb DEFAULT '{"a": "b"}', payload jsonb DEFAULT '1');
SELECT ruststream.attach_queue('filled', 'id', group_column => 'lane', partition_key_column => 'key', attempt_column => 'attempt',
	headers_column => 'headers', payload_column => 'payload', delete_finished => true);
SELECT ruststream.publish('filled', NULL), ruststream.publish('filled', '2', group_name => 'given');
ALTER TABLE filled ALTER lane DROP DEFAULT;
SELECT ruststream.publish('filled', '3');
ALTER TABLE filled ALTER lane TYPE text;
SELECT ruststream.publish('filled', '4');
SELECT * FROM filled ORDER BY id;

-- Only a queue without FIFO groups or keys gets a warning for such a default.
\set ordered 'SELECT ruststream.create_queue(''keys'', partition_key => true), ruststream.create_queue(''fifo'', groups => true, fifo => true)'
:ordered;
ALTER TABLE keys ALTER retry_after SET DEFAULT 'epoch';
ALTER TABLE fifo ALTER retry_after SET DEFAULT 'epoch';
SET client_min_messages = warning;
:ordered;
SELECT ruststream.create_queue('jobs', retention => '0');
ALTER TABLE jobs ALTER retry_after SET DEFAULT clock_timestamp();
SELECT ruststream.create_queue('jobs', retention => '0');
SET client_min_messages = error;

-- The newest row of a run is that with the largest id, even if the clock has stepped back.
SELECT ruststream.subscribe('keys', 'keys', 'handle', workers => 0, coalescing => true);
INSERT INTO keys (partition_key, payload, retry_after, published_at)
VALUES ('a', '"old"', '2001-01-01', '2001-01-01'), ('a', '"new"', '2000-01-01', '2000-01-01');
CALL ruststream.drain('keys');
SELECT tasks FROM delivered();

-- Redriven tasks run in the order of their ids, also from a dead-letter group.
TRUNCATE jobs;
ALTER TABLE fifo ALTER retry_after SET DEFAULT clock_timestamp();
SELECT ruststream.alter_subscription('jobs', max_attempts => 2),
	ruststream.subscribe('fifo', 'fifo', 'handle', workers => 0, on_error => 'retry_after', max_attempts => 2, dead_letter => 'failed');
INSERT INTO jobs (id, payload, processed_at, outcome) SELECT generate_series(9, 1, -1), '1', now(), 'dead';
INSERT INTO fifo (id, payload, group_name) SELECT generate_series(9, 1, -1), '1', 'failed';
SELECT ruststream.redrive('jobs'), ruststream.redrive('fifo');
CALL ruststream.drain('jobs');
CALL ruststream.drain('fifo');
SELECT ids FROM delivered();

-- Attaching refuses all nullable columns at once.  Both ways of the hint work, and neither rewrites the table.
CREATE TABLE "Own" (id int PRIMARY KEY, "Rank" int DEFAULT 5, due timestamptz);
INSERT INTO "Own" VALUES (1, NULL, NULL);
SELECT pg_relation_filenode('"Own"') AS file \gset
CREATE FUNCTION follow_hint(priority name, retry_after name) RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	hint text;
	command text;
BEGIN
	PERFORM ruststream.attach_queue('"Own"', 'id', priority_column => priority, retry_after_column => retry_after, delete_finished => true);
	RETURN NEXT 'attached';
EXCEPTION
	WHEN object_not_in_prerequisite_state THEN
		GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
		RETURN QUERY SELECT unnest(SQLERRM || regexp_split_to_array(hint, '(?<=[.:;])\s'));
		FOR command IN SELECT (regexp_matches(hint, '(?<=[:;] )(?:ALTER|UPDATE)[^;]*', 'g'))[1] LOOP
			EXECUTE command;
		END LOOP;
END $$;
SELECT follow_hint('Rank', 'due');
SELECT follow_hint('Rank', 'due'), follow_hint('task_priority', 'task_retry_after'), pg_relation_filenode('"Own"') = :file AS is_same_file;

-- Without a default, publish would fail, so attaching warns.
ALTER TABLE "Own" ALTER "Rank" DROP DEFAULT, ALTER due DROP DEFAULT;
SET client_min_messages = warning;
\set VERBOSITY default
SELECT follow_hint('Rank', 'due');
\set VERBOSITY terse
SET client_min_messages = error;

-- A column that loses NOT NULL breaks the subscription until it is fixed.
\set state 'SELECT state FROM ruststream.status WHERE subscription = ''jobs'''
ALTER TABLE jobs ALTER priority DROP NOT NULL;
:state;
ALTER TABLE jobs ALTER priority SET NOT NULL, ALTER retry_after DROP NOT NULL;
:state;
CALL ruststream.drain('jobs');
ALTER TABLE jobs ALTER priority DROP NOT NULL;
INSERT INTO jobs (id, payload, priority, retry_after) VALUES (0, '"repaired"', NULL, NULL);
SELECT explanation FROM ruststream.status WHERE subscription = 'jobs';
SELECT remedy FROM ruststream.why('jobs', '0') \gexec
CALL ruststream.drain('jobs');
SELECT tasks FROM delivered();

DROP SCHEMA rs_due_order CASCADE;
