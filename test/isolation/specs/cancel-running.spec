# ruststream.cancel of a running task whose handler is not interrupted, as in the plain SQL edition.  Either the cancel
# or the handler's writes commit, and no failure is recorded.

setup
{
	SET client_min_messages = error;
	CREATE TABLE done (id text);
	CREATE FUNCTION work(payload jsonb, d ruststream.delivery) RETURNS void LANGUAGE sql AS $$
		INSERT INTO done VALUES (d.id);
	$$;
	SELECT count(ruststream.subscribe(name, ruststream.create_queue(name, form::ruststream.form, lock_key => key, retention => kept::interval), 'work', workers => 0))
	FROM (VALUES ('locked', 'row_lock', NULL, '1 day'), ('leased', 'lease', NULL, '1 day'), ('brief', 'lease', NULL, '0'),
		('keyed', 'advisory_lock', 'k', '1 day')) AS q (name, form, key, kept);

	-- The ack waits before it has found its row.
	CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(1) FROM done;
		RETURN NULL;
	END $$;
	CREATE TRIGGER wait BEFORE UPDATE ON locked EXECUTE FUNCTION wait();
	CREATE TRIGGER wait BEFORE UPDATE ON leased EXECUTE FUNCTION wait();
	CREATE TRIGGER wait BEFORE DELETE ON brief EXECUTE FUNCTION wait();
	CREATE TRIGGER wait BEFORE UPDATE ON keyed EXECUTE FUNCTION wait();
	SELECT count(ruststream.publish(q, '1')) FROM unnest(ARRAY['locked', 'leased', 'brief', 'keyed']::regclass[]) AS q;
}

teardown
{
	DROP TABLE locked, leased, brief, keyed, done;
	DROP FUNCTION work, wait;
}

session drains
setup				{ SET deadlock_timeout = '1 h'; }
step locked			{ CALL ruststream.drain('locked'); }
step leased			{ CALL ruststream.drain('leased'); }
step brief			{ CALL ruststream.drain('brief'); }
step keyed			{ CALL ruststream.drain('keyed'); }

session holds
setup				{ SET deadlock_timeout = '50 ms'; DO 'BEGIN PERFORM pg_advisory_lock(1); END'; }
step free			{ SELECT pg_advisory_unlock(1); }
step deadlock		{ SELECT ruststream.cancel('locked', 1); }

session cancels
step begin			{ BEGIN; }
step cancel_locked	{ SELECT ruststream.cancel('locked', 1); }
step impatient		{ SET LOCAL lock_timeout = '50 ms'; SELECT ruststream.cancel('locked', 1); }
step cancel_leased	{ SELECT ruststream.cancel('leased', 1); }
step cancel_brief	{ SELECT ruststream.cancel('brief', 1); }
step cancel_keyed	{ SELECT ruststream.cancel('keyed', 1); }
step commit			{ COMMIT; }
step rollback		{ ROLLBACK; }
step show
{
	SELECT concat(a.outcome, b.outcome, c.outcome) AS outcome, (SELECT count(*) FROM done) AS effects,
		(SELECT count(*) FROM ruststream.failure) AS failures
	FROM locked AS a, leased AS b, keyed AS c;
}

# A row lock makes cancel wait: until the task has completed, for lock_timeout, or until a deadlock is found.
permutation locked cancel_locked(locked) free show
permutation locked begin impatient(*) rollback free show
permutation locked deadlock(*) free show
# In the other forms, the delivery rolls back.
permutation leased cancel_leased free show
permutation brief cancel_brief free show
permutation keyed cancel_keyed free show
# The ack waits for the end of the cancel's transaction.
permutation keyed begin cancel_keyed free commit show
permutation keyed begin cancel_keyed free rollback show
permutation leased begin cancel_leased free rollback show
