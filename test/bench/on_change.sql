-- Measure on_change in one edition, and print one figure per line.  test/bench/changes has their titles.
--
-- The table "item" has :rows rows and a subscription.  Its twin "bare_item" has none, and set-based statements maintain
-- its listing.  The role bench is not a superuser, but it may read files and all tables.
\set QUIET on
\o /dev/null
SET client_min_messages = warning;

-- ------------------------------------------------------------------ measuring

CREATE TABLE measured (what text, round int, seconds float);

-- Return the CPU seconds of a process and of its children that have ended.
CREATE FUNCTION cpu_of(pid text) RETURNS float LANGUAGE sql
RETURN (SELECT sum(ticks::float) / :hertz
	FROM unnest((string_to_array(split_part(pg_read_file('/proc/' || pid || '/stat', 0, 4096, true), ') ', -1), ' '))[12:15]) AS ticks);

-- Read a clock: 'wall', or the CPU time of the 'session' or of the whole 'server'.
CREATE FUNCTION reading(clock text) RETURNS float LANGUAGE sql
RETURN CASE clock
	WHEN 'wall' THEN date_part('epoch', clock_timestamp())
	WHEN 'session' THEN cpu_of('self')
	ELSE (SELECT sum(cpu_of(pid))
		FROM string_to_table(pg_read_file(format('/proc/%1$s/task/%1$s/children', :postmaster)) || :postmaster, ' ') AS pid) END;

-- Return the statements that measure these statements, for \gexec.  Each is a transaction of its own.
CREATE FUNCTION measure(what text, round int, clock text, VARIADIC statements text[]) RETURNS SETOF text LANGUAGE sql AS $$
	SELECT unnest(ARRAY['CHECKPOINT', format('INSERT INTO measured VALUES (%L, %s, -reading(%L))', what, round, clock)]
		|| statements || format('INSERT INTO measured VALUES (%L, %s, reading(%L))', what, round, clock)) $$;

-- Return the median of the rounds' sums of some measurements, each divided by the sum of others in the same round.
CREATE FUNCTION figure(these text[], others text[] DEFAULT NULL) RETURNS numeric LANGUAGE sql
RETURN (SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY value) FROM (
	SELECT sum(seconds) FILTER (WHERE what = ANY (these))
		/ CASE WHEN others IS NULL THEN 1 ELSE nullif(sum(seconds) FILTER (WHERE what = ANY (others)), 0) END AS value
	FROM measured GROUP BY round) AS r);

\set wait 'CALL ruststream.wait_for(timeout => ''10 min'')'

-- ----------------------------------------------------------------- the tables

-- Autovacuum would add its time to a random measurement.  It does clean the log.
CREATE TABLE category AS SELECT i AS id, 'category ' || i AS name FROM generate_series(0, 9) AS i;
ALTER TABLE category ADD PRIMARY KEY (id);
SELECT format($$
	CREATE TABLE %1$sitem WITH (autovacuum_enabled = off) AS
		SELECT i AS id, i %% 10 AS category_id, 'item ' || i AS title, 0 AS price FROM generate_series(1, %2$s) AS i;
	ALTER TABLE %1$sitem ADD PRIMARY KEY (id);
	CREATE TABLE %1$slisting (id int PRIMARY KEY, title text, category text, price int) WITH (autovacuum_enabled = off) $$, twin, :rows)
FROM unnest('{"", bare_}'::text[]) AS twin \gexec
VACUUM ANALYZE category, item, bare_item;

CREATE FUNCTION list_items(ids int[]) RETURNS void LANGUAGE sql AS $$
	WITH listed AS (
		INSERT INTO listing SELECT i.id, i.title, c.name, i.price FROM item AS i JOIN category AS c ON c.id = i.category_id WHERE i.id = ANY (ids)
		ON CONFLICT (id) DO UPDATE SET title = excluded.title, category = excluded.category, price = excluded.price
		RETURNING id)
	DELETE FROM listing WHERE id = ANY (ARRAY(SELECT unnest(ids) EXCEPT SELECT id FROM listed)) $$;

-- ------------------------------------------------------ filling, and writers

SELECT measure('set-based fill', 1, 'server',
	'INSERT INTO bare_listing SELECT i.id, i.title, c.name, i.price FROM bare_item AS i JOIN category AS c ON c.id = i.category_id') \gexec
SELECT measure('fill', 1, 'server', $$SELECT ruststream.on_change('item', 'list_items')$$, :'wait') \gexec
VACUUM ANALYZE listing, bare_listing;

-- Each round changes another fifth of the rows.
SELECT statement
FROM generate_series(1, :rounds) AS round, format('i.id BETWEEN %s AND %s', (round - 1) * :rows / 5 + 1, round * :rows / 5) AS fifth,
	LATERAL (
		SELECT measure('bare writer', round, 'server', 'UPDATE bare_item AS i SET price = 1 WHERE ' || fifth)
		UNION ALL SELECT measure('set-based update', round, 'server', 'UPDATE bare_listing AS l SET title = i.title, category = c.name, price = i.price
			FROM bare_item AS i JOIN category AS c ON c.id = i.category_id WHERE l.id = i.id AND ' || fifth || ' AND ' || replace(fifth, 'i.', 'l.'))
		UNION ALL SELECT $$SELECT ruststream.pause('list_items')$$
		UNION ALL SELECT measure('writer', round, 'server', 'UPDATE item AS i SET price = 1 WHERE ' || fifth)
		UNION ALL SELECT measure('catching up', round, 'server', $$SELECT ruststream.resume('list_items')$$, :'wait')) AS s (statement) \gexec

-- The subscription runs meanwhile, so the writer also pays for waking a worker.
PREPARE bare_single AS UPDATE bare_item SET price = price + 1 WHERE id = $1;
PREPARE single AS UPDATE item SET price = price + 1 WHERE id = $1;
SELECT measure(name, round, 'session', VARIADIC ARRAY(SELECT format('EXECUTE %s(%s)', name, :rows - i) FROM generate_series(1, :writes) AS i))
FROM generate_series(1, :rounds) AS round, unnest('{bare_single, single}'::text[]) AS name ORDER BY round, name \gexec
:wait;

-- -------------------------------------------------------------------- latency

-- Measure the time from a commit until its result is visible.  With is_behind, count only changes that pass a backlog.
CREATE PROCEDURE change(what text, times int, is_behind boolean) LANGUAGE plpgsql AS $$
DECLARE
	began float;
	seconds float;
BEGIN
	-- Wait until the backlog is mapped.
	WHILE EXISTS (SELECT FROM ruststream.change WHERE source_id IS NOT NULL) LOOP
		PERFORM pg_sleep(0.01);
		COMMIT;
	END LOOP;
	FOR i IN 1 .. times LOOP
		PERFORM pg_sleep(0.005 + random() * 0.02);
		UPDATE item SET title = what || i WHERE id = 1;
		COMMIT;
		began := date_part('epoch', clock_timestamp());
		WHILE NOT EXISTS (SELECT FROM listing WHERE id = 1 AND title = what || i) LOOP
		END LOOP;
		seconds := date_part('epoch', clock_timestamp()) - began;
		EXIT WHEN is_behind AND NOT EXISTS (SELECT FROM ruststream.change WHERE lane <> 'live');
		INSERT INTO measured VALUES (what, i, seconds);
	END LOOP;
END $$;
CALL change('idle', :changes, false);

SELECT ruststream.on_change('category', 'list_items', backfill => false,
	key_query => 'SELECT i.id FROM changed AS c JOIN item AS i ON i.category_id = c.id');
:wait;
UPDATE category SET name = upper(name);
CALL change('behind', :changes, true);
:wait;
DO $$ BEGIN
	ASSERT NOT EXISTS (SELECT FROM item AS i JOIN category AS c ON c.id = i.category_id FULL JOIN listing AS l ON l.id = i.id
		WHERE (i.title, c.name, i.price) IS DISTINCT FROM (l.title, l.category, l.price)), 'the listing is wrong';
END $$;
SELECT ruststream.unsubscribe('list_items');

-- ------------------------------------------- an empty and an expensive function

CREATE FUNCTION do_nothing(id int) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT measure('empty', 1, 'server', $$SELECT ruststream.on_change('item', 'do_nothing')$$, :'wait') \gexec
SELECT ruststream.unsubscribe('do_nothing');

-- This function computes for about a millisecond per key.
CREATE FUNCTION compute(ids int[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM max(md5(repeat(id::text, 1000) || i)) FROM unnest(ids) AS id, generate_series(1, 100) AS i;
END $$;
SELECT ruststream.on_change('item', 'compute', backfill => false);
SELECT statement FROM generate_series(0, 2 * :rounds - 1) AS i, LATERAL (VALUES (i / 2, i % 2 + 1)) AS r (round, workers),
	LATERAL (
		SELECT format($$SELECT ruststream.alter_subscription('compute', workers => %s)$$, workers)
		UNION ALL SELECT measure('workers ' || workers, round, 'wall', 'UPDATE item SET price = price + 1 WHERE id <= ' || :writes / 8, :'wait')) AS s (statement) \gexec
SELECT ruststream.unsubscribe('compute');

\o
SELECT coalesce(round(value, digits) || unit, 'too short') FROM (VALUES
	(figure('{fill}', '{set-based fill}'), 1, ''),
	(figure('{writer}', '{bare writer}'), 2, ''),
	(figure('{writer, catching up}', '{bare writer, set-based update}'), 2, ''),
	(figure('{single}', '{bare_single}'), 2, ''),
	(figure('{empty}') * 1e6 / :rows, 1, ' us'),
	(figure('{behind}') * 1000, 1, ' ms'),
	(figure('{idle}') * 1000, 2, ' ms'),
	(figure('{workers 1}', '{workers 2}'), 2, '')) AS f (value, digits, unit);
