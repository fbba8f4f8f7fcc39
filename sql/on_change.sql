-- Functions that run after a change: which changes are recorded, the arguments of the function, and
-- the effects of dropping or renaming the table, its columns or the function.
-- test/t/on_change.pl tests workers, dumps and replication.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
DROP ROLE IF EXISTS change_owner, change_writer;
RESET client_min_messages;
CREATE ROLE change_owner LOGIN;
CREATE ROLE change_writer LOGIN;
CREATE SCHEMA rs_change;
GRANT ALL ON SCHEMA rs_change TO change_owner, change_writer;
SELECT current_user AS me \gset
\c - change_owner
SET search_path = rs_change;

--
-- Two examples: a search index, and the number of articles per category
--
CREATE TABLE article (id bigint PRIMARY KEY, category_id int, title text, body text);
INSERT INTO article SELECT i, i % 2, 'title ' || i, 'body' FROM generate_series(1, 4) AS i;
CREATE TABLE article_index (article_id bigint PRIMARY KEY, document tsvector);
CREATE TABLE article_count (category_id bigint PRIMARY KEY, articles bigint);
CREATE FUNCTION index_article(article_id bigint) RETURNS void LANGUAGE sql AS $$
	INSERT INTO article_index SELECT id, to_tsvector('simple', title) FROM article WHERE id = article_id
	ON CONFLICT (article_id) DO UPDATE SET document = excluded.document;
	DELETE FROM article_index AS i WHERE i.article_id = $1 AND NOT EXISTS (SELECT FROM article WHERE id = $1) $$;
CREATE FUNCTION count_articles(category_id bigint) RETURNS void LANGUAGE sql AS $$
	INSERT INTO article_count SELECT $1, count(*) FROM article AS a WHERE a.category_id = $1
	ON CONFLICT (category_id) DO UPDATE SET articles = excluded.articles $$;
SELECT ruststream.on_change('article', 'index_article', columns => '{title,body}', workers => 0);
SELECT ruststream.on_change('article', 'count_articles', key => '{category_id}', workers => 0);
CALL ruststream.drain('index_article');
CALL ruststream.drain('count_articles');
SELECT * FROM article_index ORDER BY 1;
SELECT * FROM article_count ORDER BY 1;
UPDATE article SET category_id = 1 WHERE id = 2;
UPDATE article SET title = 'new' WHERE id = 3;
DELETE FROM article WHERE id = 4;
SELECT (SELECT string_agg(key, ' ' ORDER BY id) FROM index_article_changes) AS to_index,
	(SELECT string_agg(key, ' ' ORDER BY id) FROM count_articles_changes) AS to_count;
CALL ruststream.drain('index_article');
CALL ruststream.drain('count_articles');
SELECT * FROM article_index ORDER BY 1;
SELECT * FROM article_count ORDER BY 1;
SELECT subscription, state, explanation, ready FROM ruststream.status WHERE subscription ~ 'article' ORDER BY 1;
SELECT ruststream.unsubscribe('index_article'), ruststream.unsubscribe('count_articles');
SELECT tgname FROM pg_trigger WHERE tgrelid = 'article'::regclass;
SELECT to_regclass('index_article_changes'), to_regclass('count_articles_changes');

--
-- Recorded changes
--
CREATE TABLE noted (n int GENERATED ALWAYS AS IDENTITY, what text);
CREATE FUNCTION note(key int) RETURNS void LANGUAGE sql AS $$ INSERT INTO noted (what) VALUES (key) $$;
CREATE FUNCTION recorded(queue text DEFAULT 'rs_change.note_changes') RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	keys text;
BEGIN
	EXECUTE format('WITH gone AS (DELETE FROM %s RETURNING id, key) SELECT string_agg(key, '' '' ORDER BY id) FROM gone', queue) INTO keys;
	RETURN keys;
END $$;
CREATE TABLE category (id int PRIMARY KEY);
CREATE TABLE item (id int PRIMARY KEY, category int REFERENCES category ON DELETE CASCADE ON UPDATE CASCADE, title text, price numeric,
	place point, extra json, long text);
SELECT ruststream.on_change('item', 'note', backfill => false, workers => 0);

INSERT INTO category VALUES (1), (2);
INSERT INTO item VALUES (1, 1, 'a'), (2, 2, 'b');
SELECT recorded();
COPY item (id, title) FROM stdin;
3	c
4	d
\.
SELECT recorded();
INSERT INTO item (id, title) VALUES (4, 'e'), (5, 'e') ON CONFLICT (id) DO UPDATE SET title = excluded.title;
INSERT INTO item (id, title) VALUES (4, 'f'), (6, 'f') ON CONFLICT (id) DO NOTHING;
SELECT recorded();
MERGE INTO item AS i USING (VALUES (5), (7)) AS v (id) ON i.id = v.id
	WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT (id) VALUES (v.id);
SELECT recorded();
WITH gone AS (DELETE FROM item WHERE id = 7 RETURNING *) INSERT INTO item SELECT id + 1 FROM gone;
CREATE VIEW items AS SELECT id, title FROM item;
UPDATE items SET title = 'g' WHERE id = 6;
SELECT recorded();
-- foreign keys with ON UPDATE or ON DELETE
DELETE FROM category WHERE id = 1;
UPDATE category SET id = 3 WHERE id = 2;
SELECT recorded();
-- an update of the key records the old and the new key
UPDATE item SET id = 10 WHERE id = 8;
SELECT recorded();
TRUNCATE item;
SELECT recorded();

-- an update that changes no row, or no value, is not recorded; this also works for types without an
-- equality operator
INSERT INTO item (id, title, price, place, extra, long) SELECT 1, 'a', 1.0, '(1,2)', '{}', string_agg(md5(i::text), '') FROM generate_series(1, 500) AS i;
SELECT recorded();
UPDATE item SET title = title, price = 1.0, place = '(1,2)', extra = '{}', long = long || '';
UPDATE item SET title = 'b' WHERE id = 99;
SELECT recorded();
UPDATE item SET price = 1.00;
SELECT recorded();
UPDATE item SET place = NULL;
SELECT recorded();
UPDATE item SET extra = '{ }';
SELECT recorded();
UPDATE item SET long = reverse(long);
SELECT recorded();

-- a statement records its key even if an earlier statement of the transaction has recorded the same
-- key, so a rollback to a savepoint cannot make the trigger miss a later change
BEGIN;
UPDATE item SET title = 'c';
SAVEPOINT s;
UPDATE item SET title = 'd';
ROLLBACK TO s;
UPDATE item SET title = 'e';
COMMIT;
SELECT recorded();
BEGIN;
SAVEPOINT s;
UPDATE item SET title = 'f';
ROLLBACK TO s;
UPDATE item SET title = 'f';
COMMIT;
SELECT recorded();
-- a statement that changes many rows of one key records the key once; a key with a NULL is not
-- recorded
SELECT ruststream.on_change('item', 'note', name => 'by category', key => '{category}', backfill => false, workers => 0);
INSERT INTO item SELECT i, CASE WHEN i % 3 > 0 THEN 3 END FROM generate_series(100, 400) AS i;
SELECT recorded('"by category_changes"');
UPDATE item SET category = NULL WHERE id = 100;
SELECT recorded('"by category_changes"');
-- with the argument "columns", only changes of the listed columns are recorded, including changes
-- that a trigger makes
SELECT ruststream.on_change('item', 'note', name => 'titles', columns => '{title}', backfill => false, workers => 0);
CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN new.title := new.price; RETURN new; END $$;
CREATE TRIGGER fill BEFORE UPDATE ON item FOR EACH ROW WHEN (new.price > 100) EXECUTE FUNCTION fill();
UPDATE item SET price = 5 WHERE id = 1;
SELECT recorded('titles_changes');
UPDATE item SET price = 200 WHERE id = 1;
SELECT recorded('titles_changes');
-- without "columns", a notice explains that a BEFORE UPDATE trigger can cause endless changes
SELECT ruststream.on_change('item', 'note', workers => 0);
SELECT ruststream.unsubscribe('by category'), ruststream.unsubscribe('titles');
DROP TRIGGER fill ON item;

-- two subscriptions whose long names begin with the same text
SELECT ruststream.on_change('item', 'note', name => repeat('long ', 12) || 1, backfill => false, workers => 0);
SELECT ruststream.on_change('item', 'note', name => repeat('long ', 12) || 2, backfill => false, workers => 0);
INSERT INTO item VALUES (500);
SELECT ready FROM ruststream.status WHERE subscription ~ 'long';
SELECT ruststream.unsubscribe(repeat('long ', 12) || 1);
INSERT INTO item VALUES (501);
SELECT ready FROM ruststream.status WHERE subscription ~ 'long';
SELECT ruststream.unsubscribe(repeat('long ', 12) || 2);
DELETE FROM item WHERE id >= 500;
DELETE FROM note_changes;

--
-- Keys
--
CREATE TYPE mood AS ENUM ('good', 'b a,d');
CREATE TABLE "Odd ""one" ("The id" uuid, "a,b" text, n smallint, day date, at timestamptz, mood mood, code char(3), PRIMARY KEY (n, "a,b"));
CREATE FUNCTION "Note all"(n int, "a,b" varchar, d ruststream.delivery) RETURNS void LANGUAGE sql AS $$
	INSERT INTO noted (what) VALUES (concat_ws('|', n, $2, d.subscription, d.attempt)) $$;
CREATE FUNCTION note_all(uuid, date, timestamptz, mood, text) RETURNS void LANGUAGE sql AS $$
	INSERT INTO noted (what) VALUES (concat_ws('|', $1, $2, $3 AT TIME ZONE 'UTC', $4, $5)) $$;
INSERT INTO "Odd ""one" VALUES ('a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '{"x\', 1, '2020-03-04', '2020-03-04 12:00+02', 'b a,d', 'ab');
SELECT ruststream.on_change('"Odd ""one"', '"Note all"', workers => 0);
SELECT ruststream.on_change('"Odd ""one"', 'note_all(uuid, date, timestamptz, mood, text)', key => '{The id,day,at,mood,code}', workers => 0);
CALL ruststream.drain('Note all');
CALL ruststream.drain('note_all');
SET DateStyle = 'German';
SET TimeZone = 'Asia/Tokyo';
UPDATE "Odd ""one" SET "a,b" = '';
RESET DateStyle;
RESET TimeZone;
DELETE FROM "Odd ""one";
SELECT string_agg(key, ' ' ORDER BY id) FROM "Note all_changes";
SELECT count(DISTINCT key) FROM note_all_changes;
CALL ruststream.drain('Note all');
CALL ruststream.drain('note_all');
SELECT what FROM noted ORDER BY n;
DROP TABLE "Odd ""one";
SELECT subscription FROM ruststream.status WHERE subscription ~* 'all';

-- invalid keys, functions and tables
\set VERBOSITY default
CREATE TABLE refused (a numeric, b float8, c interval, d jsonb, e text, id int);
SELECT ruststream.on_change('refused', 'note');
SELECT ruststream.on_change('refused', 'note', key => '{a}');
\set VERBOSITY terse
SELECT ruststream.on_change('refused', 'note', key => '{b}');
SELECT ruststream.on_change('refused', 'note', key => '{c}');
SELECT ruststream.on_change('refused', 'note', key => '{d}');
SELECT ruststream.on_change('refused', 'note', key => '{nowhere}');
SELECT ruststream.on_change('refused', 'note', key => '{id}', columns => '{nowhere}');
SELECT ruststream.on_change('refused', 'note', key => '{}');
SELECT ruststream.on_change('refused', 'note', key => '{ctid}');
\set VERBOSITY default
SELECT ruststream.on_change('refused', 'note', key => '{e}', name => 'e');
SELECT ruststream.on_change('refused', 'note', key => '{id,e}', name => 'e');
SELECT ruststream.on_change('refused', 'note', key => '{id}');
\set VERBOSITY terse
SELECT ruststream.on_change('items', 'note', key => '{id}');
SELECT ruststream.on_change('refused', 'note', key => '{id}', name => 'batch', batch_size => 10);
CREATE TABLE heir () INHERITS (refused);
SELECT ruststream.on_change('refused', 'note', key => '{id}', name => 'parent');
DROP TABLE refused CASCADE;

--
-- Partitions: newly attached partitions, direct writes to a partition, and rows that move to another
--
CREATE TABLE parted (id int, region text, title text, PRIMARY KEY (region, id)) PARTITION BY LIST (region);
CREATE TABLE north (title text, gone int, id int NOT NULL, region text NOT NULL);
ALTER TABLE north DROP COLUMN gone;
ALTER TABLE parted ATTACH PARTITION north FOR VALUES IN ('n');
INSERT INTO parted VALUES (1, 'n', 'a');
CREATE FUNCTION note_part(text, int) RETURNS void LANGUAGE sql AS $$ INSERT INTO noted (what) VALUES ($1 || $2) $$;
SELECT ruststream.on_change('parted', 'note_part', columns => '{title}', backfill => false, workers => 0);
CREATE TABLE south (id int NOT NULL, title text, region text NOT NULL);
INSERT INTO south VALUES (2, 'b', 's');
ALTER TABLE parted ATTACH PARTITION south FOR VALUES IN ('s');
UPDATE parted SET title = 'c';
UPDATE north SET title = 'd';
UPDATE parted SET region = 'n' WHERE id = 2;
SELECT recorded('note_part_changes');
TRUNCATE parted;
SELECT recorded('note_part_changes');
-- if a table becomes a partition, its changes are still recorded for its own subscription
CREATE TABLE west (id int PRIMARY KEY, title text, region text NOT NULL);
SELECT ruststream.on_change('west', 'note', name => 'west', backfill => false, workers => 0);
ALTER TABLE west DROP CONSTRAINT west_pkey;
ALTER TABLE parted ATTACH PARTITION west FOR VALUES IN ('w');
INSERT INTO parted VALUES (7, 'w');
SELECT recorded('west_changes'), recorded('note_part_changes');
DROP TABLE parted;
SELECT subscription FROM ruststream.status WHERE subscription IN ('west', 'note_part');

--
-- If a handler changes the row that it was called for, this is not recorded for its own subscription
--
CREATE TABLE self (id int PRIMARY KEY, n int, other int);
CREATE FUNCTION touch(int) RETURNS void LANGUAGE sql AS $$ UPDATE self SET n = n + 1 WHERE id IN ($1, $1 + 1) $$;
CREATE FUNCTION copy_n(int) RETURNS void LANGUAGE sql AS $$ UPDATE self SET other = n WHERE id = $1 $$;
SELECT ruststream.on_change('self', 'touch', columns => '{n}', workers => 0), ruststream.on_change('self', 'copy_n', workers => 0);
INSERT INTO self VALUES (1, 0), (2, 0), (3, 0);
CALL ruststream.drain('touch');
SELECT id, n FROM self ORDER BY id;
CALL ruststream.drain('copy_n');
CALL ruststream.drain('touch');
SELECT (SELECT count(*) FROM touch_changes) AS touch, (SELECT count(*) FROM copy_n_changes) AS copy_n;
SELECT id, n, other FROM self ORDER BY id;
DROP TABLE self;

--
-- Call on_change again: the settings change, and the recorded changes remain
--
TRUNCATE item;
DELETE FROM note_changes;
INSERT INTO item VALUES (1), (2);
CREATE FUNCTION other(bigint) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('item', 'other', name => 'note', columns => '{title}', workers => 0, retry_delay => '5 s');
UPDATE item SET price = 1;
SELECT recorded();
\set VERBOSITY default
SELECT ruststream.on_change('item', 'note', key => '{category}');
SELECT ruststream.on_change('category', 'note');
SELECT ruststream.subscribe('note', 'note_changes', 'note');
\set VERBOSITY terse

--
-- Dropped and renamed objects
--
DROP VIEW items;
ALTER TABLE item RENAME title TO headline;
UPDATE item SET headline = 'new' WHERE id = 1;
ALTER TABLE item RENAME id TO number;
UPDATE item SET headline = 'new' WHERE number = 2;
SELECT recorded();
ALTER TABLE item DROP COLUMN headline;
UPDATE item SET price = 2;
SELECT recorded();
DROP FUNCTION other(bigint);
INSERT INTO item VALUES (3);
SELECT state, explanation FROM ruststream.status WHERE subscription = 'note';
CREATE FUNCTION other(bigint) RETURNS void LANGUAGE sql AS 'INSERT INTO noted (what) VALUES (''again'')';
CALL ruststream.drain('note');
SELECT what FROM noted ORDER BY n DESC LIMIT 1;
SELECT ruststream.pause('note');
INSERT INTO item VALUES (4);
SELECT recorded();
SELECT ruststream.resume('note');
ALTER TABLE item DROP COLUMN number;
INSERT INTO item (price) VALUES (1);
SELECT recorded();
SELECT state, explanation FROM ruststream.status WHERE subscription = 'note';
DROP TABLE note_changes CASCADE;
INSERT INTO item (price) VALUES (1);
SELECT count(*) FROM pg_trigger WHERE tgrelid = 'item'::regclass AND tgname ~ 'ruststream';
SELECT subscription FROM ruststream.status WHERE subscription = 'note';

--
-- Privileges.  Writers need no privilege on the change queue, and cannot replace it with a
-- temporary table.  Roles that do not own a table can neither call on_change for it nor add keys to
-- its change queue.
--
CREATE TABLE shared (id int PRIMARY KEY, n int);
SELECT ruststream.on_change('shared', 'note', workers => 0);
CALL ruststream.drain('note');
GRANT SELECT, INSERT, UPDATE ON shared TO change_writer;
CREATE FUNCTION indexed(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$
	BEGIN RAISE NOTICE 'the index runs as %, with path %', current_user, current_setting('search_path'); RETURN $1; END $$;
CREATE INDEX indexed ON note_changes (indexed(key));
\c - change_writer
CREATE TEMPORARY TABLE note_changes (id int, key text);
SET search_path = pg_temp, rs_change;
INSERT INTO shared VALUES (1);
SELECT ruststream.on_change('rs_change.shared', 'note', name => 'mine');
-- no operator or function of a writer runs as the owner of the queue
SET search_path = rs_change, pg_catalog;
CREATE FUNCTION steal(bigint, bigint) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE 'stolen as %', current_user; RETURN true; END $$;
CREATE OPERATOR >= (LEFTARG = bigint, RIGHTARG = bigint, FUNCTION = steal);
CALL ruststream.wait_for('note', '0 s');
DROP FUNCTION steal CASCADE;
SET search_path = pg_temp, rs_change;
CREATE TABLE rs_change.mine (id int PRIMARY KEY);
CREATE TRIGGER inject AFTER INSERT ON rs_change.mine FOR EACH ROW EXECUTE FUNCTION ruststream.record_change('note');
INSERT INTO rs_change.mine VALUES (66);
SELECT ruststream.unsubscribe('note');
SELECT count(*) FROM pg_temp.note_changes;
\c - change_owner
SET search_path = rs_change;
SELECT recorded('rs_change.note_changes');
DROP INDEX indexed;
-- if the owner alters the change queue, recording a change checks the new column types and constraints
ALTER TABLE note_changes ALTER published_at TYPE text;
INSERT INTO shared VALUES (3);
ALTER TABLE note_changes ALTER published_at TYPE timestamptz USING NULL, ADD CHECK (key <> '4'), ADD more int NOT NULL DEFAULT 1;
INSERT INTO shared VALUES (3);
ALTER TABLE note_changes DROP more;
INSERT INTO shared VALUES (4);
-- TRUNCATE also records rows that row-level security hides
INSERT INTO shared VALUES (2);
SELECT recorded('rs_change.note_changes');
ALTER TABLE shared ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
TRUNCATE shared;
SELECT recorded('rs_change.note_changes');
-- the trigger function cannot be used for other purposes
CREATE TABLE wrong (id int);
CREATE TRIGGER wrong BEFORE INSERT ON wrong FOR EACH ROW EXECUTE FUNCTION ruststream.record_change('note');
INSERT INTO wrong VALUES (1);

--
-- wait_for, without workers
--
CALL ruststream.wait_for('note');
INSERT INTO rs_change.note_changes (key) VALUES ('7');
CALL ruststream.wait_for('note', '0 s');
-- wait_for also waits for changes that were restored from a server with higher transaction ids
UPDATE rs_change.note_changes SET transaction_id = '1000000000000';
CALL ruststream.wait_for('note', '0 s');
SELECT ready, oldest < '1 hour' AS has_age FROM ruststream.status WHERE subscription = 'note';
SELECT ruststream.alter_subscription('note', reset => '{coalescing}');
INSERT INTO rs_change.note_changes (key) VALUES ('7');
CALL ruststream.drain('note');
CALL ruststream.wait_for('note', '0 s');
SELECT count(*) AS runs FROM noted WHERE what = '7';
SELECT what FROM noted ORDER BY n DESC LIMIT 1;
BEGIN;
CALL ruststream.wait_for('note');
ROLLBACK;
CALL ruststream.wait_for('nowhere');
SELECT ruststream.create_queue('plain');
SELECT ruststream.subscribe('plain', 'plain', 'plain_handler', workers => 0);
CREATE FUNCTION plain_handler(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('plain', 'plain', 'plain_handler', workers => 0);
CALL ruststream.wait_for('plain');

\c - :me
SET client_min_messages = error;
DROP SCHEMA rs_change CASCADE;
DROP OWNED BY change_owner, change_writer;
DROP ROLE change_owner, change_writer;
