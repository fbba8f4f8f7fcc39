# The trigger of on_change reads nothing in a writer's transaction.
#
# A run maps a changed actor to films after the commit, so it finds a link that the writer could not see.
# Two serializable writers do not conflict.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE actor (id int PRIMARY KEY, name text);
	CREATE TABLE film_actor (film int PRIMARY KEY, actor int);
	CREATE TABLE document (film int PRIMARY KEY, name text);
	INSERT INTO actor VALUES (1, 'old name');

	CREATE FUNCTION index_film(key int) RETURNS void LANGUAGE sql AS $$
		INSERT INTO document SELECT film, name FROM film_actor JOIN actor ON id = actor WHERE film = key
		ON CONFLICT (film) DO UPDATE SET name = excluded.name $$;
	DO $$ BEGIN
		PERFORM ruststream.on_change('film_actor', 'index_film', workers => 0, backfill => false);
		PERFORM ruststream.on_change('actor', 'index_film', backfill => false,
			key_query => 'SELECT film FROM changed JOIN film_actor ON actor = id');
	END $$;
}

teardown
{
	DO $$ BEGIN PERFORM ruststream.unsubscribe('index_film'); END $$;
	DROP TABLE actor, film_actor, document;
	DROP FUNCTION index_film;
}

session first
setup { BEGIN ISOLATION LEVEL SERIALIZABLE; }
step rename { UPDATE actor SET name = 'new name'; }
step link1 { INSERT INTO film_actor VALUES (1, 1); }
step link3 { INSERT INTO film_actor VALUES (3, 1); }
step commit1 { COMMIT; }

session second
setup { BEGIN ISOLATION LEVEL SERIALIZABLE; }
step link2 { INSERT INTO film_actor VALUES (2, 1); }
step link4 { INSERT INTO film_actor VALUES (4, 1); }
step commit2 { COMMIT; }

session worker
step run { CALL ruststream.drain('index_film'); }
step result { TABLE document ORDER BY film; }

permutation rename link2 commit2 run result commit1 run result
permutation link1 link2 link3 link4 commit1 commit2 run result
