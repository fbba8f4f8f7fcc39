-- A materialized view needs no unique key, and equals its query as a multiset.
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_multiset;
SET search_path = rs_multiset;

CREATE TABLE note (id int PRIMARY KEY, zone int, labels jsonb, tags text[]);
CREATE TABLE visit (zone int, n numeric, doc json, spot point, bits bit(2), a text, b text);
CREATE INDEX ON visit (zone);
INSERT INTO note VALUES (1, 1, '["red"]', '{x}'), (2, 1, '["red", "red"]', '{x}');
INSERT INTO visit SELECT i % 2, 1, '{}', '(1,1)', '01', 'a', 'b' FROM generate_series(1, 4) AS i;

-- Run, and return the numbers of wrong rows, and of the row versions that the run has added and removed.
CREATE FUNCTION outcome(target regclass) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	before tid[];
	result text;
BEGIN
	EXECUTE format('SELECT array_agg(ctid) FROM %s', target) INTO before;
	PERFORM ruststream.run_pending(target::text);
	EXECUTE format($query$
		WITH v AS (SELECT v::text FROM (%s) AS v), t AS (SELECT t::text FROM %s AS t)
		SELECT concat((SELECT count(*) FROM ((TABLE v EXCEPT ALL TABLE t) UNION ALL (TABLE t EXCEPT ALL TABLE v)) AS d),
			' wrong, +', count(*) - count(was), ' -', count(*) - count(m.ctid))
		FROM %2$s AS m FULL JOIN unnest($1) AS was ON was = m.ctid $query$,
		rtrim(pg_get_viewdef(target), ';'), target) INTO result USING before;
	RETURN result;
END $$;

-- Return the key of a query, its untraced sources, and the outcome of some writes.  Then roll back.
CREATE FUNCTION try(query text, given name[] DEFAULT NULL) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE 'CREATE MATERIALIZED VIEW tried AS ' || query;
	PERFORM ruststream.derive('tried', key => given, workers => 0);
	PERFORM ruststream.run_pending('tried');
	INSERT INTO note VALUES (3, 0, '["red", "red", "green"]', '{y}');
	INSERT INTO visit SELECT * FROM visit WHERE zone = 1;
	RAISE USING MESSAGE = concat_ws(' ', (SELECT key FROM ruststream_internal.derived WHERE target::text = 'tried'),
		(SELECT string_agg(DISTINCT note, ' ') FROM ruststream.sources WHERE subscription = 'tried' AND method = 'full'),
		outcome('tried'::text));
EXCEPTION WHEN OTHERS THEN
	RETURN sqlerrm;
END $$;

--
-- The key: ids, or else indexed columns, or else any that can be traced, or else none
--
SELECT try('SELECT id, n > id AS fits FROM note LEFT JOIN visit USING (zone)');
SELECT try('SELECT id, label FROM note, jsonb_array_elements_text(labels) AS label');
SELECT try('SELECT id, l.* FROM note, jsonb_array_elements_text(labels) WITH ORDINALITY AS l');
SELECT try('TABLE visit');
SELECT try('SELECT doc, a, b, a || 1 AS c, a || 2 AS d, a || 3 AS e FROM visit');
SELECT try('SELECT 1 AS kind, a FROM visit UNION ALL SELECT 2, b FROM visit');
SELECT try('SELECT v.a, w.b FROM visit AS v, visit AS w');
SELECT try('SELECT zone, a, rank() OVER (PARTITION BY a ORDER BY zone) FROM visit');
SELECT try('SELECT count(*) FROM visit GROUP BY zone');
SELECT try('SELECT zone FROM visit ORDER BY 1 LIMIT 5');
SELECT try('SELECT FROM visit');
SELECT try('SELECT unnest(tags) AS tag FROM note');
-- Types that cannot be in a key.
SELECT try('SELECT doc, spot FROM visit');
SELECT try('SELECT tags, zone, count(*) FROM note GROUP BY 1, 2');
SELECT try('SELECT DISTINCT bits, n::money, zone FROM visit');
-- More columns than an index can have.
SELECT split_part(try('SELECT DISTINCT ' || string_agg(format('id + %s AS c%1$s', i), ', ') || ' FROM note'), '} ', 2) FROM generate_series(1, 33) AS i;
-- Given keys.
SELECT try('TABLE note', '{zone}');
SELECT try('TABLE note', '{}');
SELECT try('SELECT round(n, zone) AS one FROM visit', '{one}');
SELECT try('TABLE visit', '{doc, zone, bits}');
SELECT try('TABLE visit', '{zoen}');

--
-- A run writes only the rows that differ, and passes each copy on
--
CREATE MATERIALIZED VIEW seen AS TABLE visit;
CREATE MATERIALIZED VIEW copied AS SELECT zone, n FROM seen;
CREATE MATERIALIZED VIEW counted AS SELECT zone, count(*), sum(length(a)) FROM seen GROUP BY 1;
SELECT ruststream.derive('seen', workers => 0), ruststream.derive('copied', workers => 0),
	ruststream.derive('counted', deltas => true, workers => 0);
\set outcomes 'SELECT outcome(''seen''), outcome(''copied''), outcome(''counted'')'
\set one_copy 'ctid = (SELECT min(ctid) FROM visit WHERE zone = 1)'
:outcomes;
INSERT INTO visit SELECT v.* FROM visit AS v, generate_series(1, 3) WHERE zone = 1;
:outcomes;
-- Equal values need not be identical, and json and point have no equality.
UPDATE visit SET n = 1.0 WHERE :one_copy;
UPDATE visit SET doc = '{ }' WHERE :one_copy;
UPDATE visit SET spot = '(1,2)' WHERE :one_copy;
:outcomes;
-- The same bytes in other columns are another row.
UPDATE visit SET a = 'ab', b = '' WHERE zone = 0;
:outcomes;
UPDATE visit SET b = NULL WHERE zone = 0;
:outcomes;
UPDATE visit SET a = b, b = a WHERE zone = 0;
:outcomes;
DELETE FROM visit WHERE :one_copy;
UPDATE visit SET zone = NULL WHERE zone = 0;
:outcomes;
REFRESH MATERIALIZED VIEW seen;
:outcomes;

-- verify counts copies, and ignores their order.
UPDATE visit SET a = a WHERE :one_copy;
SELECT * FROM ruststream.verify('seen');
INSERT INTO visit SELECT * FROM visit WHERE zone IS NULL;
DELETE FROM visit WHERE :one_copy;
SELECT * FROM ruststream.verify('seen');
DELETE FROM ruststream_internal.change WHERE subscription_id = (SELECT subscription_id FROM ruststream_internal.derived WHERE target = 'seen'::regclass);
SELECT * FROM ruststream.verify('seen', repair => true);
:outcomes;

-- A table above needs a unique key, so the key below counts only if its query proves that.
CREATE VIEW above_seen AS SELECT zone FROM seen;
SELECT ruststream.derive('kept', 'above_seen', workers => 0);
CREATE VIEW above_counted AS TABLE counted;
SELECT ruststream.derive('kept', 'above_counted', workers => 0);
DROP TABLE kept;
-- That proof ends at a cycle.
BEGIN;
CREATE MATERIALIZED VIEW circle AS TABLE above_seen;
SELECT ruststream.derive('circle', workers => 0);
CREATE OR REPLACE VIEW above_seen AS TABLE circle;
SELECT ruststream.derive('circle', workers => 0);
ROLLBACK;

-- A group that exceeds work_mem, and comes in another order.  Only the target has compressed the long values.
CREATE TABLE number AS SELECT i % 5000 AS i FROM generate_series(1, 10000) AS i;
CREATE MATERIALIZED VIEW large AS SELECT i, repeat('x', CASE WHEN i % 1000 = 0 THEN 50000 END) FROM number;
SET work_mem = '64kB';
SELECT ruststream.derive('large', key => '{}', workers => 0);
SELECT outcome('large');
UPDATE number SET i = CASE i WHEN 2 THEN 3 ELSE i END WHERE i % 2 = 0;
SELECT outcome('large');
UPDATE number SET i = -i WHERE i % 2 = 1;
SELECT outcome('large');
RESET work_mem;

SELECT count(ruststream.unsubscribe(name)) FROM unnest('{large, counted, copied, seen}'::text[]) AS name;
DROP SCHEMA rs_multiset CASCADE;
