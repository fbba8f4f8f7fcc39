-- Print three figures of deltas: for a run, a fill and a writer.
-- "sale" has :rows rows per store, and its counterparts have 1,000.
\set way nothing
\ir derive_sum.sql

-- Autovacuum would add its time to a random measurement.
SELECT format($$
	CREATE TABLE %1$I (LIKE sale INCLUDING ALL) WITH (autovacuum_enabled = off);
	INSERT INTO %1$I SELECT i %% 4, i * 365 / 4000, i %% 100, 0 FROM generate_series(0, 3999) AS i;
	ANALYZE %1$I $$, counterpart)
FROM unnest('{small_sale, bare_sale}'::text[]) AS counterpart \gexec
SELECT 'CREATE VIEW small_wanted AS ' || replace(pg_get_viewdef('wanted'), 'sale', 'small_sale') \gexec

-- -------------------------------------------------------------------- a fill

SELECT statement
FROM generate_series(1, :rounds) AS round,
	(VALUES ('fill', 'false'), ('fill with deltas', 'true')) AS w (what, deltas),
	LATERAL (
		SELECT measure(what, round, 'server',
			format($$SELECT ruststream.derive('filled', 'wanted', key => '{id}', deltas => %s)$$, deltas), :'wait')
		UNION ALL
		SELECT unnest(ARRAY[$$CALL check_equal('filled', 'wanted')$$, $$SELECT ruststream.unsubscribe('filled')$$,
			'DROP TABLE filled'])
	) AS s (statement) \gexec

-- --------------------------------------------------------------------- a run

SELECT ruststream.derive('result', 'wanted', key => '{id}', deltas => true);
SELECT ruststream.derive('small_result', 'small_wanted', key => '{id}', deltas => true);
:wait;

-- Wait for the result of each insert, because a slow run would otherwise handle several.
CREATE PROCEDURE sell(source regclass, target regclass, times int) LANGUAGE plpgsql AS $$
DECLARE
	version bigint;
	is_fresh boolean;
BEGIN
	FOR i IN 1 .. times LOOP
		version := nextval('version');
		EXECUTE format('INSERT INTO %s (store, day, amount, version) VALUES (%s, %s, 1, %s)',
			source, i % 4, i % 365, version);
		LOOP
			COMMIT;
			PERFORM pg_sleep(0.001);
			EXECUTE format('SELECT max(version) = %s FROM %s', version, target) INTO is_fresh;
			EXIT WHEN is_fresh;
		END LOOP;
	END LOOP;
END $$;

SELECT statement
FROM generate_series(1, :rounds) AS round,
	(VALUES ('large', 'sale', 'result'), ('small', 'small_sale', 'small_result')) AS w (what, source, target),
	LATERAL (
		SELECT measure(what, round, 'others', format('CALL sell(%L, %L, %s)', source, target, :writes / 8))
		UNION ALL
		SELECT unnest(ARRAY['DELETE FROM small_sale WHERE version > 0', :'wait'])
	) AS s (statement) \gexec

-- ------------------------------------------------------------------ a writer

-- The subscription runs meanwhile, so the writer also pays for waking a worker.
PREPARE bare_single AS INSERT INTO bare_sale (store, day, amount, version) VALUES ($1 % 4, $1 % 365, 1, 0);
PREPARE single AS INSERT INTO small_sale (store, day, amount, version) VALUES ($1 % 4, $1 % 365, 1, 0);
SELECT measure(name, round, 'session',
	VARIADIC ARRAY(SELECT format('EXECUTE %s(%s)', name, i) FROM generate_series(1, :writes) AS i))
FROM generate_series(1, :short_rounds) AS round, unnest('{bare_single, single}'::text[]) AS name
ORDER BY round, name \gexec

:wait;
CALL check_equal('result', 'wanted');
CALL check_equal('small_result', 'small_wanted');

\o
SELECT format('%s (%s %s / %s %3$s)', coalesce(round(figure(ARRAY[this], ARRAY[other]), 2)::text, 'too short'),
	round(figure(ARRAY[this]) * factor), unit, round(figure(ARRAY[other]) * factor))
FROM (VALUES
	('large', 'small', 1e6 / (:writes / 8), 'us'),
	('fill with deltas', 'fill', 1000, 'ms'),
	('single', 'bare_single', 1e6 / :writes, 'us')) AS f (this, other, factor, unit);
