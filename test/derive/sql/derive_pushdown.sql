-- The key of a lookup reaches tables to which the planner does not carry it, and the key's rows stay right.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_pusher LOGIN;
CREATE SCHEMA rs_pushdown AUTHORIZATION regress_rs_pusher;
SELECT current_user AS me \gset
\c - regress_rs_pusher
SET search_path = rs_pushdown;
SET client_min_messages = error;

CREATE DOMAIN number AS int;
CREATE TABLE bike (id bigint PRIMARY KEY);
CREATE TABLE ride (id int PRIMARY KEY, bike number, rider varchar COLLATE "C", at timestamp, km int) WITH (autovacuum_enabled = off);
CREATE TABLE fee (ride number NOT NULL, amount int) WITH (autovacuum_enabled = off);
INSERT INTO bike SELECT generate_series(1, 999);
INSERT INTO ride SELECT i, nullif(i % 1000, 0), 'r' || i % 1000, timestamp '2024-01-01' + i * interval '8 hours', i % 2 FROM generate_series(1, 3000) AS i;
INSERT INTO fee SELECT id, id % 7 FROM ride;
UPDATE ride SET rider = 'r42 ' WHERE id = 43;
UPDATE ride SET rider = 'R42' WHERE id = 44;
CREATE INDEX ON ride (bike);
CREATE INDEX ON ride (hash_array(ARRAY[rider]));
CREATE INDEX ON ride (at);
CREATE INDEX ON fee (ride);
ANALYZE bike, ride, fee;
CREATE VIEW fees AS SELECT ride, sum(amount) AS total FROM fee GROUP BY 1;
-- These tables are so small that a scan would often be the cheapest plan.
SET random_page_cost = 1;

CREATE FUNCTION rows_read() RETURNS bigint LANGUAGE sql
	RETURN (SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables WHERE schemaname = 'rs_pushdown' AND relname <> 'target');

-- Derive a view, and change some rides.  Return the advised costs, how much the run has read, and the number of wrong rows.
CREATE FUNCTION try(query text, rides text DEFAULT 'id = 2042', key name[] DEFAULT '{k}') RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	reads bigint;
	result text;
BEGIN
	EXECUTE 'CREATE MATERIALIZED VIEW target AS ' || query;
	PERFORM ruststream.derive('target', key => key, deltas => false, workers => 0);
	PERFORM ruststream.run_pending('target');
	EXECUTE 'UPDATE ride SET km = km + 5 WHERE ' || rides;
	reads := rows_read();
	PERFORM ruststream.run_pending('target');
	reads := rows_read() - reads;
	EXECUTE format('SELECT count(*) FROM ((TABLE target EXCEPT ALL (%s)) UNION ALL ((%1$s) EXCEPT ALL TABLE target)) AS wrong', query) INTO result;
	SELECT format('costs %s, reads %s, %s wrong', string_agg(DISTINCT method::text, ' and '),
			CASE WHEN reads < 100 THEN 'few rows' WHEN reads < 15000 THEN 'tables' ELSE 'tables repeatedly' END, result)
		INTO result FROM ruststream.sources WHERE subscription = 'target';
	RAISE assert_failure;
EXCEPTION WHEN assert_failure THEN
	RETURN result;
END $$;

-- A CTE that is read twice.  Its column is a domain, and has another size than the key.
\set latest 'WITH n AS (SELECT bike, km, row_number() OVER (PARTITION BY bike ORDER BY id DESC) AS pos FROM ride) '
\set twice :latest 'SELECT b.id AS k, x.km, y.km AS previous FROM bike b LEFT JOIN n x ON x.bike = b.id AND x.pos = 1 LEFT JOIN n y ON y.pos = 2 AND y.bike = b.id'
SELECT try(:'twice');
-- Its readers need different rows.
SELECT try(:'twice' || ' + 1');

-- A key that is NULL, and is not unique
\set rides 'WITH r AS MATERIALIZED (TABLE ride) '
SELECT try(:'rides' || 'SELECT bike AS k, km FROM r', 'id = 2000');
-- An index of hashes, in the column's collation
SELECT try(:'rides' || 'SELECT rider AS k, sum(km) FROM r GROUP BY 1');
-- The key ignores trailing spaces, but the column does not.
SELECT try(:'rides' || 'SELECT rider::bpchar AS k, km FROM r');
-- The same for upper case.  A server may lack ICU.
DO $$ BEGIN CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
EXCEPTION WHEN feature_not_supported THEN CREATE COLLATION any_case FROM "C"; END $$;
CREATE DOMAIN any_name AS text COLLATE any_case;
SELECT try(:'rides' || 'SELECT rider::any_name AS k, km FROM r') LIKE '%, 0 wrong';

-- A grouped subquery that is joined by another column: for a value, NULL, two columns, a hash and a bucket
\set joined ', sum(total + km) FROM ride LEFT JOIN fees ON ride = id GROUP BY 1'
SELECT try('SELECT bike AS k' || :'joined');
SELECT try('SELECT bike AS k' || :'joined', 'id = 2000');
SELECT try('SELECT bike AS k, km' || :'joined' || ', 2', key => '{k, km}');
SELECT try('SELECT rider AS k' || :'joined');
SELECT try('SELECT at::date AS k' || :'joined');
-- Rows that prevent a row
SELECT try('SELECT bike AS k, sum(km) FROM ride JOIN (SELECT id FROM ride EXCEPT SELECT ride FROM fee WHERE amount = 0) AS paid USING (id) GROUP BY 1');

-- The newest rows of each parent, where the view shows only the subquery's side of the join.  The key is inferred.
CREATE TABLE rider (name text UNIQUE);
CREATE TABLE rental (bike smallint, rider text, PRIMARY KEY (bike, rider));
INSERT INTO rider SELECT DISTINCT rider FROM ride;
INSERT INTO rental SELECT DISTINCT bike, rider FROM ride WHERE bike IS NOT NULL;
CREATE INDEX by_rider ON ride (rider);
ANALYZE rider, rental;
\set newest 'LATERAL (SELECT * FROM ride WHERE bike = b.id ORDER BY at DESC LIMIT 1) r'
CREATE FUNCTION key_of(query text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	result text;
BEGIN
	EXECUTE 'CREATE MATERIALIZED VIEW target AS ' || query;
	SELECT key_columns INTO result FROM ruststream.explain('target');
	DROP MATERIALIZED VIEW target;
	RETURN result;
END $$;
SELECT name, key_of(query), try(query, key => NULL) FROM (VALUES
	('one row', 'SELECT r.* FROM bike b, ' || :'newest'),
	('both sides', 'SELECT r.*, b.id AS parent FROM bike b, ' || :'newest'),
	('left join', 'SELECT r.*, b.id AS parent FROM bike b LEFT JOIN ' || :'newest' || ' ON true'),
	('left join, matches', 'SELECT r.* FROM bike b LEFT JOIN ' || :'newest' || ' ON true WHERE r.bike IS NOT NULL'),
	('left join, NULLs', 'SELECT r.* FROM bike b LEFT JOIN ' || :'newest' || ' ON true'),
	('distinct parents', 'SELECT r.* FROM (SELECT DISTINCT bike AS id FROM ride) b, ' || :'newest'),
	('two rows', 'SELECT r.* FROM bike b, ' || replace(:'newest', 'LIMIT 1', 'LIMIT 2')),
	('collations', 'SELECT r.* FROM rider p, LATERAL (SELECT * FROM ride WHERE p.name = rider ORDER BY at DESC LIMIT 1) r'),
	('COLLATE', 'SELECT r.* FROM rider p, LATERAL (SELECT * FROM ride WHERE rider = p.name COLLATE "C" ORDER BY at DESC LIMIT 1) r'),
	('two columns', 'SELECT r.* FROM rental p, LATERAL (SELECT * FROM ride WHERE (bike, rider) = (p.bike, p.rider) ORDER BY at DESC LIMIT 1) r'),
	('in ON', 'SELECT r.* FROM bike b, LATERAL (SELECT bike, km, amount FROM ride JOIN fee ON ride = id AND bike = b.id ORDER BY at DESC LIMIT 1) r'),
	('window', 'SELECT r.* FROM bike b, LATERAL (SELECT bike, km, row_number() OVER (ORDER BY at DESC) AS pos FROM ride WHERE bike = b.id) r WHERE pos = 1'),
	('group', 'SELECT r.* FROM bike b, LATERAL (SELECT bike, sum(km) FROM ride WHERE bike = b.id GROUP BY 1) r')) AS shapes (name, query);
-- Rows with different keys compete for these LIMITs, and the changed row displaces another.
SELECT try(format('SELECT r.* FROM rider p, LATERAL (SELECT rider AS k, km FROM ride %s ORDER BY km DESC, id LIMIT 1) r WHERE p.name = %L', condition, 'r42'), rides) LIKE '%, 0 wrong'
FROM (VALUES ('WHERE rider::bpchar = p.name::bpchar', 'id = 42'), ('WHERE rider = p.name COLLATE any_case', 'id = 44'),
	('WHERE rider >= p.name', 'id = 42'), ('LEFT JOIN (SELECT) AS one ON rider = p.name', 'id = 42')) AS shapes (condition, rides);
DROP INDEX by_rider;

-- Without an index, many keys must not read the table once each.
DROP INDEX ride_bike_idx, fee_ride_idx;
SELECT try(:'twice', 'id <= 20');
SELECT try('SELECT bike AS k' || :'joined', 'id <= 20');

\c - :me
SET client_min_messages = warning;
DROP SCHEMA rs_pushdown CASCADE;
DROP ROLE regress_rs_pusher;
