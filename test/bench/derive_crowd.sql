-- Print the cells of two rows: the staleness of a single cheap view, and the server's CPU time for twenty of them.
\ir derive_staleness.sql

CREATE TABLE sale (id bigserial PRIMARY KEY, customer int NOT NULL, amount numeric, version bigint);
INSERT INTO sale (customer, amount, version) SELECT i / 6, i % 97, 0 FROM generate_series(1, :rows) AS i;
CREATE INDEX ON sale (customer);
VACUUM ANALYZE sale;
CREATE VIEW wanted AS SELECT customer AS id, sum(amount) AS total, max(version) AS version FROM sale GROUP BY customer;
CREATE VIEW targets AS SELECT n, concat('result', nullif(n, 1)) AS name FROM generate_series(1, 20) AS n;
SELECT format('CREATE MATERIALIZED VIEW %s AS TABLE wanted', name) FROM targets \gexec

CREATE FUNCTION any_customer() RETURNS int LANGUAGE sql RETURN floor(random() * :rows / 6);
CREATE FUNCTION write(version bigint, tables int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	chosen CONSTANT int := any_customer();
BEGIN
	INSERT INTO sale (customer, amount, version) VALUES (chosen, 5, version);
	RETURN chosen;
END $$;

-- Write like "probe", but do not look at the result, because that CPU time would bring the ratio closer to 1.
CREATE PROCEDURE write_steadily(seconds float) LANGUAGE plpgsql AS $$
DECLARE
	due float := reading('wall');
BEGIN
	FOR i IN 1 .. 200 * seconds LOOP
		due := due - ln(1 - random()) / 200;
		PERFORM pg_sleep(due - date_part('epoch', clock_timestamp())), write(0, 1);
		COMMIT;
	END LOOP;
END $$;

CREATE PROCEDURE measure_cores(what text, round int, seconds float) LANGUAGE plpgsql AS $$
DECLARE
	cpu CONSTANT float := reading('server');
BEGIN
	CALL write_steadily(seconds);
	INSERT INTO measured VALUES (what, round, (reading('server') - cpu) / seconds);
END $$;

-- A view with a target_lag of 0 never waits.
SELECT format($$SELECT ruststream.derive('result', target_lag => %L)$$, lag), :'wait', 'CALL write_steadily(0.5)',
	format('CALL probe(%L, 200, %s, 1)', what, :seconds * 0.6)
FROM generate_series(1, :rounds) AS round, (VALUES ('single', NULL), ('unpaced', '0')) AS w (what, lag)
ORDER BY round, what \gexec

SELECT ruststream.derive(name) FROM targets;
:wait;
-- Otherwise autovacuum would work on the new tables and the catalog during the measurement.
SET client_min_messages = error;
VACUUM ANALYZE;

-- The server needs up to two seconds to notice the load.
SELECT format('SELECT ruststream.derive(name, target_lag => %L) FROM targets', lag), :'wait', 'CALL write_steadily(2.5)',
	format('CALL measure_cores(%L, %s, %s)', what, round, :seconds)
FROM generate_series(1, :rounds) AS round, (VALUES ('crowd', NULL), ('lagging', '200 ms')) AS w (what, lag)
ORDER BY round, what \gexec
:wait;
SELECT format($$CALL check_equal(%L, 'wanted')$$, name) FROM targets \gexec

\o
SELECT $$median staleness of a single view / with `target_lag => '0'`$$,
	format('%s (%s ms / %s ms)', round(single / unpaced, 2), round(1000 * single, 2), round(1000 * unpaced, 2)), 'about 1'
FROM figure('{single}') AS single, figure('{unpaced}') AS unpaced;
SELECT 'CPU of the server with twenty views / with a `target_lag` of 200 ms',
	format('%s (%s / %s cores)', round(crowd / lagging, 2), round(crowd, 2), round(lagging, 2)), 'at most 1.5'
FROM figure('{crowd}') AS crowd, figure('{lagging}') AS lagging;
