-- ruststream.redrive makes dead tasks due again: those that have ended in their rows, and those of dead-letter groups.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE regress_ruststream_stranger;
RESET client_min_messages;

CREATE SCHEMA rs_redrive;
SET search_path = rs_redrive;

-- This handler fails until the table says otherwise.
CREATE TABLE mood (fails boolean);
INSERT INTO mood VALUES (true);
CREATE FUNCTION serve(payload jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF (SELECT fails FROM rs_redrive.mood) THEN
		IF payload->>'answers' = 'dead_letter' THEN
			RETURN ruststream.dead_letter('not for me');
		END IF;
		RAISE EXCEPTION E'it said "no" \\ and left' USING ERRCODE = 'RS001';
	END IF;
	RETURN ruststream.ack();
END $$;

-- Only the header with the time is different in each run.
CREATE FUNCTION shown(headers jsonb) RETURNS jsonb LANGUAGE sql AS $$
	SELECT CASE WHEN (headers->>'ruststream-dead-lettered-at')::timestamptz
			BETWEEN now() - interval '1 hour' AND clock_timestamp()
		THEN headers || '{"ruststream-dead-lettered-at": "now"}' ELSE headers END;
$$;

---------------------------------------------------------- dead-letter groups
SELECT ruststream.create_queue('jobs', groups => true, retention => '0');
ALTER TABLE jobs ALTER headers DROP NOT NULL;
SELECT ruststream.subscribe('mail', 'jobs', 'serve', workers => 0, dead_letter => 'dead', max_attempts => 2, retry_delay => '0');
SELECT ruststream.subscribe('fax "machine"', 'jobs', 'serve', workers => 0, dead_letter => 'dead', max_attempts => 1, group_name => 'fax');
SELECT ruststream.publish('jobs', '{}', 'mail', headers => '{"mine": "1"}');
SELECT ruststream.publish('jobs', '{}', 'fax', priority => 5);
SELECT ruststream.publish('jobs', '{"answers": "dead_letter"}', 'mail');
INSERT INTO jobs (group_name, payload, headers) VALUES ('mail', '{}', NULL), ('fax', '{}', '["not", "an object"]'),
	('fax', '{}', '"nor this"'), ('mail', '{}', '{"ruststream-origin-group": "forged", "ruststream-reason": "old"}');
SET client_min_messages = error;
CALL ruststream.drain('mail');
CALL ruststream.drain('fax "machine"');
RESET client_min_messages;
SELECT id, group_name, attempt, shown(headers) FROM jobs ORDER BY id;

-- The headers of two rows name no origin.  They move only if the caller names them and a group.
SELECT ruststream.redrive('jobs');
SELECT count(*) FROM jobs WHERE group_name = 'dead';
SELECT ruststream.redrive('jobs', group_name => 'fax');
SELECT ruststream.redrive('jobs', 5, 'fax') + ruststream.redrive('jobs', 6, 'fax') AS adopted;
SELECT ruststream.redrive('jobs', group_name => 'fax');
SELECT ruststream.redrive('jobs', group_name => 'fax');
SELECT ruststream.redrive('jobs');
SELECT id, group_name, attempt, retry_after <= now() AS is_due, priority, headers FROM jobs ORDER BY id;
UPDATE mood SET fails = false;
CALL ruststream.drain('mail');
CALL ruststream.drain('fax "machine"');
SELECT count(*) FROM jobs;

-- Headers of type json keep their values, even if jsonb would refuse them.
CREATE TABLE texts (id int PRIMARY KEY, grp varchar NOT NULL, note json, payload jsonb DEFAULT '{}');
CREATE INDEX ON texts (grp, id);
SELECT ruststream.attach_queue('texts', 'id', group_column => 'grp', headers_column => 'note', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('texts', 'texts', 'serve', workers => 0, dead_letter => 'dead texts', on_error => 'dead_letter');
INSERT INTO texts VALUES (1, 'texts', NULL), (2, 'texts', ' { } '), (3, 'texts', E'\t{"a": {"b": {}}, "z": "1"} \n'),
	(4, 'texts', '{"a": "\u0000"}'), (5, 'texts', '[1, 2]'), (6, 'texts', 'null'), (7, 'texts', '{"a":"}"}');
UPDATE mood SET fails = true;
SET client_min_messages = error;
CALL ruststream.drain('texts');
RESET client_min_messages;
SELECT id, grp, regexp_replace(note::text, '\d{4}-\d\d-\d\dT[0-9:.]+\+00:00', 'now') AS note FROM texts ORDER BY id;
SELECT id, shown(note::jsonb) FROM texts WHERE id IN (3, 7) ORDER BY id;
SELECT ruststream.redrive('texts');
SELECT * FROM texts ORDER BY id;

-- A call concerns one queue, whoever else has a dead-letter group of that name.
SELECT ruststream.subscribe('namesake', ruststream.create_queue('namesake', groups => true), NULL, dead_letter => 'dead');
INSERT INTO namesake (group_name) VALUES ('dead');
ALTER TABLE namesake OWNER TO regress_ruststream_stranger;
INSERT INTO jobs (group_name, headers) VALUES ('dead', '{"ruststream-origin-group": "mail"}');
SELECT ruststream.redrive('jobs');
SELECT group_name FROM namesake;
DELETE FROM jobs;

-- If a subscription reads a dead-letter group, its own dead letters go back one step.
SELECT ruststream.subscribe('dead', 'jobs', NULL, dead_letter => 'buried');
INSERT INTO jobs (group_name) VALUES ('buried');
SELECT ruststream.redrive('jobs');
DELETE FROM jobs RETURNING group_name;
SELECT ruststream.unsubscribe('dead');

------------------------------------------------- tasks that end in their rows
SELECT ruststream.create_queue('orders', 'lease', groups => true, fifo => true, unique_key => true);
SELECT ruststream.subscribe('orders', 'orders', 'serve', workers => 0, group_name => '*', on_error => 'retry_after', max_attempts => 2, retry_delay => '0');
INSERT INTO orders (id, group_name, unique_key, headers, payload)
SELECT n, CASE WHEN n < 4 THEN 'a' ELSE 'b' END, 'key ' || n, '{"mine": "1"}', '{}' FROM generate_series(5, 1, -1) AS n;
SET client_min_messages = error;
CALL ruststream.drain('orders');
RESET client_min_messages;
-- None of these rows is dead.  The application has reopened the last one itself.
INSERT INTO orders (id, group_name, attempt, processed_at, outcome) VALUES (6, 'a', 2, now(), 'completed'),
	(7, 'a', 2, now(), 'discarded'), (8, 'a', 2, now(), 'cancelled'), (9, 'a', 2, now(), NULL), (10, 'a', 2, NULL, 'dead');
SELECT id, headers ->> 'ruststream-sqlstate' AS sqlstate FROM ruststream.dead_letters('orders');
BEGIN;
SELECT ruststream.redrive('orders');
ROLLBACK;
SELECT ruststream.redrive('orders', 5, 'a') AS other_group, ruststream.redrive('orders', 6) AS completed,
	ruststream.redrive('orders', 5) AS by_id, ruststream.redrive('orders', '5') AS again,
	ruststream.redrive('orders', group_name => 'a') AS by_group;
SELECT id, attempt, processed_at IS NOT NULL AS has_ended, outcome, locked_until, unique_key, headers FROM orders ORDER BY id;
-- The tasks join the end of their FIFO group, in the order of their ids.
UPDATE mood SET fails = false;
CALL ruststream.drain('orders');
SELECT id, outcome FROM orders WHERE id IN (1, 2, 3, 10) ORDER BY processed_at;

-- The result does not count a row that a trigger keeps.
CREATE FUNCTION swallow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
CREATE TRIGGER swallow BEFORE UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION swallow();
SELECT ruststream.redrive('orders');
DROP TRIGGER swallow ON orders;

-- Dead letters are found among many rows without a sequential scan.
INSERT INTO jobs (group_name, payload) SELECT 'mail', '{}' FROM generate_series(1, 20000);
INSERT INTO jobs (group_name, headers) SELECT 'dead', '{"ruststream-origin-group": "mail"}' FROM generate_series(1, 10);
SELECT pg_stat_force_next_flush();
CREATE TABLE before AS SELECT coalesce(seq_scan, 0) AS seq_scan, coalesce(idx_tup_fetch, 0) AS fetched
FROM pg_stat_user_tables WHERE relid = 'jobs'::regclass;
SELECT ruststream.redrive('jobs', group_name => 'mail');
SELECT pg_stat_force_next_flush();
SELECT t.seq_scan - b.seq_scan AS scans, t.idx_tup_fetch - b.fetched <= 50 AS few_fetched
FROM pg_stat_user_tables AS t, before AS b WHERE t.relid = 'jobs'::regclass;
DELETE FROM jobs;

-- With the argument id, only that dead letter moves.
INSERT INTO jobs (id, group_name, payload) OVERRIDING SYSTEM VALUE VALUES (70001, 'dead', '{}'), (70002, 'dead', '{}');
SELECT ruststream.redrive('jobs', group_name => 'mail', id => '70002');
SELECT ruststream.redrive('jobs', group_name => 'mail', id => '70003');
SELECT id, group_name FROM jobs ORDER BY id;
DELETE FROM jobs;

-- Our statements do not use the caller's search path.
CREATE SCHEMA rs_trap;
CREATE FUNCTION rs_trap.trap() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'caught'; END $$;
CREATE FUNCTION rs_trap.eq(bigint, bigint) RETURNS boolean LANGUAGE sql AS 'SELECT rs_trap.trap()';
CREATE OPERATOR rs_trap.= (LEFTARG = bigint, RIGHTARG = bigint, FUNCTION = rs_trap.eq);
CREATE FUNCTION rs_trap.eq(text, text) RETURNS boolean LANGUAGE sql AS 'SELECT rs_trap.trap()';
CREATE OPERATOR rs_trap.= (LEFTARG = text, RIGHTARG = text, FUNCTION = rs_trap.eq);
CREATE FUNCTION rs_trap.jsonb_typeof(jsonb) RETURNS text LANGUAGE sql AS $$ SELECT 'x' FROM rs_trap.trap() $$;
INSERT INTO jobs (group_name, payload, headers) VALUES ('dead', '{}', '{"ruststream-origin-group": "mail"}');
SET search_path = rs_trap, pg_catalog, rs_redrive;
SELECT ruststream.redrive('orders', 4);
SELECT ruststream.redrive('jobs');
SET search_path = rs_redrive;
DROP SCHEMA rs_trap CASCADE;

---------------------------------------------------------- single dead letters
SELECT ruststream.create_queue('single');
SELECT ruststream.subscribe('single', 'single', 'serve', workers => 0, max_attempts => 1);
SELECT ruststream.subscribe('some', 'jobs', 'serve', workers => 0, max_attempts => 1, dead_letter => 'some dead');
SELECT ruststream.publish('single', to_jsonb(n)), ruststream.publish('jobs', to_jsonb(n), 'some') FROM generate_series(1, 3) AS n;
UPDATE mood SET fails = true;
SET client_min_messages = error;
CALL ruststream.drain('single');
CALL ruststream.drain('some');
RESET client_min_messages;
SELECT id, attempt, payload, shown(headers::jsonb) ->> 'ruststream-reason' AS reason FROM ruststream.dead_letters('single') LIMIT 2;
SELECT attempt, payload FROM ruststream.dead_letters('some');
SELECT ruststream.redrive('single', id => '2'), ruststream.redrive('single', id => '2');
SELECT ruststream.redrive('jobs', id => (SELECT max(id)::text FROM jobs));
SELECT id, payload FROM single WHERE processed_at IS NULL;
SELECT payload FROM jobs WHERE group_name = 'some';
SELECT payload FROM ruststream.dead_letters('some');

----------------------------------------------------------------- published_at
-- The column keeps its value, whether the task has died in its row or in a dead-letter group.
SET client_min_messages = error;
UPDATE mood SET fails = true;
SELECT ruststream.create_queue('aged', groups => true, partition_key => true);
SELECT ruststream.subscribe('in_row', 'aged', 'serve', workers => 0, max_attempts => 1);
SELECT ruststream.subscribe('in_group', 'aged', 'serve', workers => 0, max_attempts => 1, dead_letter => 'dead');
INSERT INTO aged (group_name, partition_key, published_at, payload)
SELECT g, k, '2020-01-01', '{}' FROM unnest('{in_row,in_group}'::text[]) AS g, unnest('{a,b}'::text[]) AS k ORDER BY g DESC, k;
CALL ruststream.drain('in_row');
CALL ruststream.drain('in_group');
SELECT ruststream.redrive('aged');
SELECT id, group_name, published_at = '2020-01-01' AS is_kept FROM aged ORDER BY id;
-- The wait and the attempts count from the redrive.
SELECT subscription, ready, oldest < '1 day' AS is_young FROM ruststream.status WHERE subscription IN ('in_row', 'in_group') ORDER BY 1;
SELECT ruststream.cancel('aged', 1);
SELECT substring(explanation FROM 'after \d+ attempts?') FROM ruststream.why('aged', 1);
-- The delay index takes these tasks for delayed ones whose time has come.
UPDATE mood SET fails = false;
CALL ruststream.drain('in_row');
CALL ruststream.drain('in_group');
SELECT id, outcome FROM aged ORDER BY id;
RESET client_min_messages;

----------------------------------------------------------------------- errors
\set VERBOSITY default
\set SHOW_CONTEXT never
SELECT ruststream.redrive(NULL);
SELECT ruststream.redrive('single', (SELECT id FROM single WHERE id < 0));
SELECT * FROM ruststream.dead_letters('nobody');
SELECT ruststream.redrive('mood');
CREATE FUNCTION yearly() RETURNS void LANGUAGE sql AS '';
BEGIN;
SET LOCAL client_min_messages = error;
SELECT FROM ruststream.schedule('yearly', '@yearly', 'yearly');
SELECT ruststream.redrive('ruststream.schedule');
ROLLBACK;
SELECT ruststream.redrive('single', group_name => 'mail');
SELECT ruststream.redrive('single', 'x');
SELECT ruststream.alter_subscription('single', dead_letter => 'dead');
GRANT USAGE ON SCHEMA rs_redrive TO regress_ruststream_stranger;
SET ROLE regress_ruststream_stranger;
SELECT ruststream.redrive('texts');
SELECT * FROM ruststream.dead_letters('single');
RESET ROLE;

SET client_min_messages = error;
DROP SCHEMA rs_redrive CASCADE;
DROP ROLE regress_ruststream_stranger;
