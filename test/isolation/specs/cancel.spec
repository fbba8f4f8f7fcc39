# ruststream.cancel at exact moments.  It ends the handler of the row that it names and
# nothing else: not the settlement of that row, not the next delivery, not a row with the
# same id in another queue, and not the session.

setup
{
	SET client_min_messages = error;
	CREATE ROLE regress_ruststream_stranger;
	CREATE TABLE q (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1);
	CREATE TABLE other_q (id text PRIMARY KEY, payload text);
	CREATE TABLE keyed (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1);
	CREATE TABLE leased (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1, locked_until timestamptz);
	CREATE TABLE done (task text, attempt integer);

	-- Waits for the advisory lock that its payload names, on the first attempt only.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (left(d.id, 20), d.attempt);
		IF d.attempt = 1 AND payload IS NOT NULL THEN
			PERFORM pg_advisory_xact_lock(payload::integer);
		END IF;
	END $$;

	-- Catches the cancel and returns normally.
	CREATE FUNCTION stubborn(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM work(payload, d);
	EXCEPTION WHEN query_canceled THEN
		INSERT INTO done VALUES ('caught', d.attempt);
	END $$;

	-- The commits of this procedure remain when it is cancelled.
	CREATE PROCEDURE steps(payload text, d ruststream.delivery)
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES ('committed', d.attempt);
		COMMIT;
		PERFORM work(payload, d);
	END $$;

	-- The settlement waits as well.
	CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(2);
		RETURN OLD;
	END $$;
	CREATE TRIGGER wait BEFORE DELETE ON q FOR EACH ROW EXECUTE FUNCTION wait();

	-- Return the transaction that waits for an advisory lock.
	CREATE FUNCTION waiter() RETURNS text LANGUAGE sql AS $$
		SELECT virtualtransaction FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
	$$;

	-- If a cancel was sent, wait until its target has stopped waiting for the lock.  Otherwise
	-- the tester could still find the target blocked, and start the next step too early.
	CREATE FUNCTION await_cancel(target text, sent boolean) RETURNS boolean LANGUAGE plpgsql AS $$
	BEGIN
		WHILE sent AND waiter() = target LOOP
			PERFORM pg_sleep(0.001);
		END LOOP;
		RETURN sent;
	END $$;

	SELECT ruststream.attach_queue('q', 'id', payload_column => 'payload', attempt_column => 'attempt', delete_finished => true);
	SELECT ruststream.attach_queue('other_q', 'id', payload_column => 'payload', delete_finished => true);
	SELECT ruststream.attach_queue('keyed', 'id', payload_column => 'payload', attempt_column => 'attempt',
		lock_key => 'k', delete_finished => true);
	SELECT ruststream.attach_queue('leased', 'id', payload_column => 'payload', attempt_column => 'attempt',
		locked_until_column => 'locked_until', delete_finished => true);
	SELECT ruststream.subscribe('q', 'q', 'work', workers => 0, retry_delay => '0');
	SELECT ruststream.subscribe('other', 'other_q', 'work', workers => 0);
	SELECT ruststream.subscribe('stubborn', 'q', 'stubborn', workers => 0, retry_delay => '0');
	SELECT ruststream.subscribe('keyed', 'keyed', 'work', workers => 0, retry_delay => '0');
	SELECT ruststream.subscribe('steps', 'keyed', 'steps', workers => 0, retry_delay => '0', transactional => false);
	SELECT ruststream.subscribe('leased', 'leased', 'work', workers => 0, retry_delay => '0');
	INSERT INTO q VALUES ('1', '1'), ('2', '1');
	INSERT INTO keyed VALUES ('1', '1');
	INSERT INTO leased VALUES ('1', '1');
}

teardown
{
	DROP TABLE q, other_q, keyed, leased, done;
	DROP FUNCTION work, stubborn, wait, waiter, await_cancel;
	DROP PROCEDURE steps;
	DROP ROLE regress_ruststream_stranger;
}

session drains
setup			{ SET ruststream.trace = on; SET application_name = 'drains'; }
step drain		{ CALL ruststream.drain('q'); }
step stubborn	{ CALL ruststream.drain('stubborn', 1); }
step keyed		{ CALL ruststream.drain('keyed'); }
step steps		{ CALL ruststream.drain('steps'); }
step leased		{ CALL ruststream.drain('leased'); }

session holds
step hold1		{ SELECT pg_advisory_lock(1); }
step free1		{ SELECT pg_advisory_unlock(1); }
step hold2		{ SELECT pg_advisory_lock(2); }
step free2		{ SELECT pg_advisory_unlock(2); }

session cancels
step cancel1	{ SELECT await_cancel(waiter(), ruststream.cancel('q', '1')) AS cancel; }
step cancel2	{ SELECT await_cancel(waiter(), ruststream.cancel('q', '2')) AS cancel; }
step cancelled	{ SELECT await_cancel(waiter(), ruststream.cancel('keyed', '1')) AS cancel; }
step cancell	{ SELECT await_cancel(waiter(), ruststream.cancel('leased', '1')) AS cancel; }
step others		{ SELECT ruststream.cancel('other_q', '1'), ruststream.cancel('q', ''), ruststream.cancel('q', '11'); }
step long		{ UPDATE q SET id = repeat('x', 300) WHERE id = '1'; DELETE FROM q WHERE id = '2'; }
step notlong	{ SELECT ruststream.cancel('q', repeat('x', 127)), ruststream.cancel('q', repeat('x', 299)); }
step cancellong	{ SELECT await_cancel(waiter(), ruststream.cancel('q', repeat('x', 300))) AS cancel; }
step stranger	{ SET ROLE regress_ruststream_stranger; SELECT ruststream.cancel('public.q', '1'); RESET ROLE; }
step reset		{ RESET ROLE; }
step notqueue	{ SELECT ruststream.cancel('done', '1'); }
step backend
{
	SELECT await_cancel(waiter(), pg_cancel_backend(pid)) AS pg_cancel_backend FROM pg_stat_activity WHERE application_name = 'drains';
}
step show
{
	SELECT 'done' AS what, task, attempt FROM done
	UNION ALL SELECT 'in queue', left(id, 20), attempt FROM q
	UNION ALL SELECT 'in queue', left(id, 20), attempt FROM keyed
	UNION ALL SELECT 'in queue', left(id, 20), attempt FROM leased
	ORDER BY 1, 2, 3;
}
step failures	{ SELECT left(id, 20) AS id, attempt, sqlstate, message FROM ruststream.failure; }

# Cancel the running delivery, then the next one.
permutation hold1 drain others cancel2 cancel1 cancel1 cancel2 show failures free1
# Cancel while the settlement waits: the row is acked, and the next delivery is not cancelled.
permutation hold2 drain cancel1 free2 hold1 show free1
# No delivery is running.
permutation cancel1 notqueue
# The caller is not a member of the owner's role.
permutation hold1 drain stranger reset free1 show
# A cancel of the whole session does not count as a failure of the delivery.
permutation hold1 drain backend show failures free1
# A long id, of which the views show only the beginning.
permutation long hold1 drain notlong cancellong show failures free1
# A handler that catches the cancel has failed anyway.
permutation hold1 stubborn cancel1 show failures free1
# The other claim forms, and a procedure.
permutation hold1 keyed cancelled show failures free1
permutation hold1 steps cancelled show failures free1
permutation hold1 leased cancell show failures free1
