-- Changes of a source that fire no row trigger.  After each of them, the result becomes right again or the state is "broken".
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
DROP ROLE IF EXISTS ddl_owner, ddl_other;
CREATE ROLE ddl_owner LOGIN;
CREATE ROLE ddl_other;
CREATE SCHEMA rs_ddl AUTHORIZATION ddl_owner;
SELECT current_user AS me \gset
ALTER ROLE ddl_owner SET search_path = rs_ddl;
-- A worker does the first in a transaction of its own, so that no error of a run undoes it.
CREATE FUNCTION rs_ddl.look() RETURNS void LANGUAGE sql SECURITY DEFINER AS $$
	SELECT ruststream_internal.follow(id) FROM ruststream_internal.subscription WHERE name = 'f' $$;
CREATE FUNCTION rs_ddl.lost() RETURNS text LANGUAGE sql SECURITY DEFINER AS $$
	SELECT l.reason FROM ruststream_internal.loss AS l
	JOIN ruststream_internal.subscription AS s ON s.id = l.subscription_id WHERE s.name = 'f' ORDER BY l.at LIMIT 1 $$;
\c - ddl_owner

CREATE TYPE mood AS ENUM ('good');
CREATE TABLE item (id int PRIMARY KEY, title text, mood mood DEFAULT 'good');
INSERT INTO item VALUES (1, 'one'), (2, 'two');
CREATE TABLE derived (id bigint, value jsonb);
-- The function copies the rows, whichever columns they have.
CREATE FUNCTION expected() RETURNS SETOF derived LANGUAGE plpgsql AS $$
BEGIN
	RETURN QUERY EXECUTE $q$SELECT coalesce(j ->> 'id', j ->> 'old_id')::bigint, jsonb_strip_nulls(j - 'id' - 'old_id') FROM item, to_jsonb(item) AS j$q$;
END $$;
CREATE FUNCTION f(ids bigint[]) RETURNS void LANGUAGE sql AS
	'DELETE FROM derived WHERE id = ANY (ids); INSERT INTO derived SELECT * FROM expected() WHERE id = ANY (ids)';
-- Look at the sources and run, as a worker does.  Report the result.  If keys may have vanished, do what the state asks for.
CREATE FUNCTION outcome() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	keys bigint;
	lost text;
BEGIN
	PERFORM look();
	BEGIN
		keys := ruststream.run_pending('f');
	EXCEPTION
		WHEN OTHERS THEN
			RETURN (SELECT state FROM ruststream.status WHERE subscription = 'f') || ': ' || SQLERRM;
	END;
	lost := lost();
	IF lost IS NOT NULL THEN
		lost := (SELECT state FROM ruststream.status WHERE subscription = 'f') || ' until refresh: ' || lost;
		DELETE FROM derived;
		PERFORM ruststream.refresh('f'), ruststream.run_pending('f');
	END IF;
	RETURN concat_ws(', ', CASE WHEN EXISTS ((TABLE derived EXCEPT SELECT * FROM expected()) UNION ALL (SELECT * FROM expected() EXCEPT TABLE derived))
		THEN 'STALE' ELSE 'right' END, coalesce(lost, keys || ' keys'));
END $$;
SELECT ruststream.on_change('item', 'f', workers => 0);
SELECT outcome();

--
-- These change no value, and so ask for no key
--
BEGIN;
SELECT look(), pg_current_xact_id_if_assigned() IS NULL AS has_written_nothing;
COMMIT;
VACUUM FULL item;
SELECT outcome();
ALTER TABLE item ALTER title SET NOT NULL, ALTER id SET STATISTICS 10;
SELECT outcome();
CLUSTER item USING item_pkey;
SELECT outcome();
ALTER TABLE item ADD note text;
ALTER TYPE mood ADD VALUE 'bad';
SELECT outcome();

--
-- Columns
--
ALTER TABLE item ALTER title TYPE text USING upper(title);
SELECT outcome();
-- A migration alters a column twice in one transaction.
BEGIN;
ALTER TABLE item ALTER title SET STATISTICS 10, ALTER mood SET STATISTICS 10, ALTER note SET STATISTICS 10;
ALTER TABLE item ALTER title TYPE text USING lower(title);
COMMIT;
SELECT outcome();
ALTER TABLE item ADD price int DEFAULT 5;
SELECT outcome();
ALTER TABLE item ADD number serial;
SELECT outcome();
ALTER TABLE item DROP number, DROP price, ADD price int;
SELECT outcome();
ALTER TABLE item ADD twice int GENERATED ALWAYS AS (id * 2) STORED;
SELECT outcome();
DO $$ BEGIN EXECUTE 'ALTER TABLE item ' || CASE WHEN current_setting('server_version_num')::int >= 170000 THEN 'ALTER twice SET EXPRESSION AS (id * 20)'
	ELSE 'DROP twice, ADD twice int GENERATED ALWAYS AS (id * 20) STORED' END; END $$;
SELECT outcome();
ALTER TYPE mood RENAME VALUE 'good' TO 'fine';
SELECT outcome();
-- The labels and fields of a type count at any depth.
CREATE TYPE size AS ENUM ('small');
CREATE TYPE parcel AS (size size, weight int);
ALTER TABLE item ADD parcels parcel[] DEFAULT '{"(small,1)"}';
SELECT outcome();
ALTER TYPE size RENAME VALUE 'small' TO 'tiny';
SELECT outcome();
ALTER TYPE parcel DROP ATTRIBUTE weight;
SELECT outcome();
ALTER TABLE item DROP parcels;
SELECT outcome();
-- Two watched columns swap their names.
UPDATE item SET note = 'note';
SELECT outcome();
ALTER TABLE item RENAME title TO swap;
ALTER TABLE item RENAME note TO title;
ALTER TABLE item RENAME swap TO note;
SELECT outcome();

-- A named column is replaced under its name, with or without the old column.
ALTER TABLE item DROP note, DROP mood, DROP price, DROP twice;
SELECT ruststream.on_change('item', 'f', columns => '{title}');
SELECT outcome();
BEGIN;
ALTER TABLE item ADD title2 varchar(20);
UPDATE item SET title2 = 'second';
ALTER TABLE item DROP title;
ALTER TABLE item RENAME title2 TO title;
COMMIT;
SELECT outcome();
UPDATE item SET title = 'recorded' WHERE id = 1;
SELECT outcome();
ALTER TABLE item RENAME title TO old_title;
ALTER TABLE item ADD title text DEFAULT 'third';
SELECT outcome();
UPDATE item SET title = 'recorded' WHERE id = 1;
SELECT outcome(), columns FROM ruststream.sources WHERE subscription = 'f';

--
-- The key
--
ALTER TABLE item ALTER id TYPE bigint USING id + 10;
SELECT outcome();
ALTER TABLE item RENAME id TO old_id;
INSERT INTO item VALUES (13);
SELECT outcome();
SELECT key FROM ruststream.sources WHERE subscription = 'f';
ALTER TABLE item ADD id bigint GENERATED BY DEFAULT AS IDENTITY;
SELECT outcome();
ALTER TABLE item DROP old_id;
SELECT outcome();
ALTER TABLE item ALTER id DROP IDENTITY;
ALTER TABLE item ALTER id TYPE numeric;
SELECT outcome();
ALTER TABLE item DROP id;
SELECT outcome();
ALTER TABLE item ADD id serial PRIMARY KEY;
SELECT outcome();

--
-- Triggers
--
ALTER TABLE item DISABLE TRIGGER USER;
DELETE FROM item WHERE id = 3;
SELECT outcome();
ALTER TABLE item ENABLE TRIGGER USER;
SELECT outcome();
SELECT ruststream.on_change('item', 'f');
SELECT outcome();
ALTER TABLE item DISABLE TRIGGER ruststream_f_changes;
UPDATE item SET title = 'unrecorded';
ALTER TABLE item ENABLE ALWAYS TRIGGER ruststream_f_changes;
SELECT left(outcome(), 28);
DROP TRIGGER ruststream_f_truncate ON item;
SELECT outcome();
SELECT ruststream.on_change('item', 'f');
SELECT outcome();

--
-- The table
--
ALTER TABLE item SET UNLOGGED;
SELECT outcome();
ALTER TABLE item SET LOGGED;
SELECT outcome();
CREATE TABLE child () INHERITS (item);
SELECT outcome();
DROP TABLE child;
SELECT outcome();
ALTER TABLE item ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SELECT outcome();
ALTER TABLE item DISABLE ROW LEVEL SECURITY;
SELECT outcome();
\c - :me
ALTER TABLE rs_ddl.item OWNER TO ddl_other;
INSERT INTO rs_ddl.item (id) VALUES (99);
\c - ddl_owner
SELECT outcome();
-- The former owner can unsubscribe.
BEGIN;
SELECT ruststream.unsubscribe('f');
ROLLBACK;
\c - :me
ALTER TABLE rs_ddl.item OWNER TO ddl_owner;
\c - ddl_owner
SELECT outcome();
-- The subscriber follows the table as a member of its owner, and loses that membership for a while.
\c - :me
GRANT ddl_other TO ddl_owner;
ALTER TABLE rs_ddl.item OWNER TO ddl_other;
\c - ddl_owner
SELECT outcome();
\c - :me
REVOKE ddl_other FROM ddl_owner;
DELETE FROM rs_ddl.item WHERE id = 99;
GRANT ddl_other TO ddl_owner;
\c - ddl_owner
SELECT outcome();

-- A key_query names its columns, so it does not follow a rename.
CREATE TABLE tag (item_id int);
SELECT ruststream.on_change('tag', 'f', key_query => 'SELECT item_id FROM changed');
ALTER TABLE tag RENAME item_id TO id;
SELECT outcome();
SELECT ruststream.on_change('tag', 'f', key_query => 'SELECT id FROM changed');
SELECT outcome();
DROP TABLE tag;
SELECT outcome();
DROP TABLE item;
SELECT ruststream.run_pending();
SELECT count(*) FROM ruststream.status WHERE subscription = 'f';

--
-- Partitions
--
TRUNCATE derived;
CREATE TABLE item (id int PRIMARY KEY, title text) PARTITION BY RANGE (id);
CREATE TABLE item0 PARTITION OF item FOR VALUES FROM (0) TO (10);
INSERT INTO item VALUES (1, 'one'), (2, 'two');
SELECT ruststream.on_change('item', 'f', workers => 0);
SELECT outcome();
-- Only the keys of a new partition are handled.  It gets a TRUNCATE trigger.
CREATE TABLE item1 (title text, id int NOT NULL) PARTITION BY RANGE (id);
CREATE TABLE item11 PARTITION OF item1 DEFAULT;
INSERT INTO item1 VALUES ('eleven', 11);
ALTER TABLE item ATTACH PARTITION item1 FOR VALUES FROM (10) TO (20);
SELECT outcome();
TRUNCATE item11;
SELECT outcome();
ALTER TABLE item ALTER title TYPE text USING upper(title);
SELECT outcome();
ALTER TABLE item11 DISABLE TRIGGER ruststream_f_changes;
SELECT outcome();
SELECT ruststream.on_change('item', 'f');
SELECT outcome();
-- The keys of a partition that leaves are recorded.
INSERT INTO item VALUES (12, 'twelve');
SELECT outcome();
ALTER TABLE item DETACH PARTITION item1;
SELECT outcome();
SELECT count(*) FROM pg_trigger WHERE tgrelid = 'item11'::regclass;
DROP TABLE item0;
SELECT outcome();
SELECT ruststream.unsubscribe('f');

\c - :me
SET client_min_messages = warning;
DROP SCHEMA rs_ddl CASCADE;
DROP ROLE ddl_owner, ddl_other;
