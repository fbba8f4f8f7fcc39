# Snapshot rule, (j): a write conflict.  The handler updates a row that another session has changed
# since the delivery's snapshot.  At repeatable read and serializable PostgreSQL raises error 40001,
# because the update would overwrite the other session's change.  This is a transient failure: everything
# is rolled back, the row is claimed again, and the handler runs again with the new value.  No attempt is
# counted, and no failure is recorded.  At read committed the update applies to the new row version.
#
# Two cases are tested.  In the first the other session has already committed.  In the second it is
# still open, so the handler waits, and the result depends on whether the other session commits.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v integer);
	INSERT INTO t VALUES (1, 0);
	CREATE TABLE q_rc (id integer PRIMARY KEY, payload text, attempt integer NOT NULL DEFAULT 1);
	CREATE TABLE q_rr (LIKE q_rc INCLUDING ALL);
	CREATE TABLE q_ser (LIKE q_rc INCLUDING ALL);
	INSERT INTO q_rc VALUES (1, 'add');
	INSERT INTO q_rr VALUES (1, 'add');
	INSERT INTO q_ser VALUES (1, 'add');

	CREATE FUNCTION adds(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql VOLATILE AS $$
	BEGIN
		RAISE NOTICE 'attempt % reads %', d.attempt, (SELECT v FROM t WHERE k = 1);
		PERFORM pg_advisory_xact_lock(1);
		UPDATE t SET v = v + 1 WHERE k = 1;
	END $$;

	SELECT ruststream.attach_queue('q_rc', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'read committed', delete_finished => true);
	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.attach_queue('q_ser', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'serializable', delete_finished => true);
	SELECT ruststream.subscribe('rc', 'q_rc', 'adds', workers => 0);
	SELECT ruststream.subscribe('rr', 'q_rr', 'adds', workers => 0);
	SELECT ruststream.subscribe('ser', 'q_ser', 'adds', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rc, q_rr, q_ser, t;
	DROP FUNCTION adds;
}

session delivery
setup		{ SET ruststream.trace = on; }
step rc		{ CALL ruststream.drain('rc', 1); }
step rr		{ CALL ruststream.drain('rr', 1); }
step ser	{ CALL ruststream.drain('ser', 1); }

session other
step begin		{ BEGIN; }
step add10		{ UPDATE t SET v = v + 10 WHERE k = 1; }
step commit		{ COMMIT; }
step rollback	{ ROLLBACK; }

session lock
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }
step show
{
	SELECT v, (SELECT count(*) FROM q_rc) + (SELECT count(*) FROM q_rr) + (SELECT count(*) FROM q_ser) AS waiting,
		(SELECT count(*) FROM ruststream.failure) AS failures
	FROM t;
}

# The other session commits before the handler writes.
permutation hold rc add10 release show
permutation hold rr add10 release show
permutation hold ser add10 release show

# The handler waits for the other session, which commits.
permutation hold rc begin add10 release commit show
permutation hold rr begin add10 release commit show

# The handler waits for the other session, which rolls back: no conflict.
permutation hold rr begin add10 release rollback show
