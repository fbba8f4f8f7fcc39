# Lease form: catalog changes between the commit of a claim and the start of the delivery.
# After an ALTER TABLE of the queue the delivery starts over, because the row that it has read
# has the old columns.  Other catalog changes also invalidate the cached subscription, but they must
# not restart the delivery, because the claim has already counted an attempt.
#
# A trigger makes the claim's update wait for a lock of session "gate", while "other" waits for
# the table.  When the gate opens, the claim commits, and "other" gets the table before the
# delivery can read it.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, payload text, attempt integer DEFAULT 1, locked_until timestamptz);
	CREATE TABLE done (task text, attempt integer);

	-- Fires for claims only: a settlement clears the lease.
	CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock_shared(77);
		RETURN NEW;
	END $$;
	CREATE TRIGGER gate BEFORE UPDATE ON q FOR EACH ROW WHEN (NEW.locked_until IS NOT NULL) EXECUTE FUNCTION gate();

	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void LANGUAGE sql AS $$
		INSERT INTO done VALUES (d.id, d.attempt);
	$$;
	SELECT ruststream.attach_queue('q', 'id', payload_column => 'payload', attempt_column => 'attempt',
		locked_until_column => 'locked_until', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0, retry_delay => '0');
	INSERT INTO q VALUES (1, 'one');
}

teardown
{
	DROP SCHEMA IF EXISTS lease_altered;
	DROP TABLE q, done;
	DROP FUNCTION work, gate;
}

session drains
setup		{ SET ruststream.trace = on; }
step drain	{ CALL ruststream.drain('work', 1); }

session other
step begin	{ BEGIN; }
step lock	{ LOCK TABLE q; }
step create	{ CREATE SCHEMA lease_altered; }
step alter	{ ALTER TABLE q ADD extra integer; }
step commit	{ COMMIT; }

session gate
step close	{ SELECT pg_advisory_lock(77); }
step open	{ SELECT pg_advisory_unlock(77); }
step show
{
	SELECT 'done' AS what, task, attempt FROM done
	UNION ALL SELECT 'in queue', id::text, attempt FROM q
	ORDER BY 1, 2;
}

permutation close drain begin lock open create commit show
permutation close drain begin lock open alter commit show
