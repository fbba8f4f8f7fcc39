# Two concurrent deliveries.  Both claims want the first row in claim order.  If the second
# claim waited for the first, a queue would be no faster than one worker.  If it took the
# same row, a task would run twice.  So the second claim must skip locked rows, no matter
# whether another delivery or an unrelated session holds the lock.  When the lock is
# released, the next claim must find the skipped row.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, payload text);
	CREATE TABLE done (task text, session name DEFAULT current_setting('application_name'));

	-- Each task waits for the advisory lock with its own id.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(d.id::integer);
		INSERT INTO done VALUES (d.id);
	END $$;

	SELECT ruststream.attach_queue('q', 'id', payload_column => 'payload', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0);
	INSERT INTO q SELECT i, 'task ' || i FROM generate_series(1, 3) AS i;
}

teardown
{
	DROP TABLE q, done;
	DROP FUNCTION work;
}

session first
setup		{ SET application_name = 'first'; }
step first	{ CALL ruststream.drain('work', 1); }

session second
setup		{ SET application_name = 'second'; }
step second	{ CALL ruststream.drain('work', 1); }
step all	{ CALL ruststream.drain('work'); }

session other
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }
step begin		{ BEGIN; }
step lock		{ SELECT id FROM q WHERE id = 1 FOR UPDATE; }
step keyshare	{ SELECT id FROM q WHERE id = 1 FOR KEY SHARE; }
step lockall	{ SELECT id FROM q ORDER BY id FOR UPDATE; }
step change		{ UPDATE q SET payload = 'changed' WHERE id = 1; }
step delete		{ DELETE FROM q WHERE id = 1; }
step commit		{ COMMIT; }
step rollback	{ ROLLBACK; }
step show
{
	SELECT 'done' AS what, task, session FROM done
	UNION ALL SELECT 'waiting', id::text, NULL FROM q
	ORDER BY 1, 2;
}

# While the first delivery runs its handler, the second takes the next row, and so do
# all later ones.
permutation hold first second show release show
permutation hold first all show release show

# A row that an unrelated session has locked is skipped, even with the weakest lock mode,
# and delivered afterwards.
permutation begin lock second show commit all show
permutation begin keyshare second show commit all show
permutation begin lockall all show commit all show

# The same for a row that another session is updating or deleting.  The next claim sees
# the result.
permutation begin change all show commit all show
permutation begin delete all show commit all show
permutation begin delete all show rollback all show
