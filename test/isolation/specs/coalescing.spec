# A coalescing run ends only the rows that its claim found.  Another transaction may take a
# smaller id and commit while the handler runs.  The handler may not have seen that change, so
# the row gets a run of its own.  During a run no other session runs the same key, because the
# older run would then write its result last.

setup
{
	SET client_min_messages = error;
	CREATE TABLE item (category text);
	CREATE TABLE counted (category text PRIMARY KEY, items bigint, runs int DEFAULT 1);
	SELECT ruststream.create_queue('q', partition_key => true, retention => '0');

	-- Count, then wait before writing the result.
	CREATE FUNCTION count_items(task q) RETURNS void
	LANGUAGE plpgsql AS $$
	DECLARE
		number bigint := (SELECT count(*) FROM item WHERE category = task.partition_key);
	BEGIN
		PERFORM pg_advisory_xact_lock(1, 1);
		INSERT INTO counted VALUES (task.partition_key, number)
		ON CONFLICT (category) DO UPDATE SET items = number, runs = counted.runs + 1;
	END $$;
	SELECT ruststream.subscribe('count', 'q', 'count_items', workers => 0, coalescing => true);
}

teardown
{
	DROP FUNCTION count_items;
	DROP TABLE q, item, counted;
}

session gate
step close	{ SELECT pg_advisory_lock(1, 1); }
step open	{ SELECT pg_advisory_unlock(1, 1); }

session late
step begin	{ BEGIN; }
step change	{ INSERT INTO item VALUES ('a'); INSERT INTO q (partition_key) VALUES ('a'); }
step commit	{ COMMIT; }
step rollback	{ ROLLBACK; }

session early
step two	{ INSERT INTO item VALUES ('a'), ('a'); INSERT INTO q (partition_key) VALUES ('a'), ('a'); }
step run	{ CALL ruststream.drain('count', 1); }

session other
step all	{ CALL ruststream.drain('count'); }
step left	{ SELECT id FROM q ORDER BY id; }
step show	{ SELECT * FROM counted; }

# The handler does not see the late change, which gets its own run.
permutation begin change two close run commit open left show all show left
# The late change commits before the claim: one run handles all rows.
permutation begin change two commit run show left
# The late change is rolled back during the run.
permutation begin change two close run rollback open all show left
# During a run no other session runs this key, not even for a change that has committed since.
permutation two close run change all left open all show left
