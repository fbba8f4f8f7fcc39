-- Derive the view :query with or without :deltas, and let orders arrive for :seconds.  Print the cells of a row.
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

CREATE VIEW query_5 AS
	SELECT n_name, sum(l_extendedprice * (1 - l_discount)) AS revenue, max(l_orderkey) AS version
	FROM customer, orders, lineitem, supplier, nation, region
	WHERE c_custkey = o_custkey AND l_orderkey = o_orderkey AND l_suppkey = s_suppkey AND c_nationkey = s_nationkey
		AND s_nationkey = n_nationkey AND n_regionkey = r_regionkey AND r_name = 'ASIA'
		AND o_orderdate >= date '1994-01-01' AND o_orderdate < date '1994-01-01' + interval '1 year'
	GROUP BY n_name;

SELECT measure('fill', 1, 'server',
	format($$SELECT ruststream.derive('answer', %L, deltas => %L)$$, :'query', :'deltas'), :'wait') \gexec

-- "result" presents the rows as probe needs them, and "affected" has the rows that each order changes.
SELECT :'query' = 'query_1' AS is_first \gset
\if :is_first
	CREATE VIEW result AS SELECT hashtext(l_returnflag || l_linestatus) AS id, version, xmin FROM answer;
	CREATE VIEW affected AS SELECT l_orderkey, hashtext(l_returnflag || l_linestatus) AS id FROM lineitem;
\else
	CREATE VIEW result AS SELECT hashtext(n_name) AS id, version, xmin FROM answer;
	CREATE VIEW affected AS
		SELECT l_orderkey, hashtext(n_name) AS id
		FROM lineitem JOIN orders ON o_orderkey = l_orderkey JOIN customer ON c_custkey = o_custkey
			JOIN supplier ON s_suppkey = l_suppkey AND s_nationkey = c_nationkey
			JOIN nation ON n_nationkey = s_nationkey;
\endif

-- New orders are from the year of query 5.  Even so, only 3 % of them change a row of it, and probe ignores the others.
SELECT setval('version', :rows);
CREATE FUNCTION write(version bigint, tables int) RETURNS int LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
	CALL add_orders(version, version, '1994-01-01', 365);
	RETURN (SELECT id FROM affected WHERE l_orderkey = version LIMIT 1);
END $$;

CALL probe('warming up', 200, :seconds / 10.0, 1);
SELECT currval('version') AS last_unmeasured \gset
SELECT measure('orders', 1, 'others', format($$CALL probe('steady', 200, %s, 1)$$, :seconds), :'wait') \gexec
CALL check_equal('answer', :'query');

\o
SELECT round(figure('{fill}') * 1000) || ' ms',
	round(figure('{orders}') * 1000 / (currval('version') - :last_unmeasured), 2) || ' ms', median, most
FROM steady;
