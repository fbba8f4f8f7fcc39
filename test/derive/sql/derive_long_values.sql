-- No index that derive creates or advises refuses a row, and runs still find their rows through them.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_long;
SET search_path = rs_long;

-- Digits that no compression fits into an index.
CREATE TABLE long AS SELECT string_agg(translate(md5(n::text), 'abcdef', '123456'), '') AS digits FROM generate_series(1, 300) AS n;
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN word AS text COLLATE "POSIX";
CREATE DOMAIN words AS text[];
CREATE VIEW advice AS SELECT DISTINCT string_to_table(missing_index, '; ') COLLATE "C" AS command
	FROM ruststream.sources WHERE source::text IN ('item', 'tag', 'event') ORDER BY 1;
CREATE VIEW reads AS SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_all_tables
	WHERE schemaname = 'rs_long';

-- Run a change, and say if its run has read few rows, and has made the target right.
CREATE FUNCTION outcome(change text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	rows bigint;
BEGIN
	PERFORM ruststream.run_pending('total');
	EXECUTE change;
	rows := (TABLE reads);
	PERFORM ruststream.run_pending('total');
	rows := (TABLE reads) - rows;
	RETURN CASE WHEN rows < 100 THEN 'cheap, ' ELSE 'expensive, ' END || count(*) || ' wrong'
		FROM ((TABLE total EXCEPT ALL TABLE query) UNION ALL (TABLE query EXCEPT ALL TABLE total)) AS difference;
END $$;

-- Group by values that are made of a text "t", follow the advice, and add a long value, an old one and NULL.
CREATE FUNCTION try(columns text, key text DEFAULT 'k') RETURNS SETOF text LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('CREATE TABLE item AS SELECT %s FROM generate_series(1, 2000) AS n, concat(n) AS t', columns);
	EXECUTE format('CREATE VIEW query AS SELECT %s, count(*) FROM item GROUP BY %1$s', key);
	CREATE MATERIALIZED VIEW total AS TABLE query;
	ANALYZE item, total;
	PERFORM ruststream.derive('total', workers => 0);
	RETURN QUERY TABLE advice;
	EXECUTE replace((TABLE advice), 'CONCURRENTLY', '');
	PERFORM ruststream.derive('total', workers => 0);
	RETURN QUERY SELECT substring(indexdef FROM 'USING.*') FROM pg_indexes WHERE (schemaname, tablename) = ('rs_long', 'total');
	RETURN NEXT outcome(format('INSERT INTO item SELECT %s FROM long, unnest(ARRAY[digits, ''7'']) AS t;
		INSERT INTO item DEFAULT VALUES', columns));
	RETURN NEXT outcome(format('INSERT INTO item SELECT %s FROM long AS l (t); INSERT INTO item DEFAULT VALUES', columns));
	RETURN QUERY SELECT method FROM ruststream.sources WHERE subscription = 'total';
	PERFORM ruststream.unsubscribe('total');
	REFRESH MATERIALIZED VIEW total;
	DROP TABLE item CASCADE;
END $$;
SELECT try('t AS k');
SELECT try('t::varchar AS k');
SELECT try('t::word AS k');
SELECT try('t::bytea AS k');
SELECT try('t::numeric AS k');
SELECT try('to_jsonb(t) AS k');
SELECT try('numrange(0, t::numeric) AS k');
-- Each of these would fit alone, even with four bytes per character.
SELECT try('t::varchar(400) AS a, t::varchar(400) AS b, 1 AS c', 'a, b, c');

-- These types cannot be in a key, but a view can join by them.  The last one has no hash.
CREATE FUNCTION try_join(value text) RETURNS SETOF text LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('CREATE TABLE item AS SELECT n, %s AS k FROM generate_series(1, 2000) AS n, concat(n) AS t', value);
	ALTER TABLE item ADD PRIMARY KEY (n);
	CREATE VIEW query AS SELECT a.n, count(b.n) FROM item AS a LEFT JOIN item AS b USING (k) GROUP BY 1;
	CREATE MATERIALIZED VIEW total AS TABLE query;
	PERFORM ruststream.derive('total', workers => 0);
	RETURN QUERY TABLE advice;
	EXECUTE coalesce(replace((TABLE advice), 'CONCURRENTLY', ''), '');
	ANALYZE item, total;
	RETURN NEXT outcome(format('INSERT INTO item SELECT n, %s FROM long AS l (t), generate_series(-1, 0) AS n', value));
	PERFORM ruststream.unsubscribe('total');
	DROP TABLE item CASCADE;
END $$;
SELECT try_join('ARRAY[[[[[[t]]]]]]');
SELECT try_join('ARRAY[t]::words');
SELECT try_join('(1, t)::pair');
SELECT try_join('(''x'' || t)::varbit');

-- A join by long values, with partitions.  Two of the names have the same hash.
CREATE TABLE item (id int PRIMARY KEY, name text);
CREATE TABLE tag (name varchar, n int) PARTITION BY RANGE (n);
CREATE TABLE tag_1 PARTITION OF tag FOR VALUES FROM (0) TO (2000);
CREATE TABLE tag_2 PARTITION OF tag DEFAULT;
CREATE TABLE twin AS SELECT min(n::text), max(n::text) FROM generate_series(10000, 200000) AS n
	GROUP BY hashtext(n::text) HAVING count(*) > 1 LIMIT 1;
INSERT INTO item SELECT n, n FROM generate_series(1, 4000) AS n;
INSERT INTO tag SELECT name, id FROM item;
CREATE VIEW query AS SELECT id, sum(n) FROM item JOIN tag USING (name) GROUP BY id;
CREATE MATERIALIZED VIEW total AS TABLE query;
SELECT ruststream.derive('total', workers => 0);
TABLE advice \gexec
ANALYZE item, tag, total;
SELECT outcome('INSERT INTO item SELECT 0, digits FROM long UNION ALL SELECT -1, min FROM twin');
SELECT outcome('INSERT INTO tag SELECT unnest(ARRAY[digits, min, max]), 1 FROM long, twin');
SELECT * FROM total WHERE id <= 0 ORDER BY id;
-- The plans of the application stay as they were.
EXPLAIN (COSTS OFF) SELECT * FROM item WHERE name = '7';
SELECT ruststream.unsubscribe('total');
DROP VIEW query CASCADE;

-- A partial aggregate takes them too.  A failure to write it would be a warning.
CREATE MATERIALIZED VIEW total AS SELECT name, count(*) FROM tag GROUP BY name;
SELECT ruststream.derive('total', deltas => true, workers => 0);
SET client_min_messages = warning;
CALL ruststream.drain('total') \gset
INSERT INTO tag SELECT unnest(ARRAY[digits, max, max, NULL]), 1 FROM long, twin;
CALL ruststream.drain('total') \gset
CREATE VIEW partial_reads AS SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_all_tables WHERE relname LIKE 'partial\_%';
SELECT pg_stat_force_next_flush();
TABLE partial_reads \gset
INSERT INTO tag SELECT unnest(ARRAY[digits, digits, NULL]), 1 FROM long;
CALL ruststream.drain('total') \gset
SELECT pg_stat_force_next_flush();
SELECT sum - :sum BETWEEN 1 AND 100 FROM partial_reads;
SELECT CASE name WHEN digits THEN 'long' WHEN min THEN 'one twin' WHEN max THEN 'the other' END, count
FROM total, long, twin WHERE name IN (digits, min, max) OR name IS NULL ORDER BY 2;
SET client_min_messages = error;
SELECT ruststream.unsubscribe('total');
DROP TABLE item, tag CASCADE;

-- No index is advised on an expression that can fail, or for a range of long values.
CREATE TABLE event (kind text, data jsonb, n int, amount numeric);
CREATE MATERIALIZED VIEW by_cast AS SELECT (data ->> 'value')::int, count(*) FROM event WHERE kind = 'rating' GROUP BY 1;
CREATE MATERIALIZED VIEW by_ratio AS SELECT 100 / n, count(*) FROM event WHERE n <> 0 GROUP BY 1;
CREATE MATERIALIZED VIEW by_field AS SELECT lower(data ->> 'value'), n / 100, count(*) FROM event GROUP BY 1, 2;
CREATE TABLE item (bound numeric PRIMARY KEY);
CREATE MATERIALIZED VIEW by_range AS SELECT bound, count(*) FROM item JOIN event ON amount > bound GROUP BY 1;
SELECT ruststream.derive(v, workers => 0) FROM unnest('{by_cast, by_ratio, by_field, by_range}'::text[]) AS v;
SELECT subscription, method, note FROM ruststream.sources WHERE source = 'event'::regclass ORDER BY 1;
-- The function of on_change searches by itself, so it gets an index on the value.
CREATE FUNCTION on_kind(kind text) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION on_amount(amount numeric) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION on_both(kind text, n int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('event', 'on_kind', key => '{kind}', workers => 0),
	ruststream.on_change('event', 'on_amount', key => '{amount}', workers => 0),
	ruststream.on_change('event', 'on_both', key => '{kind, n}', workers => 0);
TABLE advice \gexec
INSERT INTO event SELECT digits, jsonb_build_object('value', digits), 0, digits::numeric FROM long;
SELECT count(ruststream.run_pending(subscription)) FROM ruststream.sources WHERE source = 'event'::regclass;
TABLE advice;
SELECT count(ruststream.unsubscribe(subscription)) FROM ruststream.sources WHERE source = 'event'::regclass;

-- A migration tool copies our index to a view with a finer key.
CREATE VIEW query AS SELECT n, kind, count(*) FROM event GROUP BY n, kind;
CREATE MATERIALIZED VIEW total AS SELECT n, count(*) FROM event GROUP BY n;
SELECT ruststream.derive('total', workers => 0);
SELECT indexdef FROM pg_indexes WHERE (schemaname, tablename) = ('rs_long', 'total') \gset
DROP MATERIALIZED VIEW total;
CREATE MATERIALIZED VIEW total AS TABLE query;
:indexdef;
SELECT ruststream.derive('total', workers => 0);
SELECT outcome($$INSERT INTO event (n, kind) VALUES (0, 'other')$$);
SELECT ruststream.unsubscribe('total');

-- The advised hash of a domain also serves a join that finds the keys.
CREATE DOMAIN address AS text CHECK (VALUE <> '');
CREATE TABLE reader (id int PRIMARY KEY, mail address);
CREATE TABLE bounce (mail address);
CREATE MATERIALIZED VIEW bounces AS SELECT id, count(*) FROM reader JOIN bounce USING (mail) GROUP BY id;
SELECT ruststream.derive('bounces', workers => 0);
CREATE INDEX ON reader (hash_array(ARRAY[mail]));
CREATE INDEX ON bounce (hash_array(ARRAY[mail]));
SELECT ruststream.derive('bounces');
SELECT source, method, missing_index FROM ruststream.sources WHERE subscription = 'bounces' ORDER BY source::text;

DROP SCHEMA rs_long CASCADE;
