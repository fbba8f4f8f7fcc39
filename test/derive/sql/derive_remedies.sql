-- Follow each kind of remedy that derive gives, until a change costs only its keys.  Then a view that the planner refuses for a key.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_advised LOGIN;
CREATE SCHEMA rs_remedies AUTHORIZATION regress_rs_advised;
SELECT current_user AS me \gset
\c - regress_rs_advised
SET search_path = rs_remedies;
SET client_min_messages = error;

CREATE TABLE cust (id int PRIMARY KEY, town text NOT NULL, lo int, hi int);
CREATE TABLE ord (id int PRIMARY KEY, cust int NOT NULL, payer int, at timestamptz NOT NULL, day date NOT NULL, amount int);
CREATE TABLE item (ord int NOT NULL, qty int);
CREATE TABLE tax (id int PRIMARY KEY, rate int);

-- Derive a table, run the advised CREATE INDEX, and return the costs that remain.
CREATE FUNCTION costs(key name[], query text) RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	command text;
	result text[];
BEGIN
	BEGIN
		EXECUTE 'CREATE VIEW v AS ' || query;
		PERFORM ruststream.derive('t', 'v', key, workers => 0);
		FOR command IN SELECT DISTINCT string_to_table(missing_index, '; ') COLLATE "C" FROM ruststream.sources WHERE subscription = 't' ORDER BY 1 LOOP
			command := replace(command, 'CONCURRENTLY ', '');
			EXECUTE command;
			result := result || command;
		END LOOP;
		PERFORM ruststream.derive('t', 'v', key, workers => 0);
		result := result || ARRAY(SELECT concat_ws(': ', string_agg(source::text, ', ' ORDER BY source::text), method, note)
			FROM ruststream.sources WHERE subscription = 't' GROUP BY method, note ORDER BY 1);
		RAISE assert_failure;
	EXCEPTION WHEN assert_failure THEN
		RETURN QUERY SELECT replace(unnest(result), 'rs_remedies.', '');
	END;
END $$;

-- Indexes for a range, and for each arm of an OR
SELECT costs('{id}', 'SELECT c.id, count(*) FROM cust c JOIN ord o ON o.amount >= c.lo AND o.amount < c.hi GROUP BY 1');
SELECT costs('{id}', 'SELECT c.id, count(*) FROM cust c JOIN ord o ON o.cust = c.id OR o.payer = c.id GROUP BY 1');

-- Functions that are not immutable
SELECT costs('{m}', $$SELECT to_char(day::timestamp, 'YYYY-MM') AS m, count(*) FROM ord GROUP BY 1$$);
SELECT costs('{m}', $$SELECT date_trunc('month', day::timestamp) AS m, to_char(date_trunc('month', day::timestamp), 'YYYY-MM'), count(*) FROM ord GROUP BY 1$$);
SELECT costs('{d}', 'SELECT extract(dow FROM at) AS d, count(*) FROM ord GROUP BY 1');
SELECT costs('{d}', $$SELECT extract(dow FROM at AT TIME ZONE 'UTC') AS d, count(*) FROM ord GROUP BY 1$$);
SELECT costs('{m}', $$SELECT date_trunc('month', day)::date + 1 AS m, count(*) FROM ord GROUP BY 1$$);
SELECT costs('{m}', $$SELECT date_trunc('month', day::timestamp)::date + 1 AS m, count(*) FROM ord GROUP BY 1$$);

-- A CTE that is read twice, and whose key is an expression
SELECT costs('{cust}', 'WITH s AS (SELECT cust / 10 AS cust, payer, count(*) FROM ord GROUP BY 1, 2)
	SELECT cust, count(*) FROM s JOIN s AS other USING (cust) GROUP BY 1');
SELECT costs('{cust}', 'WITH s AS NOT MATERIALIZED (SELECT cust / 10 AS cust, payer, count(*) FROM ord GROUP BY 1, 2)
	SELECT cust, count(*) FROM s JOIN s AS other USING (cust) GROUP BY 1');

-- Subqueries that are joined by another column than the key, which is an expression
SELECT costs('{cust}', 'SELECT cust / 10 AS cust, sum(q) FROM ord o JOIN (SELECT ord, sum(qty) AS q FROM item GROUP BY 1) i ON i.ord = o.id GROUP BY 1');
SELECT costs('{cust}', 'SELECT cust / 10 AS cust, sum(q) FROM ord o, LATERAL (SELECT ord, sum(qty) AS q FROM item WHERE ord = o.id GROUP BY 1) i GROUP BY 1');
SELECT costs('{cust}', 'SELECT cust / 10 AS cust, sum(r) FROM ord o JOIN (SELECT ord, rank() OVER (PARTITION BY ord ORDER BY qty) AS r FROM item) i ON i.ord = o.id GROUP BY 1');
SELECT costs('{cust}', 'SELECT cust / 10 AS cust, sum(r) FROM ord o, LATERAL (SELECT ord, rank() OVER (PARTITION BY ord ORDER BY qty) AS r FROM item WHERE ord = o.id) i GROUP BY 1');

-- A FULL JOIN, whose sides cannot be LATERAL
SELECT costs('{k}', 'SELECT coalesce(o.cust, -i.ord) AS k, sum(q) FROM ord o FULL JOIN (SELECT ord, sum(qty) AS q FROM item GROUP BY 1) i ON i.ord = o.id GROUP BY 1');
SELECT costs('{k}', 'SELECT k, sum(q) FROM (SELECT o.cust AS k, qty AS q FROM ord o LEFT JOIN item i ON i.ord = o.id
	UNION ALL SELECT -ord, qty FROM item WHERE NOT EXISTS (SELECT FROM ord o WHERE o.id = item.ord)) u GROUP BY 1');

-- Three of these rewrites end with an index that is left to the user, because it could refuse a row.
BEGIN;
CREATE INDEX ON ord (extract(dow FROM at AT TIME ZONE 'UTC'));
CREATE INDEX ON ord ((date_trunc('month', day::timestamp)::date + 1));
CREATE INDEX ON item ((-ord));
SELECT costs('{d}', $$SELECT extract(dow FROM at AT TIME ZONE 'UTC') AS d, count(*) FROM ord GROUP BY 1$$);
SELECT costs('{m}', $$SELECT date_trunc('month', day::timestamp)::date + 1 AS m, count(*) FROM ord GROUP BY 1$$);
SELECT costs('{k}', 'SELECT k, sum(q) FROM (SELECT o.cust AS k, qty AS q FROM ord o LEFT JOIN item i ON i.ord = o.id
	UNION ALL SELECT -ord, qty FROM item WHERE NOT EXISTS (SELECT FROM ord o WHERE o.id = item.ord)) u GROUP BY 1');
ROLLBACK;

-- The partition of a window or of DISTINCT ON belongs into the key.  A constant, or a column that follows from it, does not.
SELECT costs('{id}', 'SELECT id, sum(amount) OVER (PARTITION BY cust ORDER BY id) FROM ord');
CREATE VIEW running AS SELECT o.id, cust, town, 1 AS one, '{}'::json AS j, sum(amount) OVER (PARTITION BY cust ORDER BY o.id) FROM ord o JOIN cust c ON c.id = o.cust;
SELECT costs('{id}', 'TABLE running');
SELECT costs('{cust, id}', 'TABLE running');
SELECT costs('{id}', 'SELECT DISTINCT ON (cust, day) id, cust, day FROM ord ORDER BY cust, day, id');
SELECT costs('{cust, day, id}', 'SELECT DISTINCT ON (cust, day) id, cust, day FROM ord ORDER BY cust, day, id');

-- No remedy: a total, a rank over all rows, a text that depends on settings, and a row that each key reads.
SELECT costs('{id}', 'WITH s AS MATERIALIZED (SELECT sum(amount) FROM ord) SELECT id, town, sum FROM cust, s');
SELECT costs('{cust}', 'SELECT cust, sum(amount) / (SELECT sum(amount) FROM ord) AS share FROM ord GROUP BY 1');
SELECT costs('{id}', 'SELECT id, cust, rank() OVER (ORDER BY amount) FROM ord');
SELECT costs('{d}', 'SELECT day::text AS d, count(*) FROM ord GROUP BY 1');
SELECT costs('{id}', 'SELECT o.id, amount, rate FROM ord o, tax WHERE tax.id = 1');

-- An existing target takes the advised key.
CREATE INDEX ON ord (cust);
CREATE MATERIALIZED VIEW kept AS SELECT id, cust, rank() OVER (PARTITION BY cust ORDER BY id) FROM ord;
SELECT ruststream.derive('kept', key => '{id}', workers => 0);
SELECT note FROM ruststream.sources WHERE subscription = 'kept';
SELECT ruststream.derive('kept', key => '{cust, id}', workers => 0);
SELECT ruststream.derive('spent', 'running', '{id}', workers => 0);
ALTER TABLE spent DROP CONSTRAINT spent_pkey, ADD PRIMARY KEY (cust, id);
SELECT ruststream.derive('spent', 'running', '{cust, id}', workers => 0);
SELECT DISTINCT method FROM ruststream.sources WHERE subscription IN ('spent', 'kept');
DROP TABLE spent;

--
-- From PostgreSQL 16 on, the planner refuses this view for one key.
--
INSERT INTO cust VALUES (1, 'a', 1, 5), (2, 'b', 9, 9), (3, 'c', 1, 1);
INSERT INTO tax VALUES (1, 3), (2, 3), (4, 3);
CREATE VIEW merged AS SELECT coalesce(c.id, t.id) AS k, count(*), max(rate) FROM cust c FULL JOIN tax t ON c.id = t.id AND c.lo < t.rate GROUP BY 1;
CREATE MATERIALIZED VIEW in_place AS TABLE merged;
SELECT ruststream.derive('merged_copy', 'merged', '{k}', workers => 0), ruststream.derive('in_place', key => '{k}', workers => 0);
CREATE VIEW copies AS SELECT name, ruststream.run_pending(name) > 0 AS has_run FROM unnest('{merged_copy, in_place}'::text[]) AS name;
TABLE copies;
UPDATE tax SET rate = 10 WHERE id = 2;
TABLE copies;
TABLE merged_copy ORDER BY k;
TABLE in_place ORDER BY k;
SELECT count(*) FROM ruststream.verify('merged_copy');
SELECT count(ruststream.unsubscribe(name)) FROM unnest('{kept, in_place}'::text[]) AS name;

\c - :me
SET client_min_messages = warning;
DROP SCHEMA rs_remedies CASCADE;
DROP ROLE regress_rs_advised;
