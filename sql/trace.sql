-- How trace maps a changed row to the keys of a view.  test/t/derive_generated.pl checks that no key is missed.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_trace;
SET search_path = rs_trace;
\set ECHO none
\i test/derive/views.sql
\set ECHO all

-- Return the mappings of a view whose comment is its key.  Run each query with only the columns that it claims to read.
CREATE FUNCTION mappings(view regclass) RETURNS TABLE (source name, key name[], query text, reason text)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
	m record;
	inputs text;
BEGIN
	FOR m IN SELECT * FROM ruststream_internal.trace(view, string_to_array(obj_description(view), ',')::name[]) LOOP
		SELECT string_agg(format('%s AS (SELECT %s FROM %s)', name, (SELECT string_agg(DISTINCT quote_ident(attname), ', ')
			FROM unnest(m.read_tables, m.read_columns) r (t, c) JOIN pg_attribute ON (attrelid, attnum) = (t, c) WHERE t = id), id::regclass), ', ')
		INTO inputs FROM (SELECT 'changed', m.source::oid UNION ALL SELECT DISTINCT j[1], j[2]::oid FROM regexp_matches(m.query, '(old_(\d+))', 'g') j) i (name, id);
		IF m.query IS NOT NULL THEN
			EXECUTE format('WITH %s SELECT FROM (%s) q', inputs, m.query);
		END IF;
		RETURN QUERY SELECT relname, m.key_columns, regexp_replace(m.query, 'old_\d+', 'old', 'g'), m.reason
		FROM pg_class WHERE oid = m.source;
	END LOOP;
END $$;
CREATE FUNCTION show(view regclass) RETURNS SETOF text LANGUAGE sql AS $$
	SELECT concat_ws(E'\n  ', source || ':', replace(query, E'\n', E'\n  '), 'because ' || reason) FROM mappings(view) $$;
CREATE FUNCTION show(key text, body text) RETURNS SETOF text LANGUAGE sql AS $$
	DROP VIEW IF EXISTS shown; SELECT pg_temp.v('shown', key, body); SELECT show('shown'::text::regclass) $$;

-- The hard views, with the tables that are not traced by the whole key.
CREATE TEMP TABLE traced AS SELECT relname, m.* FROM pg_class c, mappings(c.oid) m WHERE relkind = 'v' AND relnamespace = 'rs_trace'::regnamespace;
SELECT relname, coalesce(string_agg(DISTINCT format('%s by %s: %s', source, key, reason), '; ') FILTER (WHERE reason IS NOT NULL), 'whole key')
FROM traced GROUP BY 1 ORDER BY 1;
SELECT count(*), count(*) FILTER (WHERE is_traced), count(*) FILTER (WHERE is_traced) >= 42
FROM (SELECT bool_and(key <> '{}') AS is_traced FROM traced GROUP BY relname) v;

SELECT show('fork_day');
SELECT show('tenant');
SELECT show('key_coalesced');
SELECT show('range_join');
SELECT show('unnested_key');
SELECT show('union_all');

-- A bigint outside the range of the key is no key.
SELECT show('id', 'SELECT b.id, count(d.id) FROM b LEFT JOIN d ON d.b_id = b.id GROUP BY 1');
-- OFFSET 0 is no limit.  A subquery in the select list can read a grouping column.
SELECT show('g', 'SELECT g, (SELECT count(*) FROM b WHERE b.v = a.g) FROM a GROUP BY g OFFSET 0');
-- ROLLUP also replaces a constant by NULL.
SELECT show('k', $$SELECT coalesce(k, 'all') AS k, n FROM (SELECT 'x'::text AS k, count(*) AS n FROM a GROUP BY ROLLUP (1)) s$$);

-- Equal values are not merged if an expression can tell them apart, nor are values without equality.
CREATE TABLE odd (id int, n numeric, j json, span interval, padded bpchar, at timestamptz);
SELECT show('k', $$SELECT concat(o.n, o.j, a.name) AS k FROM odd o JOIN a USING (id)$$);
SELECT key, show('k', format('SELECT %s AS k FROM odd GROUP BY id, n, span, padded', key))
FROM unnest('{id::text, n, n::text, span::text, octet_length(padded)}'::text[]) key;
SELECT show('k', $$SELECT n::text AS k FROM (SELECT n FROM odd UNION SELECT n FROM b) s$$);
-- A timestamp that is equal to a timestamptz need not be its cast, so the key is read from its own table.
SELECT show('at', 'SELECT b.at FROM b JOIN odd ON odd.at = b.at');

-- Domains, collations and names
CREATE DOMAIN code AS varchar(3) CHECK (VALUE <> '');
CREATE FUNCTION label(code) RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT 'domain' $$;
CREATE FUNCTION label(varchar) RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT 'base' $$;
CREATE TABLE step1 ("Code" code, "select" text COLLATE "POSIX");
SELECT show('Code,label', 'SELECT "Code", label("Code") FROM step1');
SELECT show('k', 'SELECT lower(name) AS k FROM (SELECT name FROM a UNION ALL SELECT "select" FROM step1) s');
SELECT show('Code', 'SELECT "Code" FROM step1 JOIN a ON a.name = "select"');

-- Partitions are not expanded.  An inheritance child can have NULLs, which matter to every row of a NOT IN.
CREATE TABLE parted (id int NOT NULL) PARTITION BY RANGE (id);
CREATE TABLE parted_all PARTITION OF parted DEFAULT;
CREATE TABLE parent (id int NOT NULL);
CREATE TABLE child () INHERITS (parent);
SELECT show('id', 'SELECT id FROM a WHERE id NOT IN (TABLE parted) AND id NOT IN (TABLE parent)');

-- A new NOT NULL changes the mapping, but a deleted NULL that still waits matters to every key.
INSERT INTO a (id) VALUES (1), (2);
INSERT INTO b (id) VALUES (1);
CREATE VIEW unused AS SELECT id, (SELECT count(*) FROM b JOIN c ON c.id = b.c_id WHERE b.a_id = a.id) FROM a WHERE id NOT IN (SELECT a_id FROM b);
SELECT ruststream.derive('rs_trace_unused', 'unused', '{id}', workers => 0);
CALL ruststream.drain('rs_trace_unused');
DELETE FROM b;
ALTER TABLE b ALTER a_id SET NOT NULL;
CALL ruststream.drain('rs_trace_unused');
SELECT id FROM rs_trace_unused ORDER BY id;
DROP TABLE rs_trace_unused;

-- Other constructs are not traced, but their tables are listed.
SELECT show('k', 'SELECT a::text AS k FROM a');
SELECT show('k', 'SELECT id + random() AS k FROM a');
SELECT show('key', $$SELECT key FROM odd, json_each(j), (VALUES ((SELECT max(id) FROM a)), (2)) v, generate_series(1, (SELECT max(id) FROM b))$$);
SELECT show('g', 'SELECT g, (SELECT sum(a.x + (SELECT count(*) FROM b WHERE b.v = a.g))) FROM a GROUP BY g');

-- The cast of a UNION counts below another cast.
SELECT show('k', $$SELECT at::text || CASE name WHEN 'p' THEN '!' END AS k FROM (SELECT at::date, 'p'::varchar AS name FROM b UNION ALL SELECT at, 'q' FROM b) s$$);

-- The SQL for these terms would mean something else.
CREATE FUNCTION same(code, code) RETURNS boolean IMMUTABLE LANGUAGE sql AS 'SELECT lower($1) = lower($2)';
CREATE OPERATOR = (LEFTARG = code, RIGHTARG = code, FUNCTION = same);
SELECT show('k', format('SELECT %s AS k FROM (SELECT "Code" AS c, "select" AS s, "select" COLLATE "C" AS t, "select" COLLATE "default" AS u FROM step1) s', k))
FROM unnest(ARRAY['c IS DISTINCT FROM c', 'nullif(c, c)', 'CASE c WHEN c THEN 1 END', 't || s COLLATE "POSIX"', 'lower(u || s)']) k;

-- Trees, terms and choices that grow exponentially, and a view that reads itself
SELECT show('id', 'WITH t0 AS (SELECT id FROM a)' || string_agg(format(', t%s AS (SELECT id FROM t%s JOIN t%2$s u USING (id))', i, i - 1), '')
	|| ' SELECT id FROM t40 JOIN b USING (id)') FROM generate_series(1, 40) i;
SELECT show('id', repeat('SELECT id + id AS id FROM (', 40) || 'SELECT id FROM a' || repeat(') s', 40));
SELECT show('k', 'SELECT ' || string_agg(format('coalesce(a.x, %s)', i), ' + ') || ' AS k FROM b LEFT JOIN a USING (id)') FROM generate_series(1, 40) i;
CREATE OR REPLACE VIEW shown AS SELECT k FROM shown, c;
SELECT show('shown');

-- Errors
SELECT ruststream_internal.trace('a', '{id}');
SELECT ruststream_internal.trace('chain', '{id}');
SELECT ruststream_internal.trace('chain', '{NULL}');
SELECT ruststream_internal.trace('chain', '{}');
CREATE ROLE regress_rs_trace;
GRANT USAGE ON SCHEMA rs_trace TO regress_rs_trace;
GRANT SELECT ON siblings TO regress_rs_trace;
SET ROLE regress_rs_trace;
SELECT ruststream_internal.trace('chain', '{g}');
SELECT count(*) FROM ruststream_internal.trace('siblings', '{id}');
RESET ROLE;

DROP SCHEMA rs_trace CASCADE;
DROP ROLE regress_rs_trace;
