-- What status and why say about a subscription of on_change, and the functions for tasks that refuse it.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_change_status;
SET search_path = rs_change_status;

CREATE TABLE item (id int PRIMARY KEY, kind int);
CREATE TABLE kind (id int PRIMARY KEY);
CREATE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS 'SELECT 1 / id';
CREATE VIEW shown AS SELECT state = 'broken' AS is_broken, ready, waiting, capped, oldest >= '0' AS has_age, progress, time_left > '0' AS has_time
	FROM ruststream_internal.full_status WHERE subscription = 'items';
CREATE FUNCTION cause(key text, subscription text DEFAULT 'items') RETURNS text LANGUAGE sql AS $$
SELECT replace(w.cause, 'no_workers', 'ready') FROM ruststream.why(subscription => $2, key => $1) AS w $$;

--
-- A backfill shows its progress.  The first run has ten keys.
--
INSERT INTO item SELECT generate_series(1, 100);
ANALYZE item;
SELECT ruststream.on_change('item', 'handle', name => 'items', workers => 0, retry_delay => '1 h');
TABLE shown;
SELECT * FROM ruststream.why(subscription => 'items', key => '1');
CALL ruststream.drain('items', 1);
SELECT ready, progress, has_time FROM shown;
SELECT ruststream.pause('items');
SELECT ready, progress, has_time FROM shown;
SELECT * FROM ruststream.why(subscription => 'items', key => '99');
SELECT ruststream.resume('items');
CALL ruststream.drain('items');
TABLE shown;
-- So does a refresh of some keys.  A live change has none.
SELECT ruststream.refresh('items', 'SELECT generate_series(1, 50)');
TABLE shown;
SELECT cause('99') AS handled, cause('49') AS waits, cause(' 049') AS other_spelling, cause('101') AS unknown;
CALL ruststream.drain('items');
INSERT INTO item VALUES (0), (102);
INSERT INTO item VALUES (101);
TABLE shown;
SELECT * FROM ruststream.why(subscription => 'items', key => '101');
SELECT count(*) FROM ruststream.stat_queue WHERE queue = 'ruststream_internal.change'::regclass;
SELECT kind, queue, queue_settings FROM ruststream.subscriptions WHERE name = 'items';

--
-- A failed key waits, and keeps the age of its change.  The remedy tries it again.
--
CREATE VIEW age AS SELECT waiting, date_trunc('day', oldest) AS oldest FROM ruststream.status WHERE subscription = 'items';
UPDATE ruststream_internal.change SET at = at - interval '49 h';
CALL ruststream.drain('items');
TABLE shown;
TABLE age;
-- A newer change of the key does not hide the older one.
UPDATE item SET kind = 0 WHERE id = 0;
CALL ruststream.drain('items');
TABLE age;
SELECT regexp_replace(explanation, ' at .*', '') AS explanation, cause, remedy FROM ruststream.why(subscription => 'items', key => '0');
-- So does resume.
SELECT ruststream.resume('items');
SELECT cause('0');
CALL ruststream.drain('items');
CREATE OR REPLACE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS '';
SELECT remedy FROM ruststream.why(subscription => 'items', key => '0') \gexec
CALL ruststream.drain('items');
SELECT * FROM ruststream.why(subscription => 'items', key => '0');

--
-- Rows that key_query has not mapped, and min_interval.
--
SELECT ruststream.on_change('kind', 'handle', name => 'items', key_query => 'SELECT i.id FROM changed AS c JOIN item AS i ON i.kind = c.id', backfill => false);
INSERT INTO kind VALUES (1);
SELECT explanation FROM ruststream.why(subscription => 'items', key => '7');
CALL ruststream.drain('items');
-- A row for which key_query fails keeps its age, and passes it on to its key.
SELECT ruststream.on_change('kind', 'handle', name => 'items', key_query => 'SELECT 1 / i.kind FROM changed AS c JOIN item AS i ON i.id = c.id', backfill => false);
CALL ruststream.drain('items');
CREATE OR REPLACE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS 'SELECT 1 / (id + 1)';
INSERT INTO kind VALUES (0);
UPDATE ruststream_internal.change SET at = at - interval '73 h';
CALL ruststream.drain('items');
TABLE age;
UPDATE item SET kind = -1 WHERE id = 0;
SELECT ruststream.resume('items');
CALL ruststream.drain('items');
SELECT cause('-1'), * FROM age;
CREATE OR REPLACE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.resume('items');
CALL ruststream.drain('items');
TABLE age;
SELECT ruststream.on_change('item', 'handle', name => 'items', workers => 0, min_interval => '1 h');
DELETE FROM item WHERE id = 6;
CALL ruststream.drain('items');
DELETE FROM item WHERE id = 7;
SELECT cause('7');
SELECT ruststream.run_pending('items') > 0 AS has_run;

--
-- A key of several columns, one of which has a user's type.  why does not call the user's cast.
--
CREATE TYPE color AS ENUM ('red', 'blue');
CREATE TABLE pair (n numeric, c color, PRIMARY KEY (n, c));
CREATE FUNCTION handle_pair(n numeric, c color) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('pair', 'handle_pair', name => 'pairs', workers => 0, backfill => false);
INSERT INTO pair VALUES (1.50, 'red');
CREATE FUNCTION trap(text) RETURNS color LANGUAGE plpgsql AS $$ BEGIN RAISE 'the cast has run'; END $$;
CREATE CAST (text AS color) WITH FUNCTION trap;
SELECT cause('{1.5,red}', 'pairs') AS waits, cause('{1.5,blue}', 'pairs') AS other;
DROP CAST (text AS color);

--
-- Invalid questions, and the functions for tasks.
--
\set VERBOSITY sqlstate
SELECT cause('1.5', 'pairs');
SELECT cause('{1,red,2}', 'pairs');
SELECT cause('x');
SELECT cause('1', 'none');
SELECT cause(NULL);
SELECT ruststream.why('item', '1', 'items', '1');
SELECT (ruststream.why(NULL, '1')).cause;
SELECT ruststream.why('ruststream_internal.change', '1');
SELECT ruststream.claim('items');
SELECT ruststream.settle('items', '1', ruststream.ack());
SELECT ruststream.extend('items', '1', '1');
CALL ruststream.wait('items', '0');
SELECT ruststream.publish('ruststream_internal.change', '{}');
SELECT ruststream.redrive('ruststream_internal.change');
SELECT ruststream.attach_queue('ruststream_internal.change', 'origin_xid', delete_finished => true);
SELECT ruststream.detach_queue('ruststream_internal.change');
SELECT count(*) FROM ruststream.dead_letters('items');
\set VERBOSITY terse
SELECT ruststream.unsubscribe('pairs');

--
-- A broken subscription shows the reason and the remedy.
--
ALTER FUNCTION handle RENAME TO former;
DROP FUNCTION former;
SELECT state, explanation ~ 'handle.*\. [A-Z].*\.$' AS has_remedy, cause('1') FROM ruststream.status WHERE subscription = 'items';
CREATE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS '';
TABLE shown;
INSERT INTO ruststream_internal.loss (subscription_id, reason)
SELECT id, 'a partition was dropped' FROM ruststream_internal.subscription WHERE name = 'items';
SELECT state, explanation FROM ruststream.status WHERE subscription = 'items';
SELECT * FROM ruststream.why(subscription => 'items', key => '1');

-- A monitoring role sees the state, but no reason and no key.
CREATE ROLE regress_rs_monitor IN ROLE pg_monitor;
CREATE ROLE regress_rs_stranger;
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO regress_rs_monitor, regress_rs_stranger;
GRANT SELECT ON ruststream.status TO regress_rs_monitor, regress_rs_stranger;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA ruststream, ruststream_internal TO regress_rs_monitor, regress_rs_stranger;
SET ROLE regress_rs_monitor;
SELECT state, explanation, ready FROM ruststream.status WHERE subscription = 'items';
\set VERBOSITY sqlstate
SELECT ruststream.why(subscription => 'items', key => '1');
\set VERBOSITY terse
RESET ROLE;

--
-- A function can end its own subscription.
--
CREATE FUNCTION once(id int) RETURNS void LANGUAGE sql AS $$ SELECT ruststream.unsubscribe('once') $$;
SELECT ruststream.on_change('kind', 'once', workers => 0, backfill => false, min_interval => '1 ms');
SELECT ruststream.run_pending('once');
SELECT ruststream.refresh('once', 'SELECT 1');
CALL ruststream.drain('once');
SELECT count(*) FROM ruststream.status WHERE subscription = 'once';

--
-- Triggers without a source, and without a subscription, as after a restore of the schema alone.
--
CREATE VIEW orphans AS SELECT subscription, queue, state, explanation FROM ruststream_internal.full_status WHERE explanation ~ 'only the trigger';
DELETE FROM ruststream_internal.source WHERE relation = 'kind'::regclass \; DELETE FROM ruststream_internal.pending;
TABLE orphans;
DELETE FROM ruststream_internal.subscription WHERE name = 'items' \; DELETE FROM ruststream_internal.pending;
TABLE orphans;
SET ROLE regress_rs_monitor;
SELECT state FROM ruststream.status WHERE subscription = 'items';
SET ROLE regress_rs_stranger;
SELECT state FROM ruststream.status WHERE subscription = 'items';
RESET ROLE;

-- With array_nulls = off, the text NULL in an array would be a string.
DO $$
DECLARE
	nulls integer;
	expected text;
BEGIN
	CREATE TABLE nullable (code int);
	PERFORM ruststream.on_change('nullable', 'handle', key => '{code}', name => 'nulls', workers => 0, backfill => false);
	INSERT INTO nullable VALUES (NULL);
	expected := cause('{NULL}', 'nulls');
	SET LOCAL array_nulls = off;
	ASSERT cause('{NULL}', 'nulls') = expected;
	nulls := (SELECT id FROM ruststream_internal.subscription WHERE name = 'nulls');
	PERFORM ruststream_internal.request_refresh(nulls, NULL);
	ASSERT (SELECT vals IS NULL FROM ruststream_internal.change WHERE subscription_id = nulls AND kind = 'refresh');
	PERFORM ruststream.unsubscribe('nulls');
END $$;

DROP OWNED BY regress_rs_monitor, regress_rs_stranger;
DROP ROLE regress_rs_monitor, regress_rs_stranger;
DROP SCHEMA rs_change_status CASCADE;
