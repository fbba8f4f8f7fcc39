# ALTER TABLE runs while a claim waits for the
# table's lock.  The waiting session still has the old table definition and sees the new
# one only when it gets the lock.  It must then start over.  Otherwise it would
# read a value as the wrong type.

setup
{
	SET client_min_messages = warning;
	CREATE TABLE jobs (id int PRIMARY KEY, payload jsonb);
	CREATE TABLE done (id int, payload text);
	CREATE FUNCTION handle(payload text, d ruststream.delivery) RETURNS ruststream.outcome
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (d.id::int, payload);
		RETURN ruststream.ack();
	END $$;
	SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', delete_finished => true);
	SELECT ruststream.subscribe('alter', 'jobs', 'handle', workers => 0);
}

teardown
{
	SET client_min_messages = warning;
	DROP TABLE jobs, done CASCADE;
	DROP FUNCTION handle;
}

session worker
step drain	{ CALL ruststream.drain('alter'); }
step done	{ SELECT * FROM done ORDER BY id; }
step left	{ SELECT count(*) FROM jobs; }

session other
step put1	{ INSERT INTO jobs VALUES (1, '"one"'); }
step begin	{ BEGIN; }
step lock	{ LOCK TABLE jobs; }
step retype
{
	ALTER TABLE jobs ALTER COLUMN payload TYPE bytea USING convert_to(payload::text, 'UTF8');
}
step commit	{ COMMIT; }

# The payload's type changes while the claim waits.
permutation put1 begin lock drain retype commit done left
