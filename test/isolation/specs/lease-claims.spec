# Lease form: which session may claim which row.  While a handler runs, its row is not locked,
# because the claim has committed.  Instead the row's lease keeps other sessions from claiming it:
# ours, and external clients that follow the contract's locking protocol.  Likewise we respect
# the leases of external clients.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, payload text, attempt integer DEFAULT 1, locked_until timestamptz);
	CREATE TABLE done (task text, attempt integer, session name DEFAULT current_setting('application_name'));

	-- Each task waits for the advisory lock with its own id.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(d.id::integer);
		INSERT INTO done VALUES (d.id, d.attempt);
	END $$;

	SELECT ruststream.attach_queue('q', 'id', payload_column => 'payload', attempt_column => 'attempt',
		locked_until_column => 'locked_until', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0, retry_delay => '0');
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
step rollback	{ ROLLBACK; }
# An external client's claim: one statement locks the row, writes the lease and returns the row.
step claim
{
	WITH found AS (SELECT id FROM q WHERE locked_until IS NULL OR locked_until <= clock_timestamp()
		ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)
	UPDATE q SET locked_until = clock_timestamp() + '30 s', attempt = q.attempt + 1
	FROM found WHERE q.id = found.id RETURNING q.id, q.attempt;
}
step end		{ UPDATE q SET locked_until = NULL WHERE locked_until IS NOT NULL; }
step expire		{ UPDATE q SET locked_until = clock_timestamp() WHERE id = 1; }
step show
{
	SELECT 'done' AS what, task, attempt, session FROM done
	UNION ALL SELECT CASE WHEN locked_until > clock_timestamp() THEN 'leased' ELSE 'in queue' END, id::text, attempt, NULL FROM q
	ORDER BY 1, 2;
}

# The second claim skips the row that the first has leased.
permutation hold first second show all show release show
# An external client skips our leased row, and we skip a row that it has leased.
permutation hold first claim all show release show
permutation claim all show end all show
# A claim does not wait for a locked row.
permutation begin lock all show rollback all show
# Any session can claim a row whose lease has expired.
permutation claim expire second show
