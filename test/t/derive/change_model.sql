-- The schema of change_model.pl, after the sample database Pagila.
CREATE TABLE film (film_id int PRIMARY KEY, title text, rentals int DEFAULT 0, serial serial);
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

-- While the test holds the lock with this name, the first run that gets here stalls.  It must not back off.
CREATE FUNCTION stall(name text) RETURNS void LANGUAGE sql SET lock_timeout = 0
AS 'SELECT pg_advisory_xact_lock_shared(hashtext(name)) WHERE pg_try_advisory_xact_lock(hashtext(name), 0)';

-- Both functions sometimes pause between reading and writing.  If another run had the same key meanwhile, they would
-- overwrite its newer result.
CREATE PROCEDURE define_functions() LANGUAGE plpgsql AS $define$
BEGIN
	CREATE OR REPLACE FUNCTION index_films(ids bigint[]) RETURNS void LANGUAGE plpgsql AS $$
	DECLARE
		fresh by_set[] := ARRAY(SELECT d::by_set FROM documents(ids) AS d);
	BEGIN
		PERFORM pg_sleep(0.02) WHERE random() < 0.1;
		PERFORM stall('index_films');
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

-- A derived table with documents.  The rentals of a film only grow, so fewer rentals are an earlier state.  "serial" tells
-- the film from an earlier one with the same id.
CREATE TABLE by_view (film_id int PRIMARY KEY, serial int, rentals int, document text);
CREATE TABLE step_back (old_row text, new_row text);

CREATE FUNCTION watch_by_view() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF TG_LEVEL = 'ROW' THEN
		INSERT INTO step_back VALUES (OLD, NEW);
	ELSE
		-- The statement of the run already has its snapshot.
		PERFORM pg_sleep(0.02) WHERE random() < 0.1;
		PERFORM stall('by_view');
	END IF;
	RETURN NULL;
END $$;
CREATE TRIGGER pause BEFORE UPDATE ON by_view EXECUTE FUNCTION watch_by_view();
CREATE TRIGGER step_back AFTER UPDATE ON by_view FOR EACH ROW WHEN (NEW.serial = OLD.serial AND NEW.rentals < OLD.rentals) EXECUTE FUNCTION watch_by_view();
