-- A task ends in its row, with its outcome and reason.  A snooze is no attempt and no failure.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_outcomes;
SET search_path = rs_outcomes;

CREATE TABLE written (action text);
CREATE FUNCTION handle(payload jsonb) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_outcomes.written VALUES (payload #>> '{}');
	CASE payload #>> '{}'
		WHEN 'ack' THEN RETURN ruststream.ack();
		WHEN 'discard' THEN RETURN ruststream.discard('not needed');
		WHEN 'silent' THEN RETURN ruststream.discard();
		WHEN 'dead' THEN RETURN ruststream.dead_letter('hopeless');
		WHEN 'snooze' THEN RETURN ruststream.snooze('1 h');
		WHEN 'spin' THEN RETURN ruststream.snooze('0');
		ELSE RAISE 'attempt % failed', ruststream.attempt();
	END CASE;
END $$;
CREATE PROCEDURE fill(queue regclass, actions text[] DEFAULT '{ack,discard,silent,dead,fail,snooze}')
LANGUAGE sql AS $$ SELECT count(ruststream.publish(queue, to_jsonb(a))) FROM unnest(actions) AS a $$;
\set show 'SELECT payload, outcome, processed_at IS NOT NULL AS ended, attempt, retry_after - now() BETWEEN ''50 min'' AND ''1 h'' AS delayed, headers FROM'
\set options 'workers => 0, max_attempts => 2, retry_delay => ''0'''

-- Each form, and shared commits.  max_attempts needs no other setting.
SELECT FROM ruststream.create_queue('locked');
SELECT FROM ruststream.create_queue('leased', form => 'lease');
SELECT FROM ruststream.create_queue('keyed', form => 'advisory_lock', lock_key => 'keyed-{id}');
SELECT FROM ruststream.subscribe('locked', 'locked', 'handle', :options, deliveries_per_commit => 10);
SELECT FROM ruststream.subscribe('leased', 'leased', 'handle', :options);
SELECT FROM ruststream.subscribe('keyed', 'keyed', 'handle', :options);
CALL fill('locked'); CALL ruststream.drain('locked'); :show locked ORDER BY id;
CALL fill('leased'); CALL ruststream.drain('leased'); :show leased WHERE locked_until IS NULL ORDER BY id;
CALL fill('keyed'); CALL ruststream.drain('keyed'); :show keyed ORDER BY id;
SELECT action, count(*) FROM written GROUP BY action;
SELECT count(*) AS failures_of_snoozes FROM ruststream.failure WHERE subscription IN ('locked', 'leased', 'keyed') AND id = '6';

-- A reopened task keeps the user's headers, but not the reason of its earlier end.
UPDATE locked SET processed_at = NULL, payload = '"silent"', headers = headers || '{"mine": "1"}' WHERE payload = '"fail"';
CALL ruststream.drain('locked'); :show locked WHERE id = 5;

-- Snoozes never reach max_attempts, and drain ends anyway.
TRUNCATE leased;
CALL fill('leased', '{spin}'); CALL ruststream.drain('leased'); :show leased;

-- Without retention, only dead tasks stay.
SELECT FROM ruststream.create_queue('brief', retention => '0');
SELECT FROM ruststream.subscribe('brief', 'brief', 'handle', :options);
CALL fill('brief'); CALL ruststream.drain('brief', 7); :show brief ORDER BY id;

-- A worker outside the server.
TRUNCATE leased;
SELECT FROM ruststream.unsubscribe('leased');
SELECT FROM ruststream.subscribe('outside', 'leased', NULL, max_attempts => 1);
CALL fill('leased');
CREATE TABLE claimed AS SELECT * FROM ruststream.claim('outside', 10);
SELECT payload, ruststream.settle('outside', id, CASE payload WHEN '"fail"' THEN ruststream.failed('broken', '22012') ELSE handle(payload) END, lease)
FROM claimed;
:show leased ORDER BY id;

-- With coalescing, only the newest row of a key gets the outcome.
SELECT FROM ruststream.create_queue('runs', partition_key => true);
SELECT FROM ruststream.subscribe('runs', 'runs', 'handle', :options, coalescing => true);
INSERT INTO runs (partition_key, payload) SELECT a, to_jsonb(a) FROM unnest('{ack,ack,fail,fail,snooze,snooze}'::text[]) AS a;
CALL ruststream.drain('runs'); :show runs ORDER BY id;

-- A batch.  One ack violates a constraint, which must not affect the other rows.
SELECT FROM ruststream.create_queue('batched');
CREATE FUNCTION handle_batch(tasks batched[]) RETURNS ruststream.outcome[]
LANGUAGE sql AS $$ SELECT array_agg(rs_outcomes.handle(t.payload)) FROM unnest(tasks) AS t $$;
SELECT FROM ruststream.subscribe('batched', 'batched', 'handle_batch', :options, batch_size => 100, transactional => false);
CALL fill('batched', '{ack,discard,ack,dead,snooze}'); CALL ruststream.drain('batched'); :show batched ORDER BY id;
ALTER TABLE batched ADD CHECK (id <> 8 OR outcome <> 'completed');
CALL fill('batched', '{ack,ack,ack,ack}'); CALL ruststream.drain('batched');
SELECT id, outcome, attempt, headers ->> 'ruststream-sqlstate' AS sqlstate FROM batched WHERE id > 5 ORDER BY id;

-- An attached table needs an outcome column.  This one has partitions, and json headers.
CREATE TABLE parted (id serial PRIMARY KEY, payload jsonb, headers json, attempt int, processed_at timestamptz, outcome varchar(9)) PARTITION BY HASH (id);
CREATE TABLE parted_0 PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 1);
CREATE INDEX ON parted (id) WHERE processed_at IS NULL;
CREATE INDEX ON parted (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
\set roles 'payload_column => ''payload'', headers_column => ''headers'', attempt_column => ''attempt'', processed_at_column => ''processed_at'''
SELECT FROM ruststream.attach_queue('parted', 'id', :roles);
\set VERBOSITY default
\set SHOW_CONTEXT never
SELECT FROM ruststream.subscribe('parted', 'parted', 'handle', :options);
\set VERBOSITY terse
SELECT FROM ruststream.attach_queue('parted', 'id', :roles, outcome_column => 'outcome');
SELECT FROM ruststream.subscribe('parted', 'parted', 'handle', :options);
-- Without retry_after, a snooze is an error.
CALL fill('parted'); CALL ruststream.drain('parted');
SELECT payload, outcome, headers::jsonb FROM parted ORDER BY id;

-- The run of a schedule can snooze, too.
CREATE FUNCTION later() RETURNS ruststream.outcome LANGUAGE sql AS $$ SELECT ruststream.snooze('1 h') $$;
BEGIN;
SELECT FROM ruststream.schedule('later', '@yearly', 'later', max_attempts => 1);
SELECT FROM ruststream.alter_subscription('later', workers => 0);
UPDATE ruststream.schedule SET run_at = now(), due = now() WHERE name = 'later';
COMMIT;
CALL ruststream.drain('later');
SELECT attempt, due > run_at AS delayed, ended_at FROM ruststream.schedule WHERE name = 'later';

SELECT count(ruststream.unsubscribe(name)) FROM unnest('{locked,keyed,brief,outside,runs,batched,parted,later}'::text[]) AS name;
DROP SCHEMA rs_outcomes CASCADE;
