/*
 * Turn the current role's pg_cron jobs for this database into schedules.
 *
 * In your own database, run only the first DO block.  It skips and names the jobs that might not run in a transaction,
 * such as VACUUM and CALL, and those whose name or times ruststream.schedule refuses.  If you have set cron.timezone,
 * also pass it as time_zone.
 *
 * Raise max_worker_processes first, for example to 32.  pg_cron opens a connection for each job, but a schedule needs a
 * worker.  With the default of 8, two long runs can make all other schedules of their role wait.
 */

-- These tables stand in for your application and for pg_cron.
CREATE TABLE sale (region text, amount numeric, sold_at timestamptz);
CREATE FUNCTION totals() RETURNS numeric LANGUAGE sql AS 'SELECT sum(amount) FROM sale';
CREATE SCHEMA cron;
CREATE TABLE cron.job (jobid bigint, schedule text, command text, username text, active boolean,
    jobname text, database text DEFAULT current_database());
INSERT INTO cron.job VALUES (9, '@daily', 'DELETE FROM sale', 'app', true, 'elsewhere', 'other'),
    (10, '@reboot', 'SELECT 1', 'app', true, 'start', DEFAULT),
    (11, '0 0 31 2 *', 'SELECT 1', 'app', true, 'never', DEFAULT),
    (12, '@daily', 'SELECT 1', 'app', true, repeat('long', 100), DEFAULT);
INSERT INTO cron.job VALUES (1, '0 3 * * *', 'SELECT totals()', 'app', true, 'totals'),
    (2, '30 seconds', $$DELETE FROM sale WHERE sold_at < now() - interval '1 year'$$, 'app', true, NULL),
    (3, '0 0 $ * *', 'SELECT sum(amount) FROM sale', 'app', false, 'month''s end'),
    (4, '@daily', 'vacuum sale', 'app', true, 'vacuum'), (5, '@hourly', ' CALL maintain()', 'app', true, 'partitions'),
    (6, '@daily', 'DELETE FROM sale; COMMIT', 'app', true, 'commits'),
    (7, '@daily', '/* select */ REINDEX TABLE CONCURRENTLY sale', 'app', true, 'reindex'),
    (8, '@daily', ' REFRESH MATERIALIZED VIEW CONCURRENTLY m; ANALYZE m; ', 'app', false, 'view');

-- Move the jobs.  Each command becomes a function cron_job_ID in your current schema.
-- Then remove the moved jobs with cron.unschedule, so that they do not run twice.
DO $$
DECLARE
    job record;
BEGIN
    FOR job IN
        SELECT coalesce(jobname, 'job ' || jobid) AS name,
            'cron_job_' || jobid AS handler, schedule, command, active
        FROM cron.job
        WHERE username = current_user AND database = current_database()
    LOOP
        IF job.command ~* '(^|;)\s*(?!select|insert|update|delete|merge'
            '|with|refresh|analyze|truncate)[^\s;]'
            OR job.schedule IN ('@reboot', '@restart')
        THEN
            RAISE NOTICE 'job "%" stays in pg_cron: %', job.name, job.command;
            CONTINUE;
        END IF;
        BEGIN
            EXECUTE format(
                'CREATE FUNCTION %I() RETURNS void LANGUAGE plpgsql '
                'SET TimeZone FROM CURRENT AS %L',
                job.handler, format('BEGIN EXECUTE %L; END', job.command));
            PERFORM ruststream.schedule(job.name, job.schedule, job.handler);
        EXCEPTION WHEN invalid_parameter_value
            OR invalid_name OR name_too_long OR duplicate_object
        THEN
            RAISE NOTICE 'job "%" stays in pg_cron: %', job.name, SQLERRM;
            CONTINUE;
        END;
        IF NOT job.active THEN
            PERFORM ruststream.pause(job.name);
        END IF;
    END LOOP;
END $$;

SELECT name, next_time IS NOT NULL AS active FROM ruststream.schedules ORDER BY name;
--     name     | active
-- -------------+--------
--  job 2       | t
--  month's end | f
--  totals      | t
--  view        | f

-- A moved job runs its old command.
INSERT INTO sale VALUES ('north', 1, now() - interval '2 years');
SELECT ruststream.run_now('job 2');
DO $$ BEGIN WHILE EXISTS (SELECT FROM sale) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;
