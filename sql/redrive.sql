-- The headers of dead letters contain their origin, and ruststream.redrive moves them back.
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
SELECT ruststream.create_queue('jobs', groups => true);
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

-- The headers of two rows name no origin.  They move only if the caller names a subscription.
SELECT ruststream.redrive('dead');
SELECT count(*) FROM jobs WHERE group_name = 'dead';
SELECT ruststream.redrive('dead', subscription => 'fax "machine"');
SELECT ruststream.redrive('dead', subscription => 'fax "machine"');
SELECT ruststream.redrive('dead');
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
SELECT ruststream.redrive('dead texts');
SELECT * FROM texts ORDER BY id;

---------------------------------------------------------- dead-letter tables
-- Two queues with different columns share one dead-letter table.
SELECT ruststream.create_queue('orders', keep_processed => true);
CREATE TABLE bills (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, headers jsonb, payload jsonb, tries int NOT NULL,
	due timestamptz NOT NULL DEFAULT clock_timestamp(), twice text GENERATED ALWAYS AS (payload::text || payload::text) STORED);
CREATE INDEX ON bills (due, id);
SELECT ruststream.attach_queue('bills', 'id', headers_column => 'headers', payload_column => 'payload', attempt_column => 'tries',
	retry_after_column => 'due', delete_finished => true);
CREATE TABLE "dead letters" (LIKE orders);
ALTER TABLE "dead letters" ADD tries int, ADD due timestamptz NOT NULL DEFAULT clock_timestamp(), ADD since timestamptz DEFAULT now(),
	ALTER attempt DROP NOT NULL, ALTER priority SET DEFAULT 0, ALTER retry_after DROP NOT NULL;
SELECT ruststream.subscribe('orders', 'orders', 'serve', workers => 0, dead_letter => '"dead letters"', max_attempts => 3, retry_delay => '0');
SELECT ruststream.subscribe('bills', 'bills', 'serve', workers => 0, dead_letter => '"dead letters"', max_attempts => 1);
SELECT ruststream.publish('orders', '{"order": 1}', priority => 7, headers => '{"mine": "1"}');
SELECT ruststream.publish('orders', '{"order": 2}');
INSERT INTO bills (headers, payload, tries) SELECT NULL, '{"bill": 1}', 1;
SET client_min_messages = error;
CALL ruststream.drain('orders');
CALL ruststream.drain('bills');
RESET client_min_messages;
SELECT id, payload, attempt, tries, shown(headers) FROM "dead letters" ORDER BY payload;
INSERT INTO "dead letters" (id, payload, headers, tries) VALUES (100, '{"bill": 2}', '{}', 4), (101, '{"bill": 3}', '{"ruststream-origin-queue": "gone.q"}', 4);
SELECT ruststream.redrive('"dead letters"');
SELECT ruststream.redrive('rs_redrive."dead letters"', subscription => 'bills');
SELECT count(*) FROM "dead letters";
SELECT id, priority, attempt, retry_after <= now() AS is_due, processed_at, headers, payload FROM orders ORDER BY id;
SELECT id, headers, payload, tries, due <= now() AS is_due, twice FROM bills ORDER BY id;
UPDATE mood SET fails = false;
CALL ruststream.drain('orders');
CALL ruststream.drain('bills');
SELECT count(*) FILTER (WHERE processed_at IS NULL) FROM orders;
SELECT count(*) FROM bills;

-- Rows that were processed in the dead-letter table remain.  So does a row whose id exists in the
-- queue again.
UPDATE mood SET fails = true;
CREATE TABLE kept (LIKE orders INCLUDING ALL);
SELECT ruststream.attach_queue('kept', 'id', processed_at_column => 'processed_at', priority_column => 'priority', retry_after_column => 'retry_after');
SELECT ruststream.alter_subscription('orders', dead_letter => 'kept', max_attempts => 1);
SELECT ruststream.publish('orders', '{}'), ruststream.publish('orders', '{}');
SET client_min_messages = error;
CALL ruststream.drain('orders');
RESET client_min_messages;
UPDATE kept SET processed_at = now() WHERE id = (SELECT min(id) FROM kept);
SELECT ruststream.redrive('kept');
SELECT count(*), count(processed_at) FROM kept;
SET client_min_messages = error;
CALL ruststream.drain('orders');
RESET client_min_messages;
INSERT INTO orders (id, payload) OVERRIDING SYSTEM VALUE SELECT id, '{}' FROM kept WHERE processed_at IS NULL;
SELECT ruststream.redrive('kept');
SELECT count(*), count(processed_at) FROM kept;

-- If a trigger prevents the insert, the row is not lost.
DELETE FROM orders;
CREATE FUNCTION swallow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
CREATE TRIGGER swallow BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION swallow();
SELECT ruststream.redrive('kept');
SELECT count(*), count(processed_at) FROM kept;
DROP TRIGGER swallow ON orders;

-- redrive moves many rows in several chunks.
DELETE FROM kept;
INSERT INTO kept (id, payload) OVERRIDING SYSTEM VALUE SELECT i, '{}' FROM generate_series(1, 3500) AS i;
SELECT ruststream.redrive('kept');
SELECT count(*), min(id), max(id), max(attempt) FROM orders;
DELETE FROM orders;

-- A partitioned table, whose rows have the same ctid in different partitions.
CREATE TABLE parted (LIKE orders) PARTITION BY HASH (id);
CREATE TABLE parted_0 PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 1);
SELECT ruststream.alter_subscription('orders', dead_letter => 'parted');
INSERT INTO parted (id, priority, retry_after, attempt, headers, payload) SELECT i, 0, now(), 9, '{}', '{}' FROM generate_series(1, 40) AS i;
SELECT ruststream.redrive('parted', id => '7');
SELECT (SELECT count(*) FROM parted), array_agg(id ORDER BY id) FROM orders;
SELECT ruststream.redrive('parted');
SELECT (SELECT count(*) FROM parted), count(*) FROM orders;
DELETE FROM orders;

-- Dead letters are found among many rows without a sequential scan.
SELECT ruststream.alter_subscription('orders', dead_letter => 'kept');
INSERT INTO jobs (group_name, payload) SELECT 'mail', '{}' FROM generate_series(1, 20000);
INSERT INTO jobs (group_name, payload) SELECT 'dead', '{}' FROM generate_series(1, 10);
SELECT pg_stat_force_next_flush();
CREATE TABLE before AS SELECT coalesce(seq_scan, 0) AS seq_scan, coalesce(idx_tup_fetch, 0) AS fetched
FROM pg_stat_user_tables WHERE relid = 'jobs'::regclass;
SELECT ruststream.redrive('dead', subscription => 'mail');
SELECT pg_stat_force_next_flush();
SELECT t.seq_scan - b.seq_scan AS scans, t.idx_tup_fetch - b.fetched <= 50 AS few_fetched
FROM pg_stat_user_tables AS t, before AS b WHERE t.relid = 'jobs'::regclass;
DELETE FROM jobs;

-- With the argument id, only that dead letter moves.
INSERT INTO jobs (id, group_name, payload) OVERRIDING SYSTEM VALUE VALUES (70001, 'dead', '{}'), (70002, 'dead', '{}');
SELECT ruststream.redrive('dead', subscription => 'mail', id => '70002');
SELECT ruststream.redrive('dead', subscription => 'mail', id => '70003');
SELECT id, group_name FROM jobs ORDER BY id;
DELETE FROM jobs;
INSERT INTO kept (id, payload) OVERRIDING SYSTEM VALUE VALUES (70001, '{}'), (70002, '{}');
SELECT ruststream.redrive('kept', id => '70002');
SELECT (SELECT array_agg(id) FROM kept) AS kept, array_agg(id) AS orders FROM orders;
SELECT ruststream.redrive('kept', id => 'x');
DELETE FROM kept;
DELETE FROM orders;

-- While redrive processes one queue, a trigger changes the type of the next queue's id column.  The queues are
-- processed in the order of their subscriptions, wherever an update has moved their rows.
SELECT ruststream.create_queue('swept_first', groups => true);
CREATE TABLE swept_second (id text PRIMARY KEY, group_name text NOT NULL, payload jsonb);
CREATE INDEX ON swept_second (group_name, id);
SELECT ruststream.attach_queue('swept_second', 'id', payload_column => 'payload', group_column => 'group_name',
	delete_finished => true);
CREATE FUNCTION swept(payload jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe(name, name, 'swept', group_name => 'a', dead_letter => 'swept', workers => 0)
FROM unnest(ARRAY['swept_first', 'swept_second']) AS name;
DO $$ BEGIN PERFORM ruststream.pause('swept_first'); END $$;
INSERT INTO swept_first (group_name, payload) VALUES ('swept', '{}');
INSERT INTO swept_second VALUES ('1', 'swept', '{}');
CREATE FUNCTION alter_next() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	ALTER TABLE rs_redrive.swept_second ALTER id TYPE bigint USING 4096;
	RETURN NULL;
END $$;
CREATE TRIGGER alter_next AFTER UPDATE ON swept_first FOR EACH ROW EXECUTE FUNCTION alter_next();
SELECT ruststream.redrive('swept');
SELECT ruststream.unsubscribe(name) FROM unnest(ARRAY['swept_first', 'swept_second']) AS name;

-- Our statements do not use the caller's search path.
CREATE SCHEMA rs_trap;
CREATE FUNCTION rs_trap.trap() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'caught'; END $$;
CREATE FUNCTION rs_trap.eq(bigint, bigint) RETURNS boolean LANGUAGE sql AS 'SELECT rs_trap.trap()';
CREATE OPERATOR rs_trap.= (LEFTARG = bigint, RIGHTARG = bigint, FUNCTION = rs_trap.eq);
CREATE FUNCTION rs_trap.unnest(bigint[]) RETURNS SETOF bigint LANGUAGE sql AS 'SELECT 1::bigint FROM rs_trap.trap()';
CREATE FUNCTION rs_trap.jsonb_typeof(jsonb) RETURNS text LANGUAGE sql AS $$ SELECT 'x' FROM rs_trap.trap() $$;
INSERT INTO kept (id, payload) OVERRIDING SYSTEM VALUE VALUES (1, '{}');
INSERT INTO jobs (group_name, payload, headers) VALUES ('dead', '{}', '{"ruststream-origin-group": "mail"}');
SET search_path = rs_trap, pg_catalog, rs_redrive;
SELECT ruststream.redrive('kept');
SELECT ruststream.redrive('dead');
SET search_path = rs_redrive;
DROP SCHEMA rs_trap CASCADE;

---------------------------------------------------------- single dead letters
SELECT ruststream.create_queue('single');
CREATE TABLE single_dead (LIKE single);
SELECT ruststream.subscribe('single', 'single', 'serve', workers => 0, max_attempts => 1, dead_letter => 'single_dead');
SELECT ruststream.subscribe('some', 'jobs', 'serve', workers => 0, max_attempts => 1, dead_letter => 'some dead');
SELECT ruststream.publish('single', to_jsonb(n)), ruststream.publish('jobs', to_jsonb(n), 'some') FROM generate_series(1, 3) AS n;
UPDATE mood SET fails = true;
SET client_min_messages = error;
CALL ruststream.drain('single');
CALL ruststream.drain('some');
RESET client_min_messages;
SELECT id, attempt, payload, shown(headers::jsonb) ->> 'ruststream-reason' AS reason FROM ruststream.dead_letters('single') LIMIT 2;
SELECT attempt, payload FROM ruststream.dead_letters('some');
SELECT ruststream.redrive('single_dead', id => '2'), ruststream.redrive('single_dead', id => '2');
SELECT ruststream.redrive('some dead', id => (SELECT max(id)::text FROM jobs));
SELECT id, payload FROM single;
SELECT payload FROM jobs WHERE group_name = 'some';
SELECT payload FROM ruststream.dead_letters('some');

----------------------------------------------------------------------- errors
\set VERBOSITY default
\set SHOW_CONTEXT never
SELECT ruststream.redrive(NULL);
SELECT * FROM ruststream.dead_letters('nobody');
SELECT ruststream.redrive('nowhere');
SELECT ruststream.redrive('a.b.c');
SELECT ruststream.redrive('dead', subscription => 'nobody');
SELECT ruststream.redrive('nowhere', subscription => 'orders');
CREATE TABLE dead (LIKE orders);
SELECT ruststream.alter_subscription('bills', reset => ARRAY['dead_letter', 'max_attempts']);
SELECT ruststream.alter_subscription('orders', dead_letter => 'dead');
SELECT ruststream.redrive('dead');
SELECT ruststream.redrive('rs_redrive.dead');
GRANT USAGE ON SCHEMA rs_redrive TO regress_ruststream_stranger;
SET ROLE regress_ruststream_stranger;
SELECT ruststream.redrive('rs_redrive.dead');
SELECT ruststream.redrive('dead texts');
SELECT * FROM ruststream.dead_letters('single');
RESET ROLE;

SET client_min_messages = error;
DROP SCHEMA rs_redrive CASCADE;
DROP ROLE regress_ruststream_stranger;
