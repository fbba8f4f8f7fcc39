-- Compare the CPU time of a small run with that of one prepared statement that maps the same change and writes its keys.
\set way derive
\ir derive_document.sql

CREATE TABLE bare_actor (LIKE actor INCLUDING ALL);
CREATE TABLE bare_result (LIKE result INCLUDING ALL);
INSERT INTO bare_actor TABLE actor;
INSERT INTO bare_result TABLE result;
SELECT 'CREATE VIEW bare_wanted AS ' || replace(pg_get_viewdef('wanted'), 'JOIN actor', 'JOIN bare_actor') \gexec
VACUUM ANALYZE bare_actor, bare_result;

-- Rename actors, one per transaction.  After each, leave time for a run, or execute the statement, or do nothing.
CREATE PROCEDURE rename_actors(way text, times int) LANGUAGE plpgsql AS $$
BEGIN
	FOR i IN 1 .. times LOOP
		IF way = 'run' THEN
			UPDATE actor SET name = 'word' || any_of(1000000) WHERE id = i;
		ELSE
			UPDATE bare_actor SET name = 'word' || any_of(1000000) WHERE id = i;
		END IF;
		COMMIT;
		PERFORM pg_sleep(0.002);
		CONTINUE WHEN way <> 'statement';
		MERGE INTO bare_result AS r
		USING (
			SELECT k.film_id, w.*
			FROM (SELECT DISTINCT film_id FROM film_actor WHERE actor_id = i) AS k
			LEFT JOIN LATERAL (SELECT * FROM bare_wanted WHERE id = k.film_id OFFSET 0) AS w ON true
		) AS w ON r.id = w.film_id
		WHEN MATCHED AND w.id IS NULL THEN DELETE
		WHEN MATCHED AND (r.document, r.version) IS DISTINCT FROM (w.document, w.version)
			THEN UPDATE SET document = w.document, version = w.version
		WHEN NOT MATCHED AND w.id IS NOT NULL THEN INSERT VALUES (w.id, w.document, w.version);
		COMMIT;
	END LOOP;
END $$;

SET plan_cache_mode = force_generic_plan;
SELECT measure(way, round, 'server', format('CALL rename_actors(%L, %s)', way, :writes), :'wait')
FROM generate_series(1, :rounds) AS round, unnest('{run, nothing, statement}'::text[]) AS way
ORDER BY round, way \gexec
CALL check_equal('result', 'wanted');

UPDATE measured SET seconds = -seconds WHERE what = 'nothing';
\o
SELECT round(figure('{run, nothing}', '{statement, nothing}'), 2);
