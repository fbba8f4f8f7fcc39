-- Define the sources of a subscription: keys, key queries, repeated and changed calls, and unsubscribe.
-- source_ddl.sql tests what happens to them later.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
DROP ROLE IF EXISTS sources_owner;
CREATE ROLE sources_owner LOGIN;
CREATE SCHEMA rs_sources AUTHORIZATION sources_owner;
SELECT current_user AS me \gset
ALTER ROLE sources_owner SET search_path = rs_sources;
CREATE TABLE rs_sources.not_mine (id int PRIMARY KEY);
CREATE VIEW rs_sources.recorded AS SELECT s.relation, s.recorded FROM ruststream_internal.source AS s
	WHERE s.subscription_id = (SELECT id FROM ruststream_internal.subscription WHERE name = 'f') AND s.key_query IS NOT NULL
	ORDER BY s.relation::text;
GRANT SELECT ON rs_sources.recorded TO sources_owner;
\c - sources_owner

CREATE TABLE film (film_id int PRIMARY KEY, title text, price int);
CREATE TABLE actor (actor_id int PRIMARY KEY, name text, age int);
CREATE TABLE film_actor (film_id int, actor_id int);
INSERT INTO film VALUES (1, 'one'), (2, 'two');
INSERT INTO actor VALUES (1, 'Ada');
INSERT INTO film_actor VALUES (2, 1);
CREATE FUNCTION f(ids bigint[]) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE 'f(%)', ids; END $$;
CREATE FUNCTION refused(arguments text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	message text;
BEGIN
	EXECUTE format('SELECT ruststream.on_change(%s, workers => 0)', arguments);
	RETURN 'accepted';
EXCEPTION
	WHEN OTHERS THEN
		GET STACKED DIAGNOSTICS message = MESSAGE_TEXT;
		RETURN SQLSTATE || ' ' || message;
END $$;

--
-- Tables that cannot be followed
--
CREATE VIEW a_view AS TABLE film;
CREATE TEMP TABLE temporary (id int PRIMARY KEY);
CREATE UNLOGGED TABLE unlogged (id int PRIMARY KEY);
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child () INHERITS (parent);
CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE UNLOGGED TABLE part PARTITION OF parts DEFAULT;
CREATE TABLE hidden (id int PRIMARY KEY);
ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SELECT refused(format('%L, ''f''', t)) FROM unnest('{NULL, not_mine, a_view, temporary, unlogged, parent, parts, hidden}'::text[]) AS t;
ALTER TABLE part SET LOGGED;
SELECT refused(format('%L, ''f'', name => ''parts''', t)) FROM unnest('{parts, part}'::text[]) AS t;
\c - :me
SELECT left(rs_sources.refused($$'rs_sources.film', 'rs_sources.f'$$), 5);
\c - sources_owner

--
-- Keys that do not fit
--
CREATE TABLE odd (r real, m money, c regclass, a int[], j json, n numeric);
CREATE FUNCTION of_float(float8) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION of_money(money) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION of_oid(oid) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION of_json(json) RETURNS void LANGUAGE sql AS '';
SELECT refused(a) FROM unnest(ARRAY[
	$$'odd', 'f'$$, $$'odd', 'f', '{}'$$, $$'odd', 'f', '{x}'$$, $$'film', 'f', columns => '{x}'$$, $$'film', 'f', '{film_id, price}'$$,
	$$'odd', 'f', '{n}'$$, $$'odd', 'f', '{a}'$$, $$'odd', 'of_float', '{r}'$$, $$'odd', 'of_money', '{m}'$$, $$'odd', 'of_oid', '{c}'$$,
	$$'odd', 'of_json', '{j}'$$, $$'film', 'f', '{film_id}', key_query => 'SELECT 1'$$, $$'film', 'f', min_interval => '-1 s'$$]) AS a;
SELECT refused(format('''actor'', ''f'', key_query => %L', q)) FROM unnest(ARRAY[
	'SELECT film_id FROM changed', 'SELECT name FROM changed', 'SELECT actor_id, age FROM changed', 'SELECT FROM changed',
	'SELECT 1; SELECT 2', 'DELETE FROM film RETURNING film_id', 'WITH d AS (DELETE FROM film RETURNING film_id) TABLE d',
	'SELECT id FROM hidden']) AS q;

--
-- Three sources.  A later call keeps the settings, and a key that can be NULL or has no index gets notices.
--
SELECT ruststream.on_change('film', 'f', columns => '{title}', workers => 0, min_interval => '1 ms', max_retry_delay => '1 min');
SELECT ruststream.on_change('film_actor', 'f', '{film_id}', backfill => false);
SET TimeZone = 'Asia/Tokyo';
SELECT ruststream.on_change('actor', 'f', key_query => 'SELECT film_id FROM changed JOIN film_actor USING (actor_id);', retry_delay => '2 s');
RESET TimeZone;
SELECT workers, min_interval, max_retry_delay, retry_delay FROM ruststream.subscriptions WHERE name = 'f';
SELECT * FROM ruststream.sources WHERE subscription = 'f' ORDER BY source::text;
SELECT ruststream.run_pending('f');
CREATE INDEX ON film_actor (film_id, actor_id);
SELECT count(missing_index) FROM ruststream.sources WHERE subscription = 'f';

-- A repeated call asks for no keys, and takes no lock that blocks writers.
BEGIN;
SELECT ruststream.on_change('film', 'f', columns => '{title}');
SELECT DISTINCT mode FROM pg_locks WHERE relation = 'film'::regclass AND pid = pg_backend_pid();
COMMIT;
SELECT ruststream.run_pending('f');
-- Watching more columns asks for all keys, but watching fewer does not.
SELECT ruststream.on_change('film', 'f');
SELECT ruststream.run_pending('f');
SELECT ruststream.on_change('film', 'f', columns => '{price}');
UPDATE film SET title = 'not watched';
SELECT ruststream.run_pending('f');

-- A key_query records the columns that it reads, even in a whole row or in a part that the planner removes.
TABLE recorded;
SELECT ruststream.on_change('actor', 'f', backfill => false, key_query => $$SELECT (to_jsonb(c) ->> 'age')::int FROM changed AS c$$);
TABLE recorded;
CREATE TABLE no_parts (film_id int, name text) PARTITION BY LIST (name);
SELECT ruststream.on_change('actor', 'f', backfill => false, key_query => 'SELECT film_id FROM changed JOIN no_parts USING (name)');
TABLE recorded;
SELECT ruststream.on_change('actor', 'f', backfill => false, key_query => 'SELECT age FROM changed');
SELECT ruststream.run_pending('f');
-- A new query maps the waiting rows if it reads the same columns.  Otherwise their keys are lost.
INSERT INTO actor VALUES (2, 'Bo', 30);
SELECT ruststream.on_change('actor', 'f', backfill => false, key_query => 'SELECT age + 1 FROM changed');
SELECT ruststream.run_pending('f');
DELETE FROM actor WHERE actor_id = 2;
SELECT ruststream.on_change('actor', 'f', backfill => false, key_query => 'SELECT actor_id FROM changed');
SELECT state FROM ruststream.status WHERE subscription = 'f';
SELECT ruststream.refresh('f');
SELECT ruststream.run_pending('f');

-- A query that names the table instead of "changed" is complete, but slow.
BEGIN;
SELECT ruststream.on_change('actor', 'f', key_query => 'SELECT actor_id FROM actor');
ROLLBACK;

-- A superuser may refresh the subscription.
\c - :me
SELECT ruststream.refresh('f');
\c - sources_owner
SELECT ruststream.run_pending('f');

-- Another function must fit all sources.
CREATE FUNCTION of_two(int, int) RETURNS void LANGUAGE sql AS '';
SELECT refused($$'film_actor', 'of_two', '{film_id, actor_id}', name => 'f'$$);
BEGIN;
SELECT ruststream.alter_subscription('f', 'of_two');
SELECT state FROM ruststream.status WHERE subscription = 'f';
ROLLBACK;

-- The only source may change the settings of the runs, which asks for all keys.
CREATE FUNCTION zone(id int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE '% in %', id, current_setting('TimeZone'); END $$;
SET TimeZone = 'Asia/Tokyo';
SELECT ruststream.on_change('actor', 'zone', workers => 0, name => repeat('z', 63)) = repeat('z', 63);
SET TimeZone = 'America/Lima';
SELECT ruststream.run_pending(repeat('z', 63));
SELECT ruststream.on_change('actor', 'zone', name => repeat('z', 63)) = repeat('z', 63);
RESET TimeZone;
SELECT ruststream.run_pending(repeat('z', 63));
SELECT ruststream.unsubscribe(repeat('z', 63));

--
-- unsubscribe
--
CREATE VIEW triggers AS SELECT string_agg(DISTINCT c.relname, ' ') FROM pg_trigger AS t JOIN pg_class AS c ON c.oid = t.tgrelid
	WHERE c.relnamespace = 'rs_sources'::regnamespace;
TABLE triggers;
SELECT ruststream.unsubscribe('parts');
SELECT ruststream.unsubscribe('f', 'odd');
SELECT ruststream.unsubscribe('f', 'actor'), ruststream.unsubscribe('f', 'film');
TABLE triggers;
INSERT INTO film_actor VALUES (7, 7);
SELECT ruststream.run_pending('f');
SELECT ruststream.unsubscribe('f', 'film_actor');
TABLE triggers;
SELECT count(*) FROM ruststream.subscriptions;

\c - :me
SET client_min_messages = warning;
DROP SCHEMA rs_sources CASCADE;
DROP ROLE sources_owner;
