-- The schema of change_model.pl, after the sample database Pagila.
CREATE TABLE film (film_id int PRIMARY KEY, title text, rentals int DEFAULT 0);
CREATE TABLE actor (actor_id int PRIMARY KEY, first_name text, last_name text);
CREATE TABLE category (category_id int PRIMARY KEY, name text);
CREATE TABLE film_category (
	film_id int REFERENCES film ON UPDATE CASCADE ON DELETE CASCADE,
	category_id int REFERENCES category ON UPDATE CASCADE ON DELETE CASCADE,
	PRIMARY KEY (film_id, category_id));
CREATE TABLE film_actor (
	film_id int REFERENCES film ON UPDATE CASCADE ON DELETE CASCADE,
	actor_id int REFERENCES actor ON UPDATE CASCADE ON DELETE CASCADE,
	PRIMARY KEY (film_id, actor_id)) PARTITION BY RANGE (actor_id);
CREATE TABLE film_actor_low PARTITION OF film_actor FOR VALUES FROM (MINVALUE) TO (20);
CREATE TABLE film_actor_high PARTITION OF film_actor FOR VALUES FROM (20) TO (MAXVALUE);

INSERT INTO film SELECT i, 'film ' || i FROM generate_series(1, 60) AS i;
INSERT INTO actor SELECT i, 'first ' || i, 'last ' || i FROM generate_series(1, 30) AS i;
INSERT INTO category SELECT i, 'category ' || i FROM generate_series(1, 15) AS i;
INSERT INTO film_actor SELECT film_id, actor_id FROM film, actor WHERE (film_id + actor_id) % 13 = 0;
INSERT INTO film_category SELECT film_id, film_id % 15 + 1 FROM film;

-- Two subscriptions maintain the same documents.  The migrations change the function "documents", which both use.
CREATE TABLE by_set (film_id int PRIMARY KEY, document text);
CREATE TABLE by_key (LIKE by_set INCLUDING ALL);

-- Both functions sometimes pause between reading and writing.  If another run had the same key meanwhile, they would
-- overwrite its newer result.
CREATE PROCEDURE define_functions() LANGUAGE plpgsql AS $define$
BEGIN
	CREATE OR REPLACE FUNCTION index_films(ids bigint[]) RETURNS void LANGUAGE plpgsql AS $$
	DECLARE
		fresh by_set[] := ARRAY(SELECT d::by_set FROM documents(ids) AS d);
	BEGIN
		PERFORM pg_sleep(0.02) WHERE random() < 0.1;
		-- While the test holds lock 1, the first run that gets here stalls.
		PERFORM pg_advisory_xact_lock_shared(1) WHERE pg_try_advisory_xact_lock(2);
		DELETE FROM by_set WHERE film_id = ANY (ids) AND film_id NOT IN (SELECT f.film_id FROM unnest(fresh) AS f);
		INSERT INTO by_set SELECT * FROM unnest(fresh) ON CONFLICT (film_id) DO UPDATE SET document = excluded.document;
	END $$;

	CREATE OR REPLACE FUNCTION index_film(id bigint) RETURNS void LANGUAGE plpgsql AS $$
	DECLARE
		fresh text := (SELECT d.document FROM documents(ARRAY[id]) AS d);
	BEGIN
		PERFORM pg_sleep(0.02) WHERE random() < 0.01;
		IF fresh IS NULL THEN
			DELETE FROM by_key WHERE film_id = id;
		ELSE
			INSERT INTO by_key VALUES (id, fresh) ON CONFLICT (film_id) DO UPDATE SET document = excluded.document;
		END IF;
	END $$;
END $define$;
CALL define_functions();
