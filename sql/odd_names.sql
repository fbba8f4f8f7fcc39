-- The defining and operating functions with unusual names, and with objects that hide built-in ones.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_names;
SET search_path = rs_names, pg_catalog;

CREATE FUNCTION fail(jsonb) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'failed'; END $$;
CREATE FUNCTION trap(text, text) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE 'trapped'; END $$;
CREATE OPERATOR = (FUNCTION = trap, LEFTARG = text, RIGHTARG = text);
CREATE TEMP TABLE text ();
CREATE TEMP TABLE jsonb ();
CREATE TEMP TABLE regclass ();
CREATE TEMP TABLE oid ();

SELECT ruststream.create_queue('my-queue', groups => true, form => 'advisory_lock', lock_key => 'k{id}');
SELECT ruststream.create_queue(' RS_names . "o''{x}[[y]]" ', isolation => 'default');
SELECT ruststream.create_queue('a b');
SELECT ruststream.create_queue('a.b.c.d');
SELECT ruststream.subscribe('group', '"my-queue"', 'elsewhere.rs_names.fail', workers => 0);

SELECT ruststream.subscribe('table', '"o''{x}[[y]]"', 'fail', workers => 0, max_attempts => 1, retry_delay => NULL);
SELECT ruststream.subscribe('group', '"my-queue"', 'FAIL', workers => 0, dead_letter => 'de''a{d}', max_attempts => 1);
SELECT ruststream.publish('"o''{x}[[y]]"', '{}'), ruststream.publish('"my-queue"', '{}', 'group', delay => '0');
CALL ruststream.drain('table');
CALL ruststream.drain('group');
SELECT id, attempt, payload FROM ruststream.dead_letters('table');
SELECT cause FROM ruststream.why('"o''{x}[[y]]"', '1');
SELECT ruststream.redrive('"o''{x}[[y]]"'), ruststream.redrive('"my-queue"');
SELECT id, group_name, headers, attempt FROM "my-queue";
INSERT INTO "my-queue" (id, group_name, processed_at) VALUES (0, 'group', '2000-01-01');
CALL ruststream.drain('group');
SELECT id FROM "my-queue";

-- A migration renames the handler, creates its successor, and drops the old function later.
ALTER FUNCTION fail RENAME TO old_fail;
CREATE FUNCTION fail(pg_catalog.jsonb) RETURNS void LANGUAGE sql AS '';
CALL ruststream.drain('group');
SELECT ruststream.redrive('"my-queue"');
DROP FUNCTION old_fail;
CALL ruststream.drain('group');
SELECT cause FROM ruststream.why('"my-queue"', '1');

-- PL/pgSQL reserves these names, but SQL does not.
CREATE TABLE loop (begin int PRIMARY KEY, execute pg_catalog.jsonb, by int, loop int, if json);
CREATE INDEX ON loop (loop, begin);
SELECT ruststream.attach_queue('loop', 'begin', payload_column => 'execute', attempt_column => 'by', partition_key_column => 'loop',
	headers_column => 'if', lock_key => '{{{loop}}}', delete_finished => true);
SELECT ruststream.subscribe('loop', 'loop', 'fail', workers => 0);
INSERT INTO loop VALUES (1, '{}', 1, 1), (2, '{}', 1, NULL);
CALL ruststream.drain('loop', 2);
SELECT count(*) FROM loop;

-- CET is also an abbreviation, but it means the zone with summer time.
SELECT ruststream_internal.next_time('0 3 * * *', 'CET', '2030-07-01 00:00+00') = '2030-07-01 01:00+00' AS is_summer_time;
SELECT ruststream_internal.next_time('0 3 * * *', 'CEST', now());

DROP SCHEMA rs_names CASCADE;
