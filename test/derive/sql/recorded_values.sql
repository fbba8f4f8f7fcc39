-- A run reads exactly the value that a writer has recorded, or else it refreshes all keys.
\set VERBOSITY terse
\pset tuples_only on
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_values;
SET search_path = rs_values;

CREATE TYPE mood AS ENUM ('', 'NULL', ' a,"b');
CREATE TYPE visit AS (at timestamptz, opens timetz, words tsquery, tags text[]);
CREATE TYPE hours AS RANGE (subtype = timetz);
CREATE DOMAIN moment AS timestamptz;
-- A server may lack XML.
DO $$ BEGIN EXECUTE 'SELECT xml ''<a/>'''; CREATE DOMAIN markup AS xml; EXCEPTION WHEN feature_not_supported THEN CREATE DOMAIN markup AS text; END $$;

-- Awkward values, as lists of expressions.
CREATE TABLE sample (type regtype, list text);
INSERT INTO sample SELECT to_regtype(name), list FROM (VALUES
	('bool', $$true, false$$),
	('int2 int4 int8', $$0, -32768$$),
	('oid oid8 xid xid8 cid', $$'0', '4294967295'$$),
	('float4 float8', $$'-0', 'NaN', '-Infinity', '1e-45', 0.1::float8 + 0.2, 16777215$$),
	('numeric', $$'NaN', 'Infinity', 1.500, -0.0, 1e300$$),
	('money', $$'-92233720368547758.08', '0.01'$$),
	('text varchar bpchar name refcursor', $$'', 'NULL', ' a ', E'"\\{,}\'\n', 'ü'$$),
	('"char"', $$'', ' ', '\', '\377'$$),
	('bytea', $$'', '\x005c27ff'$$),
	('bit varbit', $$'', '0010'$$),
	('date', $$'0001-02-03', '0044-03-05 BC', '5874897-12-31', '-infinity'$$),
	('time', $$'24:00', '00:00:00.000001'$$),
	('timetz', $$'24:00+15:59', '00:00-00:00:01'$$),
	('timestamp timestamptz moment', $$'2026-03-10 12:00:00.000001+00', '4714-11-24 00:00+00 BC', '294276-12-31 23:59+00', 'infinity'$$),
	('interval', $$'-1 day +1 hour', '-1 year -2 days -0.000001 s', '36 hours', '1 mon -30 days', '0'$$),
	('uuid', $$'ffffffff-0000-0000-0000-000000000000'$$),
	('json jsonb', $$'null', '""', ' {"a": 1.50, "a": [1e2, "\"\\"]} '$$),
	('jsonpath', $$'strict $."a b"[*] ? (@ like_regex "\\d" flag "i")', '1 - (2 - 3)'$$),
	('markup', $$'', 'a<b/>'$$),
	('tsvector', $$'', $t$'a''\\b':1A,16383 c$t$ $$),
	('tsquery', $$'', $t$!'a''\\b':*AC <2> (c:D | !!d)$t$, websearch_to_tsquery('english', 'the cat or "a dog" -eats')$$),
	('inet', $$'10.0.0.1/8', '::ffff:1.2.3.4', '::'$$),
	('cidr', $$'10/8', '::/0'$$),
	('macaddr macaddr8', $$'00:00:00:00:00:ff'$$),
	('point', $$'(NaN,-0)', '(0.30000000000000004,1e300)'$$),
	('lseg box path polygon', $$'((0.30000000000000004,-0),(1,Infinity))'$$),
	('line', $$'{0.30000000000000004,-1,-0}'$$),
	('circle', $$'<(0.30000000000000004,-0),0>'$$),
	('tid', $$'(4294967295,0)'$$),
	('pg_lsn', $$'FFFFFFFF/0'$$),
	('pg_snapshot txid_snapshot', $$'10:20:10,14', '3:3:'$$),
	('int2vector oidvector', $$'', '1 2'$$),
	('aclitem', $$'=r*w/pg_monitor'$$),
	('regclass regtype', $$'sample', '-', '1'$$),
	('regconfig regdictionary', $$'simple'$$),
	('regcollation', $$'"C"'$$),
	('regnamespace', $$'rs_values'$$),
	('regrole', $$'pg_monitor'$$),
	('regdatabase', $$'template1'$$),
	('regproc', $$'now'$$),
	('regprocedure', $$'abs(int)'$$),
	('regoper', $$'||/'$$),
	('regoperator', $$'-(NONE,int)'$$),
	('int4range int8range numrange', $$'empty', '(,)', '(1,5]'$$),
	('daterange tsrange tstzrange', $$'[2001-02-03,infinity]'$$),
	('int4multirange int8multirange nummultirange', $$'{}', '{(,1),[2,3]}'$$),
	('datemultirange tsmultirange tstzmultirange', $$'{[2001-02-03,)}'$$),
	('mood', $$'', 'NULL', ' a,"b'$$),
	('visit', $$'(,,,)', '(2001-02-03,10:00+01,a&b,{NULL})'$$),
	('hours', $$'[10:00+01,)'$$)) AS s (names, list), unnest(string_to_array(names, ' ')) AS name
WHERE to_regtype(name) IS NOT NULL;

-- No built-in type is missing, apart from those of indexes and statistics, which have no input.
SELECT typname FROM pg_type WHERE oid < 10000 AND typtype IN ('b', 'r', 'm') AND typarray <> 0
	AND oid NOT IN (SELECT type FROM sample) AND typname NOT IN ('xml', 'gtsvector');

-- One table has a column for each type, and one for its array.  Each row has a value in only one of them.
SELECT format('CREATE TABLE item (id serial PRIMARY KEY, %s)', string_agg(format('%I %s, %I %2$s[]', type, format_type(type, -1), type || '[]'), ', '))
	AS create_table FROM sample \gset
:create_table;
CREATE TABLE written (LIKE item INCLUDING DEFAULTS);
DO $$
DECLARE
	s record;
BEGIN
	FOR s IN SELECT type, format_type(type, -1) AS name, list FROM sample LOOP
		EXECUTE format('INSERT INTO written (%I) SELECT a[i] FROM CAST(ARRAY[%s] AS %s[]) AS a, generate_subscripts(a, 1) AS i', s.type, s.list, s.name);
		EXECUTE format('INSERT INTO written (%I) VALUES (ARRAY[NULL, %s]::%s[])', s.type || '[]', s.list, s.name);
	END LOOP;
END $$;
INSERT INTO written (markup) VALUES ('<?xml version="1.0"?><a/>');
INSERT INTO written (tsquery) VALUES ('a & (b & c)');
SET TIME ZONE 120;
INSERT INTO written ("time with time zone") VALUES ('10:00');
SET TIME ZONE -20.5;
INSERT INTO written ("time with time zone") VALUES ('10:00');
RESET TIME ZONE;

-- The key query returns a row only if it has arrived with the same bytes.  Equal values of tsquery can differ in theirs.
CREATE TABLE arrived (id int);
CREATE FUNCTION arrive(ids int[]) RETURNS void LANGUAGE sql AS 'INSERT INTO rs_values.arrived SELECT unnest(ids)';
SET IntervalStyle = sql_standard;
SET DateStyle = 'SQL, MDY';
SELECT ruststream.on_change('item', 'arrive', workers => 0, backfill => false, key_query => $$
	SELECT id FROM changed AS c JOIN written AS w USING (id)
	WHERE record_image_eq(ROW(c.*), ROW(w.*)) OR c.tsquery = w.tsquery OR c."tsquery[]" = w."tsquery[]"$$);
SET TIME ZONE 120;
SET DateStyle = 'German, DMY';
SET IntervalStyle = iso_8601;
SET extra_float_digits = -15;
SET bytea_output = escape;
SET array_nulls = off;
INSERT INTO item TABLE written;
SELECT ruststream.run_pending('arrive') > 200;
RESET array_nulls;
SELECT state, explanation FROM ruststream.status WHERE subscription = 'arrive' AND state = 'broken';
SELECT jsonb_strip_nulls(to_jsonb(w)) FROM written AS w WHERE id NOT IN (TABLE arrived);

-- A view is right whether or not the text of a value is exact.  The first one has deltas.
RESET TIME ZONE;
CREATE TABLE lossy (at timestamptz, times timetz[], visit visit, hours hours, pages markup[], path jsonpath);
CREATE MATERIALIZED VIEW by_day AS SELECT at::date, count(*) FROM lossy GROUP BY 1;
CREATE MATERIALIZED VIEW by_all AS
	SELECT DISTINCT coalesce(times[1]::text, (visit).opens::text, tsquerysend((visit).words)::text, lower(hours)::text,
		pages[1]::text, jsonb_path_query_array('[-3]', path)::text) AS value FROM lossy;
SELECT ruststream.derive('by_day', deltas => true, workers => 0), ruststream.derive('by_all', workers => 0);
SELECT subscription, method FROM ruststream.sources WHERE source = 'lossy'::regclass ORDER BY 1;
CALL ruststream.drain('by_day');
CALL ruststream.drain('by_all');
SET TIME ZONE 120;
SELECT 'INSERT INTO lossy ' || row, $$CALL ruststream.drain('by_day')$$, $$CALL ruststream.drain('by_all')$$,
	$$SELECT ruststream.verify('by_day'), ruststream.verify('by_all')$$
FROM unnest(ARRAY[
	$$(at) VALUES ('2026-03-10 12:00+00')$$,
	$$(times) VALUES ('{10:00}')$$,
	$$(visit.opens) VALUES ('11:00')$$,
	$$(visit.words) VALUES ('a & (b & c)')$$,
	$$(hours) VALUES ('[12:00,)')$$,
	$$(pages) VALUES (ARRAY['<?xml version="1.0"?><a/>'::markup])$$,
	$$(path) VALUES ('$[*] ? ((@ + 1 * @).abs() > 5)')$$]) AS row \gexec

SELECT ruststream.unsubscribe('by_day'), ruststream.unsubscribe('by_all');
DROP SCHEMA rs_values CASCADE;
