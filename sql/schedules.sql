-- Schedules: their times, the ends of their runs, and privileges.
\set VERBOSITY terse
SELECT current_user AS superuser \gset
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
DROP ROLE IF EXISTS regress_rs_schedule, regress_rs_schedule_other;
CREATE ROLE regress_rs_schedule LOGIN;
CREATE ROLE regress_rs_schedule_other LOGIN;
CREATE SCHEMA rs_schedule AUTHORIZATION regress_rs_schedule;
GRANT USAGE ON SCHEMA rs_schedule TO regress_rs_schedule_other;
\c - regress_rs_schedule
SET search_path = rs_schedule;

CREATE TABLE run (number int GENERATED ALWAYS AS IDENTITY, name text, at timestamptz, attempt int);
CREATE FUNCTION note(at timestamptz) RETURNS void LANGUAGE sql
	AS 'INSERT INTO rs_schedule.run (name, at, attempt) VALUES ((ruststream.delivery()).subscription, at, ruststream.attempt())';
CREATE FUNCTION note_nothing() RETURNS void LANGUAGE sql AS 'SELECT rs_schedule.note(NULL)';

-- Create a schedule without workers, so that only drain runs it.
CREATE FUNCTION plan(name text, schedule text, handler text, time_zone text DEFAULT 'UTC', catch_up boolean DEFAULT false,
	transactional boolean DEFAULT NULL, max_attempts int DEFAULT NULL, retry_delay interval DEFAULT '1 s')
RETURNS void LANGUAGE plpgsql SET client_min_messages = error AS $$
BEGIN
	PERFORM ruststream.schedule(name, schedule, handler, time_zone, catch_up, transactional => transactional,
		max_attempts => max_attempts, retry_delay => retry_delay, max_retry_delay => '10 years');
	PERFORM ruststream.alter_subscription(name, workers => 0);
END $$;

-- Return the year of a time, relative to the current year.  The tests show only such years, so that
-- their output does not depend on when they run.
CREATE FUNCTION year(timestamptz) RETURNS int LANGUAGE sql
	AS $$ SELECT extract(year FROM $1 AT TIME ZONE 'UTC') - extract(year FROM now() AT TIME ZONE 'UTC') $$;

-- Return the runs since the last call.
CREATE FUNCTION runs() RETURNS TABLE (name text, year int, attempt int) LANGUAGE sql AS $$
	WITH seen AS (DELETE FROM run RETURNING *)
	SELECT name, year(at), attempt FROM seen ORDER BY number $$;

CREATE VIEW planned AS
	SELECT s.name, year(s.next_time) AS next, s.result, s.error, s.missed
	FROM ruststream.schedules AS s;

-- The error for an invalid schedule shows the invalid part.
\set VERBOSITY default
\set SHOW_CONTEXT never
SELECT ruststream.schedule('x', '0 25 * * *', 'note');
SELECT ruststream.schedule('x', 'often', 'note');
SELECT ruststream.schedule('x', '0 s', 'note');
SELECT ruststream.schedule('x', NULL, 'note');
SELECT ruststream.schedule(NULL, '@daily', 'note');
SELECT ruststream.schedule('x', '@daily', NULL);
SELECT ruststream.schedule('x', '@daily', 'note', time_zone => 'Mars/Olympus_Mons');
SELECT ruststream.schedule('x', '@daily', 'note', time_zone => 'Mars5');
SELECT ruststream.schedule('x', '@daily', 'note', time_zone => 'UTC+2');
SELECT ruststream.schedule('x', '@daily', 'note', catch_up => NULL);
SELECT ruststream.schedule('x', '@daily', 'nothing');
SELECT ruststream.schedule('x', '@daily', 'lower');
SELECT ruststream.run_now('x');
SELECT ruststream.unschedule('x');
\set VERBOSITY terse

-- Calling schedule again with the same times changes nothing.  New times move the next run, unless
-- it is already due.
SELECT plan('yearly', '@yearly', 'note', time_zone => 'Etc/GMT');
SELECT * FROM planned;
SELECT state, ready, waiting, capped FROM ruststream_internal.full_status;
\c - :superuser
UPDATE ruststream.schedule SET run_at = run_at - interval '1 year', due = run_at - interval '1 month', attempt = 3;
\c - regress_rs_schedule
SET search_path = rs_schedule;
SELECT plan('yearly', '@yearly', 'note', time_zone => 'Etc/GMT', retry_delay => '2 s');
SELECT next FROM planned;
SELECT plan('yearly', '0 0 1 1 *', 'note');
SELECT next FROM planned;
SELECT plan('future', '@yearly', 'note');
-- It resets only the settings that it takes.
SELECT ruststream.alter_subscription('future', poll_interval => '7 s', backoff => 'linear');
SELECT ruststream.schedule('future', '@yearly', 'note');
SELECT workers, poll_interval = '7 s' AS is_kept, backoff FROM ruststream.subscriptions WHERE name = 'future';
SELECT ruststream.alter_subscription('future', reset => '{poll_interval}');
SELECT poll_interval = '1 min' AS is_default FROM ruststream.subscriptions WHERE name = 'future';
SELECT plan('future', '0 0 1 1 *', 'note', time_zone => 'Asia/Tokyo');
SELECT next_time = date_trunc('year', now(), 'Asia/Tokyo') + interval '1 year' AS in_tokyo FROM ruststream.schedules WHERE name = 'future';
SELECT ruststream.unschedule('future');

-- resume also corrects a next run that was planned while the server's clock was ahead
SELECT ruststream.pause('yearly');
\c - :superuser
UPDATE ruststream.schedule SET run_at = run_at + interval '3 years', due = due + interval '3 years';
\c - regress_rs_schedule
SET search_path = rs_schedule;
SELECT ruststream.resume('yearly');
SELECT next FROM planned;

-- Without catch_up, only the latest missed time runs.  With catch_up, all of them run.
SELECT plan('all', '0 0 1 jan *', 'note', catch_up => true);
\c - :superuser
UPDATE ruststream.schedule SET run_at = run_at - interval '4 years', due = due - interval '4 years';
\c - regress_rs_schedule
SET search_path = rs_schedule;
CALL ruststream.drain('yearly');
CALL ruststream.drain('all');
SELECT * FROM runs();
SELECT * FROM planned ORDER BY name;
SELECT ruststream.unschedule('all');

-- An interval has missed millions of times, but those of a pause do not count.  A list may repeat its values.
SET statement_timeout = '1 min';
SELECT plan('often', repeat('0-59,', 1000) || '0 ' || repeat('0-22,', 1000) || '0 * * *', 'note');
SELECT plan('often', '2 s', 'note');
\c - :superuser
SELECT run_at - interval '2000 h' AS first FROM ruststream.schedule WHERE id = 'often' \gset
UPDATE ruststream.schedule SET run_at = :'first', due = :'first', pauses = tstzmultirange(
	tstzrange(:'first'::timestamptz + '1 h', :'first'::timestamptz + '1 h 10 s', '(]'),
	tstzrange(:'first'::timestamptz + '2 h 1 s', :'first'::timestamptz + '2 h 4 s', '(]')) WHERE id = 'often';
\c - regress_rs_schedule
SET search_path = rs_schedule;
SET statement_timeout = '1 min';
CALL ruststream.drain('often', 1);
RESET statement_timeout;
SELECT (extract(epoch FROM next_time - :'first') / 2)::bigint - missed - (SELECT count(*) FROM runs()) AS paused
FROM ruststream.schedules WHERE name = 'often';
SELECT ruststream.unschedule('often');

-- A cron expression has missed 100 days of minutes.  The pauses cover 10 of its times, and 1,500 across midnight.
SELECT plan('often', '* * * * *', 'note', 'Europe/Berlin');
\c - :superuser
SELECT date_trunc('minute', now()) - interval '2400 h' AS first \gset
UPDATE ruststream.schedule SET run_at = :'first', due = :'first', pauses = tstzmultirange(
	tstzrange(:'first'::timestamptz + '1 h', :'first'::timestamptz + '1 h 10 min', '(]'),
	tstzrange(:'first'::timestamptz + '50 h', :'first'::timestamptz + '75 h', '(]')) WHERE id = 'often';
\c - regress_rs_schedule
SET search_path = rs_schedule;
SET statement_timeout = '20 s';
CALL ruststream.drain('often', 1);
RESET statement_timeout;
SELECT (extract(epoch FROM next_time - :'first') / 60)::bigint - missed - (SELECT count(*) FROM runs()) AS paused
FROM ruststream.schedules WHERE name = 'often';
SELECT ruststream.unschedule('often');

-- A handler without arguments, and a procedure that commits.
SELECT plan('yearly', '@yearly', 'note_nothing');
SELECT ruststream.run_now('yearly');
SELECT ruststream.run_now('yearly');
CALL ruststream.drain('yearly');
SELECT * FROM runs();
SELECT * FROM planned;
CREATE PROCEDURE commit_twice() LANGUAGE plpgsql AS $$
BEGIN
	PERFORM rs_schedule.note(NULL);
	COMMIT;
	PERFORM rs_schedule.note(NULL);
	RAISE EXCEPTION 'the second one is undone';
END $$;
SELECT plan('yearly', '@yearly', 'commit_twice');
SELECT plan('yearly', '@yearly', 'commit_twice', transactional => false, max_attempts => 1);
SELECT ruststream.run_now('yearly');
SET client_min_messages = error;
CALL ruststream.drain('yearly');
RESET client_min_messages;
SELECT * FROM runs();
SELECT * FROM planned;

-- A schedule continues, whichever outcome its handler returns.
CREATE TABLE answer (outcome ruststream.outcome);
CREATE FUNCTION respond(at timestamptz) RETURNS ruststream.outcome LANGUAGE plpgsql SET search_path = rs_schedule AS $$
DECLARE
	answer ruststream.outcome := (SELECT outcome FROM rs_schedule.answer);
BEGIN
	PERFORM rs_schedule.note(at);
	IF answer IS NULL THEN
		RAISE EXCEPTION 'no answer';
	END IF;
	RETURN answer;
END $$;
CREATE FUNCTION make_due() RETURNS void LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog
AS $$
	UPDATE ruststream.schedule SET run_at = '-infinity';
	UPDATE ruststream.schedule SET run_at = date_trunc('year', now(), 'UTC'), due = '-infinity' $$;
\c - :superuser
ALTER FUNCTION rs_schedule.make_due() OWNER TO :superuser;
\c - regress_rs_schedule
SET search_path = rs_schedule;
SELECT plan('yearly', '@yearly', 'respond', max_attempts => 3, retry_delay => '0');
INSERT INTO answer VALUES (ruststream.discard('not today'));
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT * FROM planned;
UPDATE answer SET outcome = ruststream.dead_letter('never again');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT * FROM planned;
-- after max_attempts, the schedule waits for its next time
UPDATE answer SET outcome = NULL;
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT * FROM planned;
SELECT attempt FROM runs();
SELECT attempt, message FROM ruststream.failure;
-- a retry is not delayed beyond the next time
SELECT plan('yearly', '@yearly', 'respond', retry_delay => '5 years');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT * FROM planned;

-- Each run has one row with its result, even if it gave no reason.  Only the last 100 stay.
SELECT plan('listed', '@yearly', 'respond', max_attempts => 2, retry_delay => '0');
SET client_min_messages = error;
SELECT format('UPDATE answer SET outcome = %s', outcome), $$SELECT FROM ruststream.run_now('listed')$$, $$CALL ruststream.drain('listed')$$
FROM unnest(ARRAY['NULL', 'ruststream.dead_letter()', $$ruststream.snooze('1 h')$$, 'ruststream.ack()']) AS outcome \gexec
RESET client_min_messages;
SELECT attempts, result, error, ended_at >= started_at AS has_ended FROM ruststream.schedule_runs WHERE name = 'listed' ORDER BY run_at;
SELECT count(ruststream.run_now('listed')) FROM generate_series(1, 99);
CALL ruststream.drain('listed');
TRUNCATE run;
\c - :superuser
SELECT min(number), max(number) FROM ruststream_internal.schedule_run WHERE name = 'listed';
SELECT ruststream.unschedule('listed');
SELECT count(*) FROM ruststream_internal.schedule_run WHERE name = 'listed';
\c - regress_rs_schedule
SET search_path = rs_schedule;

-- A handler can change its own schedule.
CREATE FUNCTION move(at timestamptz) RETURNS void LANGUAGE sql
	AS $$ SELECT rs_schedule.plan('yearly', '0 0 1 1-1 *', 'rs_schedule.note') $$;
SELECT plan('yearly', '@yearly', 'move');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT s.schedule, s.handler, p.next, p.result FROM ruststream.schedules AS s JOIN planned AS p USING (name);
CREATE FUNCTION end_it(at timestamptz) RETURNS void LANGUAGE sql AS $$ SELECT ruststream.unschedule('yearly') $$;
SELECT plan('yearly', '@yearly', 'end_it');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT count(*) FROM planned;

-- another session deletes the schedule during a run, and the run then fails
CREATE FUNCTION end_and_fail(at timestamptz) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.autonomous('SELECT ruststream.unschedule(''yearly'')');
	RAISE EXCEPTION 'the run fails';
END $$;
SELECT plan('yearly', '@yearly', 'end_and_fail');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT count(*) FROM planned;

-- The end of an old run does not settle a new schedule that has the same name.
CREATE FUNCTION replace_it(at timestamptz) RETURNS ruststream.outcome LANGUAGE plpgsql SET search_path = rs_schedule AS $$
BEGIN
	PERFORM ruststream.autonomous($q$SELECT ruststream.unschedule('yearly'), rs_schedule.plan('yearly', '@yearly', 'rs_schedule.note')$q$);
	RETURN (SELECT outcome FROM answer);
END $$;
UPDATE answer SET outcome = ruststream.ack();
SELECT plan('yearly', '@yearly', 'replace_it');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT * FROM planned;
UPDATE answer SET outcome = ruststream.retry_after('1 s');
SELECT plan('yearly', '@yearly', 'replace_it');
SELECT make_due();
CALL ruststream.drain('yearly');
SELECT next_time = date_trunc('year', now(), 'UTC') + interval '1 year' AS keeps_its_time FROM ruststream.schedules;
SELECT ruststream.unschedule('yearly');

-- Runs that fall into a pause are skipped.  A run that was due before the pause still happens.
SELECT plan('paused', '0 0 1 jan *', 'note', catch_up => true);
SELECT ruststream.pause('paused');
SELECT next FROM planned;
\c - :superuser
UPDATE ruststream.schedule SET run_at = run_at - interval '9 years', due = due - interval '9 years', paused_at = paused_at - interval '7 years';
\c - regress_rs_schedule
SET search_path = rs_schedule;
SELECT ruststream.resume('paused');
CALL ruststream.drain('paused');
SELECT * FROM runs();
SELECT * FROM planned;

-- A schedule that is behind remembers all its pauses.  The first one is moved back by three years.
SELECT plan('twice', '@yearly', 'note', catch_up => true);
SELECT ruststream.pause('twice');
\c - :superuser
UPDATE ruststream.schedule SET run_at = run_at - interval '7 years', due = due - interval '7 years', paused_at = paused_at - interval '2 years' WHERE id = 'twice';
SELECT ruststream.resume('twice');
UPDATE ruststream.schedule SET pauses = multirange(tstzrange(lower(pauses) - interval '3 years', upper(pauses) - interval '3 years', '(]')) WHERE id = 'twice';
SELECT ruststream.pause('twice');
UPDATE ruststream.schedule SET paused_at = paused_at - interval '1 year' WHERE id = 'twice';
\c - regress_rs_schedule
SET search_path = rs_schedule;
SELECT ruststream.resume('twice');
CALL ruststream.drain('twice');
SELECT * FROM runs();
SELECT ruststream.unschedule('twice');

-- Other roles can neither see nor change the schedule.  The table needs no policy for that, which
-- would make pg_dump fail.
SELECT count(*) AS with_policies FROM pg_class WHERE relnamespace::regnamespace::text ~ '^ruststream' AND relrowsecurity
	AND relname NOT IN ('external_worker', 'failure_history', 'refused_row', 'schedule_run'); -- which dumps leave out
SELECT ruststream.run_now('paused');
SELECT count(*) FROM ruststream.dead_letters('paused');
UPDATE ruststream.schedule SET due = now();
\c - :superuser
SELECT id AS single_run FROM ruststream.schedule WHERE schedule IS NULL \gset
INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, sqlstate, message)
	SELECT '2000-01-01', id, name, queue, 'P0001', 'secret' FROM ruststream_internal.subscription;
\c - regress_rs_schedule_other
SELECT count(*) FROM ruststream.schedules;
SELECT count(*) FROM ruststream.schedule_runs;
EXPLAIN SELECT FROM ruststream.schedule;
SELECT ruststream.run_now('paused');
SELECT ruststream_internal.report_run('paused', 'paused', NULL, NULL, 1, 'failed', NULL);
SELECT ruststream.unschedule('paused');
SELECT ruststream.schedule('paused', '1 s', 'rs_schedule.note');
SELECT ruststream.schedule(:'single_run', '1 s', 'rs_schedule.note');
SELECT ruststream.subscribe('thief', 'ruststream.schedule', 'rs_schedule.note', group_name => 'paused', dead_letter => '');
SET search_path = rs_schedule;
SELECT plan('thief', '@yearly', 'note');
SELECT ruststream.alter_subscription('thief', group_name => 'paused');
SELECT ruststream.alter_subscription('thief', dead_letter => 'paused');
SELECT ruststream.claim('thief');
SELECT id, cause FROM unnest('{thief, paused, unknown}'::text[]) AS id, ruststream.why('ruststream.schedule', id);

-- EXPLAIN ANALYZE counts the same rows for a right and a wrong guess.
CREATE FUNCTION pg_temp.counts(query text) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
	plan jsonb;
BEGIN
	EXECUTE 'EXPLAIN (ANALYZE, FORMAT JSON) ' || query INTO plan;
	RETURN jsonb_path_query_array(plan, 'strict $.**.Plans[*]."Actual Rows"') || jsonb_path_query_array(plan, 'strict $.**."Rows Removed by Filter"');
END $$;
SELECT view, col, pg_temp.counts(query || quote_literal(hidden)) = pg_temp.counts(query || quote_literal(hidden || '?')) AS is_hidden
FROM (VALUES ('schedules', 'name', 'paused'), ('schedules', 'schedule', '0 0 1 jan *'), ('subscriptions', 'name', 'paused'),
		('status', 'subscription', 'paused'), ('failure', 'message', 'secret')) AS guess (view, col, hidden),
	format('SELECT FROM ruststream.%I WHERE %I = ', view, col) AS query;
SELECT ruststream.unschedule('thief');

-- A role that may write all tables cannot write this one.
\c - :superuser
SET ROLE pg_write_all_data;
UPDATE ruststream.schedule SET due = 'infinity';
\c - regress_rs_schedule

-- A schedule and a subscription cannot have the same name.
SET search_path = rs_schedule;
SELECT ruststream.create_queue('jobs');
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', workers => 0);
SELECT ruststream.schedule('jobs', '@daily', 'note');
SELECT ruststream.run_now('jobs');

-- Only a superuser can delete all schedules with their queue.
SELECT ruststream.detach_queue('ruststream.schedule');
SELECT ruststream.unsubscribe('paused');
SELECT count(*) FROM ruststream.schedules;

\c - :superuser
SET client_min_messages = error;
SELECT ruststream.detach_queue('ruststream.schedule');
DROP SCHEMA rs_schedule CASCADE;
DROP OWNED BY regress_rs_schedule, regress_rs_schedule_other;
DROP ROLE regress_rs_schedule, regress_rs_schedule_other;
