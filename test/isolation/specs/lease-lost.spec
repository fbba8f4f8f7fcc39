# Lease form: a lease expires before the settlement.  The lease of a delivery expires while its
# handler runs, for example because worker and heartbeat were stopped, and another session claims
# the row.  The first delivery must then not settle the row, whatever its outcome, and must report
# the lost lease.  If the handler ran in the delivery's transaction, that is rolled back.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, payload text, attempt integer DEFAULT 1, locked_until timestamptz,
		processed_at timestamptz);
	CREATE INDEX ON q (id) WHERE processed_at IS NULL;
	CREATE TABLE done (task text, attempt integer, session name DEFAULT current_setting('application_name'));

	-- Waits for the advisory lock that its session names.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS ruststream.outcome
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (d.id, d.attempt);
		PERFORM pg_advisory_xact_lock(current_setting('test.gate')::integer);
		IF current_setting('test.answer', true) = 'retry' THEN
			RETURN ruststream.retry();
		END IF;
		RETURN ruststream.ack();
	END $$;

	SELECT ruststream.attach_queue('q', 'id', payload_column => 'payload', attempt_column => 'attempt',
		locked_until_column => 'locked_until', processed_at_column => 'processed_at');
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0, retry_delay => '0');
	SELECT ruststream.subscribe('apart', 'q', 'work', workers => 0, retry_delay => '0', transactional => false);
	INSERT INTO q VALUES (1, 'one');
}

teardown
{
	DROP TABLE q, done;
	DROP FUNCTION work;
}

session first
setup		{ SET application_name = 'first'; SET ruststream.trace = on; SET test.gate = 1; SET test.answer = 'ack'; }
step retry	{ SET test.answer = 'retry'; }
step first	{ CALL ruststream.drain('work', 1); }
step apart	{ CALL ruststream.drain('apart', 1); }

session second
setup		{ SET application_name = 'second'; SET test.gate = 2; }
step second	{ CALL ruststream.drain('work', 1); }

session other
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }
step holdboth	{ SELECT pg_advisory_lock(1), pg_advisory_lock(2); }
step release2	{ SELECT pg_advisory_unlock(2); }
step expire		{ UPDATE q SET locked_until = clock_timestamp() WHERE id = 1; }
# An external client claims the row after the lease has expired.
step claim
{
	UPDATE q SET locked_until = clock_timestamp() + '30 s', attempt = attempt + 1
	WHERE id = 1 AND locked_until <= clock_timestamp() RETURNING id, attempt;
}
step show
{
	SELECT 'done' AS what, task, attempt, session FROM done
	UNION ALL SELECT CASE WHEN processed_at IS NOT NULL THEN 'processed'
		WHEN locked_until > clock_timestamp() THEN 'leased' ELSE 'in queue' END, id::text, attempt, NULL FROM q
	ORDER BY 1, 2, 3;
}
step failures	{ SELECT id, attempt, sqlstate, message FROM ruststream.failure; }

# Another delivery has claimed the row and acked it.
permutation hold first expire second release show failures
# Another delivery has claimed the row and is still running.
permutation holdboth first expire second release show release2 show failures
# An external client has claimed the row.
permutation hold first expire claim release show failures
# The first delivery returns retry.  It must not release the other session's lease.
permutation retry hold first expire claim release show failures
# Not transactional: the row is not settled, but the handler's writes stay.
permutation hold apart expire second release show failures
