# Snapshot rule, (f): rows that an aborted transaction has created are never visible, and rows that
# it has deleted stay visible, at every isolation level.  Here the transaction is still open when
# the delivery takes its snapshot and reads, and has ended when it reads again.  A visibility check
# that used only the snapshot's list of active transactions, or only the commit status, would give two
# different results.  The same is tested with a transaction that commits after rolling back a
# savepoint.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v text);
	INSERT INTO t VALUES (1, 'old'), (2, 'old');
	CREATE TABLE seen (reading integer, rows text);
	CREATE TABLE q_rc (id integer PRIMARY KEY, payload text);
	CREATE TABLE q_rr (LIKE q_rc INCLUDING ALL);
	INSERT INTO q_rc VALUES (1, 'read');
	INSERT INTO q_rr VALUES (1, 'read');

	CREATE FUNCTION reads(payload text) RETURNS void
	LANGUAGE plpgsql VOLATILE AS $$
	BEGIN
		INSERT INTO seen SELECT 1, string_agg(k || '=' || v, ' ' ORDER BY k) FROM t;
		PERFORM pg_advisory_xact_lock(1);
		INSERT INTO seen SELECT 2, string_agg(k || '=' || v, ' ' ORDER BY k) FROM t;
	END $$;

	SELECT ruststream.attach_queue('q_rc', 'id', payload_column => 'payload', isolation => 'read committed', delete_finished => true);
	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.subscribe('rc', 'q_rc', 'reads', workers => 0);
	SELECT ruststream.subscribe('rr', 'q_rr', 'reads', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rc, q_rr, t, seen;
	DROP FUNCTION reads;
}

session writer
step begin		{ BEGIN; }
step savepoint	{ SAVEPOINT s; }
step write
{
	INSERT INTO t VALUES (3, 'aborted');
	UPDATE t SET v = 'aborted' WHERE k = 1;
	DELETE FROM t WHERE k = 2;
}
step rollback	{ ROLLBACK; }
step rollbackto	{ ROLLBACK TO s; }
step commit		{ COMMIT; }

session delivery
step rc		{ CALL ruststream.drain('rc', 1); }
step rr		{ CALL ruststream.drain('rr', 1); }

session lock
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }
step show		{ SELECT * FROM seen ORDER BY reading; }

# The transaction aborts while the handler runs.
permutation begin write hold rc rollback release show
permutation begin write hold rr rollback release show

# The transaction aborts before the claim.
permutation begin write rollback hold rr release show

# A savepoint is rolled back, and the transaction commits.
permutation begin savepoint write hold rc rollbackto commit release show
permutation begin savepoint write hold rr rollbackto commit release show
