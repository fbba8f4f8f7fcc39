# Batches in concurrent sessions.  A claim of several rows locks only the rows that it
# takes, so another session's batch can take the remaining ones.  A claim skips rows that
# another session has locked and takes the ones behind them.  Skipped rows are available
# again when the lock is released.  In the advisory lock form the same applies to keys.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, payload text);
	CREATE TABLE k (id integer PRIMARY KEY, payload text);
	CREATE TABLE done (queue text, tasks text, session name DEFAULT current_setting('application_name'));

	-- Each batch waits for the advisory lock with its first row's id.
	CREATE FUNCTION work(jobs q[]) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(jobs[1].id);
		INSERT INTO done SELECT 'q', string_agg(j.id::text, ' ') FROM unnest(jobs) AS j;
	END $$;
	CREATE FUNCTION work(jobs k[]) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(jobs[1].id);
		INSERT INTO done SELECT 'k', string_agg(j.id::text, ' ') FROM unnest(jobs) AS j;
	END $$;

	SELECT ruststream.attach_queue('q', 'id', payload_column => 'payload', delete_finished => true);
	SELECT ruststream.attach_queue('k', 'id', payload_column => 'payload', lock_key => U&'batch-\007Bid\007D', delete_finished => true);
	SELECT ruststream.subscribe('rows', 'q', 'work', workers => 0, batch_size => 2, transactional => false);
	SELECT ruststream.subscribe('keys', 'k', 'work', workers => 0, batch_size => 2, transactional => false);
	INSERT INTO q SELECT i FROM generate_series(1, 6) AS i;
	INSERT INTO k SELECT i FROM generate_series(1, 6) AS i;
}

teardown
{
	DROP TABLE q, k, done CASCADE;
}

session first
setup		{ SET application_name = 'first'; }
step rows1	{ CALL ruststream.drain('rows', 2); }
step keys1	{ CALL ruststream.drain('keys', 2); }

session second
setup		{ SET application_name = 'second'; }
step rows2	{ CALL ruststream.drain('rows', 2); }
step allrows	{ CALL ruststream.drain('rows'); }
step keys2	{ CALL ruststream.drain('keys', 2); }
step allkeys	{ CALL ruststream.drain('keys'); }

session other
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }
step begin		{ BEGIN; }
step lock		{ SELECT id FROM q WHERE id IN (1, 3) FOR UPDATE; }
step lockkeys	{ SELECT pg_advisory_lock(hashtextextended('batch-' || id, 0)) FROM unnest(ARRAY[1, 3]) AS id; }
step unlockkeys	{ SELECT pg_advisory_unlock(hashtextextended('batch-' || id, 0)) FROM unnest(ARRAY[1, 3]) AS id; }
step commit		{ COMMIT; }
step unlocked
{
	SELECT 'q' AS queue, id FROM q FOR UPDATE SKIP LOCKED;
}
step free
{
	SELECT 'k' AS queue, id FROM k WHERE pg_try_advisory_xact_lock(hashtextextended('batch-' || id, 0)) ORDER BY id;
}
step show
{
	SELECT 'done' AS what, queue, tasks, session FROM done
	UNION ALL SELECT 'waiting', 'q', id::text, NULL FROM q
	UNION ALL SELECT 'waiting', 'k', id::text, NULL FROM k
	ORDER BY 1, 2, 3;
}

# The first batch is in its handler: two rows are locked, and the second takes the next two.
permutation hold rows1 unlocked rows2 show release allrows show
permutation hold keys1 free keys2 show release allkeys show

# Another session has locked the first row and one in the middle.
permutation begin lock rows2 show commit allrows show
permutation lockkeys keys2 show unlockkeys allkeys show
