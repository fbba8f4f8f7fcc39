-- ruststream.cancel in one session.  cancel.spec and cancel-running.spec have the tasks that run in another one.
\set VERBOSITY terse
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_cancel;
SET search_path = rs_cancel;
CREATE TABLE done (queue text, id text);

-- The payload is a statement.
CREATE FUNCTION work(payload jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO done VALUES (d.subscription, d.id);
	EXECUTE payload #>> '{}';
END $$;

-- A waiting task ends with its reason, and frees its unique key.  A rollback brings it back.
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', unique_key => true), 'work', workers => 0,
	max_attempts => 1, deliveries_per_commit => 10, max_commit_wait => '1 min');
INSERT INTO jobs (payload, unique_key, headers) VALUES ('""', 'once', '{"a": "b"}'), ('""', NULL, '{}'), ('"fail"', NULL, '{}');
SELECT ruststream.cancel('jobs', 1, 'it''s 100% late');
BEGIN;
SET LOCAL lock_timeout = '1 min';
SELECT ruststream.cancel('jobs', '02');
SHOW lock_timeout;
ROLLBACK;
CALL ruststream.drain('jobs');
SELECT id, outcome, unique_key, headers -> 'a' AS a, headers -> 'ruststream-reason' AS reason FROM jobs ORDER BY id;

-- Of the ended tasks, only a dead one can be cancelled.
SELECT id, ruststream.cancel('jobs', id) FROM generate_series(1, 4) AS id;
SELECT ruststream.cancel('jobs', NULL);
SELECT ruststream.cancel(NULL, 1);
SELECT ruststream.cancel('jobs', 'one');
SELECT ruststream.cancel('done', 1);

-- A handler can cancel a later task of its commit, but not its own.
INSERT INTO jobs (payload) VALUES ('"SELECT ruststream.cancel(''jobs'', 5)"'), ('""'), ('"SELECT ruststream.cancel(''jobs'', 6)"');
CALL ruststream.drain('jobs');
SELECT id, outcome, id::text IN (SELECT id FROM done) AS has_effect FROM jobs ORDER BY id;
SELECT sqlstate, message FROM ruststream.failure WHERE subscription = 'jobs' AND id = '6';

-- The ack of a batch does not overwrite a cancel.
SELECT ruststream.create_queue('batches');
CREATE FUNCTION cancel_first(tasks batches[]) RETURNS void LANGUAGE sql AS $$ SELECT ruststream.cancel('batches', tasks[1].id) $$;
SELECT ruststream.subscribe('batches', 'batches', 'cancel_first', workers => 0, batch_size => 2, transactional => false);
INSERT INTO batches (payload) VALUES ('1'), ('2');
CALL ruststream.drain('batches');
SELECT id, outcome FROM batches ORDER BY id;

-- Without history, the row is deleted, also from a dead-letter group.
SELECT ruststream.subscribe('brief', ruststream.create_queue('brief', groups => true, retention => '0'), 'work',
	workers => 0, max_attempts => 1, dead_letter => 'failed');
INSERT INTO brief (payload, group_name) VALUES ('"fail"', 'brief');
CALL ruststream.drain('brief');
SELECT group_name, ruststream.cancel('brief', id) FROM brief;
SELECT count(*) FROM brief;

-- An attached table needs an outcome, unless it deletes its rows.
CREATE TABLE own (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), ended_at timestamptz, "How" varchar, headers json);
INSERT INTO own (headers) VALUES ('{"ruststream-reason": "old", "odd": "\u0000"}');
SELECT ruststream.attach_queue('own', 'id', processed_at_column => 'ended_at');
SET client_min_messages = warning;
SELECT ruststream.cancel('own', id) FROM own;
SET client_min_messages = error;
SELECT ruststream.attach_queue('own', 'id', processed_at_column => 'ended_at', outcome_column => 'How', headers_column => 'headers');
SELECT ruststream.cancel('own', id, 'new') FROM own;
SELECT "How", headers FROM own;
SELECT ruststream.detach_queue('own');
SELECT ruststream.attach_queue('own', 'id', delete_finished => true);
SELECT ruststream.cancel('own', id) FROM own;
SELECT count(*) FROM own;

-- If a trigger keeps the task, cancel must not return true.  A trigger's lock error is not retried.
INSERT INTO jobs (payload) VALUES ('""');
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN OLD; END';
CREATE TRIGGER keep BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION keep();
SELECT ruststream.cancel('jobs', 7);
CREATE OR REPLACE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE lock_not_available; END';
SELECT ruststream.cancel('jobs', 7);
DROP TRIGGER keep ON jobs;

-- With coalescing, the rows that a cancelled task has replaced do not come back.
SELECT ruststream.subscribe('runs', ruststream.create_queue('runs', groups => true, partition_key => true), 'work',
	workers => 0, coalescing => true, retry_delay => '1 h');
INSERT INTO runs (payload, group_name, partition_key) SELECT '"fail"', 'runs', unnest('{a,a,a,b,b}'::text[]);
CALL ruststream.drain('runs');
SELECT ruststream.cancel('runs', 2);
SELECT ruststream.cancel('runs', 3);
SELECT id, outcome FROM runs ORDER BY id;

-- A worker outside the server loses its lease.
SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease'), handler => NULL);
INSERT INTO leased (payload) VALUES ('1');
SELECT lease FROM ruststream.claim('leased') \gset
SELECT ruststream.cancel('leased', 1);
SELECT ruststream.settle('leased', '1', lease => :'lease');
SELECT outcome, locked_until FROM leased;

-- With row locks, it can cancel other tasks.  The cancel of its own would commit together with its writes.
SELECT ruststream.subscribe('outside', ruststream.create_queue('outside'), handler => NULL);
INSERT INTO outside (payload) VALUES ('1'), ('2');
BEGIN;
SELECT id FROM ruststream.claim('outside');
SELECT ruststream.cancel('outside', 2);
SELECT ruststream.cancel('outside', '01');
ROLLBACK;
SELECT ruststream.cancel('outside', 1);

-- With a lease, the settlement raises that error.  A rollback to a savepoint undoes the cancel.
INSERT INTO leased (payload) VALUES ('2'), ('3');
SELECT min(lease) AS lease FROM ruststream.claim('leased', 2) \gset
\set ON_ERROR_ROLLBACK on
BEGIN;
SAVEPOINT handler;
SELECT ruststream.cancel('leased', '02'), ruststream.cancel('leased', 3);
\set VERBOSITY default
\set SHOW_CONTEXT never
SELECT ruststream.settle('leased', '2', lease => :'lease');
\set VERBOSITY terse
SELECT ruststream.ack_many('leased', '{2}', ARRAY[:'lease']);
SELECT ruststream.settle('leased', '1', lease => :'lease');
ROLLBACK TO handler;
SELECT ruststream.settle('leased', '2', lease => '1');
ROLLBACK;

-- A deferred trigger is part of the handler, outside the server and in each form.
CREATE FUNCTION cancel_done() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.cancel(NEW.queue::regclass, NEW.id);
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER cancel_done AFTER INSERT ON done INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION cancel_done();
BEGIN;
INSERT INTO done VALUES ('leased', '2');
SELECT ruststream.settle('leased', '2', lease => :'lease');
SELECT ruststream.ack_many('leased', '{2}', ARRAY[:'lease']);
ROLLBACK;
BEGIN;
INSERT INTO done SELECT 'outside', id FROM ruststream.claim('outside');
SELECT ruststream.settle('outside', '2');
ROLLBACK;
\set ON_ERROR_ROLLBACK off

-- The error also comes if the table could not mark the task as cancelled.
CREATE TABLE self_unmarked (id serial PRIMARY KEY, payload jsonb, ended_at timestamptz);
CREATE INDEX ON self_unmarked (id) WHERE ended_at IS NULL;
SELECT ruststream.attach_queue('self_unmarked', 'id', payload_column => 'payload', processed_at_column => 'ended_at');
SELECT ruststream.create_queue('self_locked'), ruststream.create_queue('self_leased', 'lease'),
	ruststream.create_queue('self_keyed', 'advisory_lock', lock_key => 'self-{id}');
SELECT ruststream.subscribe(name, name::regclass, 'work', workers => 0, on_error => 'discard'),
	ruststream.publish(name::regclass, '""')
FROM unnest('{self_locked,self_leased,self_keyed,self_unmarked}'::text[]) AS name;
CALL ruststream.drain('self_locked');
CALL ruststream.drain('self_leased');
CALL ruststream.drain('self_keyed');
CALL ruststream.drain('self_unmarked');
SELECT subscription, sqlstate, message FROM ruststream.failure WHERE subscription LIKE 'self%' ORDER BY 1;
SELECT count(*) FROM done WHERE queue LIKE 'self%';

-- The application finishes a leased row with an UPDATE.  Each later call changes at most the row's lease.
DROP TRIGGER cancel_done ON done;
SELECT ruststream.subscribe('finished', ruststream.create_queue('finished', 'lease', groups => true), NULL);
SELECT ruststream.subscribe('last_try', 'finished', NULL, max_attempts => 1),
	ruststream.subscribe('moving', 'finished', NULL, max_attempts => 1, dead_letter => 'morgue');
CREATE FUNCTION call_late(name text, ending text, call text, OUT result text, OUT is_kept boolean) LANGUAGE plpgsql AS $$
DECLARE
	task record;
	before jsonb;
BEGIN
	INSERT INTO finished (group_name) VALUES (name);
	SELECT * INTO STRICT task FROM ruststream.claim(name);
	UPDATE finished SET processed_at = now(), outcome = ending WHERE id = task.id::bigint
		RETURNING to_jsonb(finished) - 'locked_until' INTO before;
	BEGIN
		EXECUTE 'SELECT ruststream.' || call INTO result USING name, task.id, task.lease;
	EXCEPTION WHEN OTHERS THEN
		result := SQLSTATE;
	END;
	is_kept := (SELECT to_jsonb(finished) - 'locked_until' = before FROM finished WHERE id = task.id::bigint);
END $$;
CREATE TABLE answers AS SELECT unnest(ARRAY['ack()', 'retry()', $$retry_after('1 h')$$, $$snooze('1 h')$$,
	'discard()', $$dead_letter('no')$$, $$failed('no')$$]) AS answer;
SELECT call, call_late('finished', 'cancelled', call) AS cancelled, call_late('last_try', 'completed', call) AS last_try,
	call_late('moving', NULL, call) AS moving
FROM unnest(ARRAY(SELECT format('settle($1, $2, ruststream.%s, $3)', answer) FROM answers)
	|| ARRAY['ack_many($1, ARRAY[$2], ARRAY[$3])', 'release($1, $2, $3)', 'extend($1, $2, $3) <> $3']) AS call;

-- A handler finishes its own leased row.  That change lasts only if the handler is not transactional.
CREATE FUNCTION finish(payload jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	answer ruststream.outcome;
BEGIN
	UPDATE finished SET processed_at = now(), outcome = $1 ->> 0 WHERE id = d.id::bigint AND d.attempt = 1;
	EXECUTE 'SELECT * FROM ruststream.' || CASE d.attempt WHEN 1 THEN payload ->> 1 ELSE 'discard()' END INTO answer;
	RETURN answer;
END $$;
SELECT ruststream.subscribe(name, 'finished', 'finish', workers => 0, lease => '1 h', on_error => 'retry',
	transactional => name = 'undone')
FROM unnest('{undone,kept}'::text[]) AS name;
DELETE FROM finished;
INSERT INTO finished (group_name, payload) SELECT name, jsonb_build_array(ending, answer)
FROM unnest('{undone,kept}'::text[]) AS name, unnest('{completed,cancelled}'::text[]) AS ending, answers
WHERE answer NOT LIKE 'failed%' ORDER BY name, ending, length(answer), answer;
CALL ruststream.drain('undone');
CALL ruststream.drain('kept');
SELECT group_name, payload, outcome, attempt, locked_until IS NOT NULL AS has_lease,
	ARRAY(SELECT f.sqlstate FROM ruststream.failure AS f WHERE f.subscription = group_name AND f.id = q.id::text) AS failures
FROM finished AS q ORDER BY id;

-- Another role needs privileges on the table, and obeys its policies.
CREATE ROLE regress_rs_canceller;
GRANT USAGE ON SCHEMA rs_cancel TO regress_rs_canceller;
SET ROLE regress_rs_canceller;
SELECT ruststream.cancel('runs', 1);
RESET ROLE;
INSERT INTO runs (payload, group_name, partition_key) VALUES ('1', 'runs', 'a');
GRANT SELECT, UPDATE ON runs TO regress_rs_canceller;
ALTER TABLE runs ENABLE ROW LEVEL SECURITY;
CREATE POLICY only_a ON runs USING (partition_key = 'a');
SET ROLE regress_rs_canceller;
SELECT ruststream.cancel('runs', 6), ruststream.cancel('runs', 5);
RESET ROLE;
DROP OWNED BY regress_rs_canceller;
DROP ROLE regress_rs_canceller;

DROP SCHEMA rs_cancel CASCADE;
