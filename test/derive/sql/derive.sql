-- derive: its arguments, its refusals, and its runs.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_derive;
SET search_path = rs_derive;
\pset format unaligned
\pset tuples_only on

-- Return the SQLSTATE and the message of a statement's error, and undo the statement.
CREATE FUNCTION refused(statement text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE statement;
	RAISE 'not refused';
EXCEPTION
	WHEN OTHERS THEN
		RETURN SQLSTATE || ' ' || SQLERRM;
END $$;

--
-- A key from two tables
--
CREATE TABLE rental (id int PRIMARY KEY, store int, note text);
CREATE TABLE payment (id int PRIMARY KEY, rental int, day int, amount numeric);
INSERT INTO rental VALUES (1, 1), (2, 1), (3, NULL);
INSERT INTO payment VALUES (1, 1, 1, 10), (2, 2, 2, 5), (3, 3, 2, 1);
CREATE VIEW sums AS SELECT store, day, sum(amount) AS amount FROM payment AS p JOIN rental AS r ON r.id = p.rental GROUP BY store, day;
SELECT ruststream.derive('revenue', 'sums', '{store, day}', workers => 0, retry_delay => '1 h');
SELECT source, columns FROM ruststream.sources WHERE subscription = 'revenue' ORDER BY source::text;
SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'revenue'::regclass AND contype IN ('p', 'u');
-- The row with a NULL in its key is kept.
CALL ruststream.drain('revenue');
TABLE revenue ORDER BY 1, 2;

-- Both parts of the key change in one transaction.
WITH moved AS (UPDATE rental SET store = 2 WHERE id = 1) UPDATE payment SET day = 3 WHERE id = 1;
CALL ruststream.drain('revenue');
TABLE revenue ORDER BY 1, 2;
-- They change in two transactions, of which the earlier one is large.
INSERT INTO rental SELECT generate_series(100, 1300), 9;
CALL ruststream.drain('revenue');
UPDATE rental SET store = store + 1 WHERE id = 1 OR id >= 100;
UPDATE payment SET day = 4 WHERE id = 1;
CALL ruststream.drain('revenue');
TABLE revenue ORDER BY 1, 2;
DELETE FROM rental WHERE id >= 100;

-- A run writes only the rows that differ, and compares their bytes.  A column that the view does not read is not watched.
CREATE TABLE written (operation text, store int);
CREATE FUNCTION note_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO rs_derive.written VALUES (TG_OP, coalesce(new.store, old.store)); RETURN NULL; END $$;
CREATE TRIGGER note_write AFTER INSERT OR UPDATE OR DELETE ON revenue FOR EACH ROW EXECUTE FUNCTION note_write();
SELECT ruststream.refresh('revenue');
UPDATE payment SET amount = 5.0 WHERE id = 2;
CALL ruststream.drain('revenue');
TABLE written;
UPDATE rental SET note = 'unread';
SELECT ready FROM ruststream.status WHERE subscription = 'revenue';

-- A repeated call changes nothing, and takes no lock that blocks a writer.
BEGIN;
SELECT ruststream.derive('revenue', 'sums', '{store, day}');
SELECT DISTINCT mode FROM pg_locks WHERE pid = pg_backend_pid() AND relation IN ('rental'::regclass, 'payment'::regclass, 'revenue'::regclass) AND mode ~ '^(Share|Exclusive|AccessExclusive)';
COMMIT;
SELECT ready FROM ruststream.status WHERE subscription = 'revenue';

-- What a trigger on the target writes to a source is recorded, also for a key of the same run.
CREATE FUNCTION cap() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN UPDATE rs_derive.payment SET amount = 99 WHERE amount > 99; RETURN NULL; END $$;
CREATE TRIGGER cap AFTER UPDATE ON revenue FOR EACH ROW EXECUTE FUNCTION cap();
UPDATE payment SET amount = 1000 WHERE id = 1;
CALL ruststream.drain('revenue');
TABLE revenue ORDER BY 1, 2;
DROP TRIGGER cap ON revenue;

-- Its sources follow from the view.
CREATE FUNCTION handle(int, int) RETURNS void LANGUAGE sql AS '';
SELECT refused($$SELECT ruststream.on_change('payment', 'handle', '{id, day}', name => 'revenue')$$);
SELECT refused($$SELECT ruststream.unsubscribe('revenue', 'payment')$$);

-- A mapping does not compare each changed row with each old row.  The function counts the comparisons, or the hashed rows.
CREATE SEQUENCE compared;
CREATE FUNCTION counted(a int) RETURNS int LANGUAGE plpgsql IMMUTABLE COST 1 AS $$ BEGIN PERFORM nextval('rs_derive.compared'); RETURN a; END $$;
CREATE TABLE staff (id int PRIMARY KEY, boss int);
INSERT INTO staff SELECT i, i FROM generate_series(1, 15000) AS i;
CREATE INDEX ON staff (boss);
ANALYZE staff;
CREATE VIEW bosses AS SELECT e.id, b.boss FROM staff AS e JOIN staff AS b ON e.boss = counted(b.id) WHERE e.id <= 100 AND b.id <= 101;
SELECT ruststream.derive('boss', 'bosses', '{id}', workers => 0);
CALL ruststream.drain('boss');
UPDATE staff SET boss = boss + 1 WHERE id <= 100;
CALL ruststream.drain('boss');
SELECT nextval('compared') < 2000, (SELECT count(*) FROM boss WHERE boss = id + 2);
DROP TABLE boss;

--
-- A chain, in a test's transaction.  A cycle is refused.
--
CREATE VIEW totals AS SELECT store, sum(amount) AS amount FROM revenue GROUP BY store;
SELECT ruststream.derive('total', 'totals', '{store}', workers => 0);
CALL ruststream.drain('total');
BEGIN;
UPDATE rental SET store = 1;
SELECT ruststream.run_pending('total') > 0;
TABLE total;
ROLLBACK;
UPDATE payment SET amount = 10 WHERE id = 1;
CREATE VIEW circle AS SELECT store, 1 AS day, amount FROM total;
SELECT refused($$SELECT ruststream.derive('revenue', 'circle', '{store, day}')$$);
CREATE VIEW itself AS TABLE total;
SELECT refused($$SELECT ruststream.derive('total', 'itself', '{store}')$$);
-- wait_for finds the change that waits upstream.
\set VERBOSITY default
\set SHOW_CONTEXT never
CALL ruststream.wait_for('total', '0');
\set VERBOSITY terse
SELECT ruststream.unsubscribe('total'), ruststream.unsubscribe('revenue');
SELECT count(*) FROM total;

--
-- Failures
--
CREATE TABLE event (id int, kind text, body text, divisor int DEFAULT 1);
INSERT INTO event VALUES (1, 'order', '7'), (2, 'order', '8');
CREATE VIEW orders AS SELECT body::int AS customer, 10 / divisor AS share FROM event WHERE kind = 'order';
CREATE VIEW failures AS SELECT DISTINCT id, sqlstate, message FROM ruststream.failure WHERE subscription = 'share' ORDER BY 1;
SELECT ruststream.derive('share', 'orders', '{customer}', workers => 0, retry_delay => '1 h');
CALL ruststream.drain('share');
-- A key query that fails means all keys.
INSERT INTO event VALUES (3, 'login', 'guest'), (4, 'order', '9');
CALL ruststream.drain('share');
TABLE share ORDER BY 1;
TABLE failures;
-- A key that occurs twice, and one whose row raises an error, keep no other key back.
INSERT INTO event VALUES (5, 'order', '7', 1), (6, 'order', '10', 0), (7, 'order', '11', 2);
CALL ruststream.drain('share');
TABLE share ORDER BY 1;
TABLE failures;
-- The same holds if each change refreshes all keys.
CREATE OR REPLACE VIEW orders AS SELECT body::int AS customer, 10 / divisor AS share FROM event WHERE kind = 'order' AND EXISTS (TABLE event);
SELECT ruststream.derive('share', 'orders', '{customer}');
SELECT note FROM ruststream.sources WHERE subscription = 'share';
DELETE FROM event WHERE id = 4;
CALL ruststream.drain('share');
TABLE share ORDER BY 1;
-- If even the list of the keys fails, the refresh itself waits, beside the two failed keys.
INSERT INTO event VALUES (8, 'order', 'nobody');
CALL ruststream.drain('share');
INSERT INTO event VALUES (9, 'order', '12');
CALL ruststream.drain('share');
SELECT state, waiting FROM ruststream.status WHERE subscription = 'share';
DELETE FROM event WHERE id IN (5, 6, 8);
CALL ruststream.drain('share');
TABLE share ORDER BY 1;
SELECT ready, waiting FROM ruststream.status WHERE subscription = 'share';
SELECT ruststream.unsubscribe('share');
-- While one key fails, steady changes of all keys do not keep the batches behind the first one back.
CREATE TABLE rate AS SELECT 1 AS rate;
CREATE TABLE cost AS SELECT id, 1 AS divisor FROM generate_series(1, 1002) AS id;
CREATE INDEX ON cost (id);
CREATE VIEW prices AS SELECT id, rate / divisor AS price FROM cost, rate;
SELECT ruststream.derive('price', 'prices', '{id}', workers => 0, retry_delay => '1 h');
CALL ruststream.drain('price');
CREATE FUNCTION inflate() RETURNS trigger LANGUAGE plpgsql SET search_path = rs_derive AS $$
BEGIN
	ASSERT current_setting('jit') = 'off';
	UPDATE rate SET rate = rate + 1 WHERE rate < 1003 AND (SELECT price FROM price WHERE id = 1001) = 1;
	RETURN NULL;
END $$;
CREATE TRIGGER inflate AFTER UPDATE ON price EXECUTE FUNCTION inflate();
WITH broken AS (UPDATE cost SET divisor = 0 WHERE id = 1002) UPDATE rate SET rate = 2;
CALL ruststream.drain('price');
SELECT rate < 1003, (SELECT count(*) FROM price WHERE price = rate) FROM rate;
SELECT ruststream.unsubscribe('price');

--
-- Runs have the settings of the call, also in their key queries.
--
CREATE TABLE visit (at timestamptz);
CREATE VIEW days AS SELECT date(at) AS day, date(at)::text AS label, count(*) AS "Copies", count(*) AS copies FROM visit GROUP BY 1, 2;
SET TimeZone = 'Asia/Tokyo';
SET DateStyle = German;
SELECT ruststream.derive('"Visits, daily"', 'days', '{label, day}', workers => 0);
RESET TimeZone;
SET DateStyle = ISO, MDY;
CALL ruststream.drain('"Visits, daily"');
INSERT INTO visit VALUES ('2026-02-01 20:00+00');
CALL ruststream.drain('"Visits, daily"');
TABLE "Visits, daily";
RESET DateStyle;
SELECT ruststream.unsubscribe('"Visits, daily"');

-- The text of a key is not that of a user's cast.
CREATE TYPE grade AS ENUM ('a');
CREATE FUNCTION label(grade) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'very good'$$;
CREATE CAST (grade AS text) WITH FUNCTION label;
CREATE TABLE exam AS SELECT 'a'::grade;
CREATE VIEW exams AS TABLE exam;
CREATE TABLE graded (grade grade PRIMARY KEY) PARTITION BY LIST (grade);
CREATE TABLE best PARTITION OF graded DEFAULT;
SELECT ruststream.derive('graded', 'exams', '{grade}', workers => 0);
SELECT ruststream.run_pending('graded') > 0;
TABLE graded;
-- Two derived tables would overwrite each other's rows.
SELECT refused($$SELECT ruststream.derive('best', 'exams', '{grade}')$$);
SELECT ruststream.unsubscribe('graded');

-- Nor does a user's cast read a recorded text.  This one maps every text to the same value.
CREATE TYPE tier AS ENUM ('low', 'high');
CREATE TYPE tier_pair AS (one tier, other tier);
CREATE FUNCTION lowest(text) RETURNS tier IMMUTABLE LANGUAGE sql AS $$SELECT 'low'::tier$$;
CREATE CAST (text AS tier) WITH FUNCTION lowest AS IMPLICIT;
CREATE TABLE member (tiers tier_pair);
CREATE VIEW members AS SELECT (tiers).one, count(*) FROM member GROUP BY 1;
CREATE TABLE handled_tier (tier tier);
CREATE FUNCTION handle_tier(tier) RETURNS void LANGUAGE sql AS 'INSERT INTO handled_tier VALUES ($1)';
SELECT ruststream.derive('tier_size', 'members', '{one}', workers => 0);
SELECT ruststream.on_change('tier_size', 'handle_tier', '{one}', workers => 0);
SELECT ruststream.run_pending('tier_size'), ruststream.run_pending('handle_tier');
INSERT INTO member VALUES ('(high,)');
SELECT count(*) FROM ruststream.verify('tier_size');
SELECT ruststream.run_pending('tier_size') > 0, ruststream.run_pending('handle_tier') > 0;
TABLE tier_size;
SELECT DISTINCT * FROM handled_tier;
UPDATE tier_size SET count = 0;
SELECT * FROM ruststream.verify('tier_size');
SELECT ruststream.unsubscribe('handle_tier'), ruststream.unsubscribe('tier_size');

-- A key query calls the same function for a domain as the view.  It gets the rows of a new partition in the order of the source's columns.
CREATE DOMAIN cents AS int;
CREATE FUNCTION band(int) RETURNS int IMMUTABLE RETURN $1;
CREATE FUNCTION band(cents) RETURNS int IMMUTABLE RETURN $1 / 100;
CREATE TABLE offer (price cents, shop int) PARTITION BY LIST (shop);
CREATE TABLE first_offer PARTITION OF offer FOR VALUES IN (1);
CREATE VIEW bands AS SELECT DISTINCT band(price) FROM offer;
SELECT ruststream.derive('price_band', 'bands', '{band}', workers => 0);
SELECT ruststream.run_pending('price_band');
INSERT INTO offer VALUES (350, 1);
SELECT ruststream.run_pending('price_band') > 0;
TABLE price_band;
CREATE TABLE second_offer AS SELECT 2 AS shop, 750::cents AS price;
ALTER TABLE offer ATTACH PARTITION second_offer FOR VALUES IN (2);
SELECT ruststream.run_pending('price_band') > 0;
TABLE price_band ORDER BY 1;
SELECT ruststream.unsubscribe('price_band');
CREATE TEMPORARY VIEW passing AS TABLE exam;
SELECT refused($$SELECT ruststream.derive('best', 'passing', '{grade}')$$);

--
-- An existing target with extra columns
--
CREATE TABLE item (id int PRIMARY KEY, body json);
INSERT INTO item VALUES (1, '{}'), (2, '{}');
CREATE VIEW items AS TABLE item;
CREATE TABLE copy (number serial PRIMARY KEY, id int NOT NULL UNIQUE, kept text, cleared text DEFAULT 'new');
INSERT INTO copy (id, kept, cleared) VALUES (1, 'kept', 'old');
SELECT ruststream.derive('copy', 'items', '{id}', reset => '{cleared}', workers => 0);
INSERT INTO copy (id, kept, cleared) VALUES (3, 'gone', 'old');
CALL ruststream.drain('copy');
UPDATE copy SET cleared = 'old';
UPDATE item SET body = '[]' WHERE id = 1;
CALL ruststream.drain('copy');
SELECT id, body, kept, cleared FROM copy ORDER BY id;
SELECT substring(d FROM 'ruststream.derive.*workers') FROM ruststream.definitions() AS d WHERE d LIKE '%rs_derive.copy%';
-- A table of another schema gets another name.
CREATE SCHEMA rs_derive_2;
SELECT ruststream.derive('rs_derive_2.copy', 'items', '{id}', workers => 0);
SELECT subscription FROM ruststream.sources WHERE source = 'item'::regclass ORDER BY 1;
SELECT ruststream.unsubscribe('copy'), ruststream.unsubscribe('rs_derive_2.copy');

--
-- Wrong arguments
--
CREATE TABLE keyless (id int, body json);
CREATE TABLE mistyped (id bigint PRIMARY KEY);
CREATE TABLE demanding (id int PRIMARY KEY, further int NOT NULL);
CREATE UNLOGGED TABLE fleeting (id int PRIMARY KEY);
CREATE VIEW twice AS SELECT id, ARRAY[id] AS ids FROM item, generate_series(1, id);
SELECT refused(format('SELECT ruststream.derive(%s)', arguments)) FROM unnest(ARRAY[
	$$NULL, 'items', '{id}'$$,
	$$'t', 'items', '{}'$$,
	$$'t', 'item', '{id}'$$,
	$$'t', 'items', '{nothing}'$$,
	$$'t', 'items', '{id, id}'$$,
	$$'t', 'items', '{body}'$$,
	$$'t', 'twice', '{ids}'$$,
	$$'t', 'twice', '{id}'$$,
	$$'twice', 'items', '{id}'$$,
	$$'item', 'twice', '{id}'$$,
	$$'fleeting', 'items', '{id}'$$,
	$$'keyless', 'items', '{id}'$$,
	$$'mistyped', 'items', '{id}'$$,
	$$'demanding', 'items', '{id}'$$,
	$$'t', 'items', '{id}', '{body}'$$,
	$$'t', 'items', '{id}', '{nothing}'$$]) AS arguments;

--
-- A view reads only a generated column.  From PostgreSQL 18 on it is virtual, so a trigger sees only its inputs.
--
SELECT CASE WHEN current_setting('server_version_num')::int >= 180000 THEN 'VIRTUAL' ELSE 'STORED' END AS kind \gset
CREATE TABLE number (id int PRIMARY KEY, n int, twice int GENERATED ALWAYS AS (n * 2) :kind);
INSERT INTO number VALUES (1, 1);
CREATE VIEW doubles AS SELECT id, twice FROM number;
SELECT ruststream.derive('doubled', 'doubles', '{id}', workers => 0);
CALL ruststream.drain('doubled');
UPDATE number SET n = 2;
CALL ruststream.drain('doubled');
TABLE doubled;

--
-- Views whose result can change without a write
--
CREATE TABLE t (id int PRIMARY KEY, at timestamptz, word text);
CREATE SEQUENCE q;
CREATE FUNCTION honest(int) RETURNS bigint STABLE LANGUAGE sql AS 'SELECT count(*) FROM item';
CREATE FUNCTION lying(int) RETURNS bigint IMMUTABLE LANGUAGE sql AS 'SELECT count(*) FROM rs_derive.item';
CREATE FUNCTION exposed(int) RETURNS bigint IMMUTABLE RETURN (SELECT count(*) FROM item);
CREATE FUNCTION step(bigint, int) RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM item';
CREATE FUNCTION near(int, int) RETURNS boolean STABLE LANGUAGE sql AS 'SELECT count(*) > 0 FROM item';
CREATE FUNCTION since(timestamptz, timestamptz DEFAULT now()) RETURNS interval IMMUTABLE LANGUAGE sql AS 'SELECT $2 - $1';
CREATE FUNCTION today(date DEFAULT current_date) RETURNS date IMMUTABLE LANGUAGE sql AS 'SELECT $1';
CREATE AGGREGATE folded(int) (sfunc = step, stype = bigint);
CREATE OPERATOR ~~~ (function = near, leftarg = int, rightarg = int);
CREATE VIEW recent AS SELECT id FROM t WHERE current_user <> '';
CREATE TABLE parted (id int) PARTITION BY LIST (id);
CREATE TABLE part PARTITION OF parted DEFAULT;
CREATE TABLE ancestor (id int);
CREATE TABLE heir () INHERITS (ancestor);
SELECT refused(format($$CREATE VIEW x AS %s; SELECT ruststream.derive('y', 'x', '{id}')$$, query)) FROM unnest(ARRAY[
	'SELECT id FROM t JOIN recent USING (id)',
	'SELECT id, since(at) FROM t',
	'SELECT id, today() FROM t',
	'SELECT id, id::regclass::text AS name FROM t',
	'SELECT id, pg_typeof(id)::text AS name FROM t',
	'SELECT id, random() FROM t',
	$$SELECT id FROM t WHERE word = current_setting('app.tenant')$$,
	'SELECT id, pg_get_userbyid(id) FROM t',
	'SELECT id, honest(id) FROM t',
	'SELECT id, exposed(id) FROM t',
	'SELECT id FROM t WHERE id ~~~ ANY (ARRAY[1, 2])',
	'SELECT id, folded(id) FROM t GROUP BY 1',
	'SELECT id, folded(id) OVER () FROM t',
	'SELECT id, last_value FROM t, q',
	'SELECT id, xmin AS x FROM t',
	'SELECT id, relname FROM t JOIN pg_class ON relname = word',
	'SELECT id FROM t TABLESAMPLE SYSTEM (50)',
	'SELECT id FROM t FOR UPDATE',
	'SELECT 1 AS id',
	'TABLE fleeting',
	'TABLE ancestor',
	'TABLE parted EXCEPT TABLE part']) AS query;
-- Stable functions that read only settings are allowed.  An immutable function gets a warning.  A name is not taken for a part of the query tree.
SET client_min_messages = warning;
CREATE VIEW x AS SELECT id, lying(id), age(at, at), jsonb_agg(at) AS " :funcid 1299 {SQLVALUEFUNCTION :op " FROM t GROUP BY id;
SELECT ruststream.derive('y', 'x', '{id}', workers => 0);
SELECT ruststream.unsubscribe('y');

SET client_min_messages = error;
DROP SCHEMA rs_derive, rs_derive_2 CASCADE;
