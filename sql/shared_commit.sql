-- Deliveries that share a commit.  Each has its own attempt, outcome and order, and sees the same
-- effects of earlier deliveries as if they had committed separately.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
DROP ROLE IF EXISTS regress_rs_commits;
RESET client_min_messages;

CREATE SCHEMA rs_commits;
SET search_path = rs_commits;

CREATE TABLE jobs (id bigint PRIMARY KEY, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), attempt int NOT NULL DEFAULT 1, payload jsonb,
	processed_at timestamptz, outcome text);
CREATE INDEX ON jobs (retry_after, id) WHERE processed_at IS NULL;
CREATE INDEX ON jobs (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON jobs (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('jobs', 'id', retry_after_column => 'retry_after', attempt_column => 'attempt',
	payload_column => 'payload',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');

-- The writes of handlers, with their transaction.
CREATE TABLE effect (id text, attempt int, note text, xact xid8 DEFAULT pg_current_xact_id());

-- This handler writes, and then returns the outcome in its payload.
CREATE FUNCTION handle(job jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_commits.effect VALUES (d.id, d.attempt, job->>'note');
	IF job ? 'sql' THEN
		EXECUTE job->>'sql';
	END IF;
	CASE job->>'do'
		WHEN 'retry' THEN RETURN ruststream.retry('once more');
		WHEN 'retry_after' THEN RETURN ruststream.retry_after('1 h', 'later');
		WHEN 'discard' THEN RETURN ruststream.discard('not wanted');
		WHEN 'dead_letter' THEN RETURN ruststream.dead_letter('hopeless');
		WHEN 'error' THEN RAISE EXCEPTION 'no good' USING ERRCODE = 'RS001';
		ELSE RETURN ruststream.ack();
	END CASE;
END $$;

SELECT ruststream.subscribe('work', 'jobs', 'handle', workers => 0, deliveries_per_commit => 10,
	max_commit_wait => '60 s', retry_delay => '1 h');

-- Show one line per transaction, with its deliveries in order.
CREATE VIEW commits AS
	SELECT row_number() OVER (ORDER BY min(n)) AS commit, string_agg(id || coalesce(': ' || note, ''), ', ' ORDER BY n) AS deliveries
	FROM (SELECT row_number() OVER (ORDER BY ctid) AS n, * FROM effect) AS e GROUP BY xact ORDER BY 1;
CREATE VIEW rows AS
	SELECT coalesce(outcome, 'jobs') AS what, id, attempt, retry_after > clock_timestamp() AS delayed FROM jobs
	ORDER BY 1 DESC, 2;
CREATE VIEW failures AS
	SELECT id, attempt, sqlstate, message FROM ruststream.failure WHERE subscription = 'work' ORDER BY at, id;

CREATE SEQUENCE tries;

-- Start again with empty tables.
CREATE PROCEDURE fill(VARIADIC payloads jsonb[])
LANGUAGE sql AS $$
	TRUNCATE effect;
	DELETE FROM jobs;
	ALTER SEQUENCE tries RESTART;
	INSERT INTO jobs (id, payload) SELECT n, p FROM unnest(payloads) WITH ORDINALITY AS u (p, n);
$$;

--
-- Order, outcomes, attempts
--
-- Different outcomes share one commit.  A failed delivery undoes only its own writes.
CALL fill('{}', '{"do": "error"}', '{"do": "retry_after"}', '{}', '{"do": "discard"}', '{"do": "dead_letter"}', '{}');
SET ruststream.trace = on;
CALL ruststream.drain('work');
RESET ruststream.trace;
TABLE commits;
TABLE rows;
TABLE failures;

-- The same at the isolation level serializable, at which all deliveries read one snapshot.
CREATE TABLE strict (LIKE jobs INCLUDING ALL);
CREATE INDEX ON strict (retry_after, id);
SELECT ruststream.attach_queue('strict', 'id', retry_after_column => 'retry_after', attempt_column => 'attempt',
	payload_column => 'payload', isolation => 'serializable', delete_finished => true);
SELECT ruststream.subscribe('strict', 'strict', 'handle', workers => 0, deliveries_per_commit => 10,
	max_commit_wait => '60 s', retry_delay => '1 h');
TRUNCATE effect;
INSERT INTO strict (id, payload) VALUES (1, '{}'), (2, '{"do": "error"}'), (3, '{}');
CALL ruststream.drain('strict');
TABLE commits;
SELECT id, attempt FROM strict;

-- The same for a subscription that is not transactional.
SELECT ruststream.alter_subscription('work', transactional => false);
CALL fill('{}', '{"do": "error"}', '{"do": "retry_after"}', '{}');
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;
SELECT ruststream.alter_subscription('work', reset => '{transactional}');

-- A row that is retried lets the rows behind it go first, in the same commit.
CALL fill('{}', '{}', '{}');
CREATE FUNCTION handle_twice(job jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_commits.effect VALUES (d.id, d.attempt);
	RETURN CASE WHEN d.id = '2' AND d.attempt = 1 THEN ruststream.retry() ELSE ruststream.ack() END;
END $$;
SELECT ruststream.alter_subscription('work', handler => 'handle_twice');
SET ruststream.trace = on;
CALL ruststream.drain('work');
RESET ruststream.trace;
SELECT id, attempt FROM effect ORDER BY ctid;
SELECT ruststream.alter_subscription('work', handler => 'handle');

-- At its last attempt, a row becomes a dead letter, at any position in the commit.
SELECT ruststream.alter_subscription('work', max_attempts => 3);
CALL fill('{}', '{"do": "error"}', '{"do": "error"}', '{}');
UPDATE jobs SET attempt = 3 WHERE id = 2;
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;
SELECT ruststream.alter_subscription('work', reset => '{max_attempts}');

-- A payload that the handler cannot take.
CREATE TABLE texts (id bigint PRIMARY KEY, payload text);
SELECT ruststream.attach_queue('texts', 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('texts', 'texts', 'handle', workers => 0, deliveries_per_commit => 10,
	max_commit_wait => '60 s', on_decode_error => 'discard');
TRUNCATE effect;
INSERT INTO texts VALUES (1, '{}'), (2, 'not JSON'), (3, '{}');
CALL ruststream.drain('texts');
TABLE commits;
SELECT count(*) FROM texts;

--
-- Numbers of deliveries
--
-- drain delivers at most max_deliveries rows, and at most deliveries_per_commit of them share a commit.
CALL fill('{}', '{}', '{}', '{}', '{}', '{}', '{}');
SELECT ruststream.alter_subscription('work', deliveries_per_commit => 3);
CALL ruststream.drain('work', 5);
TABLE commits;
TABLE rows;
CALL ruststream.drain('work', 0);
CALL ruststream.drain('work', 1);
TABLE commits;

-- With max_commit_wait => 0, no commit is shared.  Rows that were claimed behind a slow handler are
-- released unchanged.
SELECT ruststream.alter_subscription('work', deliveries_per_commit => 10, max_commit_wait => '0');
CALL fill('{}', '{}', '{}');
CALL ruststream.drain('work');
TABLE commits;
SELECT ruststream.alter_subscription('work', max_commit_wait => '1 ms');
CALL fill('{"sql": "SELECT pg_sleep(0.02)"}', '{"sql": "SELECT pg_sleep(0.02)"}', '{}');
SET ruststream.trace = on;
CALL ruststream.drain('work', 2);
RESET ruststream.trace;
TABLE commits;
TABLE rows;
SELECT ruststream.alter_subscription('work', max_commit_wait => '60 s');

-- The commit does not wait for a row that is not due.
CALL fill('{}', '{}', '{}');
UPDATE jobs SET retry_after = clock_timestamp() + '1 h' WHERE id = 2;
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;

--
-- Failures outside of handlers
--
-- A settlement fails.  All deliveries of the commit are undone, and then repeated one at a time.
-- Only the attempt of the failing row is counted.
CREATE TABLE keeps (job bigint REFERENCES jobs);
CALL fill('{"note": "a"}', '{"note": "b"}', '{"note": "c"}');
INSERT INTO keeps VALUES (2);
SET ruststream.trace = on;
CALL ruststream.drain('work');
RESET ruststream.trace;
TABLE commits;
TABLE rows;
SELECT * FROM failures WHERE sqlstate = '23503';
DROP TABLE keeps;

-- A settlement queues a deferred trigger, which fails.  It fires before the next delivery, so the
-- failure counts for the correct row.
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF nextval('rs_commits.tries') <= 2 THEN
		RAISE EXCEPTION 'row % may not wait', OLD.id;
	END IF;
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER refuse AFTER UPDATE ON jobs DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
	WHEN (OLD.id = 1) EXECUTE FUNCTION refuse();
CALL fill('{"do": "retry_after"}', '{}', '{}');
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;
DROP TRIGGER refuse ON jobs;

-- Transient failures at any position: everything is rolled back, and no attempt is counted.
CALL fill('{}', '{"sql": "DO $_$ BEGIN IF nextval(''rs_commits.tries'') <= 3 THEN RAISE ''not now'' USING ERRCODE = ''40001''; END IF; END $_$"}', '{}');
SET ruststream.trace = on;
CALL ruststream.drain('work');
RESET ruststream.trace;
SELECT id, attempt FROM effect ORDER BY ctid;
TABLE rows;

-- A handler's write fails in a deferred trigger.  The other deliveries still share one commit.
CREATE TABLE once (id bigint);
CREATE FUNCTION refuse_second() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF (SELECT count(*) FROM rs_commits.once) > 1 THEN
		RAISE EXCEPTION 'no more than one';
	END IF;
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER once AFTER INSERT ON once DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION refuse_second();
CALL fill('{"note": "a"}', '{"note": "b", "sql": "INSERT INTO rs_commits.once VALUES (1)"}',
	'{"note": "c", "sql": "INSERT INTO rs_commits.once VALUES (2)"}', '{"note": "d"}');
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;
DROP TABLE once;

-- Even without a retry_after column, failed rows are not retried in a busy loop.  The worker skips
-- them until retry_delay has passed, with or without shared commits.
CREATE TABLE hot (id bigint PRIMARY KEY, attempt int, payload jsonb);
SELECT ruststream.attach_queue('hot', 'id', attempt_column => 'attempt', payload_column => 'payload', delete_finished => true);
CREATE TABLE tried (id text, attempt int, at timestamptz DEFAULT clock_timestamp());
CREATE FUNCTION handle_hot(job jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF d.attempt = 1 THEN
		RAISE EXCEPTION 'the first attempt fails';
	END IF;
	INSERT INTO rs_commits.tried VALUES (d.id, d.attempt);
END $$;
SELECT ruststream.subscribe('hot', 'hot', 'handle_hot', workers => 0, retry_delay => '200 ms', max_commit_wait => '60 s');
CREATE PROCEDURE drain_hot(size int) LANGUAGE plpgsql AS $$
BEGIN
	TRUNCATE tried;
	PERFORM ruststream.alter_subscription('hot', deliveries_per_commit => size);
	INSERT INTO hot SELECT n, 1, '{}' FROM generate_series(size * 10000 + 1, size * 10000 + greatest(size, 50)) AS n;
	COMMIT;
	CALL ruststream.drain('hot');
END $$;
SET client_min_messages = error;
CALL drain_hot(1);
SELECT count(*), max(t.attempt), bool_and(t.at >= f.at + interval '200 ms') FROM tried AS t JOIN ruststream.failure AS f USING (id);
CALL drain_hot(50);
SELECT count(*), max(t.attempt), bool_and(t.at >= f.at + interval '200 ms') FROM tried AS t JOIN ruststream.failure AS f USING (id);
-- The same for more rows than a worker can list.  The history keeps the newest 1,000 failures.
CALL drain_hot(1100);
SELECT count(*), max(t.attempt), bool_and(t.at >= f.at + interval '200 ms') FROM tried AS t JOIN ruststream.failure AS f USING (id);
RESET client_min_messages;

--
-- Effects on each other
--
-- A handler changes other claimed rows.  Their deliveries see the change.
CALL fill('{"sql": "DELETE FROM rs_commits.jobs WHERE id = 3"}', '{"note": "old", "sql": "UPDATE rs_commits.jobs SET retry_after = ''infinity'' WHERE id = 5"}',
	'{}', '{"sql": "UPDATE rs_commits.jobs SET payload = ''{\"note\": \"new\"}'' WHERE id = 6"}', '{}', '{"note": "old"}', '{}');
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;

-- If that handler then fails, the change does not apply.
CALL fill('{"do": "error", "sql": "DELETE FROM rs_commits.jobs WHERE id = 2"}', '{}', '{}');
CALL ruststream.drain('work');
TABLE commits;

-- A change of the subscription also ends the transaction.
CALL fill('{}', '{"sql": "SELECT ruststream.pause(''work'')"}', '{}');
CALL ruststream.drain('work');
TABLE commits;
TABLE rows;
SELECT ruststream.resume('work');
CALL ruststream.drain('work');

-- Checking a deferred constraint makes it immediate for the rest of the transaction, but the next
-- delivery must still find it deferred.  A constraint that is not deferrable fails immediately.
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (parent int REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
CALL fill('{"note": "a"}',
	'{"note": "b", "sql": "INSERT INTO rs_commits.child VALUES (1); INSERT INTO rs_commits.parent VALUES (1)"}',
	'{"note": "c", "sql": "INSERT INTO rs_commits.child VALUES (2)"}',
	'{"note": "d", "sql": "INSERT INTO rs_commits.parent VALUES (1)"}',
	'{"note": "e"}');
CALL ruststream.drain('work');
SELECT id, attempt FROM effect ORDER BY id;
TABLE rows;
SELECT id, message FROM failures WHERE message ~ 'child|parent';

-- The same holds for a deferred trigger whose error names no constraint.
CREATE TABLE entry (amount int);
CREATE FUNCTION check_sum() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	ASSERT (SELECT sum(amount) FROM rs_commits.entry) = 0, 'unbalanced';
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER check_sum AFTER INSERT ON entry INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION check_sum();
\set balanced '{"sql": "INSERT INTO rs_commits.entry VALUES (1); INSERT INTO rs_commits.entry VALUES (-1)"}'
CALL fill(:'balanced', :'balanced', '{"sql": "INSERT INTO rs_commits.entry VALUES (1)"}', :'balanced');
CALL ruststream.drain('work');
SELECT id, attempt FROM effect ORDER BY id;
TABLE rows;

-- It also holds if the handler would turn that error into an outcome.
CREATE FUNCTION book(task jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_commits.entry VALUES (7);
	INSERT INTO rs_commits.entry VALUES (-7);
	RETURN ruststream.ack();
EXCEPTION WHEN assert_failure THEN
	RETURN ruststream.discard();
END $$;
SELECT ruststream.subscribe('book', ruststream.create_queue('booking'), 'book', workers => 0, deliveries_per_commit => 10, max_commit_wait => '1 s');
INSERT INTO booking (payload) SELECT '{}' FROM generate_series(1, 5);
CALL ruststream.drain('book');
SELECT count(*), ruststream.unsubscribe('book') FROM entry WHERE amount = 7;

-- A deferred trigger that never fails sees all of a handler's writes, too.
CREATE TABLE balance (amount bigint);
CREATE OR REPLACE FUNCTION check_sum() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_commits.balance SELECT sum(amount) FROM rs_commits.entry;
	RETURN NULL;
END $$;
CALL fill(:'balanced', :'balanced', :'balanced');
CALL ruststream.drain('work');
SELECT amount, count(*) FROM balance GROUP BY amount;
DROP TABLE entry;

-- Everything that a handler leaves in the session is removed before the next delivery.
CREATE ROLE regress_rs_commits;
CREATE FUNCTION leave(what text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE CASE what
		WHEN 'setting' THEN 'SELECT set_config(''rs_commits.own'', ''left'', false), set_config(''work_mem'', ''7MB'', true)'
		WHEN 'path' THEN 'SET LOCAL search_path = pg_catalog'
		WHEN 'role' THEN 'SET ROLE regress_rs_commits'
		WHEN 'prepared' THEN 'PREPARE rs_commits_p AS SELECT 1'
		WHEN 'cursor' THEN 'DECLARE rs_commits_c CURSOR FOR SELECT 1'
		WHEN 'hold' THEN 'DECLARE rs_commits_h CURSOR WITH HOLD FOR SELECT 1'
		WHEN 'table' THEN 'CREATE TEMP TABLE rs_commits_t ()'
		WHEN 'lock' THEN 'SELECT pg_advisory_lock(7, 42)'
		WHEN 'listen' THEN 'LISTEN rs_commits_l'
	END;
END $$;
CREATE FUNCTION look() RETURNS text LANGUAGE sql AS $$
	SELECT concat_ws(' ', NULLIF(current_setting('rs_commits.own', true), ''), current_setting('work_mem'),
		NULLIF(current_setting('search_path'), 'rs_commits'), NULLIF(current_user, session_user),
		(SELECT string_agg(name, ' ') FROM pg_prepared_statements), (SELECT string_agg(name, ' ') FROM pg_cursors WHERE name ~ 'rs_commits'),
		(SELECT string_agg(relname, ' ') FROM pg_class WHERE relnamespace = pg_my_temp_schema()),
		(SELECT string_agg('lock', ' ') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
		(SELECT string_agg(l, ' ') FROM pg_listening_channels() AS l))
$$;
CREATE FUNCTION handle_leave(job jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_commits.effect VALUES (d.id, d.attempt, rs_commits.look());
	PERFORM rs_commits.leave(job->>'leave');
	-- The session state is also removed if the handler's writes are undone.
	RETURN CASE WHEN job ? 'do' THEN ruststream.discard() ELSE ruststream.ack() END;
END $$;
SET work_mem = '4MB';
SELECT ruststream.alter_subscription('work', handler => 'handle_leave');
TRUNCATE jobs, effect;
INSERT INTO jobs (id, payload)
	SELECT row_number() OVER (ORDER BY k.n, w.n), jsonb_build_object('leave', what) || kept
	FROM unnest('{setting,path,role,prepared,cursor,hold,table,lock,listen}'::text[]) WITH ORDINALITY AS w (what, n),
		unnest('{"{}", "{\"do\": \"discard\"}"}'::jsonb[]) WITH ORDINALITY AS k (kept, n);
INSERT INTO jobs VALUES (100, DEFAULT, 1, '{"leave": "setting"}');
CALL ruststream.drain('work');
-- Show the acked deliveries and the state that each has found.  All have found the same.
SELECT count(*), note FROM effect GROUP BY note;
SELECT look();
SELECT string_agg(id, ' ' ORDER BY id::int) AS share_a_commit FROM effect GROUP BY xact ORDER BY min(id::int);

-- A setting that a trigger of a settlement has changed is also reset.
CREATE FUNCTION set_trigger() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config('work_mem', '9MB', false), set_config('rs_commits.own', 'trigger', true);
	RETURN OLD;
END $$;
CREATE TRIGGER set_trigger BEFORE DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION set_trigger();
TRUNCATE jobs, effect;
INSERT INTO jobs (id, payload) SELECT n, '{"leave": "setting"}' FROM generate_series(1, 3) AS n;
CALL ruststream.drain('work');
TABLE commits;
DROP TRIGGER set_trigger ON jobs;
RESET work_mem;

--
-- Subtransactions
--
-- Each delivery that writes uses a subtransaction.  More than 64 in one transaction would slow down
-- other sessions, so the worker commits before another delivery could exceed that number.
CREATE FUNCTION handle_blocks(job jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	FOR i IN 1 .. (job->>'blocks')::int LOOP
		BEGIN
			INSERT INTO rs_commits.effect VALUES (d.id, i);
		EXCEPTION WHEN division_by_zero THEN NULL;
		END;
	END LOOP;
END $$;
SELECT ruststream.alter_subscription('work', handler => 'handle_blocks', deliveries_per_commit => 1000);
CREATE VIEW sharing AS SELECT count(DISTINCT id) AS deliveries, count(*) AS blocks FROM effect GROUP BY xact ORDER BY min(id::int);
TRUNCATE jobs, effect;
INSERT INTO jobs (id, payload) SELECT n, '{"blocks": 1}' FROM generate_series(1, 70) AS n;
CALL ruststream.drain('work');
TABLE sharing;
TRUNCATE effect;
INSERT INTO jobs (id, payload) SELECT n, '{"blocks": 10}' FROM generate_series(1, 12) AS n;
CALL ruststream.drain('work');
TABLE sharing;
-- A delivery that needs more than 64 subtransactions has a commit of its own.  That commit releases
-- the other claimed rows, and later claims take fewer rows.
TRUNCATE effect;
INSERT INTO jobs (id, payload) SELECT n, '{"blocks": 80}' FROM generate_series(1, 4) AS n;
SET ruststream.trace = on;
CALL ruststream.drain('work');
RESET ruststream.trace;
TABLE sharing;
-- Deliveries without writes use no subtransactions.
CREATE FUNCTION handle_nothing(job jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
SELECT ruststream.alter_subscription('work', handler => 'handle_nothing');
INSERT INTO jobs (id, payload) SELECT n, '{}' FROM generate_series(1, 1001) AS n;
CREATE FUNCTION count_commits() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_commits.effect VALUES (OLD.id);
	RETURN OLD;
END $$;
CREATE TRIGGER count_commits BEFORE DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION count_commits();
TRUNCATE effect;
CALL ruststream.drain('work');
TABLE sharing;

SET client_min_messages = error;
SELECT ruststream.unsubscribe(s) FROM unnest('{work,texts,strict,hot}'::text[]) AS s;
DROP SCHEMA rs_commits CASCADE;
DROP ROLE regress_rs_commits;
