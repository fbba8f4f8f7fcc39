-- derive refuses an existing table whose rows it would delete, but not a former target that is only stale.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_existing;
SET search_path = rs_existing;
\pset format unaligned
\pset tuples_only on

CREATE TABLE visit (day int);
INSERT INTO visit VALUES (2), (4), (NULL);
CREATE VIEW counting AS SELECT day, count(*) AS n FROM visit GROUP BY day;
CREATE TABLE rollup (day int, n bigint, UNIQUE NULLS NOT DISTINCT (day));
INSERT INTO rollup VALUES (1, 700), (2, 9), (3, 800), (5, 900), (NULL, 9);

-- The extra key can be the first, lie between two others, or be the last.
SELECT ruststream.derive('rollup', 'counting', workers => 0);
\set VERBOSITY terse
DELETE FROM rollup WHERE day = 1;
SELECT ruststream.derive('rollup', 'counting', workers => 0);
DELETE FROM rollup WHERE day = 3;
SELECT ruststream.derive('rollup', 'counting', workers => 0);
SELECT count(*) FROM ruststream.subscriptions WHERE name = 'rollup';

-- The hint's way to keep the rows.
BEGIN;
CREATE TABLE history AS SELECT * FROM rollup WHERE day = 5;
CREATE VIEW with_history AS TABLE counting UNION ALL TABLE history;
SELECT ruststream.derive('rollup', 'with_history', key => '{day}', workers => 0);
SELECT FROM ruststream.run_pending('rollup');
SELECT * FROM rollup ORDER BY day;
ROLLBACK;

-- Missing keys and other values are no reason to refuse, and NULL matches NULL.
DELETE FROM rollup WHERE day = 5;
SELECT ruststream.derive('rollup', 'counting', workers => 0);
SELECT FROM ruststream.run_pending('rollup');
SELECT * FROM rollup ORDER BY day;

-- A repeated call accepts a stale target.
DELETE FROM visit WHERE day = 2;
SELECT ruststream.derive('rollup', 'counting', workers => 0);

-- So does the statement of definitions(), even if the sources have no triggers.  A later call is checked again.
SELECT d AS definition FROM ruststream.definitions() AS d WHERE d ~ 'rs_existing.rollup' \gset
SELECT FROM ruststream.unsubscribe('rollup');
SELECT count(*) FROM pg_trigger WHERE tgrelid = 'visit'::regclass;
SELECT ruststream.derive('rollup', 'counting', workers => 0);
CREATE TABLE other (LIKE rollup INCLUDING ALL);
INSERT INTO other VALUES (1, 1);
BEGIN;
\o /dev/null
:definition
\o
SELECT FROM ruststream.run_pending('rollup');
SELECT * FROM rollup ORDER BY day;
SELECT ruststream.derive('other', 'counting', workers => 0);
ROLLBACK;

-- After a restore without our rows, the trigger on the source shows which table was a target.
CREATE TRIGGER restored AFTER INSERT ON visit FOR EACH ROW EXECUTE FUNCTION ruststream_internal.record_change('rollup');
SELECT ruststream.derive('other', 'counting', workers => 0);
SELECT ruststream.derive('rollup', 'counting', workers => 0);

-- The table's columns can be in another order than the view's.
CREATE TABLE swapped (gone int, n bigint, day int PRIMARY KEY);
ALTER TABLE swapped DROP gone;
INSERT INTO swapped VALUES (4, 1);
SELECT ruststream.derive('swapped', 'counting', workers => 0);
UPDATE swapped SET n = 1, day = 4;
SELECT ruststream.derive('swapped', 'counting', workers => 0);

-- A partition, an empty view, and a key without columns.
CREATE TABLE parted (day int PRIMARY KEY, n bigint) PARTITION BY RANGE (day);
CREATE TABLE parted_all PARTITION OF parted DEFAULT;
INSERT INTO parted VALUES (1, 1);
SELECT ruststream.derive('parted', 'counting', workers => 0);
CREATE VIEW total AS SELECT count(*) AS n FROM visit HAVING count(*) > 100;
CREATE TABLE totals AS SELECT 7::bigint AS n;
CREATE UNIQUE INDEX ON totals ((true));
SELECT ruststream.derive('totals', 'total', key => '{}', workers => 0);

DROP SCHEMA rs_existing CASCADE;
