-- If a mapping, a lookup, a range or a delta fails or takes too long, the run computes the whole view.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_fallback;
SET search_path = rs_fallback;

-- The view ignores the negative numbers.  Only our queries pass them to "touchy", which then does what rs.trouble says.
CREATE SEQUENCE troubles MINVALUE 0;
CREATE FUNCTION troubles() RETURNS bigint LANGUAGE sql AS $$SELECT last_value + setval('troubles', 0) FROM troubles$$;
CREATE FUNCTION touchy(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE COST 1 AS $$
DECLARE
	trouble text := current_setting('rs.trouble');
BEGIN
	IF n >= 0 OR trouble = 'none' THEN
		RETURN n;
	END IF;
	PERFORM nextval('rs_fallback.troubles');
	IF trouble = 'endless' THEN
		LOOP END LOOP;
	ELSIF trouble IN ('catch', 'late cancel') THEN
		BEGIN
			LOOP END LOOP;
		EXCEPTION WHEN query_canceled THEN
			IF trouble = 'catch' THEN
				RETURN 1;
			END IF;
		END;
	END IF;
	IF trouble LIKE '%cancel' THEN
		PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(60);
	END IF;
	RAISE 'trouble' USING ERRCODE = trouble;
END $$;
CREATE FUNCTION is_wanted(n int) RETURNS bool LANGUAGE plpgsql IMMUTABLE COST 1000 AS 'BEGIN RETURN n >= 0; END';
CREATE TABLE item (n int, divisor int DEFAULT 1);
INSERT INTO item VALUES (1), (-1);
SET rs.trouble = 'P0001';
CREATE VIEW query AS SELECT touchy(n) AS k, sum(1 / divisor) FROM item WHERE is_wanted(n) GROUP BY 1;
CREATE MATERIALIZED VIEW total AS TABLE query;
CREATE VIEW outcome AS SELECT string_agg(t::text, ' ' ORDER BY k), troubles() FROM total AS t;
SELECT FROM ruststream.derive('total', workers => 0, deltas => false), troubles();
CALL ruststream.drain('total');
CREATE VIEW progress AS SELECT * FROM ruststream_internal.progress
	WHERE subscription_id = (SELECT subscription_id FROM ruststream_internal.derived WHERE target = 'total'::regclass);
CREATE VIEW failed AS SELECT DISTINCT id, sqlstate FROM ruststream.failure WHERE subscription LIKE '%total' ORDER BY 1;

-- A lookup fails, with an error of any class, and then a mapping.
SET client_min_messages = warning;
INSERT INTO item VALUES (2);
CALL ruststream.drain('total');
TABLE outcome;
SET client_min_messages = error;
SET rs.trouble = 'XX000';
INSERT INTO item VALUES (3);
SELECT FROM ruststream.run_pending('total');
TABLE outcome;
UPDATE item SET n = -n WHERE n = 3;
CALL ruststream.drain('total');
TABLE outcome;
DELETE FROM item WHERE n = -3;
CALL ruststream.drain('total');

-- One fallback replaces all batches.
INSERT INTO item SELECT generate_series(11, 310) FROM troubles();
UPDATE progress SET batch_keys = 10;
CALL ruststream.drain('total');
SELECT count(*), troubles() FROM total;
DELETE FROM item WHERE n > 10;
CALL ruststream.drain('total');
SELECT count(*) FROM failed;

-- A lock timeout and a cancel cause no fallback, even if the cancel follows the limit.
INSERT INTO item SELECT 3 FROM troubles();
SET rs.trouble = '55P03';
SELECT ruststream.run_pending('total');
SET rs.trouble = 'cancel';
CALL ruststream.drain('total');
SET rs.trouble = 'late cancel';
SELECT ruststream.run_pending('total');
TABLE outcome;

-- A lookup never ends.  Its result does not count if a function catches the cancel.
SET rs.trouble = 'endless';
CALL ruststream.drain('total');
TABLE outcome;
SET rs.trouble = 'catch';
INSERT INTO item VALUES (1);
SELECT FROM ruststream.run_pending('total');
TABLE outcome;

-- After two slow runs, the next two do not try, even in another session.  A success ends that.
\connect
SET client_min_messages = error;
SET search_path = rs_fallback;
SET rs.trouble = 'endless';
INSERT INTO item VALUES (1);
CALL ruststream.drain('total');
INSERT INTO item VALUES (1);
CALL ruststream.drain('total');
SELECT outcome.*, slow_runs FROM outcome, progress;
SET rs.trouble = 'none';
INSERT INTO item VALUES (1);
CALL ruststream.drain('total');
SELECT outcome.*, slow_runs FROM outcome, progress;

-- A mapping never ends, for verify and for a run.
SET rs.trouble = 'endless';
INSERT INTO item VALUES (-2), (2);
SELECT ruststream.verify('total');
CALL ruststream.drain('total');
TABLE outcome;

-- The same rules hold with "consistent".
SET rs.trouble = '22000';
SELECT FROM ruststream.derive('total', workers => 0, deltas => false, consistent => true);
CALL ruststream.drain('total');
INSERT INTO item VALUES (3);
CALL ruststream.drain('total');
TABLE outcome;
SELECT FROM ruststream.derive('total', workers => 0, deltas => false, consistent => false);
DELETE FROM item WHERE n < 0;
CALL ruststream.drain('total');

-- If the view fails too, only the wrong key fails, and the next fallback has to wait.
SELECT now() AS began FROM troubles() \gset
INSERT INTO item VALUES (4, 1), (5, 0), (6, 1);
CALL ruststream.drain('total');
SELECT outcome.*, fallback_at > :'began' FROM outcome, progress;
TABLE failed;
SELECT FROM ruststream.unsubscribe('total');

-- The mapping of a periodic refresh never ends.
SET rs.trouble = 'endless';
CREATE TABLE offer (n int, ends timestamptz);
CREATE INDEX ON offer (ends);
INSERT INTO offer VALUES (1, '2001-01-01 UTC'), (-1, '2001-01-01 UTC'), (2, 'infinity');
CREATE MATERIALIZED VIEW valid AS SELECT touchy(n), count(*) FROM offer WHERE is_wanted(n) AND ends > now() GROUP BY 1;
SELECT FROM ruststream.derive('valid', workers => 0, deltas => false);
CALL ruststream.drain('valid');
UPDATE ruststream_internal.progress SET periodic_at = '2000-01-01', clock[1][1] = '2000-01-01 UTC'
	WHERE subscription_id = (SELECT subscription_id FROM ruststream_internal.derived WHERE target = 'valid'::regclass);
CALL ruststream.drain('valid');
SELECT *, troubles() FROM valid;
SELECT FROM ruststream.unsubscribe('valid');

-- A delta would join 400 million pairs of rows that exist only in the log.
CREATE TABLE one AS SELECT 1 AS k, 1 AS n;
CREATE TABLE other AS TABLE one;
CREATE MATERIALIZED VIEW summed AS SELECT k, sum(one.n * other.n) FROM one JOIN other USING (k) GROUP BY 1;
SELECT FROM ruststream.derive('summed', workers => 0, deltas => true);
CALL ruststream.drain('summed');
INSERT INTO one SELECT 1, generate_series(2, 10000);
INSERT INTO other TABLE one;
DELETE FROM one WHERE n > 2;
DELETE FROM other WHERE n > 2;
SET client_min_messages = warning;
CALL ruststream.drain('summed');
SET client_min_messages = error;
TABLE summed;
-- The delta has used up the run's limit, so the mapping got no time of its own.
SELECT slow_runs FROM ruststream_internal.progress JOIN ruststream_internal.derived USING (subscription_id)
	WHERE target = 'summed'::regclass;
SELECT FROM ruststream.unsubscribe('summed');

-- A range never ends.  The function recognizes a range by its planner settings.
CREATE TABLE numbered AS SELECT generate_series(1, 1000) AS id;
ALTER TABLE numbered ADD PRIMARY KEY (id);
ANALYZE numbered;
CREATE FUNCTION unless_range(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
	RETURN rs_fallback.touchy(CASE current_setting('seq_page_cost') WHEN '0' THEN -1 ELSE n END);
END $$;
CREATE VIEW numbers AS SELECT id, unless_range(id) FROM numbered;
SELECT FROM ruststream.derive('filled', 'numbers', workers => 0);
CALL ruststream.drain('filled');
SELECT count(*), troubles() FROM filled;
SELECT FROM ruststream.unsubscribe('filled');

DROP SCHEMA rs_fallback CASCADE;
