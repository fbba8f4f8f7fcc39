-- What the triggers of on_change record: in subtransactions, of which types, and before rows vanish.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_recording;
SET search_path = rs_recording;

CREATE TABLE item (id int PRIMARY KEY, name text, note text);
CREATE TABLE seen (key text);
CREATE FUNCTION see(ids int[]) RETURNS void LANGUAGE sql AS 'INSERT INTO seen SELECT unnest(ids)';
-- Return the keys that were handled since the last call.
CREATE FUNCTION keys() RETURNS text LANGUAGE sql AS $$
WITH taken AS (DELETE FROM seen RETURNING key)
SELECT CASE WHEN count(DISTINCT key) > 20 THEN count(DISTINCT key) || ' keys' ELSE string_agg(DISTINCT key, ' ' ORDER BY key) END FROM taken;
$$;
CREATE FUNCTION handled(subscription text) RETURNS text LANGUAGE sql AS 'SELECT ruststream.run_pending(subscription); SELECT keys()';
\pset tuples_only on
\pset format unaligned
\pset null (none)
SELECT ruststream.on_change('item', 'see', columns => '{name}', name => 'item', workers => 0, backfill => false);

-- Inserts, COPY, deletes, and updates of a watched column or the key.
INSERT INTO item VALUES (1), (2), (3), (4);
COPY item (id) FROM STDIN;
5
6
\.
SELECT handled('item');
UPDATE item SET note = 'unwatched', name = name;
UPDATE item SET name = 'a' WHERE id = 1;
UPDATE item SET id = 7 WHERE id = 2;
DELETE FROM item WHERE id = 3;
SELECT handled('item');

-- A savepoint undoes its own changes only, even if they have filled an entry, or repeat a key.
BEGIN;
INSERT INTO item VALUES (10);
SAVEPOINT a;
INSERT INTO item SELECT generate_series(1001, 2500);
UPDATE item SET name = 'b' WHERE id = 4;
ROLLBACK TO a;
UPDATE item SET name = 'b' WHERE id = 4;
SAVEPOINT b;
INSERT INTO item VALUES (11);
RELEASE b;
SAVEPOINT c;
SAVEPOINT d;
INSERT INTO item VALUES (12);
RELEASE d;
ROLLBACK TO c;
INSERT INTO item VALUES (13);
COMMIT;
BEGIN;
INSERT INTO item VALUES (14);
ROLLBACK;
SELECT handled('item');

-- run_pending sees the changes of outer levels.  They survive its rollback, and are not repeated after its success.
BEGIN;
INSERT INTO item VALUES (20);
SAVEPOINT a;
SAVEPOINT b;
SELECT handled('item');
RELEASE b;
SELECT handled('item');
ROLLBACK TO a;
SELECT handled('item');
RELEASE a;
SELECT handled('item');
INSERT INTO item VALUES (21);
COMMIT;
SELECT handled('item');

-- A deferred trigger changes the source during the commit.
CREATE TABLE wish (id int);
CREATE FUNCTION fulfil() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO item VALUES (NEW.id); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER fulfil AFTER INSERT ON wish DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fulfil();
INSERT INTO wish VALUES (30);
SELECT handled('item');

-- A large change, and its TRUNCATE.
INSERT INTO item SELECT generate_series(1001, 2100);
SELECT handled('item');
TRUNCATE item;
SELECT handled('item');

-- A subscription that goes in the writer's transaction leaves no entry.
BEGIN;
INSERT INTO item VALUES (1);
DROP TABLE item;
COMMIT;
SELECT count(*) FROM ruststream_internal.change AS c WHERE NOT EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.id = c.subscription_id);

--
-- The settings of the writer do not change a key, and the trigger does not change the settings.
--
CREATE TABLE typed (day date, span interval, ratio float8, code char(4), class regclass, word text);
CREATE FUNCTION see_typed(date, interval, float8, text, text, text) RETURNS void LANGUAGE sql AS $$
INSERT INTO seen SELECT concat_ws('|', to_char($1, 'YYYY-MM-DD'), extract(epoch FROM $2)::int, $3 = 0.1::float8 + 0.2, $4, $5, $6);
$$;
SELECT ruststream.on_change('typed', 'see_typed', key_query => 'SELECT day, span, ratio, code::text, class::text, word FROM changed',
	name => 'typed', workers => 0, backfill => false);
CREATE SCHEMA rs_elsewhere CREATE TABLE seen ();
BEGIN;
SET LOCAL DateStyle = 'SQL, DMY';
SET LOCAL IntervalStyle = sql_standard;
SET LOCAL extra_float_digits = -3;
SET LOCAL search_path = rs_elsewhere;
INSERT INTO rs_recording.typed
	SELECT '2001-02-03', '-1 day -1 hour', 0.1::float8 + 0.2, 'ab', 'seen', word FROM unnest(ARRAY['', 'NULL', '"{a, b} ', NULL]) AS word;
SELECT DISTINCT day, span, ratio, class FROM rs_recording.typed;
COMMIT;
SELECT replace(handled('typed'), ' 2001', E'\n2001');

-- Values stay different if their collation calls them equal, and xml keeps its declaration.  A server may lack ICU or XML.
DO $$ BEGIN CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
EXCEPTION WHEN feature_not_supported THEN CREATE COLLATION any_case FROM "C"; END $$;
DO $$ BEGIN EXECUTE 'SELECT xml ''<a/>'''; CREATE DOMAIN markup AS xml; EXCEPTION WHEN feature_not_supported THEN CREATE DOMAIN markup AS text; END $$;
CREATE TABLE page (title text COLLATE any_case, body markup);
INSERT INTO page VALUES ('a', '<?xml version="1.0"?><a/>');
CREATE FUNCTION see_text(text) RETURNS void LANGUAGE sql AS 'INSERT INTO seen VALUES ($1)';
SELECT ruststream.on_change('page', 'see_text', key_query => 'SELECT title COLLATE "C" || body::text FROM changed', name => 'page', workers => 0, backfill => false);
UPDATE page SET title = 'A';
SELECT ruststream.run_pending('page');
WITH taken AS (DELETE FROM seen RETURNING key) SELECT key FROM taken ORDER BY key COLLATE "C";

--
-- A key that is too long for an index is filled, recorded and deleted like any other.
--
CREATE TABLE link (url text);
CREATE FUNCTION see_length(url text) RETURNS void LANGUAGE sql AS 'INSERT INTO seen VALUES (length(url))';
INSERT INTO link SELECT string_agg(md5(i::text), '') FROM generate_series(1, 300) AS i UNION ALL SELECT 'short';
SELECT ruststream.on_change('link', 'see_length', key => '{url}', name => 'link', workers => 0);
SELECT handled('link');
UPDATE link SET url = url || '/';
SELECT handled('link');
TRUNCATE link;
SELECT handled('link');

--
-- Partitions, whose columns have other numbers.
--
CREATE TABLE event (id int NOT NULL, body text) PARTITION BY RANGE (id);
CREATE TABLE event_0 (body text, id int NOT NULL);
ALTER TABLE event ATTACH PARTITION event_0 FOR VALUES FROM (0) TO (10);
CREATE TABLE event_1 PARTITION OF event FOR VALUES FROM (10) TO (30) PARTITION BY RANGE (id);
CREATE TABLE event_10 PARTITION OF event_1 FOR VALUES FROM (10) TO (20);
CREATE TABLE event_20 PARTITION OF event_1 FOR VALUES FROM (20) TO (30);
SELECT ruststream.on_change('event', 'see', key => '{id}', name => 'event', workers => 0, backfill => false);
ALTER TABLE event RENAME id TO number;
INSERT INTO event VALUES (1), (11);
INSERT INTO event_20 VALUES (21);
SELECT handled('event');
UPDATE event SET number = 2 WHERE number = 11;
SELECT handled('event');
TRUNCATE event_0;
SELECT handled('event');
TRUNCATE event;
SELECT handled('event');

DROP SCHEMA rs_recording, rs_elsewhere CASCADE;
