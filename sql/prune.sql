-- The sessions that deliver delete the rows whose retention is over.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_prune;
SET search_path = rs_prune;
SET client_min_messages = warning;
CREATE FUNCTION work(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs'), 'work', workers => 0);
-- Begin again with this many expired rows.  After resume, a pass is due.
CREATE PROCEDURE fill(n integer) LANGUAGE sql AS $$
	DELETE FROM jobs;
	INSERT INTO jobs (id, processed_at) SELECT -i, timestamptz '2000-01-01' + i * interval '1 s' FROM generate_series(1, n) AS i;
	SELECT ruststream.resume('jobs');
$$;

-- Dead, recent and reopened rows stay.  Many rows may have the same time.
INSERT INTO jobs (processed_at, outcome)
SELECT now() - interval '25 h', ('{completed,discarded,cancelled,NULL,dead}'::text[])[i % 5 + 1] FROM generate_series(1, 3000) AS i;
INSERT INTO jobs (processed_at, outcome, retry_after) VALUES (now() - interval '23 h', 'completed', now()), (NULL, 'cancelled', '2200-01-01');
CALL ruststream.drain('jobs');
SELECT outcome, count(*) FROM jobs GROUP BY 1 ORDER BY 1;

CALL fill(3);
CALL ruststream.work('0', 'jobs');
SELECT count(*) AS after_work FROM jobs;
CALL fill(3);
CALL ruststream.wait('jobs', '0');
SELECT count(*) AS after_wait FROM jobs;

-- An empty claim prunes, and reads no recent row for that.
CALL fill(3);
INSERT INTO jobs (processed_at) SELECT now() FROM generate_series(1, 500);
CREATE VIEW reads AS SELECT seq_tup_read + idx_tup_fetch AS n FROM pg_stat_xact_user_tables WHERE relid = 'jobs'::regclass;
BEGIN;
SELECT n AS before FROM reads \gset
SELECT id FROM ruststream.claim('jobs');
SELECT n - :before < 20 FROM reads;
COMMIT;
SELECT count(*) AS after_claim FROM jobs;

-- With row locks, only the last settlement prunes, so no handler runs while the rows are locked.
CALL fill(3);
INSERT INTO jobs (id) VALUES (1), (2);
BEGIN;
SELECT id FROM ruststream.claim('jobs', 2);
SELECT ruststream.settle('jobs', '1');
SELECT count(*) FROM jobs WHERE id < 0;
SELECT ruststream.settle('jobs', '2');
SELECT count(*) FROM jobs WHERE id < 0;
COMMIT;

-- A serializable transaction does not prune, and neither does a paused subscription.
CALL fill(3);
BEGIN ISOLATION LEVEL SERIALIZABLE;
SELECT id FROM ruststream.claim('jobs');
COMMIT;
SELECT ruststream.pause('jobs');
CALL ruststream.wait('jobs', '0');
SELECT count(*) FROM jobs;

-- With leases, the claim prunes.
SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease'), NULL);
INSERT INTO leased (processed_at) VALUES ('2000-01-01'), (NULL);
SELECT id FROM ruststream.claim('leased');
SELECT id FROM leased;

-- More rows than one step cannot be deleted.  The rows behind them are, and there is one warning.
CALL fill(1200);
CREATE TABLE receipt (job bigint PRIMARY KEY REFERENCES jobs INITIALLY DEFERRED);
INSERT INTO receipt SELECT -i FROM generate_series(1, 1100) AS i;
INSERT INTO jobs (id) VALUES (1);
CALL ruststream.drain('jobs');
CALL ruststream.drain('jobs');
SELECT outcome, count(*) FROM jobs GROUP BY 1 ORDER BY 1;

-- The deferred violation does not fail the commit of a worker outside the server.
TRUNCATE receipt;
CALL fill(3);
INSERT INTO receipt VALUES (-1);
INSERT INTO jobs (id) VALUES (1);
SELECT ruststream.settle('jobs', id) FROM ruststream.claim('jobs');
SELECT id, outcome FROM jobs ORDER BY id;
DROP TABLE receipt;

-- status shows these failures, which share one record and leave the state alone.
SELECT state, last_error FROM ruststream.status WHERE subscription = 'jobs';
SELECT count(*) FROM ruststream.failure WHERE subscription = 'jobs';

-- A trigger keeps rows without an error, even more than a step of them with one time.  It has the usual search path.
CALL fill(1200);
UPDATE jobs SET processed_at = '-infinity' WHERE id >= -1100;
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM work(NULL); RETURN NULL; END';
CREATE TRIGGER keep BEFORE DELETE ON jobs FOR EACH ROW WHEN (OLD.id >= -1100) EXECUTE FUNCTION keep();
CALL ruststream.drain('jobs');
SELECT count(*) FROM jobs;

-- An attached table is pruned only on request, and then in each partition.  A row with the same id stays.
CREATE TABLE parts (id serial, tenant int, payload jsonb, "Done" timestamptz, PRIMARY KEY (id, tenant)) PARTITION BY LIST (tenant);
CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1);
CREATE TABLE parts_2 PARTITION OF parts FOR VALUES IN (2);
CREATE TABLE parts_3 PARTITION OF parts DEFAULT;
CREATE INDEX ON parts (id) WHERE "Done" IS NULL;
CREATE INDEX ON parts ("Done") WHERE "Done" IS NOT NULL;
SELECT ruststream.attach_queue('parts', 'id', payload_column => 'payload', processed_at_column => 'Done');
SELECT ruststream.subscribe('parts', 'parts', 'work', workers => 0);
INSERT INTO parts VALUES (1, 1, '1', '2000-01-01'), (2, 3, '1', '2000-01-01'), (2, 4, '1', now());
CALL ruststream.drain('parts');
SELECT ruststream.attach_queue('parts', 'id', payload_column => 'payload', processed_at_column => 'Done', retention => '1000 years');
CALL ruststream.drain('parts');
SELECT count(*) FROM parts;
SELECT ruststream.attach_queue('parts', 'id', payload_column => 'payload', processed_at_column => 'Done', retention => '1 month');
CALL ruststream.drain('parts');
SELECT id, tenant FROM parts;

-- A foreign key that cascades, even from one partition, stops pruning until the owner consents.
\set attach 'SELECT ruststream.attach_queue(''parts'', ''id'', payload_column => ''payload'', processed_at_column => ''Done'''
CREATE TABLE line (id int, tenant int, FOREIGN KEY (id, tenant) REFERENCES parts_3 ON DELETE CASCADE);
INSERT INTO line VALUES (2, 4);
UPDATE parts SET "Done" = '2000-01-01';
CALL ruststream.drain('parts');
SELECT explanation, (SELECT count(*) FROM line) FROM ruststream.status WHERE subscription = 'parts';
:attach, retention => '1 day', cascade => true);
CALL ruststream.drain('parts');
SELECT explanation, (SELECT count(*) FROM line) FROM ruststream.status WHERE subscription = 'parts';

-- attach_queue also removes the consent.  A retention of zero needs it too.
:attach, retention => '1 day');
:attach, retention => '0');
:attach, retention => '0', cascade => true);
INSERT INTO parts VALUES (3, 4, '1');
INSERT INTO line VALUES (3, 4);
CALL ruststream.drain('parts');
SELECT explanation, (SELECT count(*) FROM line) FROM ruststream.status WHERE subscription = 'parts';

-- create_queue neither gives nor removes the consent, and definitions() has it.
CREATE TABLE invoice (job bigint REFERENCES leased ON DELETE CASCADE);
CREATE VIEW attaching AS SELECT d FROM ruststream.definitions() AS d WHERE d ~ 'attach_queue.*rs_prune.leased';
SELECT ruststream.create_queue('leased', 'lease');
DO $$ BEGIN EXECUTE (SELECT replace(d, ');', ', cascade => true);') FROM attaching); END $$;
SELECT ruststream.create_queue('leased', 'lease', retention => '2 days');
SELECT substring(d FROM 'retention.*') FROM attaching;

-- While a migration replaces the outcome column, dead tasks look completed.  So nothing is pruned until it is over.
SELECT ruststream.subscribe('moved', ruststream.create_queue('moved'), 'work', workers => 0);
INSERT INTO moved (processed_at, outcome) VALUES ('2000-01-01', 'dead'), ('2000-01-01', 'completed');
ALTER TABLE moved RENAME outcome TO former;
ALTER TABLE moved ADD outcome text;
CALL ruststream.drain('moved');
UPDATE moved SET outcome = former;
ALTER TABLE moved DROP former;
SELECT ruststream.create_queue('moved'), ruststream.resume('moved');
CALL ruststream.drain('moved');
SELECT outcome FROM moved;

-- The parts of an interval may cancel each other, although each of them exceeds the range of a timestamp.
\set odd '4000000 months -120000000 days +0.01 seconds'
SELECT ruststream.subscribe('odd', ruststream.create_queue('odd', retention => :'odd'::interval + '30 s'), 'work',
	workers => 0);
CALL ruststream.drain('odd');
CALL ruststream.work(:'odd', 'odd');
CALL ruststream.wait('odd', :'odd');

-- Months and days that cancel each other do not lengthen a backoff, although real months have more than 30 days.
CREATE TABLE hasty (id int PRIMARY KEY, payload jsonb);
CREATE SEQUENCE tries;
CREATE FUNCTION fail_once(jsonb) RETURNS void LANGUAGE plpgsql AS $$BEGIN ASSERT nextval('tries') > 1; END$$;
SET client_min_messages = error;
SELECT ruststream.attach_queue('hasty', 'id', payload_column => 'payload', delete_finished => true) \gset
SELECT ruststream.subscribe('hasty', 'hasty', 'fail_once', workers => 0,
	retry_delay => '1200 months -36000 days +0.01 seconds', max_retry_delay => '0.01 seconds') \gset
INSERT INTO hasty VALUES (1, '{}');
CALL ruststream.drain('hasty');
SELECT count(*) FROM hasty;
SET client_min_messages = warning;

DROP SCHEMA rs_prune CASCADE;
