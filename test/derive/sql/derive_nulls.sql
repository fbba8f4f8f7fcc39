-- Keys with NULL, and the key without columns.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
SELECT current_user AS superuser \gset
CREATE ROLE regress_rs_nuller LOGIN;
CREATE SCHEMA rs_nulls AUTHORIZATION regress_rs_nuller;
\pset format unaligned
\pset tuples_only on
\pset null null
\c - regress_rs_nuller
SET search_path = rs_nulls;
SET client_min_messages = warning;

CREATE TABLE shop (id int PRIMARY KEY, town text);
CREATE TABLE sale (id int PRIMARY KEY, shop int NOT NULL, kind text, amount int NOT NULL);
CREATE INDEX ON sale (kind);
INSERT INTO shop VALUES (1, 'Aa'), (2, NULL), (3, 'Cc');
INSERT INTO sale VALUES (1, 1, 'x', 10), (2, 1, NULL, 20), (3, 2, 'y', 30);

--
-- Each view stays equal to its table.  A key that cannot be NULL gets a primary key.
--
CREATE TABLE sample (name text, key name[], query text);
INSERT INTO sample VALUES
	('grouped', '{kind}', 'SELECT kind, sum(amount) FROM sale GROUP BY 1'),
	('outer_join', '{id, kind}', 'SELECT p.id, kind, count(s.id) FROM shop p LEFT JOIN sale s ON s.shop = p.id GROUP BY 1, 2'),
	('rolled_up', '{shop, kind, level}', 'SELECT shop, kind, grouping(shop, kind) AS level, sum(amount) FROM sale GROUP BY ROLLUP (shop, kind)'),
	('branches', '{shop, town}', 'SELECT shop, NULL AS town, sum(amount) FROM sale GROUP BY 1 UNION ALL SELECT NULL, town, count(*) FROM shop GROUP BY 2'),
	('full_join', '{shop, sale}', 'SELECT p.id AS shop, s.id AS sale FROM shop p FULL JOIN sale s ON s.shop = p.id'),
	('merged_groups', '{name}', 'SELECT * FROM (SELECT kind AS name, sum(amount) FROM sale WHERE kind IS NOT NULL GROUP BY 1) s
		FULL JOIN (SELECT town AS name, count(*) FROM shop GROUP BY 1) p USING (name)'),
	('ranked', '{kind, rank}', 'SELECT kind, row_number() OVER (PARTITION BY kind ORDER BY id) AS rank, id FROM sale'),
	('untraced', '{latest}', 'SELECT latest, count(*) FROM (SELECT max(kind) AS latest FROM sale GROUP BY shop) AS s GROUP BY 1'),
	('one_row', '{}', 'SELECT sum(amount) FROM sale HAVING count(*) > 0'),
	('full_using', '{id}', 'SELECT id, town, kind FROM shop FULL JOIN sale USING (id)'),
	('replaced', '{town}', $$SELECT coalesce(town, '') AS town, count(*) FROM sale s LEFT JOIN shop p ON p.id = s.shop GROUP BY 1$$),
	('filtered', '{kind, odd}', 'WITH s AS (SELECT * FROM sale WHERE kind IS NOT NULL) SELECT DISTINCT lower(kind) AS kind, id % 2 AS odd FROM s');
SELECT format('CREATE VIEW %s_view AS %s', name, query) FROM sample \gexec
SELECT count(ruststream.derive(name, (name || '_view')::regclass, key, workers => 0)) FROM sample;
SELECT name, regexp_replace(pg_get_indexdef(indexrelid), '.*btree ', ''), indisprimary, relreplident
FROM sample JOIN pg_index ON indrelid = name::regclass JOIN pg_class AS c ON c.oid = indrelid ORDER BY 1;

-- The cost includes the keys with NULL that each change refreshes.
CREATE INDEX ON sale (shop);
CREATE INDEX ON shop (town);
CREATE VIEW by_town AS SELECT town, count(*) FROM sale s LEFT JOIN shop p ON p.id = s.shop GROUP BY 1;
CREATE VIEW by_either AS SELECT town, NULL AS kind, count(*) FROM sale s JOIN shop p ON p.id = s.shop GROUP BY 1
	UNION ALL SELECT NULL, kind, count(*) FROM sale WHERE kind IS NOT NULL GROUP BY 2;
BEGIN;
SELECT ruststream.derive('town', 'by_town', '{town}', workers => 0), ruststream.derive('either', 'by_either', '{town, kind}', workers => 0);
SELECT subscription, source, method, missing_index FROM ruststream.sources WHERE subscription IN ('town', 'either') ORDER BY 1, source::text;
ROLLBACK;

-- The same in place.
INSERT INTO sample SELECT name || '_in_place', key, query FROM sample WHERE name IN ('rolled_up', 'full_join', 'one_row');
SELECT format('CREATE VIEW %s_view AS %s; CREATE MATERIALIZED VIEW %1$s AS %2$s', name, query) FROM sample WHERE name ~ 'in_place' \gexec
SELECT count(ruststream.derive(name, key => key, workers => 0)) FROM sample WHERE name ~ 'in_place';

-- Run a statement and then the runs.  Return the rows that differ.
CREATE FUNCTION after(statement text) RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	target text;
BEGIN
	EXECUTE statement;
	FOR target IN SELECT name FROM sample LOOP
		PERFORM ruststream.run_pending(target);
		RETURN QUERY EXECUTE format('SELECT %L || r::text FROM ((TABLE %1$s EXCEPT ALL TABLE %1$s_view)
			UNION ALL (TABLE %1$s_view EXCEPT ALL TABLE %1$s)) AS r', target);
	END LOOP;
END $$;
SELECT after('SELECT');
TABLE rolled_up ORDER BY 1, 3, 2;
SELECT after('INSERT INTO sale VALUES (4, 3, ''x'', 40)');
SELECT after('UPDATE sale SET kind = NULL WHERE id = 3');
SELECT after('UPDATE shop SET town = nullif(town, ''Aa'')');
SELECT after('DELETE FROM shop WHERE id = 1');
SELECT after('UPDATE sale SET kind = ''z'' WHERE kind IS NULL');
SELECT after('DELETE FROM sale');
SELECT after('INSERT INTO sale VALUES (1, 1, ''x'', 10), (2, 2, NULL, 20)');

-- An old row may be from before SET NOT NULL.
ALTER TABLE sale ALTER shop DROP NOT NULL;
CREATE VIEW merged_view AS SELECT DISTINCT shop FROM sale FULL JOIN (SELECT id FROM shop) AS p (shop) USING (shop);
INSERT INTO sample VALUES ('merged') RETURNING ruststream.derive(name, 'merged_view', '{shop}', workers => 0);
DELETE FROM sample WHERE name = 'branches';
DROP TABLE branches;
SELECT after('INSERT INTO sale VALUES (3, NULL, ''x'', 5)');
DELETE FROM sale WHERE id = 3;
ALTER TABLE sale ALTER shop SET NOT NULL;
SELECT after('SELECT');

--
-- verify, why and refresh write a single NULL as {NULL}.
--
UPDATE grouped SET sum = 0;
DELETE FROM outer_join WHERE kind IS NULL;
UPDATE one_row SET sum = 0;
SELECT name, v.* FROM sample, ruststream.verify(name::regclass, repair => true) AS v ORDER BY 1, 2;
SELECT name, key, cause FROM (VALUES ('grouped', '{NULL}'), ('grouped', 'NULL'), ('outer_join', '{2,NULL}'), ('outer_join', '{1,NULL}'),
	('one_row', '{}')) AS k (name, key), ruststream.why(subscription => name, key => key);
SELECT count(*) FROM ruststream.verify('grouped');
SELECT after('SELECT');
UPDATE grouped SET sum = 0;
SELECT ruststream.refresh('grouped', 'SELECT NULL::text');
SELECT ruststream.run_pending('grouped');
TABLE grouped ORDER BY 1;
SELECT count(ruststream.unsubscribe(name)) FROM sample;
DROP TABLE grouped;

--
-- A refresh in ranges includes NULL.  A change of another group does not refresh the group of NULL.
--
INSERT INTO sale SELECT n, 1, n, 1 FROM generate_series(10, 3000) AS n;
ANALYZE sale;
SELECT ruststream.derive('grouped', 'grouped_view', '{kind}', workers => 0);
CALL ruststream.drain('grouped');
SELECT * FROM grouped WHERE kind IS NULL;
UPDATE sale SET amount = 2 WHERE id = 10;
SELECT ruststream.run_pending('grouped');
DROP TABLE grouped;
DELETE FROM sale WHERE id >= 10;

--
-- If a table has a primary key, only the key with NULL fails.
--
CREATE TABLE strict (kind text PRIMARY KEY, sum bigint);
SELECT ruststream.derive('strict', 'grouped_view', '{kind}', workers => 0, retry_delay => '1 h');
CALL ruststream.drain('strict');
TABLE strict;
SELECT DISTINCT id, message FROM ruststream.failure WHERE subscription = 'strict';
SELECT cause, remedy FROM ruststream.why(subscription => 'strict', key => '{NULL}');
ALTER TABLE strict DROP CONSTRAINT strict_pkey, ADD UNIQUE NULLS NOT DISTINCT (kind), ALTER kind DROP NOT NULL;
SELECT ruststream.refresh('strict', 'SELECT NULL::text');
CALL ruststream.drain('strict');
TABLE strict ORDER BY 1;
DROP TABLE strict;
SELECT ruststream.derive('twice', 'rolled_up_view', '{shop, kind}', workers => 0);

--
-- The key without columns allows one row.
--
SELECT ruststream.derive('single', 'grouped_view', '{}', workers => 0);
CREATE VIEW large AS SELECT id FROM sale WHERE amount > 15;
CREATE TABLE single (id int);
SELECT ruststream.derive('single', 'large', '{}', workers => 0);
CREATE UNIQUE INDEX ON single ((true));
SET client_min_messages = notice;
\set VERBOSITY default
SELECT ruststream.derive('single', 'large', '{}', workers => 0, retry_delay => '1 h');
\set VERBOSITY terse
SET client_min_messages = warning;
CALL ruststream.drain('single');
UPDATE sale SET amount = 16;
CALL ruststream.drain('single');
SELECT DISTINCT id, message FROM ruststream.failure WHERE subscription = 'single';
SELECT cause FROM ruststream.why(subscription => 'single', key => '{}');
DELETE FROM sale WHERE id = 2;
CALL ruststream.drain('single');
TABLE single;
SELECT cause FROM ruststream.why(subscription => 'single', key => '{}');

\c - :superuser
SET client_min_messages = error;
DROP SCHEMA rs_nulls CASCADE;
DROP ROLE regress_rs_nuller;
