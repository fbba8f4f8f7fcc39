-- This edition settles a run as the schedule's owner, so each role may update its own rows.  The trigger sets the other columns.
ALTER TABLE ruststream.schedule ENABLE ROW LEVEL SECURITY;
CREATE POLICY own_schedules ON ruststream.schedule USING (ruststream.internal_owns_schedule(name));
GRANT SELECT, UPDATE (name, due, attempt, processed_at) ON ruststream.schedule TO PUBLIC;

-- End the transaction that begin.sql has started.
COMMIT;
