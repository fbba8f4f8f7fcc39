# With several workers, a key that a running portion holds is added to the waiting keys again, and its next portion
# waits for that one.  The first portion pauses between reading and writing.  The result is the same whether the drains
# or the server's workers do the runs.

setup
{
	SET client_min_messages = error;
	CREATE TABLE film (id int PRIMARY KEY, title text);
	CREATE TABLE document (id int PRIMARY KEY, words text);
	CREATE FUNCTION index_film(key int) RETURNS void LANGUAGE plpgsql SET lock_timeout = 0 AS $$
	DECLARE
		fresh text := (SELECT title FROM film WHERE id = key);
	BEGIN
		PERFORM pg_advisory_xact_lock(1) WHERE fresh = 'old';
		INSERT INTO document VALUES (key, fresh) ON CONFLICT (id) DO UPDATE SET words = excluded.words;
	END $$;
	CREATE PROCEDURE await(condition text) LANGUAGE plpgsql AS $$
	DECLARE
		is_met boolean;
	BEGIN
		LOOP
			EXECUTE 'SELECT ' || condition INTO is_met;
			EXIT WHEN is_met;
			PERFORM pg_sleep(0.01);
		END LOOP;
	END $$;
	SELECT FROM ruststream.on_change('film', 'index_film', workers => 2, backfill => false);
}

teardown
{
	SELECT FROM ruststream.unsubscribe('index_film');
	DROP TABLE film, document;
	DROP ROUTINE index_film, await;
}

session writer
setup { DO $$ BEGIN PERFORM pg_advisory_lock(1); END $$; }
step old { INSERT INTO film VALUES (1, 'old'); }
step held { CALL await($$EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND NOT granted)$$); }
step new { UPDATE film SET title = 'new'; }
step second { CALL ruststream.drain('index_film'); }
step added { CALL await('count(*) = 2 FROM ruststream_internal.waiting'); }
step release { DO $$ BEGIN PERFORM pg_advisory_unlock(1); END $$; }

session first
step first { DO $$ BEGIN CALL ruststream.drain('index_film'); PERFORM pg_advisory_xact_lock_shared(1); END $$; }
step wait { CALL ruststream.wait_for('index_film'); }
step result { TABLE document; }

permutation old first held new second added release wait result
