/*
 * Replacing a pg_cron job: repeat failed runs, and see their errors.
 *
 * Before:
 *
 *     SELECT cron.schedule('expire-sessions', '30 seconds',
 *         $$DELETE FROM session WHERE expires_at < now()$$);
 *
 * If your role does not own the database, a superuser must first allow it to schedule commands:
 *
 *     GRANT EXECUTE ON FUNCTION ruststream_internal.run_command() TO app;
 */
CREATE TABLE session (session_id bigint PRIMARY KEY, expires_at timestamptz);
INSERT INTO session VALUES (1, now() - interval '1 hour'), (2, now() + interval '1 hour');

-- After: the same name, times and text.
SELECT ruststream.schedule('expire-sessions', '30 seconds',
    command => $$DELETE FROM session WHERE expires_at < now()$$);

-- Try it now.
SELECT ruststream.run_now('expire-sessions');
CALL ruststream.wait_for('expire-sessions');

SELECT session_id FROM session;
--  session_id
-- ------------
--           2

-- This view replaces cron.job_run_details.  It keeps the last 100 runs of each schedule.
SELECT name, attempts, result, error FROM ruststream.schedule_runs ORDER BY started_at LIMIT 1;
--       name       | attempts |  result   | error
-- -----------------+----------+-----------+-------
--  expire-sessions |        1 | succeeded |
