-- TPC-H's queries 1, 3, 5 and 10 without ORDER BY and LIMIT, and the writes for the one that :query names.
\ir derive_staleness.sql
\ir tpch_tables.sql

-- Each query has the additional column "version", which shows the last order that a row includes.
CREATE VIEW query_1 AS
	SELECT l_returnflag, l_linestatus, sum(l_quantity) AS sum_qty, sum(l_extendedprice) AS sum_base_price,
		sum(l_extendedprice * (1 - l_discount)) AS sum_disc_price,
		sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)) AS sum_charge,
		avg(l_quantity) AS avg_qty, avg(l_extendedprice) AS avg_price, avg(l_discount) AS avg_disc,
		count(*) AS count_order, max(l_orderkey) AS version
	FROM lineitem
	WHERE l_shipdate <= date '1998-12-01' - interval '90 days'
	GROUP BY l_returnflag, l_linestatus;

CREATE VIEW query_3 AS
	SELECT l_orderkey, sum(l_extendedprice * (1 - l_discount)) AS revenue, o_orderdate, o_shippriority,
		max(l_orderkey) AS version
	FROM customer, orders, lineitem
	WHERE c_mktsegment = 'BUILDING' AND c_custkey = o_custkey AND l_orderkey = o_orderkey
		AND o_orderdate < date '1995-03-15' AND l_shipdate > date '1995-03-15'
	GROUP BY l_orderkey, o_orderdate, o_shippriority;

CREATE VIEW query_5 AS
	SELECT n_name, sum(l_extendedprice * (1 - l_discount)) AS revenue, max(l_orderkey) AS version
	FROM customer, orders, lineitem, supplier, nation, region
	WHERE c_custkey = o_custkey AND l_orderkey = o_orderkey AND l_suppkey = s_suppkey AND c_nationkey = s_nationkey
		AND s_nationkey = n_nationkey AND n_regionkey = r_regionkey AND r_name = 'ASIA'
		AND o_orderdate >= date '1994-01-01' AND o_orderdate < date '1994-01-01' + interval '1 year'
	GROUP BY n_name;

CREATE VIEW query_10 AS
	SELECT c_custkey, c_name, sum(l_extendedprice * (1 - l_discount)) AS revenue, c_acctbal, n_name, c_address, c_phone,
		c_comment, max(l_orderkey) AS version
	FROM customer, orders, lineitem, nation
	WHERE c_custkey = o_custkey AND l_orderkey = o_orderkey AND c_nationkey = n_nationkey AND l_returnflag = 'R'
		AND o_orderdate >= date '1993-10-01' AND o_orderdate < date '1993-10-01' + interval '3 months'
	GROUP BY c_custkey, c_name, c_acctbal, c_phone, n_name, c_address, c_comment;

-- New orders are from the days that the query selects.  "id" identifies a row of the query for probe, and "condition"
-- says which lines reach it.
SELECT * FROM (VALUES
	('query_1', '1994-01-01', 365, 'hashtext(l_returnflag || l_linestatus)', 'true'),
	('query_3', '1995-01-01', 73, 'l_orderkey', $$c_mktsegment = 'BUILDING' AND l_shipdate > '1995-03-15'$$),
	('query_5', '1994-01-01', 365, 'hashtext(n_name)', 'n_regionkey = 3 AND s_nationkey = c_nationkey'),
	('query_10', '1993-10-01', 92, 'c_custkey', $$l_returnflag = 'R'$$)) AS q (query, first_day, days, id, condition)
WHERE query = :'query' \gset

CREATE VIEW affected AS
	SELECT l_orderkey, :id AS id
	FROM lineitem JOIN orders ON o_orderkey = l_orderkey JOIN customer ON c_custkey = o_custkey
		JOIN supplier ON s_suppkey = l_suppkey JOIN nation ON n_nationkey = c_nationkey
	WHERE :condition;
CREATE VIEW new_days AS SELECT date :'first_day' AS first_day, :days AS days;

-- The orders of busy writers get negative keys, so that they hide no version.
SELECT setval('version', :rows);
CREATE SEQUENCE busy_order INCREMENT -1;
CREATE FUNCTION write(version bigint, tables int) RETURNS int LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
	key CONSTANT bigint := CASE version WHEN 0 THEN nextval('busy_order') ELSE version END;
	span new_days := (SELECT d FROM new_days AS d);
BEGIN
	CALL add_orders(key, key, span.first_day, span.days);
	IF version = 0 THEN
		RETURN NULL;
	END IF;
	RETURN (SELECT id FROM affected WHERE l_orderkey = key LIMIT 1);
END $$;
