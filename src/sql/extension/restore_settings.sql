/*
 * Restore the settings that shared/settings.sql has saved, and clean a session after a task.
 */

-- Reset all settings, and then set the saved ones.  A stronger synchronous_commit stays until the commit.  Return the
-- search path.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_settings(saved text[])
RETURNS text
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_restore_settings';

-- Remove all state that a worker's task has left in the session, and restore the saved settings.
CREATE OR REPLACE FUNCTION ruststream_internal.reset_session(saved text[])
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_reset_session';
