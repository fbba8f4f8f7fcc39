-- Schedules that run SQL text in a transaction.  editions.pl runs this file on the plain SQL edition too.
\set VERBOSITY terse
SELECT current_user AS superuser \gset
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
DROP ROLE IF EXISTS regress_rs_sql_text;
CREATE ROLE regress_rs_sql_text LOGIN;
CREATE SCHEMA rs_sql_text AUTHORIZATION regress_rs_sql_text;
GRANT EXECUTE ON FUNCTION ruststream_internal.run_command() TO regress_rs_sql_text;
\c - regress_rs_sql_text
SET search_path = rs_sql_text;
SET client_min_messages = error;

CREATE TABLE log (line text);
CREATE FUNCTION note() RETURNS void LANGUAGE sql AS $$INSERT INTO log VALUES ('function')$$;

-- Give the schedule "job" a command and one run.  It has no workers, so that only drain runs it.
CREATE PROCEDURE plan(command text) LANGUAGE plpgsql AS $$
BEGIN
	DELETE FROM log;
	PERFORM ruststream.schedule('job', '@yearly', command => command, max_attempts => 1);
	PERFORM ruststream.alter_subscription('job', workers => 0);
	PERFORM ruststream.run_now('job');
END $$;
CREATE VIEW last_run AS
	SELECT result, error, ARRAY(SELECT line FROM log ORDER BY line) AS log FROM ruststream.schedules;

-- A schedule has either a handler or a command.
SELECT ruststream.schedule('job', '@daily', command => ' ');
SELECT ruststream.schedule('job', '@daily', command => '-- DELETE FROM log');
SELECT ruststream.schedule('job', '@daily', command => E'/* DELETE /* all */ FROM log */; -- or /*\n;');
CALL plan(E'/* a /* nested */ -- comment */ -- and /* another\nSELECT 1');
CALL ruststream.drain('job');
SELECT ruststream.schedule('job', '@daily');
SELECT ruststream.schedule('job', '@daily', 'note', command => 'SELECT 1');

-- A command runs as its owner, and the view shows it instead of a handler.
CALL plan('INSERT INTO log VALUES (current_user)');
CALL ruststream.drain('job');
TABLE last_run;
SELECT handler, command FROM ruststream.schedules;

-- Each statement sees the earlier ones.  Words in strings and comments mean nothing.
CALL plan($$CREATE TABLE made AS SELECT 'x; SET a = 1; VACUUM' AS line;
	INSERT INTO log TABLE made; ANALYZE made; SELECT note(); TABLE made -- ; COMMIT$$);
CALL ruststream.drain('job');
TABLE last_run;

-- An error undoes all statements.
CALL plan('SELECT note(); SELECT 1 / 0');
CALL ruststream.drain('job');
TABLE last_run;

-- So does a violation of a deferred constraint.
CREATE TABLE once (id int UNIQUE DEFERRABLE INITIALLY DEFERRED);
CALL plan('SELECT note(); INSERT INTO once VALUES (1), (1)');
CALL ruststream.drain('job');
TABLE last_run;

-- A command cannot commit.
CALL plan('DO $$ BEGIN PERFORM note(); COMMIT; END $$');
CALL ruststream.drain('job');
TABLE last_run;
SELECT hint LIKE '%transactional => false%' AS has_hint FROM ruststream.failure WHERE sqlstate = '2D000';

-- Settings apply to the rest of the command, but not to the session.
SET work_mem = '5MB';
CALL plan($$SET work_mem = '7MB'; INSERT INTO log VALUES (current_setting('work_mem')); SET search_path = ''$$);
CALL ruststream.drain('job');
TABLE last_run;
SHOW work_mem;

-- alter_subscription, pause and resume keep the command.
CALL plan($$INSERT INTO log VALUES (E'it''s \\ {kept}')$$);
SELECT ruststream.alter_subscription('job', timeout => '1 h'), ruststream.pause('job'), ruststream.resume('job');
CALL ruststream.drain('job');
TABLE last_run;

-- definitions() creates the same schedule again.
CREATE TABLE saved AS SELECT ruststream.definitions() AS statement;
SELECT ruststream.unschedule('job');
DO $$ BEGIN EXECUTE (SELECT statement FROM saved); END $$;
SET search_path = rs_sql_text;
SELECT command, statement = (SELECT ruststream.definitions()) AS is_same FROM ruststream.schedules, saved;

-- A handler replaces the command.
CALL plan('SELECT 1 / 0');
SELECT ruststream.alter_subscription('job', handler => 'note');
CALL ruststream.drain('job');
TABLE last_run;
SELECT handler, command FROM ruststream.schedules;
SELECT ruststream.unschedule('job');

\c - :superuser
SET client_min_messages = error;
SELECT ruststream.detach_queue('ruststream.schedule');
DROP SCHEMA rs_sql_text CASCADE;
DROP OWNED BY regress_rs_sql_text;
DROP ROLE regress_rs_sql_text;
