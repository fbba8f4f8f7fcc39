-- Migrations in a session that has delivered before, and so has plans for the old definitions.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;
CREATE SCHEMA rs_migrations;
SET search_path = rs_migrations;

CREATE TABLE given (n serial, payload text);
CREATE FUNCTION note(jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO given (payload) VALUES ($1)';

-- Columns get other types.
CREATE TABLE tasks (id int PRIMARY KEY, payload json, headers json);
SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', headers_column => 'headers', delete_finished => true);
SELECT ruststream.subscribe('tasks', 'tasks', 'note', workers => 0, on_decode_error => 'discard');
INSERT INTO tasks VALUES (1, '"before"');
CALL ruststream.drain('tasks');
ALTER TABLE tasks ALTER payload TYPE jsonb, ALTER headers TYPE jsonb;
INSERT INTO tasks VALUES (2, '"new payload type"');
CALL ruststream.drain('tasks');
ALTER TABLE tasks ALTER id TYPE bigint;
INSERT INTO tasks VALUES (3, '"new id type"');
CALL ruststream.drain('tasks');

-- PL/pgSQL keeps the old type of a row's field in its plans.  That must not fail a handler, or a trigger.
CREATE TABLE words (id int PRIMARY KEY, word varchar(9), attempt int NOT NULL DEFAULT 1, remark varchar(9) DEFAULT 'remark',
	processed_at timestamptz, outcome text);
CREATE FUNCTION spell(task words) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO given (payload) VALUES (task.word);
	IF task.word = 'mismatch' THEN
		RAISE datatype_mismatch;
	END IF;
	RETURN CASE task.word WHEN 'dead' THEN ruststream.dead_letter() ELSE ruststream.ack() END;
END $$;
CREATE FUNCTION mourn() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO given (payload) VALUES (NEW.remark); RETURN NEW; END';
CREATE TRIGGER mourn BEFORE UPDATE OF outcome ON words FOR EACH ROW EXECUTE FUNCTION mourn();
CREATE INDEX ON words (id) WHERE processed_at IS NULL;
CREATE INDEX ON words (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON words (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('words', 'id', attempt_column => 'attempt',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
SELECT ruststream.subscribe('words', 'words', 'spell', workers => 0, on_error => 'discard');
INSERT INTO words VALUES (1, 'varchar'), (2, 'dead');
CALL ruststream.drain('words');
ALTER TABLE words ALTER word TYPE text;
INSERT INTO words VALUES (3, 'text'), (4, 'dead');
CALL ruststream.drain('words');
ALTER TABLE words ALTER remark TYPE text;
INSERT INTO words VALUES (5, 'dead');
CALL ruststream.drain('words');
-- The handler's own error remains a failure.
INSERT INTO words VALUES (6, 'mismatch');
CALL ruststream.drain('words');

-- If the handler reads a row of another table, its old plans cost no attempt either.
CREATE TABLE other AS SELECT 'other'::varchar(9) AS word;
CREATE FUNCTION look_up(words) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	entry record;
BEGIN
	SELECT * INTO entry FROM other;
	INSERT INTO given (payload) VALUES (entry.word);
END $$;
SELECT ruststream.alter_subscription('words', handler => 'look_up', on_error => 'discard');
INSERT INTO words VALUES (7);
CALL ruststream.drain('words');
ALTER TABLE other ALTER word TYPE text;
INSERT INTO words VALUES (8);
CALL ruststream.drain('words');

-- The payload's type gets another name.
CREATE TYPE mood AS ENUM ('calm', 'glad');
CREATE TABLE moods (id int PRIMARY KEY, payload mood);
CREATE FUNCTION feel(mood) RETURNS void LANGUAGE sql AS 'INSERT INTO given (payload) VALUES ($1)';
SELECT ruststream.attach_queue('moods', 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('moods', 'moods', 'feel', workers => 0, on_decode_error => 'discard');
INSERT INTO moods VALUES (1, 'calm');
ALTER TYPE mood RENAME TO temper;
CALL ruststream.drain('moods');
SELECT ruststream.unsubscribe('moods');
SELECT ruststream.subscribe('moods', 'moods', NULL);
INSERT INTO moods VALUES (2, 'glad');
ALTER TYPE temper RENAME TO mood;
BEGIN;
SELECT payload, ruststream.settle('moods', id) FROM ruststream.claim('moods');
COMMIT;

-- The handler gets another name between two deliveries of one commit, and another function takes its name.
CREATE FUNCTION swap(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM note(payload);
	IF payload = '"swap"' THEN
		ALTER FUNCTION swap RENAME TO swapped;
		CREATE FUNCTION swap(jsonb) RETURNS void LANGUAGE sql AS '';
	END IF;
END $$;
SELECT ruststream.alter_subscription('tasks', handler => 'swap', deliveries_per_commit => 2, max_commit_wait => '1 min');
INSERT INTO tasks VALUES (4, '"swap"'), (5, '"after the swap"');
CALL ruststream.drain('tasks');

SELECT payload FROM given ORDER BY n;

SET client_min_messages = error;
DROP SCHEMA rs_migrations CASCADE;
