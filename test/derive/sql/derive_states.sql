-- Derived tables after fixtures have disabled their triggers, behind a table that has stopped, and with a failing key.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_states;
SET search_path = rs_states;

CREATE TABLE item (id int PRIMARY KEY, value int);
INSERT INTO item VALUES (1, 1), (2, 1);
CREATE VIEW first_view AS SELECT id, 12 / value AS share FROM item;
SELECT ruststream.derive('first', 'first_view', '{id}', consistent => true, workers => 0);
CREATE VIEW second_view AS TABLE first;
SELECT ruststream.derive('second', 'second_view', '{id}', workers => 0);
CREATE FUNCTION third(id int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('second', 'third', workers => 0);
CREATE VIEW states AS
	SELECT subscription, state, explanation FROM ruststream.status WHERE subscription IN ('first', 'second', 'third') ORDER BY 1;
SELECT count(*) FROM ruststream.definitions() AS d WHERE d LIKE '%consistent => true%';
SELECT ruststream.run_pending('third') > 0;

-- A test loads its fixtures.
BEGIN;
ALTER TABLE item DISABLE TRIGGER ALL;
ALTER TABLE first DISABLE TRIGGER ALL;
DELETE FROM item WHERE id = 2;
INSERT INTO item VALUES (3, 3);
ALTER TABLE item ENABLE TRIGGER ALL;
ALTER TABLE first ENABLE TRIGGER ALL;
SELECT ruststream.run_pending('third') > 0;
TABLE second ORDER BY id;
SELECT DISTINCT tgenabled FROM pg_trigger WHERE tgrelid IN ('item'::regclass, 'first'::regclass);
ROLLBACK;

-- No change reaches the subscriptions behind one that is paused or broken.
SELECT ruststream.pause('first');
TABLE states;
SELECT ruststream.resume('first');
ALTER TABLE item DISABLE TRIGGER ALL;
TABLE states;
ALTER TABLE item ENABLE TRIGGER ALL;
TABLE states;
CALL ruststream.drain('first');

-- With "consistent", one key stops the whole target.
UPDATE item SET value = id - 1;
CALL ruststream.drain('first');
TABLE states;
SELECT last_error FROM ruststream.status WHERE subscription = 'first';
SELECT explanation, cause FROM ruststream.why(subscription => 'first', key => '2');
UPDATE item SET value = id;
SELECT ruststream.run_pending('third') > 0;
TABLE states;

-- After a fix, resume ends the backoff of such a run.
SELECT ruststream.alter_subscription('first', retry_delay => '1 h');
ALTER TABLE first ADD CONSTRAINT small CHECK (share < 12) NOT VALID;
UPDATE item SET value = 1;
CALL ruststream.drain('first');
ALTER TABLE first DROP CONSTRAINT small;
SELECT ruststream.resume('first');
CALL ruststream.drain('first');
TABLE first ORDER BY id;

DROP SCHEMA rs_states CASCADE;
