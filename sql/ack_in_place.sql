-- In the row lock form, an ack deletes its row without a statement.  No user may notice that,
-- except by the speed.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
\set superuser :USER
CREATE ROLE regress_rs_place LOGIN;
CREATE SCHEMA rs_place;
GRANT ALL ON SCHEMA rs_place TO regress_rs_place;
\connect - regress_rs_place
SET search_path = rs_place;

CREATE TABLE jobs (id int PRIMARY KEY, payload text);
ALTER TABLE jobs ALTER payload SET STORAGE EXTERNAL;
CREATE TABLE log (number serial, entry text);
CREATE FUNCTION handle(job jobs) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_place.log (entry) SELECT format('%s sees %s', job.id, array_agg(id ORDER BY id)) FROM rs_place.jobs;
	EXECUTE job.payload;
END $$;
CREATE FUNCTION note() RETURNS trigger
LANGUAGE plpgsql AS $$ BEGIN INSERT INTO rs_place.log (entry) VALUES (TG_WHEN || ' ' || TG_LEVEL); RETURN OLD; END $$;
SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('place', 'jobs', 'handle', workers => 0, deliveries_per_commit => 10, max_commit_wait => '60 s', retry_delay => '1 h');
CREATE FUNCTION result(OUT log text, OUT remaining int[]) LANGUAGE sql AS $$
	WITH gone AS (DELETE FROM log RETURNING *) SELECT string_agg(entry, ', ' ORDER BY number), ARRAY(SELECT id FROM jobs ORDER BY id) FROM gone
$$;
\set run 'INSERT INTO jobs VALUES (1, ''''), (2, ''''); CALL ruststream.drain(''place'', 2); SELECT * FROM result();'

-- A later handler does not see the row.  Its large value is deleted, too.
INSERT INTO jobs VALUES (1, repeat(' ', 10000)), (2, '');
CALL ruststream.drain('place');
SELECT * FROM result();
SELECT FROM pg_stat_force_next_flush();
SELECT pg_stat_get_tuples_deleted(reltoastrelid) > 0 AS deleted FROM pg_class WHERE oid = 'jobs'::regclass;

-- The acks do not search the index.
INSERT INTO jobs SELECT i, '' FROM generate_series(1, 10) AS i;
SET enable_indexscan = off;
SET enable_bitmapscan = off;
SELECT FROM pg_stat_force_next_flush();
SELECT idx_scan AS before FROM pg_stat_user_tables WHERE relid = 'jobs'::regclass \gset
CALL ruststream.drain('place');
SELECT FROM pg_stat_force_next_flush();
SELECT idx_scan - :before < 10 AS few_scans FROM pg_stat_user_tables WHERE relid = 'jobs'::regclass;
TRUNCATE log;

-- Neither do those of a queue without retention.  With history, the acks of a batch are one command.
SELECT ruststream.create_queue('brief', retention => '0'), ruststream.create_queue('kept');
CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION batch(kept[]) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('brief', 'brief', 'nothing', workers => 0),
	ruststream.subscribe('kept', 'kept', 'batch', workers => 0, batch_size => 10, transactional => false);
SELECT count(ruststream.publish('brief', '1')), count(ruststream.publish('kept', '1')) FROM generate_series(1, 10);
CALL ruststream.drain('brief');
CALL ruststream.drain('kept');
SELECT FROM pg_stat_force_next_flush();
SELECT pg_stat_get_tuples_deleted('brief'::regclass) AS deleted, pg_stat_get_numscans('brief_pkey'::regclass) AS scans;
SELECT count(outcome) AS ended, count(DISTINCT cmin::text) AS commands FROM kept;

-- A handler changes its row, deletes it, or gives its location to another row.
INSERT INTO jobs VALUES (1, 'UPDATE rs_place.jobs SET payload = payload WHERE id = 1'), (2, 'DELETE FROM rs_place.jobs WHERE id = 2');
CALL ruststream.drain('place');
SELECT * FROM result();
TRUNCATE jobs;
INSERT INTO jobs VALUES (1, $$TRUNCATE rs_place.jobs; INSERT INTO rs_place.jobs VALUES (7, '')$$);
CALL ruststream.drain('place');
SELECT * FROM result();

-- The same in a partition, also if the queue has a trigger.  Row 2 is gone, and must not be delivered.
CREATE TABLE parted (LIKE jobs INCLUDING ALL) PARTITION BY RANGE (id);
CREATE TABLE part PARTITION OF parted DEFAULT;
CREATE TRIGGER note BEFORE UPDATE ON parted FOR EACH ROW EXECUTE FUNCTION note();
CREATE FUNCTION handle_parted(job parted) RETURNS void LANGUAGE sql AS 'SELECT rs_place.handle(ROW(job.id, job.payload))';
SELECT ruststream.attach_queue('parted', 'id', delete_finished => true);
SELECT ruststream.subscribe('parted', 'parted', 'handle_parted', workers => 0, deliveries_per_commit => 10, max_commit_wait => '60 s');
INSERT INTO parted VALUES (1, $$TRUNCATE rs_place.part; INSERT INTO rs_place.parted VALUES (7, ''), (8, '')$$), (2, '');
CALL ruststream.drain('parted');
SELECT log FROM result();

-- Each kind of trigger fires, and so do rules and foreign keys.
CREATE TRIGGER note BEFORE DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION note();
:run
CREATE OR REPLACE TRIGGER note AFTER DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION note();
:run
CREATE OR REPLACE TRIGGER note BEFORE DELETE ON jobs EXECUTE FUNCTION note();
:run
CREATE OR REPLACE TRIGGER note AFTER DELETE ON jobs EXECUTE FUNCTION note();
:run
DROP TRIGGER note ON jobs;
CREATE RULE note AS ON DELETE TO jobs DO ALSO INSERT INTO log (entry) VALUES ('rule');
:run
DROP RULE note ON jobs;
CREATE TABLE child (job int REFERENCES jobs ON DELETE SET NULL);
INSERT INTO jobs VALUES (1, 'INSERT INTO rs_place.child VALUES (1)');
CALL ruststream.drain('place');
SELECT count(job) FROM child;
DROP TABLE child;
TRUNCATE log;

-- A policy keeps a row from being deleted.
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY everything ON jobs USING (true);
CREATE POLICY keep ON jobs AS RESTRICTIVE FOR DELETE USING (id <> 2);
:run
ALTER TABLE jobs DISABLE ROW LEVEL SECURITY;
TRUNCATE jobs;

-- So does a publication, if the table has no replica identity.
ALTER TABLE jobs REPLICA IDENTITY NOTHING;
\connect - :superuser
SET search_path = rs_place;
SET client_min_messages = error;
CREATE PUBLICATION rs_place FOR TABLE jobs WITH (publish = 'delete');
\connect - regress_rs_place
SET search_path = rs_place;
:run
\connect - :superuser
SET search_path = rs_place;
DROP PUBLICATION rs_place;

SET client_min_messages = error;
DROP SCHEMA rs_place CASCADE;
DROP ROLE regress_rs_place;
