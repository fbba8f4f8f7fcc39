# verify raises no false alarm beside a run or a writer.  It reports only row 3, which was added by hand.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE item (id int PRIMARY KEY, title text);
	INSERT INTO item VALUES (1, 'a'), (2, 'b');
	-- Pause the comparison after it has taken its snapshot, and before it reads the log.
	CREATE FUNCTION pause(title text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock_shared(1) WHERE current_setting('test.pauses', true) = 'on';
		RETURN title;
	END $$;
	CREATE VIEW titles AS SELECT id, pause(title) AS title FROM item;
	DO $$ BEGIN PERFORM ruststream.derive('copy', 'titles', ARRAY['id'], workers => 0); END $$;
}
setup { DO $$ BEGIN PERFORM ruststream.run_pending('copy'); END $$; INSERT INTO copy VALUES (3, 'c'); }

teardown
{
	SET client_min_messages = error;
	DO $$ BEGIN PERFORM ruststream.unsubscribe('copy'); END $$;
	DROP TABLE item, copy CASCADE;
	DROP FUNCTION pause;
}

session writer
step hold { DO $$ BEGIN PERFORM pg_advisory_lock(1); END $$; }
step write { UPDATE item SET title = 'new' WHERE id = 1; }
step release { DO $$ BEGIN PERFORM pg_advisory_unlock(1); END $$; }

session worker
step begin { BEGIN; }
step run { SELECT ruststream.run_pending('copy'); }
step commit { COMMIT; }

session checker
setup { SET test.pauses = on; }
step verify { SELECT * FROM ruststream.verify('copy'); }

# An open run has deleted the entry, and has written the row.
permutation write begin run verify commit verify
# The run commits during the comparison, which still sees the old row.
permutation write hold verify run release
# The writer commits during the comparison.
permutation hold verify write release
