/*
 * What both editions need for the table ruststream.schedule.
 */

-- Return the id of a run that run_now adds.  It has more than 63 bytes, so it cannot be the name of a schedule.
CREATE OR REPLACE FUNCTION ruststream.internal_single_run_id(name text, at timestamptz)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('%s (extra run added by run_now at %s UTC)', name, to_char(at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US'));
$$;

-- Set the next time when a run ends.
CREATE TRIGGER settle BEFORE UPDATE ON ruststream.schedule
	FOR EACH ROW WHEN (old.run_at = new.run_at) EXECUTE FUNCTION ruststream.internal_settle_schedule();
ALTER TABLE ruststream.schedule ENABLE ALWAYS TRIGGER settle;
