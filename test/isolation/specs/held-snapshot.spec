# A session keeps an old snapshot, so the index entries of processed rows remain, and PostgreSQL
# cannot mark them as dead.  A delivering session remembers the index pages that contain only such
# entries, and its next search skips them.  The next search must still find a row that appears in
# front of processed ones later: because it committed late with a smaller id, because another
# delivery released it, because it has a higher priority, or because its deletion was rolled back.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, priority integer NOT NULL DEFAULT 0, attempt integer NOT NULL DEFAULT 1);
	CREATE TABLE done (id integer, session name DEFAULT current_setting('application_name'));
	CREATE INDEX q_claims ON q (priority, id);

	-- The first attempt of task 500 waits for a lock and then asks for a retry.
	CREATE FUNCTION work(task q) RETURNS ruststream.outcome
	LANGUAGE plpgsql AS $$
	BEGIN
		IF task.id = 500 AND task.attempt = 1 THEN
			PERFORM pg_advisory_xact_lock(1);
			RETURN ruststream.retry();
		END IF;
		INSERT INTO done VALUES (task.id);
		RETURN ruststream.ack();
	END $$;

	SELECT ruststream.attach_queue('q', 'id', priority_column => 'priority', attempt_column => 'attempt', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0);
	INSERT INTO q SELECT i, 5 FROM generate_series(1001, 5000) AS i WHERE i <> 3000;
}

teardown
{
	DROP FUNCTION work;
	DROP TABLE q, done;
}

session old
step old		{ BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM q; }
teardown		{ COMMIT; }

session delivery
setup			{ SET application_name = 'delivery'; }
step end		{ DELETE FROM q WHERE id > 1000 AND id <> 3000; }
step drain		{ CALL ruststream.drain('work'); }
step off		{ SET ruststream.skip_dead_pages = off; }

# The number of index entries that a search reads.
step flush		{ SELECT FROM pg_stat_force_next_flush(); }
step reads
{
	SELECT idx_tup_read >= 3999 AS has_read_all, idx_tup_read < 7998 AS only_once
	FROM pg_stat_user_indexes WHERE indexrelname = 'q_claims';
}

session other
setup			{ SET application_name = 'other'; }
step begin		{ BEGIN; SELECT FROM pg_current_xact_id(); }
step late		{ INSERT INTO q VALUES (3000, 5); }
step delete		{ DELETE FROM q WHERE id = 3000; }
step commit		{ COMMIT; }
step rollback	{ ROLLBACK; }
step urgent		{ INSERT INTO q VALUES (6000, 1); }
step failing	{ INSERT INTO q VALUES (500, 5); }
step fail		{ CALL ruststream.drain('work', 1); }

session look
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }
step show		{ SELECT * FROM done; }

permutation old end drain drain drain flush reads

permutation old begin late end drain drain commit drain show
permutation old begin end drain drain late commit drain show
permutation old end drain drain urgent drain show
permutation old hold failing fail end drain drain release drain show
permutation old begin late commit begin delete end drain drain rollback drain show

# The setting also applies to a session that already knows the pages.
permutation old end drain drain off drain flush reads
