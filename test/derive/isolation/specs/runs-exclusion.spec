# Two runs of a subscription never have a key at the same time, although its changes come from different sources.
# The first run pauses between reading and writing.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE film (id int PRIMARY KEY, title text);
	CREATE TABLE review (film_id int PRIMARY KEY, verdict text);
	CREATE TABLE document (id int PRIMARY KEY, words text);
	INSERT INTO film VALUES (1, 'title');
	INSERT INTO review VALUES (1, 'old verdict');

	CREATE FUNCTION index_film(key int) RETURNS void LANGUAGE plpgsql AS $$
	DECLARE
		fresh text := (SELECT title || ', ' || verdict FROM film JOIN review ON film_id = id WHERE id = key);
	BEGIN
		PERFORM pg_advisory_xact_lock(1) WHERE fresh LIKE '%old verdict';
		INSERT INTO document VALUES (key, fresh) ON CONFLICT (id) DO UPDATE SET words = excluded.words;
	END $$;

	DO $$ BEGIN
		PERFORM ruststream.on_change('film', 'index_film', workers => 0, backfill => false);
		PERFORM ruststream.on_change('review', 'index_film', backfill => false);
	END $$;
}

teardown
{
	DO $$ BEGIN PERFORM ruststream.unsubscribe('index_film'); END $$;
	DROP TABLE film, review, document;
	DROP FUNCTION index_film;
}

session writer
setup { DO $$ BEGIN PERFORM pg_advisory_lock(1); END $$; }
step title { UPDATE film SET title = 'new title'; }
step verdict { UPDATE review SET verdict = 'new verdict'; }
step release { DO $$ BEGIN PERFORM pg_advisory_unlock(1); END $$; }

session first
# A run backs off after a tenth of this.
setup { SET deadlock_timeout = '1 h'; }
step first { CALL ruststream.drain('index_film'); }
step result { TABLE document; }

session second
step second { CALL ruststream.drain('index_film'); }

permutation title first verdict second release result
