-- Four equal tables, which 0, 1, 5 and 20 views read.
\ir measure.sql

CREATE VIEW counts (views) AS VALUES (0), (1), (5), (20);
CREATE VIEW targets AS SELECT views, n, format('%s_%s', views, n) AS suffix FROM counts, generate_series(1, views) AS n;

SELECT format('CREATE TABLE item_%s (id serial PRIMARY KEY, price int)', views),
	format('INSERT INTO item_%s (price) SELECT generate_series(1, 2000)', views),
	format('VACUUM ANALYZE item_%s', views)
FROM counts \gexec
SELECT format('CREATE VIEW wanted_%s AS SELECT id, price * %s AS price FROM item_%s', suffix, n, views),
	format($$SELECT ruststream.derive('result_%s', 'wanted_%1$s')$$, suffix)
FROM targets \gexec

-- Insert rows into these tables, one per transaction.
CREATE PROCEDURE write(tables int[], times int, per_second float) LANGUAGE plpgsql AS $$
DECLARE
	began CONSTANT timestamptz := clock_timestamp();
	views int;
BEGIN
	FOR i IN 1 .. times LOOP
		FOREACH views IN ARRAY tables LOOP
			CASE views
				WHEN 0 THEN INSERT INTO item_0 (price) VALUES (i);
				WHEN 1 THEN INSERT INTO item_1 (price) VALUES (i);
				WHEN 5 THEN INSERT INTO item_5 (price) VALUES (i);
				WHEN 20 THEN INSERT INTO item_20 (price) VALUES (i);
			END CASE;
			COMMIT;
		END LOOP;
		PERFORM pg_sleep_until(began + make_interval(secs => i / per_second));
	END LOOP;
END $$;

-- Return the cells of a row: what the whole server spends per write.
CREATE PROCEDURE measure_writes(views int, times int, per_second float, INOUT cells text DEFAULT NULL)
LANGUAGE plpgsql AS $$
DECLARE
	cpu CONSTANT float := reading('server');
	wal CONSTANT pg_lsn := pg_current_wal_insert_lsn();
	first_id CONSTANT numeric := pg_current_xact_id()::text;
BEGIN
	CALL write(ARRAY[views], times, per_second);
	-- wait_for would add the CPU time of checking all subscriptions.
	WHILE EXISTS (TABLE ruststream_internal.change) LOOP
		PERFORM pg_sleep(0.05);
		COMMIT;
	END LOOP;
	cells := format('%s ms|%s B|%s', round((1000 * (reading('server') - cpu) / times)::numeric, 2),
		round((pg_current_wal_insert_lsn() - wal) / times),
		round((pg_current_xact_id()::text::numeric - first_id) / times, 1));
END $$;

CREATE PROCEDURE check_targets() LANGUAGE plpgsql AS $$
DECLARE
	target targets;
BEGIN
	FOR target IN TABLE targets LOOP
		CALL check_equal(('result_' || target.suffix)::regclass, ('wanted_' || target.suffix)::regclass);
	END LOOP;
END $$;
