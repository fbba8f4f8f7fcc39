-- Materialized views as sources.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_chain;
SET search_path = rs_chain;

CREATE TABLE sale (id int PRIMARY KEY, shop int NOT NULL, amount int);
CREATE TABLE shop (id int PRIMARY KEY, name text);
INSERT INTO sale VALUES (1, 1, 10), (2, 2, 20);
INSERT INTO shop SELECT n, 'shop ' || n FROM generate_series(1, 9) AS n;
CREATE MATERIALIZED VIEW total AS SELECT shop, sum(amount), count(*) FROM sale GROUP BY shop WITH NO DATA;
CREATE UNIQUE INDEX ON total (shop);
CREATE VIEW named AS SELECT s.name, t.sum FROM total AS t JOIN shop AS s ON s.id = t.shop;
CREATE VIEW states AS
	SELECT subscription, state, explanation FROM ruststream.status WHERE subscription IN ('total', 'report', 'best') ORDER BY 1;
CREATE VIEW entries AS
	SELECT s.name, c.kind, c.vals FROM ruststream_internal.change AS c
		JOIN ruststream_internal.subscription AS s ON s.id = c.subscription_id
	WHERE s.name = 'report' ORDER BY 2, 3;
CREATE FUNCTION fresh_report() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.run_pending('report');
	RETURN (SELECT string_agg(r::text, ' ' ORDER BY r) FROM report AS r);
END $$;

-- A source must be populated, and on_change takes none.
SELECT ruststream.derive('report', 'named', '{name}', workers => 0);
REFRESH MATERIALIZED VIEW total;
SELECT ruststream.derive('report', 'named', '{name}', workers => 0);
SELECT fresh_report();
CREATE FUNCTION handle(shop int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('total', 'handle', '{shop}');

-- Each REFRESH asks for all keys in its own transaction, and nothing else does.
INSERT INTO sale VALUES (3, 3, 30);
VACUUM ANALYZE total;
SELECT ruststream.run_pending('report');
REFRESH MATERIALIZED VIEW total;
TABLE entries;
SELECT fresh_report();
DELETE FROM sale WHERE id = 1;
BEGIN ISOLATION LEVEL REPEATABLE READ;
REFRESH MATERIALIZED VIEW CONCURRENTLY total;
COMMIT;
TABLE entries;
SELECT fresh_report();

-- The event trigger may be off, and one transaction may refresh twice.
BEGIN;
ALTER EVENT TRIGGER ruststream_follow_sources DISABLE;
UPDATE sale SET amount = amount + 1;
REFRESH MATERIALIZED VIEW CONCURRENTLY total;
TABLE entries;
SELECT fresh_report();
UPDATE sale SET amount = amount + 1;
REFRESH MATERIALIZED VIEW CONCURRENTLY total;
SELECT fresh_report();
ROLLBACK;

-- Without data, the follower is broken until the next REFRESH.
CREATE ROLE regress_rs_chain_member IN ROLE CURRENT_ROLE;
GRANT USAGE ON SCHEMA rs_chain TO regress_rs_chain_member;
SET ROLE regress_rs_chain_member;
REFRESH MATERIALIZED VIEW total WITH NO DATA;
RESET ROLE;
TABLE states;
CALL ruststream.wait_for('report');
UPDATE sale SET amount = 5;
REFRESH MATERIALIZED VIEW total;
TABLE states;
SELECT fresh_report();

-- Once it is derived, the materialized view passes on its old and new rows, if a watched column has changed.
SELECT method, note FROM ruststream.sources WHERE source = 'total'::regclass;
SELECT ruststream.derive('total', key => '{shop}', workers => 0);
SELECT fresh_report();
SELECT method, note FROM ruststream.sources WHERE source = 'total'::regclass;
DELETE FROM sale WHERE id = 2;
UPDATE sale SET amount = 6 WHERE id = 3;
INSERT INTO sale VALUES (4, 4, 40);
SELECT ruststream.run_pending('total');
TABLE entries;
SELECT fresh_report();
INSERT INTO sale VALUES (5, 4, 0);
SELECT ruststream.run_pending('total');
TABLE entries;

-- An update of a recorded column passes on both versions, also from one materialized view to another.
CREATE MATERIALIZED VIEW best AS SELECT sum, count(*) FROM total GROUP BY sum;
SELECT ruststream.derive('best', key => '{sum}', workers => 0);
SELECT ruststream.run_pending('best') > 0;
UPDATE sale SET amount = 40 WHERE id = 3;
SELECT ruststream.run_pending('best') > 0;
TABLE best;
SELECT fresh_report();

-- Its key is the key of a follower, although its unique index allows NULL twice.
BEGIN;
CREATE MATERIALIZED VIEW large AS SELECT sum, shop FROM total WHERE sum > 10;
SELECT ruststream.derive('large', workers => 0);
SELECT key FROM ruststream_internal.derived WHERE target = 'large'::regclass;
CREATE VIEW sums AS SELECT sum FROM total;
SELECT ruststream.derive('sums_kept', 'sums', workers => 0);
ROLLBACK;

-- The definitions also work on views without data if a follower was derived first.
BEGIN;
CREATE MATERIALIZED VIEW below AS SELECT id FROM shop;
CREATE MATERIALIZED VIEW above AS SELECT id FROM below;
SELECT ruststream.derive('above', key => '{id}', workers => 0), ruststream.derive('below', workers => 0);
SELECT string_agg(d, E'\n') AS calls FROM ruststream.definitions() AS d WHERE d ~ 'rs_chain\.(above|below)' \gset
SELECT ruststream.unsubscribe('above'), ruststream.unsubscribe('below');
REFRESH MATERIALIZED VIEW above WITH NO DATA;
REFRESH MATERIALIZED VIEW below WITH NO DATA;
SELECT set_config('rs_chain.calls', :'calls', true) <> '';
DO $$ BEGIN EXECUTE current_setting('rs_chain.calls'); END $$;
SELECT count(*) FROM rs_chain.above;
ROLLBACK;

-- The followers show that it has stopped.
SELECT ruststream.pause('total');
TABLE states;
CALL ruststream.wait_for('best');
SELECT ruststream.resume('total');
-- A circle is refused.
CREATE VIEW shops AS SELECT id FROM shop;
CREATE MATERIALIZED VIEW circle AS TABLE shops;
CREATE MATERIALIZED VIEW back AS TABLE circle;
SELECT ruststream.derive('back', key => '{id}', workers => 0);
CREATE OR REPLACE VIEW shops AS TABLE back;
SELECT ruststream.derive('circle', key => '{id}', workers => 0);
SELECT ruststream.unsubscribe('back');

-- After unsubscribe, only a REFRESH changes it.
SELECT ruststream.unsubscribe('total'), ruststream.unsubscribe('best');
UPDATE sale SET amount = 1;
TABLE states;
SELECT fresh_report();
REFRESH MATERIALIZED VIEW total;
SELECT fresh_report();

-- A migration replaces the materialized view.
DROP MATERIALIZED VIEW total CASCADE;
TABLE states;
SELECT source FROM ruststream.sources WHERE subscription = 'report';
CREATE MATERIALIZED VIEW total AS SELECT shop, sum(amount * 2), count(*) FROM sale GROUP BY shop;
CREATE VIEW named AS SELECT s.name, t.sum FROM total AS t JOIN shop AS s ON s.id = t.shop;
SELECT ruststream.derive('report', 'named', '{name}');
SELECT missing_index FROM ruststream.sources WHERE source = 'total'::regclass;
SELECT fresh_report();

DROP SCHEMA rs_chain CASCADE;
DROP ROLE regress_rs_chain_member;
