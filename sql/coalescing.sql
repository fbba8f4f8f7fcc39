-- Coalescing: the newest due row of a partition key replaces the older ones.
-- test/t/order/coalescing.pl tests the lease form.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_coalescing;
SET search_path = rs_coalescing;

SELECT ruststream.create_queue('jobs', partition_key => true, retention => '0');

CREATE TABLE noted (n int GENERATED ALWAYS AS IDENTITY, job text);
CREATE FUNCTION work(p jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	IF p ? 'sql' THEN
		EXECUTE p->>'sql';
	END IF;
	IF p->>'do' = 'fail' THEN
		RAISE EXCEPTION 'failed';
	ELSIF p->>'do' = 'retry' AND d.attempt <= (p->>'times')::int THEN
		RETURN ruststream.retry();
	ELSIF p->>'do' = 'dead_letter' THEN
		RETURN ruststream.dead_letter();
	ELSIF p->>'do' = 'discard' THEN
		RETURN ruststream.discard();
	END IF;
	INSERT INTO rs_coalescing.noted (job) VALUES (concat(p->>'job', '#' || nullif(d.attempt, 1)));
	RETURN ruststream.ack();
END $$;
CREATE FUNCTION handled() RETURNS text
LANGUAGE sql AS $$
	WITH gone AS (DELETE FROM rs_coalescing.noted RETURNING *)
	SELECT string_agg(job, ' ' ORDER BY job) FROM gone $$;
CREATE FUNCTION add(job text, payload jsonb DEFAULT '{}', delay interval DEFAULT NULL, priority int DEFAULT 0,
	queue regclass DEFAULT 'rs_coalescing.jobs') RETURNS void
LANGUAGE sql AS $$
	SELECT ruststream.publish(queue, payload || jsonb_build_object('job', job), NULL, priority, delay, NULL, nullif(left(job, 1), '-')) $$;
CREATE VIEW left_over AS
	SELECT payload->>'job' AS job, attempt, retry_after > clock_timestamp() AS waits
	FROM jobs ORDER BY 1;

SELECT ruststream.subscribe('jobs', 'jobs', 'work', workers => 0, retry_delay => '1 hour', coalescing => true);

-- one run per key, with the newest row, regardless of priorities; each row without a key has its
-- own run
SELECT add('a1'), add('a2', priority => 5), add('b1'), add('a3', priority => 1), add('-1'), add('-2');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;

-- a row that was published with a delay does not join an earlier run
SELECT add('a1'), add('a2', delay => '1 hour'), add('a3'), add('b1', delay => '1 hour');
CALL ruststream.drain('jobs');
SELECT handled();
SELECT * FROM left_over;
UPDATE jobs SET retry_after = now();
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;

-- after a failure, only the newest row is left, and a new row waits for its first retry
SELECT add('a1'), add('a2', '{"do": "fail"}');
SET client_min_messages = error;
CALL ruststream.drain('jobs');
SELECT add('a3', '{"do": "fail"}');
CALL ruststream.drain('jobs');
SELECT * FROM left_over;
UPDATE jobs SET retry_after = now();
CALL ruststream.drain('jobs');
UPDATE jobs SET retry_after = now();
CALL ruststream.drain('jobs');
RESET client_min_messages;
SELECT * FROM left_over;
-- a new row does not wait for a later retry, and is a first attempt
SELECT add('a4');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;

-- retry makes the newest row due immediately, even if it was waiting
SELECT add('a1'), add('a2', '{"do": "retry", "times": 1}');
UPDATE jobs SET attempt = 3, retry_after = now() + interval '1 hour' WHERE payload->>'job' = 'a1';
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;
SELECT add('a1', delay => '1 us'), add('a2');
UPDATE jobs SET attempt = 3, retry_after = now() + interval '1 hour', payload = payload || '{"do": "retry", "times": 3}' WHERE payload->>'job' = 'a2';
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;

-- only the newest row of a run becomes a dead letter
SELECT add('a1'), add('a2', '{"do": "dead_letter"}'), add('b1'), add('b2', '{"do": "discard"}');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) - count(outcome) AS left, string_agg(payload->>'job', ' ') FILTER (WHERE outcome = 'dead') AS dead FROM jobs;
DELETE FROM jobs WHERE outcome = 'dead';

-- if that row cannot become a dead letter, it is quarantined, and a new change has its own run
ALTER TABLE jobs ADD CONSTRAINT alive CHECK (outcome IS NULL);
SELECT ruststream.alter_subscription('jobs', max_attempts => 1);
SELECT add('a1'), add('a2', '{"do": "fail"}'), add('b1');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left, (SELECT state FROM ruststream.status WHERE subscription = 'jobs') FROM jobs;
SELECT add('a3');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;
ALTER TABLE jobs DROP CONSTRAINT alive;
SELECT ruststream.resume('jobs');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) - count(outcome) AS left, string_agg(payload->>'job', ' ') FILTER (WHERE outcome = 'dead') AS dead FROM jobs;
DELETE FROM jobs WHERE outcome = 'dead';
SELECT ruststream.alter_subscription('jobs', reset => '{max_attempts}');

-- a run ends exactly the rows that its claim returned, not later ones
SELECT add('a1'), add('a2', jsonb_build_object('sql', $$SELECT rs_coalescing.add('a3')$$));
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;

-- several runs can share a commit, and finished rows can be kept
SELECT ruststream.create_queue('kept', partition_key => true);
SELECT ruststream.subscribe('kept', 'kept', 'work', workers => 0, deliveries_per_commit => 10, coalescing => true);
SELECT count(add(k || i, queue => 'kept')) FROM generate_series(1, 3) AS i, unnest('{a,b,c}'::text[]) AS k;
CALL ruststream.drain('kept');
SELECT handled(), count(*) FILTER (WHERE processed_at IS NULL) AS left, count(*) AS kept FROM kept;
SELECT id, outcome, headers ->> 'ruststream-reason' AS reason FROM kept WHERE partition_key = 'a' ORDER BY id;
SELECT substring(w::text FROM 'after \d+ attempts?') AS story FROM ruststream.why('kept', '1') AS w;

-- a batch has the newest row of each key
CREATE FUNCTION work_all(jobs[]) RETURNS void
LANGUAGE sql AS $$ INSERT INTO rs_coalescing.noted (job) SELECT string_agg(payload->>'job', '+' ORDER BY id) FROM unnest($1) $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'work_all', workers => 0, batch_size => 10, transactional => false, coalescing => true);
SELECT add('a1'), add('b1'), add('a2'), add('b2');
CALL ruststream.drain('jobs');
SELECT handled(), count(*) AS left FROM jobs;

-- with leases and a worker outside the server, claim replaces rows, but wait and why do not
SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease', partition_key => true), NULL, coalescing => true);
INSERT INTO leased (payload, partition_key, priority) VALUES ('1', 'a', 1), ('2', 'b', 3), ('3', 'a', 5), ('4', 'b', 2);
CALL ruststream.wait('leased', '1 h');
SELECT count(*) FROM ruststream.why('leased', '1');
SELECT count(processed_at) FROM leased;
CREATE TABLE claimed AS SELECT id, lease FROM ruststream.claim('leased', 10);
SELECT id, priority, outcome, locked_until IS NOT NULL AS leased FROM leased ORDER BY id;
-- a new task with the id of a replaced row does not end with the newest row
DELETE FROM leased WHERE id = 1;
INSERT INTO leased (id, payload, partition_key) OVERRIDING SYSTEM VALUE VALUES (1, '5', 'a');
SELECT id FROM ruststream.claim('leased', 10);
SELECT id, ruststream.settle('leased', id, lease => lease) FROM claimed ORDER BY id;
SELECT id, payload FROM ruststream.claim('leased', 10);

-- queues and subscriptions that cannot coalesce
\set VERBOSITY default
SELECT ruststream.create_queue('keyed', 'advisory_lock', partition_key => true, lock_key => 'job-{id}', retention => '0');
SELECT ruststream.subscribe('keyed', 'keyed', 'work', workers => 0, coalescing => true);
SELECT ruststream.create_queue('plain', retention => '0');
SELECT ruststream.subscribe('plain', 'plain', 'work', workers => 0, coalescing => true);

SET client_min_messages = error;
DROP SCHEMA rs_coalescing CASCADE;
