# A new task gets the id of a cancelled one whose handler still runs.  That delivery must neither commit the writes of
# a transactional handler, nor settle the new task.

setup
{
	SET client_min_messages = error;
	CREATE TABLE done (payload text);
	CREATE TABLE q (
		id integer PRIMARY KEY, payload text, account text DEFAULT 'a', attempt integer DEFAULT 1, lease timestamptz,
		due timestamptz NOT NULL DEFAULT now(), ended timestamptz, outcome text);
	CREATE INDEX ON q (due, id) WHERE ended IS NULL;
	INSERT INTO q VALUES (1, 'ack');

	-- This role cannot interrupt a handler.  The plain edition interrupts none anyway.
	CREATE ROLE regress_ruststream_application;
	GRANT ALL ON q, done TO regress_ruststream_application;

	CREATE FUNCTION work(task q) RETURNS ruststream.outcome LANGUAGE sql AS $$
		INSERT INTO done VALUES (task.payload);
		SELECT pg_advisory_xact_lock(CASE task.account WHEN 'a' THEN 1 ELSE 2 END);
		SELECT CASE task.payload
			WHEN 'dead' THEN ruststream.dead_letter() WHEN 'snooze' THEN ruststream.snooze('1 h')
			WHEN 'later' THEN ruststream.retry_after('1 h') ELSE ruststream.ack() END;
	$$;
	CREATE FUNCTION work_all(tasks q[]) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT work(tasks[1])';

	-- The lock key is the account.  A spec cannot contain its braces.
	CREATE PROCEDURE attach(retention interval, lease name = NULL, attempt name = 'attempt') LANGUAGE sql
	SET client_min_messages = error AS $$
		SELECT ruststream.attach_queue('q', 'id', attempt_column => attempt, retry_after_column => 'due',
			processed_at_column => 'ended', outcome_column => 'outcome', retention => retention,
			locked_until_column => lease, lock_key => CASE WHEN lease IS NULL THEN E'\173account\175' END);
		SELECT ruststream.subscribe('one', 'q', 'work', workers => 0);
		SELECT ruststream.subscribe('batch', 'q', 'work_all', workers => 0, shares_rows => true, batch_size => 2, transactional => false);
	$$;
}

teardown
{
	SET client_min_messages = error;
	DROP TABLE q, done CASCADE;
	DROP PROCEDURE attach;
	DROP ROLE regress_ruststream_application;
}

session drains
step deletes	{ CALL attach('0'); }
step keeps		{ CALL attach(NULL); }
step leases		{ CALL attach(NULL, 'lease'); }
step uncounted	{ CALL attach('0', attempt => NULL); }
step drain		{ CALL ruststream.drain('one'); }
step batch		{ CALL ruststream.drain('batch'); }
step show
{
	SELECT string_agg(payload, ' ' ORDER BY payload) AS effects, (SELECT count(*) FROM ruststream.failure) AS failures
	FROM done;
}

session other
step drain_b	{ CALL ruststream.drain('one'); }

session application
setup
{
	DO $$ BEGIN
		PERFORM set_config('role', 'regress_ruststream_application', false) FROM pg_extension WHERE extname = 'ruststream';
	END $$;
	SET ruststream_session.reopen = on;
	DO 'BEGIN PERFORM pg_advisory_lock(1), pg_advisory_lock(2); END';
}
step dead		{ UPDATE q SET payload = 'dead'; }
step snooze		{ UPDATE q SET payload = 'snooze'; }
step later		{ UPDATE q SET payload = 'later'; }
step cancel		{ SELECT ruststream.cancel('q', 1); }
step prune		{ DELETE FROM q; }
step insert		{ INSERT INTO q VALUES (1, 'new'); }
step insert_b	{ INSERT INTO q VALUES (1, 'new', 'b'); }
step reopen		{ UPDATE q SET ended = NULL, outcome = NULL, payload = 'new'; }
step free		{ DO 'BEGIN PERFORM pg_advisory_unlock(1); END'; }
step free_b		{ DO 'BEGIN PERFORM pg_advisory_unlock(2); END'; }
teardown		{ RESET ROLE; DO 'BEGIN PERFORM pg_advisory_unlock_all(); END'; }

permutation deletes drain cancel insert free show
permutation keeps drain cancel prune insert free show
permutation keeps drain cancel reopen free show
permutation leases drain cancel reopen free show
# The new task has another key, so it runs at the same time and with the same attempt.
permutation deletes drain cancel insert_b drain_b free show free_b show
# The other outcomes.
permutation deletes dead drain cancel insert free show
permutation deletes snooze drain cancel insert free show
permutation deletes later drain cancel insert free show
# A batch keeps its writes, but the new task runs as well.
permutation deletes batch cancel insert free show
# Without attempts, nothing would tell the two tasks apart.
permutation uncounted cancel
