-- Measure how stale a table is under a stream of writes.  A file that includes this one defines:
--
--	write(version, tables)	make a change after which a row of "result" gets at least this version, and return its id,
--							or NULL if no row changes
--	wanted					the view to which the table "result" should be equal
\ir measure.sql

CREATE SEQUENCE version;
CREATE TYPE change AS (id int, version bigint, committed timestamptz);

/*
 * Write at random times, and measure the time from each commit to the commit that makes its row fresh.
 *
 * The writes do not wait for their results, so a stall counts for each write that it delays.  The times are those of the
 * commits, so it is enough to look before each write.  A row that has been written again by then only seems more stale.
 */
CREATE PROCEDURE probe(what text, per_second float, seconds float, tables int) LANGUAGE plpgsql AS $$
DECLARE
	due float := reading('wall');
	ending CONSTANT float := due + seconds;
	is_writing boolean := true;
	pending change[] := '{}';
	new change;
	writer xid;
BEGIN
	WHILE is_writing OR pending <> '{}' LOOP
		ASSERT due < ending + 120, 'the result stays stale';
		due := due - ln(1 - random()) / per_second;
		PERFORM pg_sleep(due - date_part('epoch', clock_timestamp()));
		WITH seen AS (SELECT p, (r.version >= p.version) IS TRUE AS is_fresh, r.xmin AS run
				FROM unnest(pending) AS p LEFT JOIN result AS r ON r.id = p.id WHERE p.id IS NOT NULL),
			noted AS (INSERT INTO measured
				SELECT what, (p).version, greatest(date_part('epoch', pg_xact_commit_timestamp(run) - (p).committed), 0) FROM seen WHERE is_fresh)
		SELECT coalesce(array_agg(p), '{}') INTO pending FROM seen WHERE NOT is_fresh;
		-- Slow writes prolong the measurement by at most two seconds.
		is_writing := due < ending AND clock_timestamp() < to_timestamp(ending + 2);
		IF is_writing THEN
			new.version := nextval('version');
			new.id := write(new.version, tables);
			writer := pg_current_xact_id()::xid;
			COMMIT;
			new.committed := pg_xact_commit_timestamp(writer);
			pending := pending || new;
		END IF;
		COMMIT;
	END LOOP;
END $$;

-- Do so with 200 writes per second, after a tenth of the time to warm up.  Also measure the CPU time of the other processes.
CREATE PROCEDURE probe_steadily(seconds float) LANGUAGE plpgsql AS $$
DECLARE
	cpu float;
	began float;
BEGIN
	CALL probe('warming up', 200, seconds / 10, 5);
	cpu := reading('others');
	began := reading('wall');
	CALL probe('steady', 200, seconds, 5);
	INSERT INTO measured VALUES ('cpu', 1, (reading('others') - cpu) / (reading('wall') - began));
END $$;

CREATE FUNCTION staleness(measurement text, fraction float) RETURNS text LANGUAGE sql
RETURN (SELECT round(ms::numeric, (ms < 100)::int) || ' ms'
	FROM (SELECT 1000 * percentile_cont(fraction) WITHIN GROUP (ORDER BY seconds) FROM measured WHERE what = measurement) AS m (ms));

CREATE VIEW steady AS SELECT staleness('steady', 0.5) AS median, staleness('steady', 0.99) AS most, round(figure('{cpu}') * 100) || ' %' AS cpu;
