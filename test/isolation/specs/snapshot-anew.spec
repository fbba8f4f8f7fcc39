# Snapshot rule, (l): a delivery that is retried after a transient failure reads a new snapshot.
# Rolling back to the savepoint would keep the transaction and its old snapshot.  The handler would
# then fail in the same way forever, or decide on outdated data.  So the whole transaction must be
# rolled back and started again after every transient failure.  The test covers a serialization
# failure in the handler and a deadlock in which PostgreSQL cancels the delivery.  In neither case is
# an attempt counted.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v integer);
	INSERT INTO t VALUES (1, 0), (2, 0);
	CREATE SEQUENCE run;
	CREATE TABLE q_rr (id integer PRIMARY KEY, payload text, attempt integer NOT NULL DEFAULT 1);
	CREATE TABLE q_rc (LIKE q_rr INCLUDING ALL);

	CREATE TABLE seen (run bigint, attempt integer, v integer);

	-- A sequence is not transactional, so its value distinguishes the first run from the second.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	DECLARE
		this_run bigint := nextval('run');
	BEGIN
		RAISE NOTICE 'run %, attempt %: reads %', this_run, d.attempt, (SELECT v FROM t WHERE k = 1);
		INSERT INTO seen SELECT this_run, d.attempt, v FROM t WHERE k = 1;
		IF payload = 'raise' THEN
			PERFORM pg_advisory_xact_lock(1);
			IF this_run = 1 THEN
				RAISE EXCEPTION 'try again' USING ERRCODE = 'serialization_failure';
			END IF;
		ELSE
			IF this_run > 1 THEN
				PERFORM pg_advisory_xact_lock(2);
			END IF;
			UPDATE t SET v = v + 1 WHERE k = 1;
			PERFORM pg_advisory_xact_lock(1);
			UPDATE t SET v = v + 1 WHERE k = 2;
		END IF;
	END $$;

	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.attach_queue('q_rc', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'read committed', delete_finished => true);
	SELECT ruststream.subscribe('rr', 'q_rr', 'work', workers => 0);
	SELECT ruststream.subscribe('rc', 'q_rc', 'work', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rr, q_rc, t, seen;
	DROP SEQUENCE run;
	DROP FUNCTION work;
}

# A short deadlock_timeout, so that PostgreSQL cancels this session.
session delivery
setup		{ SET deadlock_timeout = '10ms'; SET ruststream.trace = on; SET client_min_messages = notice; }
step quiet	{ SET client_min_messages = error; }
step rr		{ CALL ruststream.drain('rr', 1); }
step rc		{ CALL ruststream.drain('rc', 1); }

session other
setup		{ SET deadlock_timeout = '100s'; }
step raise	{ INSERT INTO q_rr VALUES (1, 'raise'); INSERT INTO q_rc VALUES (1, 'raise'); }
step deadlock	{ INSERT INTO q_rr VALUES (1, 'deadlock'); INSERT INTO q_rc VALUES (1, 'deadlock'); }
step change	{ UPDATE t SET v = 10 WHERE k = 1; }
step begin	{ BEGIN; }
step two	{ UPDATE t SET v = 20 WHERE k = 2; }
step one	{ UPDATE t SET v = 10 WHERE k = 1; }
step commit	{ COMMIT; }

session lock
step hold		{ SELECT pg_advisory_lock(1), pg_advisory_lock(2); }
step release1	{ SELECT pg_advisory_unlock(1); }
step release2	{ SELECT pg_advisory_unlock(2); }
# Let the first run go on into the deadlock, and wait until the second run has taken its snapshot.
# Do both in one step.  Step "one" completes when deadlock_timeout fires, so the tester could report
# it either before or after a separate step that waits.
step second
{
	DO $$
	BEGIN
		PERFORM pg_advisory_unlock(1);
		FOR i IN 1 .. 3000 LOOP
			EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 2 AND NOT granted);
			PERFORM pg_sleep(0.01);
		END LOOP;
	END $$;
}
step show
{
	SELECT (SELECT last_value FROM run) AS runs, s.*,
		(SELECT string_agg(k || '=' || v, ' ' ORDER BY k) FROM t) AS t,
		(SELECT count(*) FROM q_rr) AS rr, (SELECT count(*) FROM q_rc) AS rc,
		(SELECT count(*) FROM ruststream.failure) AS failures
	FROM seen AS s;
}

permutation raise hold rr change release1 show release2
permutation raise hold rc change release1 show release2

# The delivery runs again after the deadlock, and the other transaction commits meanwhile.  At
# read committed the second run sees that commit.  At repeatable read it does not and fails
# again, and the third run succeeds.
permutation deadlock quiet hold rc begin two one second commit release2 show
permutation deadlock quiet hold rr begin two one second commit release2 show
