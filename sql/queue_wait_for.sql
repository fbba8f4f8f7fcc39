-- wait_for returns if no task of the named subscription is due or running.  prune.pl lets it wait for workers.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_queue_wait_for;
SET search_path = rs_queue_wait_for;
SET client_min_messages = warning;
SELECT ruststream.subscribe('mail', ruststream.create_queue('jobs', 'lease', groups => true), NULL, lease => '1 h');

-- Delayed and dead tasks, and those of other groups, do not count.
SELECT ruststream.publish('jobs', '1', 'mail', delay => '1 h'), ruststream.publish('jobs', '1', 'other');
INSERT INTO jobs (group_name, processed_at, outcome) VALUES ('mail', now(), 'dead');
CALL ruststream.wait_for('mail', '0');

-- A due task and a running one do.
SELECT ruststream.publish('jobs', '1', 'mail');
CALL ruststream.wait_for('mail', '10 ms');
SELECT id, lease FROM ruststream.claim('mail') \gset
CALL ruststream.wait_for('mail', '0');
SELECT ruststream.settle('mail', :'id', lease => :'lease');
CALL ruststream.wait_for('mail', '0');

-- So does a due task behind more delayed ones than status counts.
INSERT INTO jobs (group_name, retry_after) SELECT 'mail', '2200-01-01' FROM generate_series(1, 10001);
CALL ruststream.wait_for('mail', '0');
SELECT ruststream.publish('jobs', '1', 'mail', priority => 1);
CALL ruststream.wait_for('mail', '0');

-- These errors come without a wait.
TRUNCATE jobs;
SELECT ruststream.pause('mail');
CALL ruststream.wait_for('mail', '1 h');
SELECT ruststream.resume('mail');
CREATE FUNCTION work(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('other', 'jobs', 'work', workers => 0);
DROP FUNCTION work;
CALL ruststream.wait_for('other', '1 h');
CALL ruststream.wait_for('unknown');
CALL ruststream.wait_for('mail', NULL);
CALL ruststream.wait_for('mail', '-1 s');
BEGIN;
CALL ruststream.wait_for('mail');
ROLLBACK;

DROP SCHEMA rs_queue_wait_for CASCADE;
