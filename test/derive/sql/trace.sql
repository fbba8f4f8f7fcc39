-- Which keys of a view a changed row leads to.  test/t/derive/derive_generated.pl checks that no key is missed.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_trace;
SET search_path = rs_trace;
\set ECHO none
\getenv source PG_ABS_SRCDIR
\i :source/views.sql
\set ECHO all

-- Derive a view whose comment is its key, and return the notes on its sources.  Then make each change, and return the
-- keys that it has refreshed: those whose mark has come back.  Undo all that.
CREATE FUNCTION show(view regclass, changes text[] DEFAULT '{}') RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	names name[] := string_to_array(obj_description(view), ',');
	columns text := (SELECT string_agg(quote_ident(name), ', ') FROM unnest(names) AS name);
	change text;
	keys text;
BEGIN
	EXECUTE format('CREATE VIEW marked AS SELECT *, true AS mark FROM %s', view);
	PERFORM ruststream.derive('traced', 'marked', names, workers => 0);
	RETURN QUERY SELECT 'by ' || run_key::text FROM ruststream_internal.derived WHERE target::text = 'traced' AND run_key <> key;
	RETURN QUERY SELECT source || ': ' || substring(note FROM '^[^.]*because[^.]*') FROM ruststream.sources
		WHERE subscription = 'traced' AND note ~ '^[^.]*because' ORDER BY 1;
	FOREACH change IN ARRAY changes LOOP
		PERFORM ruststream.run_pending('traced');
		UPDATE traced SET mark = false;
		EXECUTE change;
		PERFORM ruststream.run_pending('traced');
		EXECUTE format('SELECT string_agg(ROW(%s)::text, '' '' ORDER BY %1$s) FROM traced WHERE mark', columns) INTO keys;
		RETURN NEXT change || ' -> ' || coalesce(keys, 'none');
		RETURN QUERY SELECT 'WRONG: ' || v::text FROM ruststream.verify('traced') AS v WHERE difference <> 'differs in mark';
	END LOOP;
	RAISE SQLSTATE 'RS000';
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN;
END $$;
CREATE FUNCTION show_query(key text, body text, VARIADIC changes text[] DEFAULT '{}') RETURNS SETOF text LANGUAGE sql AS $$
	DROP VIEW IF EXISTS shown; SELECT pg_temp.v('shown', key, body); SELECT show('shown'::text::regclass, changes) $$;

-- The hard views, with the tables that are not traced by the whole key.
CREATE TEMP TABLE notes AS SELECT relname, (SELECT string_agg(line, '; ') FROM show(c.oid) AS line) AS note
FROM pg_class c WHERE relkind = 'v' AND relnamespace = 'rs_trace'::regnamespace;
SELECT relname, coalesce(note, 'whole key') FROM notes ORDER BY 1;
SELECT count(*), count(*) - count(*) FILTER (WHERE note ~ 'all keys') AS traced FROM notes;

INSERT INTO a SELECT i, 10 * i, i, NULL, chr(111 + i) FROM generate_series(1, 3) i;
INSERT INTO b SELECT i, i, nullif(i, 3), 10 * i, date '2030-01-01' + i, i FROM generate_series(1, 3) i;
INSERT INTO c SELECT i, i, i, 'c' || i, 10 * i, 10 * i + 9, ARRAY[i, i + 1] FROM generate_series(1, 3) i;
INSERT INTO d SELECT i, i, i, 10 * i FROM generate_series(1, 3) i;
SET DateStyle = ISO;

SELECT show('fork_day', '{UPDATE b SET v = 0 WHERE id = 1, UPDATE a SET g = 5 WHERE id = 2,
	UPDATE a SET g = 6 WHERE id = 3; UPDATE b SET a_id = 1 WHERE id = 3}');
SELECT show('tenant', '{UPDATE d SET id = 4 WHERE id = 1, UPDATE b SET v = v + 1 WHERE id = 2, UPDATE b SET v = 20 WHERE id = 2,
	DELETE FROM d WHERE id = 3; DELETE FROM b WHERE id = 3}');
SELECT show('key_coalesced', '{UPDATE b SET c_id = 2 WHERE id = 1, DELETE FROM c WHERE id = 3}');
SELECT show('range_join', '{UPDATE b SET v = 25 WHERE id = 1, UPDATE c SET hi = 99 WHERE id = 3}');
SELECT show('unnested_key', '{UPDATE c SET tags = ARRAY[7] WHERE id = 3}');
SELECT show('union_all', '{UPDATE a SET name = NULL WHERE id = 1, UPDATE c SET name = NULL WHERE id = 2}');

-- A bigint outside the range of the key is no key.
SELECT show_query('id', 'SELECT b.id, count(d.id) FROM b LEFT JOIN d ON d.b_id = b.id GROUP BY 1',
	'UPDATE d SET b_id = 5000000000 WHERE id = 1');
-- OFFSET 0 is no limit.  A subquery in the select list can read a grouping column.
SELECT show_query('g', 'SELECT g, (SELECT count(*) FROM b WHERE b.v = a.g) FROM a GROUP BY g OFFSET 0', 'DELETE FROM b WHERE id = 2');
-- ROLLUP also replaces a constant by NULL.
SELECT show_query('k', $$SELECT coalesce(k, 'all') AS k, n FROM (SELECT 'x'::text AS k, count(*) AS n FROM a GROUP BY ROLLUP (1)) s$$,
	'DELETE FROM a WHERE id = 1');

-- Equal values are not merged if an expression can tell them apart, nor are values without equality.
CREATE TABLE odd (id int, n numeric, j json, span interval, padded bpchar, at timestamptz);
INSERT INTO odd VALUES (1, 1.0, '[]', '1 day', '', '2030-01-02'), (2, 2, '[]', '2 days', '', '2030-01-03');
SELECT show_query('k', $$SELECT concat(o.n, o.j, a.name) AS k FROM odd o JOIN a USING (id)$$,
	'UPDATE odd SET n = 1.00 WHERE id = 1', 'UPDATE a SET name = NULL WHERE id = 2');
SELECT key, show_query('k', format('SELECT %s AS k FROM odd WHERE id = 1 GROUP BY id, n, span, padded', key))
FROM unnest('{id::text, n, n::text, span::text, octet_length(padded)}'::text[]) key;
SELECT show_query('k', $$SELECT n::text AS k FROM (SELECT n FROM odd UNION SELECT n FROM b) s$$);
-- A timestamp that is equal to a timestamptz need not be its cast, so the key is read from its own table.
SET TimeZone = 'Europe/Berlin';
INSERT INTO b (id, at) VALUES (4, '2030-03-31 02:30');
SELECT show_query('at', 'SELECT b.at FROM b JOIN odd ON odd.at = b.at', $$INSERT INTO odd (at) VALUES ('2030-03-31 03:30')$$);
DELETE FROM b WHERE id = 4;

-- Domains, collations and names
CREATE DOMAIN code AS varchar(3) CHECK (VALUE <> '');
CREATE FUNCTION label(code) RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT 'domain' $$;
CREATE FUNCTION label(varchar) RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT 'base' $$;
CREATE TABLE changed ("Code" code, "select" text COLLATE "POSIX");
INSERT INTO changed VALUES ('one', 'x');
SELECT show_query('Code,label', 'SELECT "Code", label("Code") FROM changed', $$INSERT INTO changed VALUES ('two')$$);
SELECT show_query('k', 'SELECT lower(name) AS k FROM (SELECT name FROM a UNION ALL SELECT "select" FROM changed) s',
	$$UPDATE a SET name = 'Y' WHERE id = 1$$, $$UPDATE changed SET "select" = 'Z'$$);
SELECT show_query('Code', 'SELECT "Code" FROM changed JOIN a ON a.name = "select"', $$UPDATE a SET name = 'x' WHERE id = 1$$);

-- Partitions are not expanded.
CREATE TABLE parted (id int NOT NULL) PARTITION BY RANGE (id);
CREATE TABLE parted_all PARTITION OF parted DEFAULT;
INSERT INTO parted VALUES (1);
SELECT show_query('id', 'SELECT id FROM a WHERE id NOT IN (TABLE parted)', 'DELETE FROM parted');

-- A new NOT NULL changes the mapping, but a deleted NULL that still waits matters to every key.
INSERT INTO b (id) VALUES (4);
SELECT show_query('id', 'SELECT id, (SELECT count(*) FROM b JOIN c ON c.id = b.c_id WHERE b.a_id = a.id) FROM a WHERE id NOT IN (SELECT a_id FROM b)',
	'DELETE FROM b WHERE id > 1; ALTER TABLE b ALTER a_id SET NOT NULL');
DELETE FROM b WHERE id = 4;

-- Other constructs are not traced, but their tables are followed.
SELECT show_query('k', 'SELECT a::text AS k FROM a');
SELECT show_query('key', $$SELECT DISTINCT key FROM odd, json_each(json_build_object(id, j)), (VALUES ((SELECT max(id) FROM a)), (2)) v,
	generate_series(1, (SELECT max(id) FROM b))$$);
SELECT show_query('g', 'SELECT g, (SELECT sum(a.x + (SELECT count(*) FROM b WHERE b.v = a.g))) FROM a GROUP BY g',
	'UPDATE a SET x = 0 WHERE id = 1', 'DELETE FROM b WHERE id = 1');

-- The cast of a UNION counts below another cast.
SELECT show_query('k', $$SELECT at::text || CASE name WHEN 'p' THEN '!' ELSE '?' END AS k
	FROM (SELECT at::date, 'p'::varchar AS name FROM b UNION ALL SELECT at, 'q' FROM b) s$$,
	$$UPDATE b SET at = '2031-01-01 12:00' WHERE id = 1$$);

-- These terms use an operator or a collation that they do not name.
CREATE FUNCTION same(code, code) RETURNS boolean IMMUTABLE LANGUAGE sql AS 'SELECT lower($1) = lower($2)';
CREATE OPERATOR = (LEFTARG = code, RIGHTARG = code, FUNCTION = same);
SELECT k, show_query('k', format('SELECT concat(c, %s) AS k FROM (SELECT "Code" AS c, upper("Code")::code AS d, "select" AS s,
	"select" COLLATE "C" AS t, "select" COLLATE "default" AS u FROM changed) s', k), $$INSERT INTO changed VALUES ('two', 'Y')$$)
FROM unnest(ARRAY['c IS DISTINCT FROM d', 'nullif(c, d)', 'CASE c WHEN d THEN 1 END', 't || s COLLATE "POSIX"', 'lower(u || s)']) k;

-- Trees, terms and choices that grow exponentially, and a view that reads itself
SELECT show_query('id', 'WITH t0 AS (SELECT id FROM a)'
	|| string_agg(format(', t%s AS (SELECT id FROM t%s JOIN t%2$s u USING (id))', i, i - 1), '')
	|| ' SELECT id FROM t40 JOIN b USING (id)') FROM generate_series(1, 40) i;
SELECT show_query('id', repeat('SELECT id | id AS id FROM (', 40) || 'SELECT id FROM a' || repeat(' OFFSET 0) s', 40));
SELECT show_query('k', 'SELECT ' || string_agg(format('coalesce(a.x, %s)', i), ' + ') || ' AS k FROM b LEFT JOIN a USING (id)')
FROM generate_series(1, 40) i;
SELECT show_query('id', 'SELECT id FROM c', 'CREATE OR REPLACE VIEW shown AS SELECT c.id FROM shown, c');

DROP SCHEMA rs_trace CASCADE;
