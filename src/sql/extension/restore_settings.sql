/*
 * Restore the settings that shared/settings.sql has saved, and clean a session after a task.
 */

-- Remove all state that a worker's task has left in the session, and restore the saved settings.  A stronger
-- synchronous_commit stays until the commit.
CREATE OR REPLACE FUNCTION ruststream_internal.reset_session(saved text[])
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_reset_session';
