-- derive for a materialized view, in place.
\set VERBOSITY default
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_matview;
SET search_path = rs_matview;
SET TimeZone = 'UTC';

CREATE TABLE shop (id int PRIMARY KEY, name text NOT NULL);
CREATE TABLE sale (id int PRIMARY KEY, shop int NOT NULL, amount int);
CREATE INDEX ON sale (shop);
INSERT INTO shop VALUES (1, 'a'), (2, 'b'), (3, 'c');
INSERT INTO sale VALUES (1, 1, 10), (2, 1, 5), (3, 2, 1);
CREATE VIEW query AS SELECT name, s.id, sum(amount) FROM shop AS s JOIN sale ON sale.shop = s.id GROUP BY s.id;
CREATE MATERIALIZED VIEW total AS TABLE query ORDER BY 3;
CREATE UNIQUE INDEX ON total (name);
CREATE VIEW above AS SELECT name, sum FROM total;
CREATE VIEW state AS SELECT subscription, state, CASE WHEN state = 'broken' THEN explanation END
	FROM ruststream.status WHERE subscription LIKE '%total%' ORDER BY 1;
CREATE VIEW triggers AS SELECT count(*) FROM pg_trigger WHERE tgrelid IN ('shop'::regclass, 'sale'::regclass);
CREATE FUNCTION outcome() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.run_pending('total');
	RETURN (SELECT string_agg(t::text, ' ' ORDER BY t::text) FROM total AS t);
END $$;

--
-- Refusals
--
SELECT ruststream.derive('missing', key => '{id}');
SELECT ruststream.derive('query', key => '{id}');
SELECT ruststream.derive('shop', key => '{id}');
SELECT ruststream.derive('total', 'query', '{id}');
SELECT ruststream.derive('copy', 'total', '{id}');
SELECT ruststream.derive('total', key => '{id}', reset => '{sum}');

--
-- It keeps its old rows until the first run, and then follows
--
UPDATE sale SET amount = 2 WHERE id = 3;
SET client_min_messages = notice;
SELECT ruststream.derive('total', key => '{id}', workers => 0);
SELECT ruststream.derive('total', key => '{id}');
SET client_min_messages = error;
SELECT indexname FROM pg_indexes WHERE schemaname = 'rs_matview' AND tablename = 'total' ORDER BY 1;
SELECT substring(d FROM 'ruststream.derive.*?workers') FROM ruststream.definitions() AS d WHERE d LIKE '%rs_matview.total%';
TABLE above ORDER BY 1;
CALL ruststream.drain('total');
TABLE above ORDER BY 1;
WITH added AS (INSERT INTO sale VALUES (4, 3, 7), (5, 1, 1)) DELETE FROM sale WHERE id = 3;
SELECT outcome();
UPDATE total SET sum = 0;

-- Two rows swap the values of a unique index, which finds them afterwards.
UPDATE shop SET name = translate(name, 'ac', 'ca');
SELECT outcome();
SET enable_seqscan = off;
SELECT id FROM total WHERE name = 'a';
SELECT name FROM total WHERE id = 3;
RESET enable_seqscan;

-- A value from the TOAST table of a source outlives that table's file.
BEGIN;
DROP INDEX total_name_idx;
UPDATE shop SET name = (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 400) AS n) WHERE id = 1;
SELECT outcome() IS NOT NULL;
TRUNCATE shop;
SELECT length(name), right(name, 32) = md5('400') FROM total WHERE id = 1;
SELECT outcome();
ROLLBACK;

-- verify finds and repairs a change that was not recorded.
BEGIN;
UPDATE sale SET amount = 8 WHERE id = 4;
SELECT ruststream_internal.flush_changes();
DELETE FROM ruststream_internal.change WHERE subscription_id = ruststream_internal.follower('total');
SELECT * FROM ruststream.verify('total', repair => true);
SELECT outcome();
ROLLBACK;

-- The other ways to run.
SELECT ruststream.derive('total', key => '{id}', consistent => true);
UPDATE sale SET amount = 9 WHERE id = 4;
CALL ruststream.drain('total');
TABLE above ORDER BY 1;
SELECT ruststream.derive('total', key => '{id}');

--
-- Renames
--
ALTER MATERIALIZED VIEW total RENAME id TO number;
ALTER MATERIALIZED VIEW total RENAME sum TO id;
ALTER MATERIALIZED VIEW total RENAME TO renamed;
SELECT substring(d FROM 'ruststream.derive.*?workers') FROM ruststream.definitions() AS d WHERE d LIKE '%rs_matview.renamed%';
UPDATE sale SET amount = 7 WHERE id = 4;
CALL ruststream.drain('renamed');
SELECT number, id FROM renamed ORDER BY 1;
ALTER MATERIALIZED VIEW renamed RENAME TO total;

--
-- Without data
--
REFRESH MATERIALIZED VIEW total WITH NO DATA;
TABLE state;
REFRESH MATERIALIZED VIEW total;
TABLE state;
REFRESH MATERIALIZED VIEW total WITH NO DATA;
SET client_min_messages = notice;
SELECT ruststream.derive('total', key => '{number}');
TABLE above ORDER BY 1;

--
-- Migrations
--
-- One drops the view, and creates another.
DROP VIEW above;
DROP MATERIALIZED VIEW total;
TABLE state;
TABLE triggers;
SELECT outcome();
SELECT count(*) FROM ruststream.definitions() AS d WHERE d LIKE '%rs_matview.total%';
SET client_min_messages = error;
CREATE MATERIALIZED VIEW total AS SELECT shop, count(*) FROM sale GROUP BY shop;
TABLE state;
INSERT INTO sale VALUES (6, 2, 1);
SELECT ruststream.derive('total', key => '{shop}', workers => 0);
SELECT outcome();
TABLE state;

-- One swaps the names, and drops the old view after the call.
CREATE MATERIALIZED VIEW total_new AS SELECT shop, max(amount) FROM sale GROUP BY shop;
CREATE INDEX ON total_new (shop, max);
ALTER MATERIALIZED VIEW total RENAME TO total_old;
ALTER MATERIALIZED VIEW total_new RENAME TO total;
TABLE state;
SELECT outcome();
SET client_min_messages = notice;
SELECT ruststream.derive('total', key => '{shop}', workers => 0);
TABLE state;
DROP MATERIALIZED VIEW total_old;
SET client_min_messages = error;
UPDATE sale SET amount = 3 WHERE id = 6;
SELECT outcome();
TABLE state;

-- One drops it before the call, all in one transaction.
BEGIN;
CREATE MATERIALIZED VIEW total_new AS SELECT shop, min(amount) FROM sale GROUP BY shop;
ALTER MATERIALIZED VIEW total RENAME TO total_old;
ALTER MATERIALIZED VIEW total_new RENAME TO total;
DROP MATERIALIZED VIEW total_old;
SELECT ruststream.derive('total', key => '{shop}', workers => 0);
COMMIT;
UPDATE sale SET amount = 4 WHERE id = 6;
SELECT outcome();
TABLE state;
TABLE triggers;

-- A table can take its place.
BEGIN;
DROP MATERIALIZED VIEW total;
SELECT ruststream.derive('total', 'query', '{id}', workers => 0);
SELECT outcome();
TABLE state;
ROLLBACK;

-- The view and its subscription go with a column of the source.
ALTER TABLE sale DROP amount CASCADE;
TABLE state;
TABLE triggers;

--
-- A REFRESH in another time zone is corrected
--
CREATE TABLE event (id int PRIMARY KEY, at timestamptz);
INSERT INTO event VALUES (1, '2026-01-01 23:00 UTC'), (2, '2026-01-01 12:00 UTC');
CREATE MATERIALIZED VIEW total AS SELECT id, extract(day FROM at) AS day FROM event;
SELECT ruststream.derive('total', key => '{id}', workers => 0);
SELECT outcome();
SET TimeZone = 'Asia/Tokyo';
REFRESH MATERIALIZED VIEW total;
TABLE total ORDER BY 1;
SELECT count(*) FROM ruststream_internal.change WHERE subscription_id = ruststream_internal.follower('total');
SELECT outcome();
CREATE UNIQUE INDEX ON total (id);
REFRESH MATERIALIZED VIEW CONCURRENTLY total;
TABLE total ORDER BY 1;
SELECT outcome();
BEGIN ISOLATION LEVEL REPEATABLE READ;
REFRESH MATERIALIZED VIEW CONCURRENTLY total;
COMMIT;
SELECT outcome();
SET TimeZone = 'UTC';

-- After unsubscribe, it is an ordinary materialized view again.
SELECT ruststream.unsubscribe('total');
DROP MATERIALIZED VIEW total;

-- Our index accepts old rows with a duplicate, and a run removes them.
CREATE MATERIALIZED VIEW total AS SELECT extract(day FROM at) AS day, id FROM event;
DELETE FROM event WHERE id = 1;
SELECT ruststream.derive('total', key => '{day}', workers => 0);
SELECT outcome();
INSERT INTO event VALUES (3, '2026-01-01 13:00 UTC');
SELECT outcome();
SELECT ruststream.unsubscribe('total');
DROP MATERIALIZED VIEW total;

-- Runs search by the partition of a window, which a unique index on the rest of the key does not serve.
CREATE MATERIALIZED VIEW total AS SELECT id, at, rank() OVER (PARTITION BY at ORDER BY id) FROM event;
CREATE UNIQUE INDEX ON total (id);
SELECT ruststream.derive('total', workers => 0);
SELECT indexname FROM pg_indexes WHERE schemaname = 'rs_matview' AND tablename = 'total' ORDER BY 1;
SELECT ruststream.unsubscribe('total');
DROP MATERIALIZED VIEW total;

--
-- Owners
--
CREATE ROLE rs_matview_owner LOGIN;
CREATE ROLE rs_matview_other LOGIN;
GRANT ALL ON SCHEMA rs_matview TO rs_matview_owner, rs_matview_other;
ALTER TABLE event OWNER TO rs_matview_owner;
CREATE MATERIALIZED VIEW total AS SELECT id FROM event;
SET ROLE rs_matview_owner;
SELECT ruststream.derive('total', key => '{id}', workers => 0);
RESET ROLE;
ALTER MATERIALIZED VIEW total OWNER TO rs_matview_owner;
SELECT ruststream.derive('total', key => '{id}', workers => 0);
SELECT owner FROM ruststream.subscriptions WHERE name = 'total';
ALTER MATERIALIZED VIEW total OWNER TO rs_matview_other;
TABLE state;
ALTER MATERIALIZED VIEW total OWNER TO rs_matview_owner;
TABLE state;
-- The other remedy.
ALTER MATERIALIZED VIEW total OWNER TO rs_matview_other;
ALTER TABLE event OWNER TO rs_matview_other;
SET ROLE rs_matview_other;
SELECT ruststream.derive('total', workers => 0);
SELECT ruststream.unsubscribe('total', 'event');
RESET ROLE;
TABLE state;
SELECT ruststream.unsubscribe('total');
DROP MATERIALIZED VIEW total;

-- The expression of an index runs in a restricted operation.
ALTER TABLE event OWNER TO CURRENT_USER;
CREATE MATERIALIZED VIEW total AS SELECT id FROM event;
CREATE FUNCTION escape(id int) RETURNS int LANGUAGE sql IMMUTABLE
	RETURN CASE WHEN id = 4 THEN length(set_config('role', 'rs_matview_other', false)) END;
CREATE INDEX ON total (escape(id));
SELECT ruststream.derive('total', key => '{id}', workers => 0);
INSERT INTO event VALUES (4);
SELECT outcome();

-- A superuser's subscription stops if the view passes to an ordinary role.
ALTER MATERIALIZED VIEW total OWNER TO rs_matview_other;
TABLE state;
ALTER TABLE event OWNER TO rs_matview_other;
SELECT ruststream.derive('total', key => '{id}', workers => 0);
TABLE state;
SELECT ruststream.unsubscribe('total');

DROP SCHEMA rs_matview CASCADE;
DROP ROLE rs_matview_owner, rs_matview_other;
