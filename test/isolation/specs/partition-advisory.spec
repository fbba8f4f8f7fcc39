# partition-claims.spec in the advisory lock form: the session holds the group lock, and each row
# has an advisory key of its own.
#
# While a row of a partition key is being delivered, no other session gets a row of that key.
# Rows with other keys, and rows without a key, are delivered, no matter how many rows of the busy
# key are in front of them.  An external client that takes the group lock, as the contract's locking
# protocol requires, excludes our sessions, and they exclude it.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, key text, priority integer NOT NULL DEFAULT 0, payload text);
	CREATE INDEX ON q (priority, id);
	CREATE INDEX ON q (key, priority, id);
	CREATE TABLE done (n serial, task text, session name DEFAULT current_setting('application_name'));

	-- Each task waits for the advisory lock with its own id.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(1, d.id::integer);
		INSERT INTO done (task) VALUES (d.id);
	END $$;

	SELECT ruststream.attach_queue('q', 'id', priority_column => 'priority', partition_key_column => 'key', payload_column => 'payload',
		lock_key => U&'job-\007Bid\007D', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0);
	INSERT INTO q VALUES (1, 'a', 1), (2, 'a', 1), (3, 'a', 1), (11, 'b', 1), (12, 'b', 1), (21, NULL, 1), (22, NULL, 1);
}

teardown
{
	DROP TABLE q, done;
	DROP FUNCTION work;
}

session first
setup		{ SET application_name = 'first'; }
step first	{ CALL ruststream.drain('work', 1); }

session second
setup		{ SET application_name = 'second'; }
step second	{ CALL ruststream.drain('work', 1); }
step all	{ CALL ruststream.drain('work'); }

session gate
step close	{ SELECT pg_advisory_lock(1, 1); }
step open	{ SELECT pg_advisory_unlock(1, 1); }

session foreign
step begin	{ BEGIN; }
step group_lock	{ SELECT pg_try_advisory_xact_lock(hashtextextended('public.q:key:a', 0)) AS got; }
step claim	{ DELETE FROM q WHERE id = (SELECT id FROM q WHERE key = 'a' ORDER BY priority, id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id; }
step lock	{ SELECT id FROM q WHERE id = 1 FOR KEY SHARE; }
step ahead	{ INSERT INTO q VALUES (0, 'a', 0); }
step many	{ INSERT INTO q SELECT i, 'a', 0 FROM generate_series(101, 200) AS i; }
step commit	{ COMMIT; }
step rollback	{ ROLLBACK; }
# Rows are delivered in order within each key.
step show
{
	SELECT 'done by ' || session AS what, string_agg(task, ' ' ORDER BY task::int BETWEEN 21 AND 22, task::int BETWEEN 11 AND 12, n) AS tasks FROM done GROUP BY session
	UNION ALL SELECT 'waiting of ' || coalesce(key, 'none'),
		CASE WHEN count(*) > 10 THEN count(*)::text ELSE string_agg(id::text, ' ' ORDER BY priority, id) END FROM q GROUP BY key
	ORDER BY 1, 2;
}

# While the first session has a row of one key, the second gets all rows except those of that key.
permutation close first second show open show
permutation close first all show open all show
# The same with many rows of the busy key in front.
permutation close first many all show open
# A new row of the busy key waits as well, even if it sorts first.
permutation close first ahead all show open all show
# Meanwhile an external client does not get the group lock.
permutation close first begin group_lock rollback open begin group_lock rollback
# The external client takes the group lock and a row.  We get the key's next row when it is done.
permutation begin group_lock many second second show claim commit second show
# While another session locks the first row of a key, no later row of that key is delivered.
permutation begin lock all show commit all show
