# ruststream.cancel at exact moments.  It interrupts the handler of the row that it names and
# nothing else: not the next delivery, not a row with the same id in another queue, and not
# the session.  cancel-running.spec has the cancels that come during a settlement.

setup
{
	SET client_min_messages = error;
	CREATE ROLE regress_ruststream_stranger;
	CREATE TABLE q (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1);
	CREATE TABLE other_q (id text PRIMARY KEY, payload text);
	CREATE TABLE keyed (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1);
	CREATE TABLE leased (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1, locked_until timestamptz);
	CREATE TABLE kept (id text PRIMARY KEY, payload text, attempt integer DEFAULT 1, ended_at timestamptz);
	CREATE INDEX ON kept (id) WHERE ended_at IS NULL;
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

	-- The same as work, for batches.
	CREATE FUNCTION work_rows(tasks q[], ds ruststream.delivery[]) RETURNS void LANGUAGE sql AS $$
		SELECT count(work(tasks[i].payload, ds[i])) FROM generate_subscripts(tasks, 1) AS i
	$$;
	CREATE FUNCTION work_leases(tasks leased[], ds ruststream.delivery[]) RETURNS void LANGUAGE sql AS $$
		SELECT count(work(tasks[i].payload, ds[i])) FROM generate_subscripts(tasks, 1) AS i
	$$;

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
	SELECT ruststream.subscribe('q', 'q', 'work', workers => 0, on_error => 'discard', deliveries_per_commit => 1);
	SELECT ruststream.subscribe('shared', 'q', 'work', workers => 0, deliveries_per_commit => 10, max_commit_wait => '1 min');
	SELECT ruststream.subscribe('batch', 'q', 'work_rows', workers => 0, shares_rows => true, batch_size => 10, transactional => false);
	SELECT ruststream.subscribe('leases', 'leased', 'work_leases', workers => 0, batch_size => 10, transactional => false);
	SELECT ruststream.attach_queue('kept', 'id', payload_column => 'payload', attempt_column => 'attempt', processed_at_column => 'ended_at');
	SELECT ruststream.subscribe('kept', 'kept', 'work', workers => 0);
	SELECT ruststream.subscribe('other', 'other_q', 'work', workers => 0);
	SELECT ruststream.subscribe('stubborn', 'q', 'stubborn', workers => 0, shares_rows => true, retry_delay => '0');
	SELECT ruststream.subscribe('keyed', 'keyed', 'work', workers => 0, retry_delay => '0');
	SELECT ruststream.subscribe('steps', 'keyed', 'steps', workers => 0, shares_rows => true, retry_delay => '0', transactional => false);
	SELECT ruststream.subscribe('leased', 'leased', 'work', workers => 0, shares_rows => true, retry_delay => '0');
	INSERT INTO q VALUES ('1', '1'), ('2', NULL);
	INSERT INTO other_q VALUES ('1');
	INSERT INTO kept VALUES ('1', '1');
	INSERT INTO keyed VALUES ('1', '1');
	INSERT INTO leased VALUES ('1', '1');
}

teardown
{
	SET client_min_messages = error;
	DROP TABLE q, other_q, keyed, leased, kept, done CASCADE;
	DROP FUNCTION work, stubborn, waiter, await_cancel;
	DROP PROCEDURE steps;
	DROP ROLE regress_ruststream_stranger;
}

session drains
setup			{ SET application_name = 'drains'; }
step drain		{ CALL ruststream.drain('q'); }
step shared		{ CALL ruststream.drain('shared'); }
step batch		{ CALL ruststream.drain('batch'); }
step leases		{ CALL ruststream.drain('leases'); }
step kept		{ CALL ruststream.drain('kept'); }
step idle		{ }
step stubborn	{ CALL ruststream.drain('stubborn', 1); }
step keyed		{ CALL ruststream.drain('keyed'); }
step steps		{ CALL ruststream.drain('steps'); }
step leased		{ CALL ruststream.drain('leased'); }

session holds
step hold1		{ SELECT pg_advisory_lock(1); }
step free1		{ SELECT pg_advisory_unlock(1); }

session cancels
step cancel1	{ SELECT ruststream.cancel('q', '1'); }
step cancelled	{ SELECT ruststream.cancel('keyed', '1'); }
step cancell	{ SELECT ruststream.cancel('leased', '1'); }
step cancelkept	{ SELECT ruststream.cancel('kept', '1'); }
step others		{ SELECT ruststream.cancel('other_q', '1'), ruststream.cancel('q', ''), ruststream.cancel('kept', '11'); }
step more		{ INSERT INTO q VALUES ('0'); INSERT INTO leased VALUES ('2'); }
step long		{ UPDATE kept SET id = repeat('x', 300); }
step notlong	{ SELECT ruststream.cancel('kept', repeat('x', 127)), ruststream.cancel('kept', repeat('x', 299)); }
step cancellong	{ SELECT ruststream.cancel('kept', repeat('x', 300)); }
step stranger	{ GRANT ALL ON q TO regress_ruststream_stranger; SET ROLE regress_ruststream_stranger; }
step reset		{ RESET ROLE; }
step begin		{ BEGIN; }
step rollback	{ ROLLBACK; }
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

# on_error does not apply, and the next task runs.  "reset" waits for the cancel, and "idle" for the drain.
permutation hold1 drain(cancel1) others cancel1(*) reset idle show failures free1
# The other tasks of a shared commit or a batch run again, at the same attempt.
permutation more hold1 shared(cancel1) cancel1(*) reset idle show failures free1
permutation hold1 batch(cancel1) cancel1(*) reset idle show failures free1
# A batch of leases continues, because its attempts are counted already.
permutation more hold1 leases cancell free1 show failures
# After a rollback, the task is as before.
permutation hold1 drain(cancel1) begin cancel1(*) reset idle rollback show failures free1
# A caller that is no member of the owner interrupts nothing.
permutation stranger hold1 drain cancel1(drain) free1 reset show
# A cancel of the whole session counts as a failure of the delivery.
permutation hold1 drain backend show failures free1
# A table without an outcome.  The views show only the beginning of a long id.
permutation hold1 kept(free1) cancelkept free1 idle show failures
permutation long hold1 kept(free1) notlong cancellong free1 idle show failures
# A handler cannot keep its writes by catching the cancel.
permutation hold1 stubborn(cancel1) cancel1(*) reset idle show failures free1
# The other claim forms, and a procedure.
permutation hold1 keyed cancelled idle show failures free1
permutation hold1 steps cancelled idle show failures free1
permutation hold1 leased cancell idle show failures free1
