-- The tables and columns that TPC-H's queries 1, 3, 5 and 10 read, with :rows orders.  The proportions and the ranges of the
-- values are those of TPC-H, whose scale factor 1 has 1,500,000 orders.
CREATE TABLE region (r_regionkey int PRIMARY KEY, r_name char(25) NOT NULL);
CREATE TABLE nation (n_nationkey int PRIMARY KEY, n_name varchar(25) NOT NULL, n_regionkey int NOT NULL);
CREATE TABLE supplier (s_suppkey int PRIMARY KEY, s_nationkey int NOT NULL);
CREATE TABLE customer (
	c_custkey int PRIMARY KEY,
	c_name varchar(25) NOT NULL,
	c_address varchar(40) NOT NULL,
	c_nationkey int NOT NULL,
	c_phone varchar(15) NOT NULL,
	c_acctbal numeric(15, 2) NOT NULL,
	c_mktsegment char(10) NOT NULL,
	c_comment varchar(117) NOT NULL
);
CREATE TABLE orders (o_orderkey bigint NOT NULL, o_custkey int NOT NULL, o_orderdate date NOT NULL,
	o_shippriority int NOT NULL DEFAULT 0);
CREATE TABLE lineitem (
	l_orderkey bigint NOT NULL,
	l_linenumber int NOT NULL,
	l_suppkey int NOT NULL,
	l_quantity numeric(15, 2) NOT NULL,
	l_extendedprice numeric(15, 2) NOT NULL,
	l_discount numeric(15, 2) NOT NULL,
	l_tax numeric(15, 2) NOT NULL,
	l_returnflag char(1) NOT NULL,
	l_linestatus char(1) NOT NULL,
	l_shipdate date NOT NULL
);

CREATE FUNCTION any_of(count int) RETURNS int LANGUAGE sql RETURN 1 + floor(random() * count);

-- Add the orders with these keys, and their one to seven lines.  Each is dated within so many days from the first day.
CREATE PROCEDURE add_orders(first_key bigint, last_key bigint, first_day date, days int) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET jit = off AS $$
DECLARE
	customers CONSTANT int := (SELECT max(c_custkey) FROM customer);
	suppliers CONSTANT int := (SELECT max(s_suppkey) FROM supplier);
BEGIN
	WITH added AS (
		INSERT INTO orders (o_orderkey, o_custkey, o_orderdate)
		SELECT key, any_of(customers), first_day - 1 + any_of(days) FROM generate_series(first_key, last_key) AS key
		RETURNING o_orderkey, o_orderdate, any_of(7) AS lines
	), line AS (
		SELECT o_orderkey, number, any_of(50) AS quantity, o_orderdate + any_of(121) AS shipped
		FROM added, generate_series(1, lines) AS number
	)
	INSERT INTO lineitem (l_orderkey, l_linenumber, l_suppkey, l_quantity, l_extendedprice, l_discount, l_tax,
		l_returnflag, l_linestatus, l_shipdate)
	SELECT o_orderkey, number, any_of(suppliers), quantity, quantity * (90000 + any_of(120000)) * 0.01,
		(any_of(11) - 1) * 0.01, (any_of(9) - 1) * 0.01,
		CASE WHEN shipped + any_of(30) > '1995-06-17' THEN 'N' WHEN any_of(2) = 1 THEN 'R' ELSE 'A' END,
		CASE WHEN shipped > '1995-06-17' THEN 'O' ELSE 'F' END, shipped
	FROM line;
END $$;

SELECT setseed(0);
INSERT INTO region (r_regionkey, r_name)
	SELECT key, name
	FROM unnest('{AFRICA, AMERICA, ASIA, EUROPE, MIDDLE EAST}'::text[]) WITH ORDINALITY AS r (name, key);
INSERT INTO nation (n_nationkey, n_name, n_regionkey)
	SELECT i, 'NATION ' || i, 1 + i % 5 FROM generate_series(1, 25) AS i;
INSERT INTO supplier (s_suppkey, s_nationkey) SELECT i, any_of(25) FROM generate_series(1, :rows / 150) AS i;
INSERT INTO customer (c_custkey, c_name, c_address, c_nationkey, c_phone, c_acctbal, c_mktsegment, c_comment)
	SELECT i, 'Customer#' || i, left(md5(i::text), 25), any_of(25), any_of(1000000000), any_of(1100000) * 0.01 - 1000,
		('{AUTOMOBILE, BUILDING, FURNITURE, HOUSEHOLD, MACHINERY}'::text[])[any_of(5)], repeat(md5(i::text), 2)
	FROM generate_series(1, :rows / 10) AS i;
CALL add_orders(1, :rows, '1992-01-01', date '1998-08-03' - date '1992-01-01');

ALTER TABLE orders ADD PRIMARY KEY (o_orderkey);
ALTER TABLE lineitem ADD PRIMARY KEY (l_orderkey, l_linenumber);
CREATE INDEX ON nation (n_regionkey);
CREATE INDEX ON supplier (s_nationkey);
CREATE INDEX ON customer (c_nationkey);
CREATE INDEX ON orders (o_custkey);
CREATE INDEX ON lineitem (l_suppkey);
CREATE INDEX ON lineitem (l_returnflag, l_linestatus);
VACUUM ANALYZE region, nation, supplier, customer, orders, lineitem;
