# Deliveries that share a commit, as other sessions see them.  Before the commit they see no
# effect of any of these deliveries, afterwards all of them.  Only the claimed rows are locked.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, attempt integer NOT NULL DEFAULT 1, payload text);
	CREATE TABLE done (task text, session name DEFAULT current_setting('application_name'));
	CREATE TABLE gate (id integer PRIMARY KEY);

	-- Each task waits for the row with its own id in table gate.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (d.id);
		PERFORM FROM gate WHERE id = d.id::integer FOR SHARE;
	END $$;

	-- Cancel a session, and wait until it has stopped waiting for its lock.  Otherwise the
	-- tester could still find the session blocked, and start the next step too early.
	CREATE FUNCTION cancel_and_wait(pid integer) RETURNS boolean LANGUAGE plpgsql AS $$
	DECLARE
		sent boolean := pg_cancel_backend(pid);
	BEGIN
		WHILE sent AND cardinality(pg_blocking_pids(pid)) > 0 LOOP
			PERFORM pg_sleep(0.001);
		END LOOP;
		RETURN sent;
	END $$;

	SELECT ruststream.attach_queue('q', 'id', attempt_column => 'attempt', payload_column => 'payload', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0, deliveries_per_commit => 3, max_commit_wait => '60 s',
		retry_delay => '10 ms');
	INSERT INTO q (id) SELECT generate_series(1, 5);
	INSERT INTO gate SELECT generate_series(1, 5);
}

teardown
{
	DROP TABLE q, done, gate;
	DROP FUNCTION work, cancel_and_wait;
}

session first
setup		{ SET application_name = 'first'; }
step first	{ CALL ruststream.drain('work'); }

session second
setup		{ SET application_name = 'second'; }
step one	{ CALL ruststream.drain('work', 1); }
step short	{ SELECT ruststream.alter_subscription('work', max_commit_wait => '1 us'); }

session other
step close		{ BEGIN; SELECT id FROM gate WHERE id = 2 FOR UPDATE; }
step open		{ ROLLBACK; }
step cancel
{
	SELECT cancel_and_wait(pid) AS pg_cancel_backend FROM pg_stat_activity WHERE application_name = 'first' AND query ~ 'drain';
}

session look
step free	{ SELECT id, attempt FROM q ORDER BY id FOR UPDATE SKIP LOCKED; }
step show
{
	SELECT 'done' AS what, task, session FROM done
	UNION ALL SELECT 'waiting', id::text, NULL FROM q
	ORDER BY 1, 2;
}

# The second of three deliveries is running.  Other sessions do not yet see the first as
# processed.  Only these three rows are locked, so another delivery takes the fourth.
permutation close first free show one free show open(first) show

# A cancel in the middle fails the running delivery, commits the earlier ones, and releases the rest.
permutation close first one cancel(first) free show open

# If max_commit_wait is over after the first delivery, the commit follows immediately and
# releases the other claimed rows unchanged.
permutation short close first free show open(first) show
