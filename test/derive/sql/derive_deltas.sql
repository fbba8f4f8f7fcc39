-- Sums by deltas: which blocks get a partial aggregate, their digits, and the events that fill a partial aggregate again.
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
DROP ROLE IF EXISTS deltas_owner;
CREATE ROLE deltas_owner LOGIN;
CREATE SCHEMA rs_deltas AUTHORIZATION deltas_owner;
SELECT current_user AS me \gset
ALTER ROLE deltas_owner SET search_path = rs_deltas;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC;
\c - deltas_owner
SET client_min_messages = warning;

CREATE TYPE kind AS ENUM ('cash', 'card');
CREATE TABLE account (id int PRIMARY KEY, region text, fee int);
CREATE TABLE posting (account int, kind kind, amount numeric, pieces int, at date, weight float8);
INSERT INTO account VALUES (1, 'north', 1), (2, 'north', 2), (3, 'south', NULL), (4, NULL, 4);
INSERT INTO posting SELECT 1 + i % 3, (enum_range(NULL::kind))[i % 3], i / 4.0, i % 5, date '2030-01-01' + i, i FROM generate_series(1, 30) AS i;

CREATE VIEW large AS SELECT account AS id, 2 * amount AS doubled FROM posting WHERE pieces > 1;
CREATE VIEW barrier WITH (security_barrier) AS TABLE large;
CREATE DOMAIN quantity AS int;

CREATE TABLE shape (name text, query text);
INSERT INTO shape VALUES
	('alone', 'SELECT kind, count(*) n, count(amount), sum(amount), avg(amount), avg(pieces) p, sum(pieces) FILTER (WHERE amount > 2) f FROM posting GROUP BY 1'),
	('total', 'SELECT count(*), sum(amount), avg(pieces::bigint) FROM posting WHERE pieces <> 3'),
	('grouped_join', 'SELECT a.id, a.region, sum(amount), max(a.fee) FROM account a JOIN posting p ON p.account = a.id GROUP BY a.id HAVING count(*) > 1'),
	('left_join', 'SELECT a.id, count(*) n, count(p.account), sum(coalesce(amount, 1.5)), count(*) FILTER (WHERE kind IS NULL) k, max(at)
		FROM account a LEFT JOIN posting p ON p.account = a.id AND p.pieces IS DISTINCT FROM 2 GROUP BY a.id'),
	('unmatched', 'SELECT id, count(*) FROM account LEFT JOIN posting ON account = id WHERE pieces <> ALL (''{}'') GROUP BY id'),
	('subquery', 'SELECT id, coalesce(s.sum, 0), rank() OVER (ORDER BY s.sum) FROM account LEFT JOIN (SELECT account AS id, sum(amount) FROM posting GROUP BY 1) s USING (id)'),
	('scalars', 'SELECT id, (SELECT count(*) FROM posting WHERE account = a.id) n, (SELECT sum(weight) FROM posting WHERE account = a.id) FROM account a'),
	('inner_join', 'SELECT region, sum(amount * fee), count(*), min(at), max(amount) FILTER (WHERE scale(amount) = 16) FROM posting JOIN account ON id = account GROUP BY 1'),
	('self_join', 'SELECT p.kind, count(*), sum(q.pieces) FROM posting p JOIN posting q ON q.pieces = p.account GROUP BY 1'),
	('distinct_values', 'SELECT account, count(DISTINCT kind), array_agg(DISTINCT pieces) FILTER (WHERE amount > 2), sum(amount) FROM posting GROUP BY 1'),
	('rolled_up', 'SELECT kind, pieces % 2 AS odd, grouping(kind), count(*) FROM posting GROUP BY CUBE (1, 2) HAVING kind IS DISTINCT FROM ''cash'''),
	('unnested', 'SELECT unnest(ARRAY[account, pieces]), generate_series(1, pieces), count(*), max(at) FROM posting GROUP BY 1, 2'),
	('unnested_from', 'SELECT region, sum(n), min(n) FROM posting, unnest(ARRAY[account, pieces]) n JOIN account ON id = n WHERE n <> 2 GROUP BY 1'),
	('over_view', 'SELECT region, sum(doubled) FROM (SELECT * FROM large WHERE doubled < 12) l JOIN account USING (id) GROUP BY 1'),
	('month', 'SELECT extract(month FROM at) AS month, sum(pieces) FROM posting GROUP BY 1');
SELECT format('CREATE MATERIALIZED VIEW %I AS %s', name, query), format('CREATE VIEW %I AS %s', 'v_' || name, query) FROM shape \gexec
SELECT count(ruststream.derive(name, deltas => true, workers => 0)) FROM shape;
SELECT subscription, source, method, substring(note FROM 'The aggregates.*') FROM ruststream.sources WHERE note LIKE '%aggregates%' ORDER BY 1, source::text;

-- Return the shapes that differ from their views as text.
CREATE FUNCTION wrong() RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	name text;
BEGIN
	FOR name IN SELECT s.name FROM shape AS s LOOP
		RETURN QUERY EXECUTE format('SELECT %L WHERE ARRAY(SELECT t::text FROM %1$I t ORDER BY 1) <> ARRAY(SELECT t::text FROM %I t ORDER BY 1)', name, 'v_' || name);
	END LOOP;
END $$;
CREATE PROCEDURE settle() LANGUAGE plpgsql AS $$
DECLARE
	name text;
BEGIN
	FOREACH name IN ARRAY ARRAY(SELECT s.name FROM shape AS s) LOOP
		CALL ruststream.drain(name);
	END LOOP;
	FOR name IN SELECT wrong() LOOP
		RAISE WARNING '% differs', name;
	END LOOP;
END $$;
CALL settle();

--
-- Scales, special values, equal rows, both sides of a join, and empty groups.
--
INSERT INTO posting (account, kind, amount, pieces) VALUES (4, 'cash', 1.123456789012345678901234567890, 1), (4, NULL, NULL, NULL), (4, NULL, NULL, NULL);
CALL settle();
INSERT INTO posting (account, kind, amount) VALUES (1, 'cash', 'NaN'), (2, 'card', 'Infinity'), (3, 'card', '-Infinity');
CALL settle();
SELECT kind, sum, avg FROM alone WHERE kind IS NOT NULL ORDER BY 1;
DELETE FROM posting WHERE scale(amount) IS DISTINCT FROM 16;
CALL settle();
BEGIN;
UPDATE account SET region = 'south', fee = 7 WHERE id = 1;
UPDATE posting SET account = 3 - account, amount = round(amount, 1) WHERE pieces < 3;
UPDATE posting SET weight = 0;
SAVEPOINT undone;
DELETE FROM posting;
ROLLBACK TO undone;
DELETE FROM posting WHERE at IN ('2030-01-02', '2030-01-31');
COMMIT;
CALL settle();
DELETE FROM posting;
CALL settle();
TABLE total;

--
-- A lost change stays missing in a partial aggregate, until something fills that again.
--
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'cash', 1, 1);
CALL settle();
DELETE FROM shape WHERE name <> 'alone';
\c - :me
CREATE PROCEDURE rs_deltas.spoil() LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
	DELETE FROM ruststream_internal.change WHERE subscription_id = ruststream_internal.follower('alone');
END $$;
\c - deltas_owner
SET client_min_messages = warning;
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'cash', 10, 1);
CALL spoil();
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'cash', 100, 1);
CALL settle();
SELECT * FROM ruststream.verify('alone', repair => true);
CALL settle();
SELECT sum FROM alone;

-- An impossible count heals at once.
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'card', 5, 1), (1, 'cash', 1000, 1);
CALL spoil();
DELETE FROM posting WHERE kind = 'card';
CALL settle();

-- run_pending reads the view itself, so the next run fills the partial aggregate.
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'card', 5, 1);
SELECT ruststream.run_pending('alone'), (SELECT count(*) FROM wrong());
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'card', 5, 1);
CALL settle();
TRUNCATE posting;
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'card', 5, 1), (9, 'card', 5, 0);
CALL settle();

-- The view never divides by the pieces of account 9, but its partial aggregate does.
CREATE VIEW v_risky AS SELECT id, (SELECT sum(amount / pieces) FROM posting WHERE account = id) FROM account;
INSERT INTO shape VALUES ('risky');
SELECT ruststream.derive('risky', 'v_risky', deltas => true, workers => 0);
CALL settle();
SELECT substring(note FROM 'The partial aggregates.*') FROM ruststream.sources WHERE subscription = 'risky' AND source = 'posting'::regclass;
DELETE FROM posting WHERE account = 9;
SELECT ruststream.refresh('risky');
CALL settle();
SELECT count(*) FROM ruststream.sources WHERE note LIKE '%error%';

--
-- Switching off and on, privacy, and the end.
--
CREATE VIEW partials AS SELECT c.oid FROM pg_class AS c WHERE relkind = 'm' AND relnamespace = 'ruststream_internal'::regnamespace;
SELECT count(*), count(*) FILTER (WHERE has_table_privilege(oid, 'SELECT')) FROM partials;
SELECT ruststream.derive('alone', workers => 0), ruststream.unsubscribe('total');
DROP TABLE risky;
SELECT count(*) FROM partials;
INSERT INTO posting (account, kind, amount, pieces) VALUES (1, 'card', 5, 1), (1, 'card', 5, 1);
SELECT ruststream.derive('alone', deltas => true);
DELETE FROM shape WHERE name = 'risky';
CALL settle();
SELECT substring(d FROM 'deltas => [^,]*') FROM ruststream.definitions() AS d WHERE d LIKE '%alone%';

--
-- Refusals.
--
CREATE FUNCTION refusal(query text) RETURNS text LANGUAGE plpgsql SET client_min_messages = error AS $$
DECLARE
	detail text;
BEGIN
	EXECUTE 'CREATE VIEW v AS ' || query;
	PERFORM ruststream.derive('t', 'v', key => '{k}', deltas => true, refresh_interval => '1 h');
	RAISE 'not refused';
EXCEPTION
	WHEN feature_not_supported THEN
		GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
		RETURN detail;
END $$;
CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN $1 * 2;
SELECT refusal(query) FROM unnest(ARRAY[
	'SELECT id k FROM account',
	'SELECT account k, sum(weight) FROM posting GROUP BY 1',
	'SELECT region k, count(DISTINCT id) FROM account GROUP BY 1',
	'SELECT account k, count(*) FROM posting WHERE at::timestamp > now() OR pieces = 1 GROUP BY 1',
	'SELECT account k, sum(twice(pieces)) FROM posting GROUP BY 1',
	'SELECT account k, count(*) FROM posting WHERE random() < 2 GROUP BY 1',
	'SELECT weight k, count(*) FROM posting GROUP BY 1',
	'SELECT id k, sum(fee) FROM account GROUP BY 1',
	'SELECT pieces::quantity k, count(*) FROM posting GROUP BY ROLLUP (1)',
	'SELECT account k, count(p) FROM (SELECT * FROM posting) p GROUP BY 1',
	'SELECT id k, count(*) FROM barrier GROUP BY 1',
	'SELECT n k, count(*) FROM posting LEFT JOIN unnest(ARRAY[pieces]) n ON true GROUP BY 1',
	'SELECT id k, sum(fee * pieces) FROM account LEFT JOIN posting ON account = id GROUP BY 1']) AS query;

-- The constructors and functions of SQL/JSON have clauses that are no values.
DO $$
DECLARE
	key text;
BEGIN
	FOR key IN SELECT k FROM (VALUES
		(15, 'json_build_array(account, fee)::text'),
		(16, 'json_array(account, fee RETURNING text)'),
		(16, 'json_object(''a'': account, ''b'': pieces::text FORMAT JSON, ''c'': fee RETURNING text)'),
		(16, 'pieces::text IS JSON'),
		(17, 'json_value(to_jsonb(pieces), ''$ + $n'' PASSING id AS n RETURNING int DEFAULT 0 ON ERROR)'),
		(17, 'json_serialize(json_scalar(pieces))')) AS v (version, k)
		WHERE version <= current_setting('server_version_num')::int / 10000
	LOOP
		BEGIN
			EXECUTE format('CREATE VIEW v AS SELECT %s AS k, count(pieces) FROM account LEFT JOIN posting ON account = id GROUP BY 1', key);
			PERFORM ruststream.derive('t', 'v', deltas => true, workers => 0);
			RAISE no_data_found;
		EXCEPTION
			WHEN no_data_found OR feature_not_supported THEN NULL;
		END;
	END LOOP;
END $$;

-- With the primary key, the partial aggregate has the same types, but is grouped by the floor and not by the room.
CREATE TABLE room AS SELECT i AS id, 3 - i AS floor FROM generate_series(1, 2) AS i;
ALTER TABLE room ALTER id SET NOT NULL;
CREATE TABLE meter AS SELECT i AS floor, 100 * i AS used FROM generate_series(1, 2) AS i;
CREATE MATERIALIZED VIEW usage AS SELECT id, sum(used) FROM room JOIN meter USING (floor) GROUP BY id;
SELECT ruststream.derive('usage', deltas => true, workers => 0);
CALL ruststream.drain('usage');
ALTER TABLE room ADD PRIMARY KEY (id);
UPDATE meter SET used = used + 1;
CALL ruststream.drain('usage');
TABLE usage ORDER BY id;

-- An extreme that is replaced by an equal value gets the new digits, also after several changes in one run.
CREATE TABLE peak (id int, n numeric, f float8, i interval);
INSERT INTO peak VALUES (1, 1.0, 0, '1 day'), (2, -1, -1, '1 s');
CREATE MATERIALIZED VIEW peaks AS
	SELECT (SELECT max(n) FROM peak) AS n, (SELECT max(f) FROM peak) AS f, (SELECT max(i)::text FROM peak) AS i;
SELECT ruststream.derive('peaks', deltas => true, workers => 0);
CALL ruststream.drain('peaks');
UPDATE peak SET n = 1.00, f = '-0', i = '24 h' WHERE id = 1;
CALL ruststream.drain('peaks');
TABLE peaks;
INSERT INTO peak VALUES (3, 2.0, 1, '2 days'), (4, 2.00, 1, '48 h');
DELETE FROM peak WHERE id = 3;
CALL ruststream.drain('peaks');
TABLE peaks;
INSERT INTO peak VALUES (5, 2.00, 1, '48 h'), (6, 2.0, 1, '2 days'), (7, 2.0, 1, '2 days');
DELETE FROM peak WHERE id IN (4, 5);
CALL ruststream.drain('peaks');
TABLE peaks;

\c - :me
SET client_min_messages = warning;
ALTER DEFAULT PRIVILEGES REVOKE SELECT ON TABLES FROM PUBLIC;
SELECT count(ruststream.unsubscribe(subscription)) FROM ruststream.stat_subscription WHERE owner = 'deltas_owner';
DROP SCHEMA rs_deltas CASCADE;
DROP ROLE deltas_owner;
SELECT count(*) FROM pg_class WHERE relkind = 'm' AND relnamespace = 'ruststream_internal'::regnamespace;
