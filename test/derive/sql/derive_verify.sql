-- verify: what it reports, what it skips, and when it refuses.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_verify;
SET search_path = rs_verify;
SET TimeZone = 'Asia/Tokyo';

CREATE TABLE item (id int, title text, price numeric, at timestamptz DEFAULT '2030-01-01 20:00 UTC');
CREATE INDEX ON item (id);
CREATE TABLE tax (rate int);
INSERT INTO tax VALUES (0);
INSERT INTO item SELECT i, 'item ' || i, 1.0 FROM generate_series(1, 9) AS i;
CREATE VIEW offer_view AS SELECT id, title, price + (SELECT rate FROM tax) AS price, at::date AS day FROM item;
SELECT ruststream.derive('offer', 'offer_view', '{id}', workers => 0, retry_delay => '1 h');
RESET client_min_messages;

-- Until the table is filled, an empty result would be a lie.
SELECT * FROM ruststream.verify('offer');
CALL ruststream.drain('offer');

-- It uses the settings of the subscription, restores the caller's, and needs no write.
SET TimeZone = 'UTC';
BEGIN READ ONLY;
SELECT * FROM ruststream.verify('offer');
SHOW TimeZone;
COMMIT;

-- Edits by hand are found.  Keys that wait are skipped, also those of this transaction.
UPDATE offer SET price = 1.00 WHERE id = 1;
UPDATE offer SET title = NULL, day = day + 1 WHERE id = 2;
DELETE FROM offer WHERE id = 3;
INSERT INTO offer (id) VALUES (20);
UPDATE item SET id = 14 WHERE id = 4;
BEGIN;
UPDATE item SET title = 'new' WHERE id = 5;
SET TRANSACTION READ ONLY;
SELECT * FROM ruststream.verify('offer');
COMMIT;
CALL ruststream.drain('offer');
SELECT * FROM ruststream.verify('offer', repair => true);
SELECT * FROM ruststream.verify('offer');
CALL ruststream.drain('offer');
SELECT * FROM ruststream.verify('offer');

-- A failing key is skipped, unless it is a duplicate.  Rows without a key are counted.
ALTER TABLE offer ADD CHECK (title <> 'bad');
UPDATE item SET title = 'bad' WHERE id = 6;
INSERT INTO item (id) VALUES (7), (NULL), (NULL);
CALL ruststream.drain('offer');
SELECT * FROM ruststream.verify('offer');
DELETE FROM item WHERE title IS NULL OR title = 'bad';
CALL ruststream.drain('offer');

-- It refuses if it cannot know which keys wait, but only if a row differs.
UPDATE tax SET rate = NULL;
UPDATE tax SET rate = 0;
SELECT * FROM ruststream.verify('offer');
UPDATE tax SET rate = 1;
SELECT * FROM ruststream.verify('offer');
CALL ruststream.drain('offer');
BEGIN;
SET LOCAL client_min_messages = error;
CREATE TABLE code (code text, is_number boolean);
CREATE VIEW number_view AS SELECT code::int FROM code WHERE is_number;
SELECT ruststream.derive('number', 'number_view', '{code}', workers => 0), ruststream.run_pending('number');
INSERT INTO code VALUES ('1', true), ('a key query fails for this', false);
SELECT * FROM ruststream.verify('number');
ROLLBACK;
BEGIN;
SELECT ruststream.refresh('offer', 'SELECT generate_series(0, 100000)');
DELETE FROM offer;
SELECT * FROM ruststream.verify('offer');
ROLLBACK;

-- Each batch is compared, and each key is repaired.  With a missing index, there would be no batches.
SELECT count(missing_index) FROM ruststream.sources WHERE subscription = 'offer';
BEGIN;
INSERT INTO offer (id) SELECT generate_series(101, 10200);
SELECT count(*), count(DISTINCT key) AS keys, min(difference), max(difference) FROM ruststream.verify('offer', true);
SELECT ready FROM ruststream.status WHERE subscription = 'offer';
ROLLBACK;

-- The old key of a rollup is found only through the old rows of both tables.
SET client_min_messages = error;
CREATE TABLE staff (staff_id int PRIMARY KEY, store text);
CREATE TABLE payment (staff_id int, day date, amount int);
INSERT INTO staff VALUES (1, 'a b'), (2, 'c');
INSERT INTO payment VALUES (1, '2030-01-01', 5), (2, '2030-01-01', 7);
CREATE VIEW sales_view AS SELECT sum(amount) AS total, day, store FROM payment JOIN staff USING (staff_id) GROUP BY store, day;
SELECT ruststream.derive('sales', 'sales_view', '{store, day}', workers => 0);
RESET client_min_messages;
CALL ruststream.drain('sales');
UPDATE staff SET store = 'd' WHERE staff_id = 2;
UPDATE payment SET day = day + 1 WHERE staff_id = 2;
UPDATE sales SET total = 0 WHERE store = 'a b';
SELECT * FROM ruststream.verify('sales', true);
CALL ruststream.drain('sales');
SELECT * FROM ruststream.verify('sales');

-- Without an index, it does not read the table once per key.
INSERT INTO payment SELECT 1, date '2031-01-01' + i, 1 FROM generate_series(1, 50) AS i;
CALL ruststream.drain('sales');
BEGIN;
SELECT pg_stat_get_xact_numscans('payment'::regclass) AS scans \gset
SELECT * FROM ruststream.verify('sales');
SELECT pg_stat_get_xact_numscans('payment'::regclass) - :scans < 10 AS has_few_scans;
COMMIT;

-- A column that the table has not got yet, a dropped view, and other tables.
CREATE OR REPLACE VIEW sales_view AS SELECT sum(amount) AS total, day, store, count(*) FROM payment JOIN staff USING (staff_id) GROUP BY store, day;
SELECT * FROM ruststream.verify('sales');
SET client_min_messages = error;
DROP VIEW sales_view;
SELECT * FROM ruststream.verify('sales');
SELECT * FROM ruststream.verify('item');
SELECT * FROM ruststream.verify(NULL);

SELECT ruststream.unsubscribe('offer'), ruststream.unsubscribe('sales');
DROP SCHEMA rs_verify CASCADE;
