-- A derived table during migrations.  After each, it is equal to its view, or its state says why not.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_derive_ddl;
SET search_path = rs_derive_ddl;
\pset format unaligned
\pset tuples_only on

-- Handle the waiting changes.  Return the rows of the target if they are those of the view, or the error.
CREATE FUNCTION outcome(target regclass DEFAULT NULL, view regclass DEFAULT NULL) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	rows CONSTANT text := 'SELECT string_agg(r::text, '' '' ORDER BY r::text) FROM (SELECT %s FROM %s) AS r';
	columns text;
	have text;
	want text;
BEGIN
	PERFORM ruststream.run_pending(coalesce(target::text, 'target'));
	view := coalesce(view, 'v');
	columns := (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) FROM pg_attribute WHERE attrelid = view);
	EXECUTE format(rows, columns, coalesce(target, 'target')) INTO have;
	EXECUTE format(rows, columns, view) INTO want;
	RETURN CASE WHEN have IS NOT DISTINCT FROM want THEN coalesce(have, 'empty') ELSE concat('WRONG: ', have) END;
EXCEPTION
	WHEN OTHERS THEN
		RETURN SQLSTATE || ' ' || SQLERRM;
END $$;
CREATE VIEW state AS SELECT state, split_part(explanation, '. ', 1) FROM ruststream.status WHERE subscription = 'target';
CREATE VIEW sources AS SELECT string_agg(source || ' ' || coalesce(columns::text, 'all'), ', ' ORDER BY source::text) FROM ruststream.sources WHERE subscription = 'target';

CREATE TABLE item (id int PRIMARY KEY, price int, tax int) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF item FOR VALUES FROM (0) TO (10);
CREATE TABLE tag (item int, word text);
INSERT INTO item VALUES (1, 10, 1), (2, 20, 2);
INSERT INTO tag VALUES (1, 'a');
CREATE FUNCTION scale(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
CREATE VIEW inner_view AS SELECT id, scale(price) AS price FROM item;
CREATE VIEW v AS SELECT id, price FROM inner_view;
SELECT ruststream.derive('target', 'v', '{id}', workers => 0);
SELECT outcome();

--
-- Replace a function, a view below, and the view
--
CREATE OR REPLACE FUNCTION scale(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 2 * $1';
SELECT outcome();
CREATE OR REPLACE VIEW inner_view AS SELECT id, price + tax AS price FROM item;
SELECT outcome();
UPDATE item SET tax = 3 WHERE id = 1;
SELECT outcome();
CREATE OR REPLACE VIEW v AS SELECT id, price, price > 15 AS is_dear FROM inner_view;
SELECT outcome();
TABLE sources;
CALL ruststream.drain('target');
-- The same definition refreshes nothing.
CREATE OR REPLACE VIEW v AS   SELECT id, price, price > 15 AS is_dear FROM inner_view;
SELECT ruststream.run_pending('target');
-- A definition that cannot be followed breaks the subscription until the next one.
CREATE OR REPLACE VIEW inner_view AS SELECT id, price FROM item WHERE current_user <> '';
SELECT outcome();
TABLE state;
CREATE OR REPLACE VIEW inner_view AS SELECT id, price FROM item;
SELECT outcome();
TABLE state;
-- The view no longer reads this column.
ALTER TABLE item DROP tax;
UPDATE item SET price = 11 WHERE id = 1;
SELECT outcome();

--
-- A source comes and goes
--
CREATE OR REPLACE VIEW inner_view AS SELECT id, price FROM item WHERE id IN (SELECT item FROM tag);
SELECT ruststream.derive('target', 'v', '{id}');
SELECT outcome();
INSERT INTO tag VALUES (2, 'b');
SELECT outcome();
-- The key queries keep their table and their column if others take their names, as the view does.
ALTER TABLE item RENAME TO former;
CREATE TABLE item (id int);
DELETE FROM tag WHERE item = 2;
SELECT outcome();
DROP TABLE item;
ALTER TABLE former RENAME TO item;
BEGIN;
ALTER TABLE tag RENAME item TO former;
ALTER TABLE tag ADD item int;
COMMIT;
INSERT INTO tag (former, item) VALUES (2, 1);
SELECT outcome();
CREATE OR REPLACE VIEW inner_view AS SELECT id, price FROM item;
SELECT outcome();
TABLE sources;
SELECT count(*) FROM pg_trigger WHERE tgrelid = 'tag'::regclass;

--
-- Rows that come and go without a row trigger
--
CREATE TABLE high (id int NOT NULL, price int);
INSERT INTO high VALUES (10, 1);
ALTER TABLE item ATTACH PARTITION high FOR VALUES FROM (10) TO (20);
SELECT outcome();
ALTER TABLE item DETACH PARTITION high;
SELECT outcome();
TRUNCATE target;
SELECT outcome();
ALTER TABLE target DROP is_dear;
SELECT outcome();
TRUNCATE item;
SELECT outcome();
INSERT INTO item VALUES (1, 10), (2, 20);
ALTER TABLE item DISABLE TRIGGER USER;
DELETE FROM item WHERE id = 2;
SELECT outcome();
SELECT ruststream.derive('target', 'v', '{id}');
SELECT outcome();
TABLE state;
-- Since PostgreSQL 17, one partition can get another expression for a generated column.
ALTER TABLE item ADD twice int GENERATED ALWAYS AS (price * 2) STORED;
CREATE OR REPLACE VIEW inner_view AS SELECT id, twice AS price FROM item;
SELECT outcome();
DO $$ BEGIN EXECUTE CASE WHEN current_setting('server_version_num')::int >= 170000 THEN 'ALTER TABLE low ALTER twice SET EXPRESSION AS (price * 4)'
	ELSE 'UPDATE item SET price = price * 2' END; END $$;
SELECT outcome();
CREATE OR REPLACE VIEW inner_view AS SELECT id, price FROM item;
ALTER TABLE item DROP twice;

--
-- Names
--
ALTER VIEW v RENAME id TO number;
ALTER TABLE item RENAME price TO cost;
UPDATE item SET cost = 12;
SELECT outcome();
-- Others take the names of target and view.
ALTER TABLE target RENAME TO moved;
ALTER VIEW v RENAME TO w;
CREATE TABLE target (LIKE moved INCLUDING ALL);
CREATE VIEW v AS SELECT 1 AS number;
UPDATE item SET cost = 13;
SELECT outcome('moved', 'w'), (SELECT count(*) FROM target);
DROP TABLE target;
DROP VIEW v;
ALTER TABLE moved RENAME TO target;
ALTER VIEW w RENAME TO v;
-- The names of a whole row's columns are a part of its JSON.
CREATE OR REPLACE VIEW v AS SELECT id AS number, cost AS price, true AS is_dear, to_jsonb(item) AS whole FROM item;
SELECT outcome();
ALTER TABLE item ADD note text;
SELECT outcome();
ALTER TABLE item RENAME note TO remark;
SELECT outcome();
TABLE sources;
-- So are the fields and labels of types, also if no source has them.
CREATE TYPE size AS ENUM ('small');
CREATE TYPE parcel AS (size size);
CREATE OR REPLACE VIEW v AS SELECT id AS number, cost AS price, true AS is_dear, to_jsonb(ROW('small')::parcel) AS whole FROM item;
SELECT outcome();
ALTER TYPE size RENAME VALUE 'small' TO 'tiny';
SELECT outcome();
ALTER TYPE parcel RENAME ATTRIBUTE size TO volume;
SELECT outcome();

--
-- The target no longer fits
--
-- Nothing would write a renamed column.
ALTER TABLE target RENAME price TO amount;
TABLE state;
SELECT outcome();
ALTER TABLE target RENAME amount TO price;
SELECT outcome();
-- Two columns swap their names, and so their values.
ALTER TABLE target RENAME price TO swap;
ALTER TABLE target RENAME number TO price;
ALTER TABLE target RENAME swap TO number;
SELECT outcome();
ALTER TABLE target RENAME price TO swap;
ALTER TABLE target RENAME number TO price;
ALTER TABLE target RENAME swap TO number;
ALTER TABLE target ALTER price TYPE numeric;
SELECT outcome();
ALTER TABLE target ALTER price TYPE int;
ALTER TABLE target DROP CONSTRAINT target_pkey;
SELECT outcome();
ALTER TABLE target ADD PRIMARY KEY (number);
CREATE FUNCTION handle(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.alter_subscription('target', 'handle');
SELECT kind, queue, handler FROM ruststream.subscriptions WHERE name = 'target';

--
-- Drop the view to retype the key, while changes wait
--
UPDATE item SET cost = 14;
DROP VIEW v, inner_view;
SELECT outcome();
TABLE state;
SELECT count(*) FROM ruststream.definitions() AS d WHERE d LIKE '-- %';
DROP TABLE item;
TABLE state;
CREATE TABLE item (id text PRIMARY KEY, cost bigint);
INSERT INTO item VALUES ('a', 5000000000);
CREATE VIEW v AS SELECT id AS number, cost AS price FROM item;
SELECT ruststream.derive('target', 'v', '{number}');
SELECT outcome();
TABLE state;
-- The values of a column cannot be converted.
CREATE VIEW dated AS SELECT id AS number, date '2026-01-01' AS price FROM item;
\set VERBOSITY default
SELECT ruststream.derive('target', 'dated', '{number}');
\set VERBOSITY terse
BEGIN;
TRUNCATE target;
ALTER TABLE target ALTER price TYPE date USING NULL;
SELECT ruststream.derive('target', 'dated', '{number}');
SELECT ruststream.run_pending() >= 0;
TABLE target;
ROLLBACK;
-- A key query sees the padding of char(n), as the view does.
DROP VIEW v, dated;
ALTER TABLE item ALTER id TYPE char(3);
CREATE VIEW v AS SELECT concat(id, '!') AS number, cost AS price FROM item;
SELECT ruststream.derive('target', 'v', '{number}');
SELECT outcome();
UPDATE item SET id = 'b';
SELECT outcome();

--
-- Drop the target
--
DROP TABLE target;
TABLE state;
SELECT ruststream.run_pending() >= 0;
SELECT count(*) FROM pg_trigger WHERE tgrelid = 'item'::regclass;

DROP SCHEMA rs_derive_ddl CASCADE;
