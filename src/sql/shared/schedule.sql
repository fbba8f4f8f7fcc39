/*
 * The rules of the table ruststream.schedule: each role sees only its own schedules, and a trigger sets the next
 * time when a run ends.
 */

ALTER TABLE ruststream.schedule ENABLE ROW LEVEL SECURITY;
CREATE POLICY own_schedules ON ruststream.schedule USING (ruststream.internal_owns_schedule(name));

CREATE TRIGGER settle BEFORE UPDATE ON ruststream.schedule
	FOR EACH ROW WHEN (old.run_at = new.run_at) EXECUTE FUNCTION ruststream.internal_settle_schedule();
ALTER TABLE ruststream.schedule ENABLE ALWAYS TRIGGER settle;
