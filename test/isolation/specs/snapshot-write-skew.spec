# Snapshot rule, (k): write skew.  Each of two tasks takes a doctor off call if another doctor remains
# on call.  Both deliveries read before either writes, and they write different rows, so there is no
# write conflict.  At repeatable read both see two doctors on call, and none remains.  At serializable
# one of the two must fail with a transient error (in the handler, at settlement or at COMMIT), be
# claimed again and decide again.  Each task must take effect exactly once.

setup
{
	SET client_min_messages = error;
	CREATE TABLE doctor (k integer PRIMARY KEY, on_call boolean DEFAULT true);
	INSERT INTO doctor VALUES (1), (2);
	CREATE TABLE effect (task text PRIMARY KEY, what text);
	CREATE TABLE q_rr (id integer PRIMARY KEY, payload text, attempt integer NOT NULL DEFAULT 1);
	CREATE TABLE q_ser (LIKE q_rr INCLUDING ALL);
	INSERT INTO q_rr VALUES (1), (2);
	INSERT INTO q_ser VALUES (1), (2);

	-- Each task waits for the advisory lock with its own id between reading and writing.
	CREATE FUNCTION leaves(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	DECLARE
		on_call_now integer := (SELECT count(*) FROM doctor WHERE on_call);
	BEGIN
		PERFORM pg_advisory_xact_lock(d.id::integer);
		IF on_call_now > 1 THEN
			UPDATE doctor SET on_call = false WHERE k = d.id::integer;
			INSERT INTO effect VALUES (d.id, 'leaves');
		ELSE
			INSERT INTO effect VALUES (d.id, 'stays');
		END IF;
	END $$;

	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.attach_queue('q_ser', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'serializable', delete_finished => true);
	SELECT ruststream.subscribe('rr', 'q_rr', 'leaves', workers => 0);
	SELECT ruststream.subscribe('ser', 'q_ser', 'leaves', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rr, q_ser, doctor, effect;
	DROP FUNCTION leaves;
}

session one
step one_rr		{ CALL ruststream.drain('rr', 1); }
step one_ser	{ CALL ruststream.drain('ser', 1); }

session two
step two_rr		{ CALL ruststream.drain('rr', 1); }
step two_ser	{ CALL ruststream.drain('ser', 1); }

session lock
step hold		{ SELECT pg_advisory_lock(1), pg_advisory_lock(2); }
step release1	{ SELECT pg_advisory_unlock(1); }
step release2	{ SELECT pg_advisory_unlock(2); }
step show
{
	SELECT e.task, e.what, d.on_call FROM effect AS e JOIN doctor AS d ON d.k = e.task::integer ORDER BY 1;
}
step left
{
	SELECT (SELECT count(*) FROM q_rr) AS rr, (SELECT count(*) FROM q_ser) AS ser,
		(SELECT count(*) FROM ruststream.failure) AS failures;
}

# Repeatable read: both doctors go off call.  Only serializable prevents this.
permutation hold one_rr two_rr release1 release2 show left

# Serializable, in both orders of commit.
permutation hold one_ser two_ser release1 release2 show left
permutation hold one_ser two_ser release2 release1 show left
