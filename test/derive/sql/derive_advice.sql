-- The advice of derive: missing indexes, parts of a view to rewrite, and targets that show more than their views.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
DROP ROLE IF EXISTS advice_owner;
CREATE ROLE advice_owner LOGIN;
CREATE SCHEMA rs_advice AUTHORIZATION advice_owner;
SELECT current_user AS me \gset
ALTER ROLE advice_owner SET search_path = rs_advice;
\c - advice_owner

CREATE TABLE staff (id int PRIMARY KEY, store int NOT NULL);
CREATE TABLE cust (id int PRIMARY KEY, name varchar(20) NOT NULL);
CREATE TABLE ord (id int PRIMARY KEY, cust int NOT NULL, staff int, at timestamp, amount int, paid timestamptz);
CREATE TABLE item (ord int, qty int) WITH (autovacuum_enabled = off);
CREATE TABLE note (cust int NOT NULL, "Odd Name" text) PARTITION BY HASH ("Odd Name");
CREATE TABLE note_a PARTITION OF note FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE note_b PARTITION OF note FOR VALUES WITH (MODULUS 2, REMAINDER 1);

--
-- The keys of a changed row, and the rows of one key.  First without indexes, and then with the advised ones.
--
CREATE TABLE shape (name text, key name[], query text);
INSERT INTO shape VALUES
	('plain_join', '{id}', 'SELECT o.id, c.name, s.store FROM ord o JOIN cust c ON c.id = o.cust JOIN staff s ON s.id = o.staff'),
	('group_by', '{id}', 'SELECT c.id, c.name, sum(amount) FROM cust c LEFT JOIN ord o ON o.cust = c.id GROUP BY c.id'),
	('correlated', '{id}', 'SELECT id, (SELECT sum(amount) FROM ord WHERE cust = c.id), (SELECT count(*) FROM note WHERE cust = c.id) FROM cust c'),
	('aggregate_by_key', '{id}', 'SELECT c.id, o.sum, n.count FROM cust c LEFT JOIN (SELECT cust, sum(amount) FROM ord GROUP BY 1) o ON o.cust = c.id
		LEFT JOIN (SELECT cust, count(*) FROM note GROUP BY 1) n ON n.cust = c.id'),
	('aggregate_by_other', '{cust}', 'SELECT o.cust, sum(i.q) FROM ord o JOIN (SELECT ord, sum(qty) q FROM item GROUP BY 1) i ON i.ord = o.id GROUP BY 1'),
	('same_as_lateral', '{cust}', 'SELECT o.cust, sum(i.q) FROM ord o, LATERAL (SELECT sum(qty) q FROM item WHERE ord = o.id) i GROUP BY 1'),
	('store_day', '{store, day}', 'SELECT s.store, date(at) AS day, sum(amount) FROM ord o JOIN staff s ON s.id = o.staff GROUP BY 1, 2'),
	('day', '{day}', 'SELECT date(at + interval ''1 h'') AS day, sum(amount) FROM ord GROUP BY 1'),
	('window_top3', '{cust}', 'SELECT * FROM (SELECT cust, id, row_number() OVER (PARTITION BY cust ORDER BY amount) r FROM ord) s WHERE r <= 3'),
	('distinct_on', '{cust}', 'SELECT DISTINCT ON (cust) cust, id FROM ord ORDER BY cust, at DESC'),
	('union_all', '{cust}', 'SELECT cust, sum(v) FROM (SELECT cust, amount v FROM ord UNION ALL SELECT cust, 1 FROM note) u GROUP BY 1'),
	('full_totals', '{cust}', 'SELECT * FROM (SELECT cust, sum(amount) FROM ord GROUP BY 1) o FULL JOIN (SELECT cust, count(*) FROM note GROUP BY 1) n USING (cust)'),
	('cte_twice', '{id}', 'WITH t AS (SELECT cust, amount > 50 big, count(*) n FROM ord GROUP BY 1, 2)
		SELECT c.id, x.n, y.n m FROM cust c LEFT JOIN t x ON x.cust = c.id AND x.big LEFT JOIN t y ON y.cust = c.id AND NOT y.big'),
	('full_join', '{id}', 'SELECT coalesce(c.id, -o.id) AS id FROM cust c FULL JOIN ord o ON o.cust = c.id'),
	('rank', '{id}', 'SELECT id, rank() OVER (ORDER BY amount) FROM ord'),
	('time_zone', '{day}', 'SELECT extract(doy FROM paid) AS day, sum(amount) FROM ord GROUP BY 1'),
	('varchar', '{name}', 'SELECT name, count(*) FROM cust WHERE id > 0 AND name <> ''a = (cust.id'' GROUP BY 1'),
	('partitions', '{id}', 'SELECT c.id, count("N".cust) FROM cust c JOIN note "N" ON "N"."Odd Name" = c.name GROUP BY 1'),
	('exists', '{id}', 'SELECT id FROM ord WHERE staff IN (SELECT store FROM staff)'),
	('range', '{id}', 'SELECT c.id, count(*) FROM cust c JOIN staff s ON s.store > c.id GROUP BY 1'),
	('exists_in_result', '{id}', 'SELECT id, EXISTS (SELECT FROM ord WHERE cust = c.id) FROM cust c'),
	('array', '{id}', 'SELECT c.id, count(*) FROM cust c JOIN item i ON i.qty = ANY (ARRAY[c.id, -c.id]) GROUP BY 1'),
	('collation', '{name}', 'SELECT name COLLATE "POSIX" AS name, count(*) FROM cust GROUP BY 1'),
	('window_by_other', '{id}', 'SELECT c.id, max(r) FROM cust c JOIN (SELECT staff, rank() OVER (PARTITION BY staff ORDER BY at) r FROM ord) o
		ON o.staff = length(c.name) GROUP BY 1');
CREATE VIEW advice AS SELECT subscription, source, method, missing_index, note FROM ruststream.sources WHERE coalesce(missing_index, note) IS NOT NULL
	ORDER BY subscription COLLATE "C", source::text COLLATE "C";
CREATE PROCEDURE derive_shapes() LANGUAGE plpgsql SET client_min_messages = error AS $$
DECLARE
	s shape;
BEGIN
	FOR s IN TABLE shape LOOP
		EXECUTE format('CREATE OR REPLACE VIEW %I AS %s', 'v_' || s.name, s.query);
		PERFORM ruststream.derive('t_' || s.name, ('v_' || s.name)::regclass, s.key, workers => 0);
	END LOOP;
END $$;
BEGIN;
CALL derive_shapes();
SELECT subscription, source, method, missing_index FROM advice;
DO $$ BEGIN EXECUTE (SELECT string_agg(DISTINCT replace(i, 'CONCURRENTLY', ''), '; ') FROM advice, string_to_table(missing_index, '; ') AS i); END $$;
CALL derive_shapes();
TABLE advice;
ROLLBACK;

--
-- Notices and ruststream.sources
--
CREATE TABLE film (film_id int PRIMARY KEY, title text);
CREATE TABLE actor (actor_id int PRIMARY KEY, name text);
CREATE TABLE film_actor (film_id int, actor_id int, PRIMARY KEY (film_id, actor_id));
CREATE VIEW document AS SELECT film_id, title, max(name) FROM film LEFT JOIN film_actor USING (film_id) LEFT JOIN actor USING (actor_id) GROUP BY film_id;
CREATE FUNCTION search() RETURNS regclass RETURN ruststream.derive('search', 'document', '{film_id}', workers => 0);
\set VERBOSITY default
SELECT search();
\set VERBOSITY terse
SELECT search();
TABLE advice;
CREATE INDEX ON film_actor (actor_id);
SELECT ruststream.run_pending('search');
TABLE advice;

-- An outer join can make a NOT NULL column NULL.
CREATE VIEW casting AS SELECT film_id, actor_id FROM film LEFT JOIN film_actor USING (film_id);
SELECT ruststream.derive('pairs', 'casting', '{film_id, actor_id}', workers => 0);
DROP TABLE pairs;

-- Only json_agg has no defined order.
CREATE VIEW lists AS SELECT film_id, json_agg(actor_id), array_agg(DISTINCT actor_id), string_agg('x', '' ORDER BY actor_id), count(*) FROM film_actor GROUP BY 1;
SELECT ruststream.derive('listed', 'lists', '{film_id}', workers => 0);
DROP TABLE listed;
-- The order of the result does not order an aggregate, but that of its input or of its window does.
CREATE VIEW more_lists AS SELECT film_id, string_agg(actor_id::text, ''), array_agg(film_id) OVER (PARTITION BY film_id),
	jsonb_agg(film_id) OVER (PARTITION BY film_id ORDER BY film_id), (SELECT json_agg(n) FROM (SELECT n FROM generate_series(1, 2) AS n ORDER BY n) AS s)
	FROM film_actor GROUP BY 1 ORDER BY 1;
SELECT ruststream.derive('listed', 'more_lists', '{film_id}', workers => 0);
DROP TABLE listed;

--
-- An index must begin with the column, cover the rows of the view, and exist in each partition.  Sizes do not matter.
--
CREATE TABLE line (cust int NOT NULL, qty int) PARTITION BY RANGE (qty);
CREATE TABLE line_a PARTITION OF line FOR VALUES FROM (0) TO (10);
CREATE TABLE line_b (qty int, cust int NOT NULL);
ALTER TABLE line ATTACH PARTITION line_b DEFAULT;
CREATE INDEX ON line (qty, cust);
CREATE INDEX ON line (cust) WHERE qty > 5;
CREATE INDEX ON line_a (cust);
CREATE VIEW line_sum AS SELECT cust, sum(qty) FROM line WHERE qty > 0 GROUP BY 1;
SELECT ruststream.derive('total', 'line_sum', '{cust}', workers => 0);
INSERT INTO line SELECT 1, i % 20 FROM generate_series(1, 1000) AS i;
ANALYZE line;
SELECT ruststream.derive('total', 'line_sum', '{cust}', workers => 0);
TABLE advice;
CREATE INDEX ON line_b (cust) WHERE qty > 0;
SELECT ruststream.derive('total', 'line_sum', '{cust}', workers => 0);
TABLE advice;

CREATE INDEX ON staff (store);
CREATE VIEW staff_sum AS SELECT s.store, sum(l.sum) FROM staff AS s JOIN line_sum AS l ON l.cust = s.id GROUP BY 1;
SELECT ruststream.derive('store_total', 'staff_sum', '{store}', workers => 0);
TABLE advice;
DROP TABLE store_total;

-- A table has the name of a schema outside the path.
\c - :me
CREATE SCHEMA rs_far AUTHORIZATION advice_owner;
\c - advice_owner
SET client_min_messages = error;
SET search_path = rs_far;
CREATE TABLE rs_far (j json);
CREATE FUNCTION same(json, json) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN false; END';
CREATE OPERATOR = (LEFTARG = json, RIGHTARG = json, FUNCTION = same);
CREATE VIEW called AS SELECT same(j, j) AS k FROM rs_far;
CREATE VIEW compared AS SELECT nullif(j, j)::text AS k FROM rs_far;
RESET search_path;
SELECT ruststream.derive(v, ('rs_far.' || v)::regclass, '{k}', workers => 0) FROM unnest('{called, compared}'::text[]) AS v;
SELECT note FROM advice WHERE subscription = 'called';
DROP TABLE called, compared;
RESET client_min_messages;

--
-- Targets that runs cannot write
--
CREATE TABLE generated (cust int PRIMARY KEY, sum bigint GENERATED ALWAYS AS (cust) STORED);
CREATE TABLE numbered (cust int PRIMARY KEY GENERATED ALWAYS AS IDENTITY, sum bigint);
CREATE TABLE ruled (cust int PRIMARY KEY, sum bigint);
CREATE RULE keep AS ON DELETE TO ruled DO INSTEAD NOTHING;
CREATE TABLE revoked (cust int PRIMARY KEY, sum bigint);
REVOKE DELETE ON revoked FROM advice_owner;
SELECT ruststream.derive('generated', 'line_sum', '{cust}', workers => 0);
SELECT ruststream.derive('numbered', 'line_sum', '{cust}', workers => 0);
SELECT ruststream.derive('ruled', 'line_sum', '{cust}', workers => 0);
SELECT ruststream.derive('revoked', 'line_sum', '{cust}', workers => 0);

-- Runs get only a part of this key, which does not begin the index of the target.
DROP INDEX film_actor_actor_id_idx;
CREATE VIEW billing AS SELECT film_id, row_number() OVER (PARTITION BY film_id ORDER BY name, actor_id) AS place, name FROM film_actor JOIN actor USING (actor_id);
SELECT ruststream.derive('billed', 'billing', '{place, film_id}', workers => 0);
SELECT source, missing_index FROM advice WHERE subscription = 'billed';

--
-- A new target can show rows that its view hides.
--
\set VERBOSITY default
CREATE TABLE secret (id int PRIMARY KEY);
CREATE VIEW shown AS TABLE secret;
CREATE FUNCTION expose() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.derive('exposed', 'shown', '{id}', workers => 0);
	-- Only the call that creates the table reports it.
	PERFORM ruststream.derive('exposed', 'shown', '{id}', workers => 0);
	RAISE NOTICE 'grants: %', (SELECT string_agg(concat(g.grantee::regrole, ' ', g.privilege_type), ', ')
		FROM pg_class AS c, aclexplode(c.relacl) AS g WHERE c.oid = 'exposed'::regclass AND g.grantee <> c.relowner);
	SET LOCAL client_min_messages = warning;
	DROP TABLE exposed;
END $$;
ALTER TABLE secret ENABLE ROW LEVEL SECURITY;
SELECT expose();
ALTER TABLE secret DISABLE ROW LEVEL SECURITY;
ALTER DEFAULT PRIVILEGES IN SCHEMA rs_advice GRANT SELECT ON TABLES TO PUBLIC, pg_monitor;
SELECT expose();
GRANT SELECT ON shown TO PUBLIC;
SELECT expose();
ALTER VIEW shown SET (security_invoker);
GRANT SELECT ON secret TO pg_monitor;
SELECT expose();
-- A reader keeps only those other privileges that the view and its source give it.
ALTER DEFAULT PRIVILEGES IN SCHEMA rs_advice REVOKE SELECT ON TABLES FROM PUBLIC;
ALTER DEFAULT PRIVILEGES IN SCHEMA rs_advice GRANT INSERT, UPDATE, DELETE ON TABLES TO pg_monitor;
GRANT INSERT, UPDATE ON shown TO pg_monitor;
GRANT INSERT ON secret TO pg_monitor;
SELECT expose();
-- Policies limit the readers of a security_invoker view, but not those of another view.
ALTER TABLE secret ENABLE ROW LEVEL SECURITY;
SELECT expose();
ALTER VIEW shown RESET (security_invoker);
SELECT expose();
ALTER TABLE secret DISABLE ROW LEVEL SECURITY;
-- A reader needs the functions of the view, and its schema.
CREATE FUNCTION is_shown(id int) RETURNS boolean IMMUTABLE RETURN id > 0;
REVOKE ALL ON FUNCTION is_shown FROM PUBLIC;
CREATE OR REPLACE VIEW shown AS SELECT id FROM secret WHERE is_shown(id);
SELECT expose();
GRANT EXECUTE ON FUNCTION is_shown TO PUBLIC;
ALTER VIEW shown SET SCHEMA rs_far;
SET search_path = rs_advice, rs_far;
SELECT expose();

\c - :me
SET client_min_messages = warning;
DROP SCHEMA rs_advice, rs_far CASCADE;
DROP ROLE advice_owner;
