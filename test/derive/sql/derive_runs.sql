-- The runs of derive: waiting keys, refreshes, and consistent.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_derive_runs;
SET search_path = rs_derive_runs;
\pset format unaligned
\pset tuples_only on

CREATE TABLE item (id int PRIMARY KEY, price int);
INSERT INTO item SELECT generate_series(1, 3000), 1;
ANALYZE item;
CREATE VIEW items AS TABLE item;

--
-- A refresh goes through ranges.  One that is asked for meanwhile begins when the first has ended.
--
SELECT ruststream.derive('ranged', 'items', '{id}', workers => 0);
CALL ruststream.drain('ranged', 1);
SELECT min(id), max(id) FROM ranged;
UPDATE ranged SET price = 0 WHERE id = 1;
SELECT ruststream.refresh('ranged');
-- A live change does not wait for them.
UPDATE item SET price = 2 WHERE id = 3000;
CALL ruststream.drain('ranged', 2);
SELECT id, price FROM ranged WHERE id IN (1, 101, 2999, 3000) ORDER BY id;
CALL ruststream.drain('ranged');
SELECT count(*), sum(price) FROM ranged;
DROP TABLE ranged;

-- It is one statement if no index leads to a range, or if a range would cost as much as all keys.
CREATE VIEW negated AS SELECT -id AS id FROM item;
CREATE VIEW counted AS SELECT id, n FROM item JOIN (SELECT price, count(DISTINCT id) AS n FROM item GROUP BY price) AS p USING (price);
SELECT ruststream.derive('unindexed', 'negated', '{id}', workers => 0), ruststream.derive('costly', 'counted', '{id}', workers => 0);
CALL ruststream.drain('unindexed', 1);
CALL ruststream.drain('costly', 1);
SELECT (SELECT count(*) FROM unindexed), (SELECT count(*) FROM costly);
DROP TABLE unindexed, costly;

-- The same holds if each range is cheap, but all together read far more than one pass.  Here they would join all lines,
-- while one pass begins with the few wanted orders.
CREATE TABLE orders AS SELECT id, id % 50 AS segment FROM generate_series(1, 2000) AS id;
CREATE TABLE line AS SELECT id AS order_id, amount FROM orders, generate_series(1, 4) AS amount;
ALTER TABLE orders ADD PRIMARY KEY (id);
CREATE INDEX ON orders (segment);
CREATE INDEX ON line (order_id);
ANALYZE orders, line;
CREATE VIEW revenue AS SELECT order_id, sum(amount) FROM orders JOIN line ON order_id = id WHERE segment = 0 GROUP BY 1;
SELECT ruststream.derive('one_pass', 'revenue', workers => 0, deltas => false);
CREATE VIEW rows_read AS SELECT sum(seq_tup_read + idx_tup_fetch) AS n FROM pg_stat_user_tables WHERE relid = 'line'::regclass;
SET enable_seqscan = off;
SELECT FROM pg_stat_force_next_flush();
SELECT n AS before FROM rows_read \gset
CALL ruststream.drain('one_pass');
SELECT FROM pg_stat_force_next_flush();
SELECT (SELECT count(*) FROM one_pass), n - :before BETWEEN 160 AND 3 * 160 FROM rows_read;
RESET enable_seqscan;
DROP TABLE one_pass;

--
-- A key waits once, however often it changes.
--
CREATE TABLE handled (id int);
CREATE FUNCTION handle(ids int[]) RETURNS void LANGUAGE sql AS 'INSERT INTO handled SELECT unnest(ids)';
SELECT ruststream.on_change('item', 'handle', workers => 0, backfill => false);
UPDATE item SET price = 3;
CALL ruststream.drain('handle', 1);
UPDATE item SET price = 1;
TRUNCATE handled;
CALL ruststream.drain('handle');
SELECT count(*), count(DISTINCT id) FROM handled;
SELECT ruststream.unsubscribe('handle');

--
-- A subscription has at most one worker.  consistent also refuses a timeout, which would split its work.
--
SELECT ruststream.derive('whole', 'items', '{id}', workers => 2);
SELECT ruststream.derive('whole', 'items', '{id}', consistent => true, workers => 0, timeout => '1 min');
SELECT ruststream.derive('whole', 'items', '{id}', consistent => true, workers => 0, retry_delay => '1 h');
SELECT ruststream.alter_subscription('whole', workers => 2);
SELECT ruststream.alter_subscription('whole', timeout => '1 min');
SELECT count(*) FROM ruststream.definitions() AS d WHERE d ~ 'rs_derive_runs.whole.*consistent => true';

-- One run does the fill, and one a large change.
CALL ruststream.drain('whole', 1);
SELECT count(*) FROM whole;
UPDATE item SET price = 2 WHERE id <= 1400;
CALL ruststream.drain('whole', 1);
SELECT sum(price) FROM whole;
DELETE FROM item WHERE id > 3;

-- A failing key stops the whole target.
CREATE VIEW outcome AS SELECT (SELECT string_agg(price::text, ' ' ORDER BY id) FROM whole), state = 'failing' AS is_failing,
	state = 'failing' AND last_error ~ 'is_cheap' AS names_error
FROM ruststream.status WHERE subscription = 'whole';
CREATE PROCEDURE fail() LANGUAGE sql AS $$
	SELECT ruststream.alter_subscription('whole', retry_delay => '1 h');
	UPDATE item SET price = CASE id WHEN 1 THEN 10 ELSE price + 1 END $$;
CALL ruststream.drain('whole');
ALTER TABLE whole ADD CONSTRAINT is_cheap CHECK (price < 10);
CALL fail();
CALL ruststream.drain('whole');
TABLE outcome;
SELECT id, sqlstate FROM ruststream.failure WHERE subscription = 'whole';
-- After a later change, the next attempt waits only for retry_delay, not for the backoff.
SELECT ruststream.alter_subscription('whole', retry_delay => '1 us');
UPDATE item SET price = 1 WHERE id = 1;
CALL ruststream.drain('whole');
TABLE outcome;
-- The same holds after a refresh.
CALL fail();
CALL ruststream.drain('whole');
ALTER TABLE whole DROP CONSTRAINT is_cheap;
CALL ruststream.drain('whole');
TABLE outcome;
SELECT ruststream.alter_subscription('whole', retry_delay => '1 us'), ruststream.refresh('whole');
CALL ruststream.drain('whole');
TABLE outcome;
-- run_pending does not wait at all.
UPDATE item SET price = 1 WHERE id = 1;
ALTER TABLE whole ADD CONSTRAINT is_cheap CHECK (price < 10) NOT VALID;
CALL ruststream.drain('whole');
CALL fail();
CALL ruststream.drain('whole');
SELECT ruststream.run_pending('whole');
UPDATE item SET price = 1 WHERE id = 1;
SELECT ruststream.run_pending('whole');
TABLE outcome;

-- Without consistent, the other keys go on.
CALL fail();
CALL ruststream.drain('whole');
SELECT ruststream.derive('whole', 'items', '{id}', timeout => '1 min');
CALL ruststream.drain('whole');
TABLE outcome;
-- A stored timeout counts too.  With consistent again, the key that has waited is not forgotten.
SELECT ruststream.derive('whole', 'items', '{id}', consistent => true);
ALTER TABLE whole DROP CONSTRAINT is_cheap;
SELECT ruststream.alter_subscription('whole', reset => '{timeout}');
SELECT ruststream.derive('whole', 'items', '{id}', consistent => true);
CALL ruststream.drain('whole');
TABLE outcome;
SELECT ready, waiting FROM ruststream.status WHERE subscription = 'whole';

-- A key that was not traced is not looked up by a condition, which the planner would move below the GROUP BY.
CREATE TABLE amount AS SELECT * FROM (VALUES (1, 1.0), (2, 1.00)) AS v (id, n);
CREATE VIEW spellings AS SELECT n::text AS k, count(*) FROM (SELECT n FROM amount ORDER BY id) AS a GROUP BY n;
SELECT ruststream.derive('spelling', 'spellings', '{k}', workers => 0), ruststream.run_pending('spelling');
SELECT ruststream.refresh('spelling', 'SELECT k FROM spelling'), ruststream.run_pending('spelling');
TABLE spelling;

DROP SCHEMA rs_derive_runs CASCADE;
