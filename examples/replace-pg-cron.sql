/*
 * Replacing a pg_cron job: repeat failed runs, and see their errors.
 *
 * Before:
 *
 *     SELECT cron.schedule('expire-sessions', '30 seconds',
 *         $$DELETE FROM session WHERE expires_at < now()$$);
 */
CREATE TABLE session (session_id bigint PRIMARY KEY, expires_at timestamptz);
INSERT INTO session VALUES (1, now() - interval '1 hour'), (2, now() + interval '1 hour');

-- After: the statement becomes a function.
CREATE FUNCTION expire_sessions() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM session WHERE expires_at < now();
END $$;
SELECT ruststream.schedule('expire-sessions', '30 seconds', 'expire_sessions');

-- Try it now.
SELECT ruststream.run_now('expire-sessions');
CALL ruststream.wait_for('expire-sessions');

SELECT session_id FROM session;
--  session_id
-- ------------
--           2

SELECT name, schedule, error FROM ruststream.schedules;
--       name       |  schedule  | error
-- -----------------+------------+-------
--  expire-sessions | 30 seconds |
