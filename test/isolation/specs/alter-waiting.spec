# ALTER TABLE runs while a claim, or a move into a dead-letter table, waits for the
# table's lock.  The waiting session still has the old table definition and sees the new
# one only when it gets the lock.  It must then start over.  Otherwise it would
# read a value as the wrong type, or a move would lose the value of a new column.

setup
{
	SET client_min_messages = warning;
	CREATE TABLE jobs (id int PRIMARY KEY, payload jsonb);
	CREATE TABLE dead (id int PRIMARY KEY, payload jsonb, extra int);
	CREATE TABLE done (id int, payload text);
	CREATE FUNCTION handle(payload text, d ruststream.delivery) RETURNS ruststream.outcome
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (d.id::int, payload);
		RETURN CASE WHEN d.id = '2' THEN ruststream.dead_letter() ELSE ruststream.ack() END;
	END $$;
	SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', delete_finished => true);
	SELECT ruststream.subscribe('alter', 'jobs', 'handle', workers => 0, dead_letter => 'dead');
}

teardown
{
	SET client_min_messages = warning;
	DROP TABLE jobs, dead, done CASCADE;
	DROP FUNCTION handle;
}

session worker
step drain	{ CALL ruststream.drain('alter'); }
step done	{ SELECT * FROM done ORDER BY id; }
step dead	{ SELECT * FROM dead ORDER BY id; }
step left	{ SELECT count(*) FROM jobs; }

session other
step put1	{ INSERT INTO jobs VALUES (1, '"one"'); }
step put2	{ INSERT INTO jobs VALUES (2, '"two"'); }
step begin	{ BEGIN; }
step lock	{ LOCK TABLE jobs; }
step retype
{
	ALTER TABLE jobs ALTER COLUMN payload TYPE bytea USING convert_to(payload::text, 'UTF8');
	ALTER TABLE dead ALTER COLUMN payload TYPE bytea USING convert_to(payload::text, 'UTF8');
}
step extend	{ ALTER TABLE jobs ADD COLUMN extra int DEFAULT 7; }
step lockdead	{ LOCK TABLE dead; }
step widen	{ ALTER TABLE dead ADD COLUMN note text DEFAULT 'made later'; }
step commit	{ COMMIT; }

# The payload's type changes while the claim waits.
permutation put1 begin lock drain retype commit done left
# The queue gets a new column while the claim waits.  The move copies it.
permutation put2 begin lock drain extend commit dead left
# The dead-letter table's columns change while the move waits.
permutation put2 begin lockdead drain widen commit dead left
