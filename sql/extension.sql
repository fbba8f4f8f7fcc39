-- The extension as a whole: the effects of dropping a queue or the extension, and of creating it
-- again.  test/derive/sql/objects.sql lists the objects of both extensions.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE ext_user;
CREATE SCHEMA ext_test AUTHORIZATION ext_user;
RESET client_min_messages;

--
-- The search path of the caller does not matter
--
SET ROLE ext_user;
SET search_path = ext_test, pg_catalog;
CREATE FUNCTION trap(text, text) RETURNS boolean LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE FUNCTION trap(oid, oid) RETURNS boolean LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE FUNCTION trap(bigint, bigint) RETURNS boolean LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE FUNCTION trap(int, int) RETURNS boolean LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE FUNCTION trap(timestamptz, timestamptz) RETURNS boolean LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE OPERATOR = (FUNCTION = trap, LEFTARG = text, RIGHTARG = text);
CREATE OPERATOR = (FUNCTION = trap, LEFTARG = oid, RIGHTARG = oid);
CREATE OPERATOR = (FUNCTION = trap, LEFTARG = bigint, RIGHTARG = bigint);
CREATE OPERATOR = (FUNCTION = trap, LEFTARG = int, RIGHTARG = int);
CREATE OPERATOR <= (FUNCTION = trap, LEFTARG = timestamptz, RIGHTARG = timestamptz);
CREATE FUNCTION now() RETURNS timestamptz LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE DOMAIN text AS pg_catalog.int4;
CREATE DOMAIN jsonb AS pg_catalog.int4;
CREATE TABLE queue (id int);
CREATE TABLE subscription (id int);
CREATE TEMP TABLE pg_class (id int);
CREATE TEMP TABLE failure_history (id int);

SELECT ruststream.create_queue('jobs', groups => true);
CREATE FUNCTION handler(pg_catalog.jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
SELECT ruststream.subscribe('ext', 'jobs', 'handler', workers => 0, dead_letter => 'dead', max_attempts => 3);
SELECT ruststream.alter_subscription('ext', max_attempts => 4);
SELECT ruststream.publish('jobs', '{"a": 1}', 'ext', delay => '0');
SELECT ruststream.pause('ext');
SELECT ruststream.resume('ext');
SELECT subscription, state, explanation, ready, dead FROM ruststream.status;
SELECT queue, ready FROM ruststream.stat_queue;
SELECT ruststream.unsubscribe('ext');
SELECT ruststream.detach_queue('jobs');
DROP TABLE jobs;
DROP TABLE pg_temp.pg_class, pg_temp.failure_history;
RESET search_path;
RESET ROLE;
SET client_min_messages = warning;
DROP OWNED BY ext_user CASCADE;
CREATE SCHEMA ext_test AUTHORIZATION ext_user;
RESET client_min_messages;

--
-- Drops
--
-- Drop objects of all kinds, and show what remains.
SET ROLE ext_user;
SET search_path = ext_test;
SELECT ruststream.create_queue('jobs');
CREATE FUNCTION handler(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
SELECT ruststream.subscribe('ext', 'jobs', 'handler', workers => 0);
CREATE TABLE other (id int PRIMARY KEY, a int, b int);
CREATE VIEW a_view AS SELECT * FROM other;
CREATE SEQUENCE a_sequence;
CREATE TYPE a_type AS (a int);
CREATE TABLE typed OF a_type;
CREATE TEMP TABLE a_temp (id int);
ALTER TABLE other DROP COLUMN b CASCADE;
DROP SEQUENCE a_sequence;
DROP TABLE a_temp;
SET client_min_messages = warning;
DROP TYPE a_type CASCADE;
RESET client_min_messages;
DROP TABLE other;
-- A drop is noticed even with session_replication_role = replica.
RESET ROLE;
SET session_replication_role = replica;
SELECT ruststream.create_queue('ext_test.second');
DROP TABLE second;
RESET session_replication_role;
SELECT relation FROM ruststream_internal.queue;

-- The queue's trigger depends on the extension.  DROP EXTENSION .. CASCADE drops the trigger and
-- the handlers, but not the table.
SET ROLE ext_user;
INSERT INTO jobs (payload) VALUES ('1'), ('2');
RESET ROLE;
DROP EXTENSION ruststream;
SET client_min_messages = warning;
DROP EXTENSION ruststream CASCADE;
RESET client_min_messages;
SET ROLE ext_user;
INSERT INTO jobs (payload) VALUES ('3');
SELECT count(*) FROM jobs;
SELECT count(*) AS handlers FROM pg_proc WHERE pronamespace = 'ext_test'::regnamespace;
SELECT count(*) AS event_triggers FROM pg_event_trigger WHERE evtname ~ 'ruststream';
DROP TABLE jobs;
RESET ROLE;

--
-- Creating it again
--
SET ROLE ext_user;
CREATE EXTENSION ruststream;
RESET ROLE;
-- CREATE EXTENSION never takes over an existing object.
CREATE SCHEMA ruststream AUTHORIZATION ext_user CREATE TABLE planted ();
\set VERBOSITY terse
CREATE EXTENSION ruststream;
\set VERBOSITY default
DROP TABLE ruststream.planted;
CREATE SCHEMA elsewhere;
CREATE EXTENSION ruststream SCHEMA elsewhere;
DROP SCHEMA elsewhere;
-- It replaces empty schemas, which Rails' schema.rb creates.  Their owner and their grants vanish.
CREATE SCHEMA ruststream_internal;
GRANT CREATE ON SCHEMA ruststream_internal TO ext_user;
ALTER DEFAULT PRIVILEGES IN SCHEMA ruststream_internal GRANT SELECT ON TABLES TO ext_user;
CREATE EXTENSION ruststream;
SELECT nspname, has_schema_privilege('ext_user', oid, 'CREATE') AS may_create,
    EXISTS (SELECT FROM pg_default_acl WHERE defaclnamespace = n.oid) AS has_defaults
FROM pg_namespace AS n WHERE nspname ~ '^ruststream' ORDER BY 1;
ALTER EXTENSION ruststream SET SCHEMA public;
-- A session that has used the old extension can use the new one.
SET ROLE ext_user;
SELECT ruststream.create_queue('ext_test.jobs');
CREATE FUNCTION handler(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
SELECT ruststream.subscribe('ext', 'ext_test.jobs', 'handler', workers => 0);
SELECT ruststream.publish('ext_test.jobs', '1');
SELECT subscription, state, explanation, ready FROM ruststream.status;
RESET ROLE;
SET client_min_messages = warning;
DROP OWNED BY ext_user CASCADE;
SELECT count(*) AS left_behind FROM ruststream_internal.queue;
DROP ROLE ext_user;
