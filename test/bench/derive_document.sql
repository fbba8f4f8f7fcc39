-- A search document from five tables, which is maintained in the way that :way names.
\ir derive_staleness.sql

-- A film has 5 actors and 2 tags.  An actor has 5 films, and a tag has 10.
CREATE TABLE film (id int PRIMARY KEY, title text, version bigint DEFAULT 0);
CREATE TABLE actor (id int PRIMARY KEY, name text, version bigint DEFAULT 0);
CREATE TABLE tag (id int PRIMARY KEY, name text, version bigint DEFAULT 0);
CREATE TABLE film_actor (film_id int, place int, actor_id int, version bigint DEFAULT 0, PRIMARY KEY (film_id, place));
CREATE TABLE film_tag (film_id int, place int, tag_id int, version bigint DEFAULT 0, PRIMARY KEY (film_id, place));
CREATE INDEX ON film_actor (actor_id);
CREATE INDEX ON film_tag (tag_id);
CREATE FUNCTION any_of(count int) RETURNS int LANGUAGE sql RETURN 1 + floor(random() * count);
INSERT INTO film SELECT i, 'film ' || i FROM generate_series(1, 10000) AS i;
INSERT INTO actor SELECT i, 'actor ' || i FROM generate_series(1, 10000) AS i;
INSERT INTO tag SELECT i, 'tag ' || i FROM generate_series(1, 2000) AS i;
INSERT INTO film_actor SELECT id, place, any_of(10000) FROM film, generate_series(1, 5) AS place;
INSERT INTO film_tag SELECT id, place, any_of(2000) FROM film, generate_series(1, 2) AS place;
VACUUM ANALYZE film, actor, tag, film_actor, film_tag;

CREATE VIEW wanted AS
	SELECT f.id, to_tsvector('english', concat_ws(' ', f.title, a.names, t.names)) AS document, greatest(f.version, a.version, t.version) AS version
	FROM film AS f,
		LATERAL (SELECT string_agg(a.name, ' ' ORDER BY l.place) AS names, max(greatest(l.version, a.version)) AS version
			FROM film_actor AS l JOIN actor AS a ON a.id = l.actor_id WHERE l.film_id = f.id) AS a,
		LATERAL (SELECT string_agg(t.name, ' ' ORDER BY l.place) AS names, max(greatest(l.version, t.version)) AS version
			FROM film_tag AS l JOIN tag AS t ON t.id = l.tag_id WHERE l.film_id = f.id) AS t;

-- Change a row of a random film, in one of the first so many tables.
CREATE FUNCTION write(new_version bigint, tables int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	chosen CONSTANT int := any_of(10000);
	word CONSTANT text := 'word' || any_of(1000000);
BEGIN
	CASE any_of(tables)
		WHEN 1 THEN UPDATE film SET title = word, version = greatest(version, new_version) WHERE id = chosen;
		WHEN 2 THEN UPDATE film_actor SET actor_id = any_of(10000), version = new_version WHERE film_id = chosen AND place = 1;
		WHEN 3 THEN UPDATE film_tag SET tag_id = any_of(2000), version = new_version WHERE film_id = chosen AND place = 1;
		WHEN 4 THEN UPDATE actor SET name = word, version = new_version WHERE id = (SELECT actor_id FROM film_actor WHERE film_id = chosen AND place = 1);
		WHEN 5 THEN UPDATE tag SET name = word, version = new_version WHERE id = (SELECT tag_id FROM film_tag WHERE film_id = chosen AND place = 1);
	END CASE;
	RETURN chosen;
END $$;

-- Without these locks, concurrent writers would leave wrong documents.
CREATE FUNCTION maintain() RETURNS trigger LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$
DECLARE
	films int[];
	film int;
BEGIN
	CASE TG_TABLE_NAME
		WHEN 'film' THEN films := ARRAY[new.id];
		WHEN 'film_actor' THEN films := ARRAY(SELECT new.film_id FROM actor WHERE id = new.actor_id FOR SHARE);
		WHEN 'film_tag' THEN films := ARRAY(SELECT new.film_id FROM tag WHERE id = new.tag_id FOR SHARE);
		WHEN 'actor' THEN films := ARRAY(SELECT film_id FROM film_actor WHERE actor_id = new.id ORDER BY 1);
		WHEN 'tag' THEN films := ARRAY(SELECT film_id FROM film_tag WHERE tag_id = new.id ORDER BY 1);
	END CASE;
	FOREACH film IN ARRAY films LOOP
		PERFORM FROM result WHERE id = film FOR UPDATE;
		UPDATE result AS r SET document = w.document, version = w.version FROM wanted AS w WHERE r.id = film AND w.id = film;
	END LOOP;
	RETURN NULL;
END $$;

-- Refresh until the table "stop" has a row, and then once more.
CREATE TABLE stop ();
CREATE PROCEDURE keep_refreshing() LANGUAGE plpgsql AS $$
DECLARE
	is_last boolean;
BEGIN
	LOOP
		is_last := EXISTS (TABLE stop);
		REFRESH MATERIALIZED VIEW CONCURRENTLY result;
		COMMIT;
		EXIT WHEN is_last;
	END LOOP;
END $$;

SELECT unnest(CASE :'way'
	WHEN 'derive' THEN ARRAY[$$SELECT ruststream.derive('result', 'wanted', key => '{id}')$$, :'wait', 'VACUUM ANALYZE result']
	WHEN 'trigger' THEN ARRAY['CREATE TABLE result AS TABLE wanted', 'ALTER TABLE result ADD PRIMARY KEY (id)', 'VACUUM ANALYZE result']
		|| ARRAY(SELECT format('CREATE TRIGGER maintain AFTER UPDATE ON %s FOR EACH ROW EXECUTE FUNCTION maintain()', t)
			FROM unnest('{film, film_actor, film_tag, actor, tag}'::text[]) AS t)
	WHEN 'refresh' THEN ARRAY['CREATE MATERIALIZED VIEW result AS TABLE wanted', 'CREATE UNIQUE INDEX ON result (id)', 'VACUUM ANALYZE result']
	END) \gexec
