-- on_change when fixtures disable triggers, when another table takes a source's name, and when only triggers are left.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_identity;
CREATE SCHEMA rs_live;
SET search_path = rs_identity, rs_live;

CREATE TABLE rs_live.item (id int PRIMARY KEY, value int) PARTITION BY RANGE (id);
CREATE TABLE part PARTITION OF item DEFAULT;
INSERT INTO item VALUES (1, 1), (2, 1);
CREATE TABLE result (LIKE item);
CREATE FUNCTION f(k int) RETURNS void LANGUAGE plpgsql AS
	'BEGIN DELETE FROM result WHERE id = k; INSERT INTO result SELECT * FROM item WHERE id = k; END';
CREATE VIEW problem AS
	SELECT CASE state WHEN 'broken' THEN explanation ELSE 'none' END FROM ruststream.status WHERE subscription = 'f';
CREATE VIEW triggers AS
	SELECT string_agg(DISTINCT tgenabled::text, ' ') FROM pg_trigger WHERE tgname LIKE 'ruststream\_f\_%';
SELECT ruststream.on_change('item', 'f', workers => 0), ruststream.run_pending('f');

--
-- Disabled triggers stay so.  Once they are enabled, they fire always again, but deleted keys are not known.
--
ALTER TABLE part DISABLE TRIGGER ALL;
UPDATE item SET value = 2;
SELECT ruststream.run_pending('f');
TABLE triggers;
ALTER TABLE part ENABLE TRIGGER ALL;
SELECT ruststream.run_pending('f');
TABLE triggers;
TABLE problem;
SELECT ruststream.refresh('f'), ruststream.run_pending('f');
TABLE problem;
TABLE result ORDER BY id;

--
-- A rename does no harm, and neither does a view with the former name.
--
ALTER TABLE item RENAME TO item_old;
CREATE VIEW rs_live.item AS TABLE item_old;
TABLE problem;
-- That view must read the source.
CREATE TABLE elsewhere (LIKE item_old);
CREATE OR REPLACE VIEW rs_live.item AS TABLE elsewhere;
TABLE problem;
DROP VIEW item;
DROP TABLE elsewhere;

-- The function would also read another table of that name.  That table lacks key 2.
CREATE TABLE rs_live.item (LIKE item_old INCLUDING ALL);
INSERT INTO item VALUES (1, 3);
TABLE problem;
CALL ruststream.wait_for('f');
SET client_min_messages = notice;
SELECT ruststream.on_change('item', 'f');
SET client_min_messages = error;
SELECT ruststream.run_pending('f') > 0;
TABLE problem;
TABLE result;
SELECT ruststream.unsubscribe('f', 'item_old');

-- Schemas can be swapped too.  The user may mean the old table.
ALTER SCHEMA rs_live RENAME TO rs_former;
TABLE problem;
CREATE SCHEMA rs_live CREATE TABLE item (id int PRIMARY KEY, value int);
TABLE problem;
SELECT ruststream.on_change('rs_former.item', 'f');
TABLE problem;

--
-- A copy of the database handles the keys that were waiting, although their hashes and causes mean nothing there.
--
ALTER TABLE result ADD CONSTRAINT small CHECK (value < 5);
INSERT INTO item VALUES (8, 8);
INSERT INTO rs_former.item VALUES (8, 8);
SELECT ruststream.alter_subscription('f', retry_delay => '1 h');
CALL ruststream.drain('f');
SELECT waiting FROM ruststream.status WHERE subscription = 'f';
UPDATE ruststream_internal.subscription SET catalog = 0 WHERE name = 'f';
ALTER TABLE result DROP CONSTRAINT small;
SELECT ruststream.resume('f');
CALL ruststream.drain('f');
SELECT * FROM result WHERE id = 8;

--
-- A restore of the schema alone leaves only the triggers.
--
DELETE FROM ruststream_internal.subscription WHERE name = 'f' \; DELETE FROM ruststream_internal.pending;
DELETE FROM ruststream_internal.failure_history;
\set VERBOSITY default
\set SHOW_CONTEXT never
CALL ruststream.wait_for();
\set VERBOSITY terse
CALL ruststream.wait_for('f');
SELECT ruststream.run_pending();
SELECT ruststream.run_pending('f');

DROP SCHEMA rs_identity, rs_live, rs_former CASCADE;
