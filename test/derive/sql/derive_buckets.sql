-- A key that is a bucket of time reads a range of an ordinary index, and loses no row.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
SELECT current_user AS superuser \gset
CREATE ROLE regress_rs_cashier;
CREATE ROLE regress_rs_bucketer LOGIN NOINHERIT IN ROLE regress_rs_cashier;
CREATE SCHEMA rs_buckets AUTHORIZATION regress_rs_bucketer;
GRANT ALL ON SCHEMA rs_buckets TO regress_rs_cashier;
\pset format unaligned
\pset tuples_only on
\c - regress_rs_bucketer
SET search_path = rs_buckets;
SET client_min_messages = warning;
SET TimeZone = 'America/Havana';

-- Eight rows per day of a year.
CREATE DOMAIN moment AS timestamptz;
CREATE TABLE sale (at moment, local timestamp, day date, shop int NOT NULL, amount int NOT NULL DEFAULT 1) WITH (autovacuum_enabled = off);
INSERT INTO sale SELECT at, at, at, extract(hour FROM at)::int / 3 FROM generate_series(timestamptz '2023-01-01', '2023-12-31 23:00', '3 hours') AS at;
-- Hard times: the clocks repeat midnight, skip midnight, repeat a day and skip a day.  They have a negative shop.
INSERT INTO sale SELECT at, at, at, -row_number() OVER () FROM (
	SELECT change + step FROM unnest('{2022-11-06 05:00Z, 2022-03-13 05:00Z, 2022-10-30 01:00Z, 2022-03-27 01:00Z, 2020-11-01 05:00Z,
			1969-09-30 13:00Z, 1993-08-21 12:00Z, 2011-12-30 10:00Z, 1867-10-19 00:31:13Z, 2005-06-30 20:00Z}'::timestamptz[]) AS change,
		unnest('{-23:30, -00:30, -00:00:00.000001, 00:00, 00:30, 24:30}'::interval[]) AS step
	UNION ALL SELECT unnest('{infinity, -infinity, NULL, 0001-12-31 23:30Z BC, 0044-03-15 BC, 4713-01-01 BC, 3916-07-15, 294276-12-29}'::timestamptz[])) AS hard (at);
CREATE INDEX ON sale (at);
CREATE INDEX ON sale (local);
CREATE INDEX ON sale (day);
CREATE INDEX ON sale (shop) WHERE shop < 0;
CREATE TABLE calendar (day date PRIMARY KEY);
INSERT INTO calendar SELECT DISTINCT day FROM sale WHERE day IS NOT NULL;
ANALYZE sale, calendar;

CREATE FUNCTION rows_read(tables text) RETURNS bigint LANGUAGE sql
	RETURN (SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables WHERE schemaname = 'rs_buckets' AND relname ~ tables);

-- Return how many days of sales the run for a change reads.
CREATE FUNCTION days_read(change text DEFAULT $$INSERT INTO sale VALUES ('2023-06-15 12:30', '2023-06-15 12:30', '2023-06-15', 4)$$) RETURNS numeric LANGUAGE plpgsql AS $$
DECLARE
	before bigint;
BEGIN
	EXECUTE change;
	before := rows_read('^sale$');
	PERFORM ruststream.run_pending('rollup');
	RETURN round((rows_read('^sale$') - before) / 8.0);
END $$;

CREATE FUNCTION wrong_rows() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
	RETURN (SELECT count(*) FROM ((TABLE rollup EXCEPT ALL TABLE rollup_view) UNION ALL (TABLE rollup_view EXCEPT ALL TABLE rollup)) AS d);
END $$;

-- Derive a view, change the hard times in small groups, and roll back.
CREATE FUNCTION try(query text, key name[] DEFAULT '{k}') RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	days numeric;
BEGIN
	EXECUTE 'CREATE VIEW rollup_view AS ' || query;
	PERFORM ruststream.derive('rollup', 'rollup_view', key, workers => 0);
	PERFORM ruststream.run_pending('rollup');
	days := days_read();
	FOR i IN 0 .. CASE WHEN days < 100 THEN 11 ELSE 0 END LOOP
		UPDATE sale SET amount = amount + 1 WHERE shop < 0 AND (-shop - 1) / 6 = i;
		PERFORM ruststream.run_pending('rollup');
	END LOOP;
	RAISE 'days read: %, wrong rows: %', CASE WHEN days < 300 THEN days::text ELSE 'all' END, wrong_rows();
EXCEPTION WHEN raise_exception THEN
	RETURN SQLERRM;
END $$;

--
-- The forms of a bucket.
--
SELECT bucket, try(format('SELECT %s AS k, sum(amount) FROM sale GROUP BY 1', bucket)) FROM unnest(ARRAY[
	$$date_trunc('day', at)$$,
	$$date_trunc('HOURS', at)$$,
	$$date_trunc('week', local)$$,
	$$date_trunc('month', day)$$,
	$$date_trunc('day', at)::date$$,
	$$date_trunc('day', at, 'Atlantic/Azores')$$,
	$$date_trunc('day', at, 'Pacific/Kwajalein')$$,
	$$date_trunc('day', at, 'MSK')$$,
	$$date_trunc('month', at AT TIME ZONE 'America/Havana')$$,
	$$date_trunc('day', at AT TIME ZONE 'America/Juneau') AT TIME ZONE 'America/Juneau'$$,
	$$date(at)$$,
	$$local::date$$,
	$$(at AT TIME ZONE 'Pacific/Apia')::date$$,
	$$(at AT TIME ZONE interval '-40:00')::date$$,
	$$(local AT TIME ZONE 'UTC' AT TIME ZONE 'Atlantic/Azores')::date$$,
	$$date_bin('2 days', at, '2000-01-01 00:00Z')$$,
	$$date_bin('15 min', local, '2000-01-01')$$,
	-- These have no range.
	$$date_trunc(CASE WHEN shop < 0 THEN 'month' ELSE 'day' END, at)$$,
	$$(at AT TIME ZONE ('UTC+' || abs(shop) % 20))::date$$]) AS bucket;

--
-- Only an occurrence whose other rows cannot matter gets a range.
--
SELECT shape, try(query) FROM (VALUES
	('outer join', 'SELECT c.day AS k, sum(amount) FROM calendar AS c LEFT JOIN sale ON at::date = c.day GROUP BY 1'),
	('subquery', 'SELECT c.day AS k, (SELECT sum(amount) FROM sale WHERE at::date = c.day) FROM calendar AS c'),
	('full join', 'SELECT * FROM (SELECT at::date AS k, sum(amount) FROM sale GROUP BY 1) AS a FULL JOIN (SELECT local::date AS k, max(amount) FROM sale WHERE local IS NOT NULL GROUP BY 1) AS b USING (k)'),
	('union', $$SELECT k, sum(amount) FROM (SELECT date_trunc('day', at) AS k, amount FROM sale UNION ALL SELECT local::date, amount FROM sale) AS u GROUP BY 1$$),
	('rollup', 'SELECT at::date AS k, sum(amount) FROM sale WHERE at IS NOT NULL GROUP BY ROLLUP (1)'),
	('rollup without total', 'SELECT * FROM (SELECT at::date AS k, sum(amount) FROM sale GROUP BY ROLLUP (1)) AS r WHERE k IS NOT NULL'),
	('CTE, readers agree', 'WITH s AS (SELECT at::date AS k, amount FROM sale) SELECT k, sum(a.amount * b.amount) FROM s AS a JOIN s AS b USING (k) GROUP BY 1'),
	('CTE, readers differ', 'WITH s AS (SELECT at::date AS k, sum(amount) FROM sale GROUP BY 1) SELECT a.k, a.sum, b.sum AS before FROM s AS a LEFT JOIN s AS b ON b.k = a.k - 1'),
	('running sum', 'SELECT at::date AS k, sum(sum(amount)) OVER (ORDER BY at::date) FROM sale GROUP BY 1'),
	('no part of the next bin', $$WITH s AS MATERIALIZED (SELECT date_bin('1 day', at, '2023-01-01') AS k, 1 / (count(*) - 1) AS n FROM sale WHERE shop >= 0 GROUP BY 1) TABLE s$$)
) AS shapes (shape, query);
SELECT try('SELECT at::date AS k, shop, rank() OVER (PARTITION BY at::date ORDER BY sum(amount), shop) FROM sale GROUP BY 1, 2', '{k, shop}');

--
-- Many keys of one bucket read it once, and many buckets read the table once.
--
CREATE VIEW rollup_view AS SELECT date_trunc('month', at) AS month, shop, sum(amount) FROM sale WHERE shop >= 0 GROUP BY 1, 2;
SELECT ruststream.derive('rollup', 'rollup_view', '{month, shop}', workers => 0);
CALL ruststream.drain('rollup');
SELECT days_read($$UPDATE sale SET amount = 2 WHERE day = '2023-06-15' AND shop < 6$$), wrong_rows();
SELECT days_read($$UPDATE sale SET amount = 3 WHERE extract(day FROM day) = 1 $$) < 2 * 365, wrong_rows();
-- The bucket NULL uses the index too.
SELECT days_read($$INSERT INTO sale (shop) VALUES (1)$$), wrong_rows();
DROP TABLE rollup;
DROP VIEW rollup_view;

--
-- A materialized view, and a change that finds only the bucket, so that the view is asked for the currencies.
--
CREATE TABLE currency AS SELECT 'CUP' AS code, 24 AS rate;
CREATE VIEW rollup_view AS SELECT at::date AS day, code, sum(amount * rate) FROM sale, currency GROUP BY 1, 2;
CREATE MATERIALIZED VIEW rollup AS TABLE rollup_view;
SELECT ruststream.derive('rollup', key => '{day, code}', workers => 0);
CALL ruststream.drain('rollup');
SELECT days_read(), wrong_rows();
SELECT ruststream.unsubscribe('rollup');
DROP VIEW rollup_view CASCADE;

--
-- A run skips partitions.  The advice is an ordinary index, with the time last.
--
CREATE TABLE visit (at timestamptz NOT NULL, page int NOT NULL) PARTITION BY RANGE (at);
CREATE TABLE visit_may PARTITION OF visit FOR VALUES FROM ('2023-05-01') TO ('2023-06-01');
CREATE TABLE visit_june PARTITION OF visit FOR VALUES FROM ('2023-06-01') TO ('2023-07-01');
CREATE TABLE visit_july PARTITION OF visit FOR VALUES FROM ('2023-07-01') TO ('2023-08-01');
INSERT INTO visit VALUES ('2023-05-31 23:59', 1), ('2023-06-01', 1), ('2023-07-01', 1);
CREATE VIEW by_month AS SELECT date_trunc('month', at) AS month, count(*) FROM visit GROUP BY 1;
CREATE VIEW by_page AS SELECT (at AT TIME ZONE 'UTC')::date AS day, page, count(*) FROM visit GROUP BY 1, 2;
SELECT ruststream.derive('monthly', 'by_month', '{month}', workers => 0), ruststream.derive('paged', 'by_page', '{day, page}', workers => 0);
CALL ruststream.drain('monthly');
BEGIN;
INSERT INTO visit VALUES ('2023-06-15', 1);
SELECT rows_read('^visit_(may|july)') AS before \gset
SELECT ruststream.run_pending('monthly');
SELECT rows_read('^visit_(may|july)') - :before, array_agg(count ORDER BY month) FROM monthly;
COMMIT;
SELECT subscription, missing_index, note FROM ruststream.sources WHERE source = 'visit'::regclass ORDER BY 1;
CREATE INDEX ON visit (at);
SELECT ruststream.run_pending('monthly'), ruststream.run_pending('paged');
SELECT subscription, missing_index, note FROM ruststream.sources WHERE source = 'visit'::regclass ORDER BY 1;
DROP TABLE monthly, paged;

--
-- A view still reads with the privileges of its owner, or of its invoker.
--
GRANT SELECT ON sale TO regress_rs_cashier;
SET ROLE regress_rs_cashier;
CREATE VIEW guarded WITH (security_barrier) AS SELECT at, amount FROM sale WHERE shop <> 3;
GRANT SELECT ON guarded TO regress_rs_bucketer;
RESET ROLE;
CREATE VIEW rollup_view AS SELECT at::date AS day, sum(amount) FROM guarded GROUP BY 1;
SELECT ruststream.derive('rollup', 'rollup_view', '{day}', workers => 0);
CALL ruststream.drain('rollup');
SELECT days_read(), wrong_rows();
REVOKE SELECT ON sale FROM regress_rs_cashier;
SELECT days_read();
SET ROLE regress_rs_cashier;
ALTER VIEW guarded SET (security_invoker);
RESET ROLE;
CALL ruststream.drain('rollup');
SELECT days_read(), wrong_rows();
SET ROLE regress_rs_cashier;
REVOKE SELECT ON guarded FROM regress_rs_bucketer;
RESET ROLE;
SELECT days_read();

\c - :superuser
SET client_min_messages = error;
DROP SCHEMA rs_buckets CASCADE;
DROP ROLE regress_rs_bucketer, regress_rs_cashier;
