# DETACH PARTITION CONCURRENTLY hides a partition before it waits for a running delivery.  The ack
# of a queue that is claimed as a whole then finds no row.  The handler's writes must be undone,
# because the task stays in the detached table.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY) PARTITION BY RANGE (id);
	CREATE TABLE old PARTITION OF q FOR VALUES FROM (1) TO (10);
	CREATE TABLE done (id integer);
	CREATE FUNCTION work(task q) RETURNS void LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (task.id);
		PERFORM pg_advisory_xact_lock_shared(77);
	END $$;
	INSERT INTO q VALUES (1);
}

teardown
{
	SET client_min_messages = error;
	DROP TABLE q, old, done CASCADE;
}

session drains
step row_lock	{ DO $$ BEGIN PERFORM ruststream.attach_queue('q', 'id', delete_finished => true); END $$; }
step advisory	{ DO $$ BEGIN PERFORM ruststream.attach_queue('q', 'id', lock_key => 'q', delete_finished => true); END $$; }
step subscribe	{ DO $$ BEGIN PERFORM ruststream.subscribe('work', 'q', 'work', workers => 0); END $$; }
step drain		{ CALL ruststream.drain('work'); }

session other
step detach		{ ALTER TABLE q DETACH PARTITION old CONCURRENTLY; }
step show		{ SELECT (SELECT count(*) FROM done) AS effects, (SELECT count(*) FROM old) AS tasks; }

session gate
step close		{ SELECT pg_advisory_lock(77); }
step open		{ SELECT pg_advisory_unlock(77); }

permutation row_lock subscribe close drain(open) detach(drain) open show
permutation advisory subscribe close drain(open) detach(drain) open show
