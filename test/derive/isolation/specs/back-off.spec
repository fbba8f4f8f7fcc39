# A run that waits for a writer's row rolls back, so that the writer gets the row that the run has held.  That is no
# failure.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE tag (id int PRIMARY KEY, uses bigint, note text);
	INSERT INTO tag VALUES (1), (2);
	CREATE TABLE tagging (tag int PRIMARY KEY);
	CREATE FUNCTION recount(ids int[]) RETURNS void LANGUAGE sql AS $$
		UPDATE tag SET uses = 1 WHERE id = 2; UPDATE tag SET uses = 1 WHERE id = 1 $$;
	SELECT FROM ruststream.on_change('tagging', 'recount', workers => 0, backfill => false);
}
setup { INSERT INTO tagging VALUES (1), (2); }

teardown
{
	SELECT FROM ruststream.unsubscribe('recount');
	DROP TABLE tag, tagging;
	DROP FUNCTION recount;
}

session writer
setup { BEGIN; }
step first { UPDATE tag SET note = 'a' WHERE id = 1; }
step second { UPDATE tag SET note = 'b' WHERE id = 2; }
step commit { COMMIT; }

session worker
setup { SET deadlock_timeout = '100 ms'; }
step run { CALL ruststream.drain('recount'); }
step failures { SELECT count(*) AS failures FROM ruststream.failure WHERE subscription = 'recount'; }
step repeat { SELECT ruststream.run_pending('recount'); }
step result { TABLE tag ORDER BY id; }

permutation first run(*) failures second commit repeat result
