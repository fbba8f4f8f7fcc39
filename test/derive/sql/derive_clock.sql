-- Views that use the clock, or inputs that cannot be watched.
\set VERBOSITY default
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
DROP ROLE IF EXISTS clock_owner;
CREATE ROLE clock_owner LOGIN;
CREATE SCHEMA rs_clock AUTHORIZATION clock_owner;
CREATE EXTENSION unaccent SCHEMA rs_clock;
SELECT current_user AS me \gset
ALTER ROLE clock_owner SET search_path = rs_clock;
\c - clock_owner

CREATE TABLE account (id int PRIMARY KEY, name text, ends timestamptz, born date);
CREATE TABLE visit (account int NOT NULL, at timestamptz NOT NULL);
CREATE INDEX ON visit (account);
CREATE INDEX ON visit (at);
INSERT INTO account VALUES (1, 'Zoé', NULL, '2000-01-01');

--
-- What a periodic refresh costs.
--
CREATE FUNCTION periodic_refresh_of(query text) RETURNS text LANGUAGE plpgsql SET client_min_messages = error AS $$
DECLARE
	answer text;
BEGIN
	EXECUTE 'CREATE VIEW v AS ' || query;
	PERFORM ruststream.derive('t', 'v', key => '{id}', workers => 0);
	PERFORM ruststream.run_pending('t');
	answer := (SELECT concat_ws(' | ', method, missing_index, note) FROM ruststream.sources WHERE subscription = 't' AND source IS NULL);
	DROP TABLE t;
	DROP VIEW v;
	RETURN coalesce(answer, 'no periodic refreshes');
END $$;
SELECT periodic_refresh_of($$SELECT account AS id, count(*) FROM visit WHERE at > now() - interval '7 days' GROUP BY 1$$);
SELECT periodic_refresh_of($$SELECT account AS id, count(*) FROM visit WHERE 'now'::text::date - 7 <= at AND at <> (SELECT localtimestamp) GROUP BY 1$$);
SELECT periodic_refresh_of($$SELECT account AS id FROM visit GROUP BY 1 HAVING max(at) < current_timestamp - interval '1 year'$$);
SELECT periodic_refresh_of($$SELECT id FROM account WHERE ends > now()$$);
SELECT periodic_refresh_of($$SELECT account AS id FROM visit WHERE at + interval '1 month' > now() GROUP BY 1$$);
SELECT periodic_refresh_of($$SELECT account AS id FROM visit WHERE now() - at < interval '1 day' GROUP BY 1$$);
SELECT periodic_refresh_of($$SELECT DISTINCT id FROM account LEFT JOIN visit ON account = id WHERE coalesce(at, '2030-01-01') > now()$$);
SELECT periodic_refresh_of($$SELECT id FROM account WHERE greatest(coalesce(ends, born), born) > now()$$);
SELECT periodic_refresh_of($$SELECT id, age(born) FROM account$$);
SELECT periodic_refresh_of($$SELECT id, now() AS refreshed_at FROM account$$);
SELECT periodic_refresh_of($$SELECT id, unaccent(name), ends AT TIME ZONE current_setting('timezone') FROM account$$);
CREATE VIEW recent AS SELECT account AS id, count(*) FROM visit WHERE at > now() - interval '7 days' GROUP BY 1;
SELECT ruststream.derive('t', 'recent', key => '{id}', consistent => true, workers => 0);
SELECT ruststream.derive('t', 'recent', key => '{id}', refresh_interval => '0');

--
-- A row leaves its window without a write.  verify does not blame it, and a periodic refresh without work writes nothing.
--
CREATE VIEW coming AS SELECT account AS id, count(*) FROM visit WHERE at >= now() GROUP BY 1;
SELECT ruststream.derive('visits', 'coming', key => '{id}', refresh_interval => '1 ms', workers => 0);
BEGIN;
INSERT INTO visit VALUES (1, now()), (2, now()), (2, 'infinity'), (3, 'infinity');
SELECT ruststream.run_pending('visits');
TABLE visits ORDER BY id;
COMMIT;
SELECT * FROM ruststream.verify('visits');
CREATE PROCEDURE await_periodic_refresh(name text) LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep_until(now() + '1 ms'); -- the next periodic refresh is due
	COMMIT;
	RAISE NOTICE 'keys: %', ruststream.run_pending(name);
END $$;
CALL await_periodic_refresh('visits');
TABLE visits ORDER BY id;
CALL await_periodic_refresh('visits');
SELECT * FROM ruststream.verify('visits');
DROP TABLE visits;

--
-- Inputs that cannot be watched.
--
CREATE TABLE rate (value int);
INSERT INTO rate VALUES (2);
CREATE FUNCTION rate() RETURNS int LANGUAGE sql STABLE AS 'SELECT value FROM rs_clock.rate';
CREATE VIEW priced AS SELECT id, id * rate() AS price FROM account;
SELECT ruststream.derive('price', 'priced', key => '{id}', workers => 0);
SELECT ruststream.derive('price', 'priced', key => '{id}', refresh_interval => '1 ms', workers => 0);
CALL await_periodic_refresh('price');
UPDATE rate SET value = 3;
SELECT * FROM ruststream.verify('price');
CALL await_periodic_refresh('price');
TABLE price;
SELECT substring(d FROM 'refresh_interval => [^,]*') FROM ruststream.definitions() AS d WHERE d LIKE '%priced%';
-- The next periodic refresh is due whenever one has ended, but a drain returns.
CREATE OR REPLACE FUNCTION rate() RETURNS int LANGUAGE sql STABLE AS 'SELECT 4 FROM pg_sleep(0.002)';
CALL ruststream.drain('price');
TABLE price;
DROP TABLE price;

-- A catalog is no source, and no mapping leads through it.
CREATE VIEW owned AS SELECT c.relname::text COLLATE "C", a.id FROM pg_class AS c LEFT JOIN account AS a ON a.name = c.relname
	WHERE c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = 'rs_clock') AND c.relname LIKE 'ra%';
SELECT ruststream.derive('listing', 'owned', key => '{relname}', refresh_interval => '1 ms', workers => 0);
SELECT source, method, note FROM ruststream.sources WHERE target = 'rs_clock.listing'::regclass ORDER BY 1;
CALL await_periodic_refresh('listing');
CREATE TABLE rain ();
CALL await_periodic_refresh('listing');
SELECT relname FROM listing ORDER BY 1;
DROP TABLE listing;

-- A view needs no table if it has another input.
CREATE VIEW days AS SELECT n, current_date + n AS day FROM generate_series(1, 2) AS n;
SELECT ruststream.derive('day', 'days', key => '{n}', workers => 0);
SELECT ruststream.run_pending('day');
DROP TABLE day;

CREATE FUNCTION is_over(at timestamptz) RETURNS boolean LANGUAGE sql IMMUTABLE AS 'SELECT at < NOW ()';
CREATE FUNCTION is_adult(born date) RETURNS boolean IMMUTABLE RETURN born < current_date - 6575;
CREATE VIEW lying AS SELECT id, is_over(ends), is_adult(born) FROM account;
SELECT ruststream.derive('lie', 'lying', key => '{id}', refresh_interval => '1 h', workers => 0);
CREATE FUNCTION is_before(at timestamptz, bound timestamptz DEFAULT now()) RETURNS boolean IMMUTABLE RETURN at < bound;
SELECT periodic_refresh_of('SELECT id, is_before(ends) FROM account');

\c - :me
SET client_min_messages = warning;
DROP SCHEMA rs_clock CASCADE;
DROP ROLE clock_owner;
