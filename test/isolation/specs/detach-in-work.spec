# detach while a row of the queue is being delivered.  It waits for the delivery to finish.
# Meanwhile it must not hold a lock that the delivery's settlement needs.  Otherwise both
# would deadlock, and PostgreSQL could cancel the delivery.

setup
{
	SET client_min_messages = warning;
	CREATE TABLE jobs (id int PRIMARY KEY, payload jsonb, attempt int);
	CREATE TABLE done (attempt int);
	CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (ruststream.attempt());
		PERFORM pg_advisory_xact_lock(1);
	END $$;
	INSERT INTO jobs VALUES (1, '1', 1);
}

teardown
{
	SET client_min_messages = warning;
	DROP TABLE jobs, done CASCADE;
	DROP FUNCTION handle;
}

session worker
step row_lock
{
	SET client_min_messages = warning;
	SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', attempt_column => 'attempt', delete_finished => true);
	SELECT ruststream.subscribe('detach', 'jobs', 'handle', workers => 0);
}
step keyed
{
	SET client_min_messages = warning;
	SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', attempt_column => 'attempt', lock_key => 'jobs', delete_finished => true);
	SELECT ruststream.subscribe('detach', 'jobs', 'handle', workers => 0);
}
step drain	{ CALL ruststream.drain('detach', 1); }
step left	{ SELECT (SELECT count(*) FROM jobs) AS jobs, (SELECT string_agg(attempt::text, ' ') FROM done) AS done; }

session gate
step close	{ SELECT pg_advisory_lock(1); }
step open	{ SELECT pg_advisory_unlock(1); }

session other
step detach	{ SET client_min_messages = warning; SELECT ruststream.detach_queue('jobs'); }

permutation row_lock close drain detach open left
permutation keyed close drain detach open left
