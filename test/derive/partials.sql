-- The tables of RandomAggregates.pm, and typical views that have partial aggregates.  The first columns of each view are its key.
CREATE TYPE mood AS ENUM ('sad', 'fine', 'glad');
CREATE DOMAIN small AS int CHECK (VALUE < 100);
CREATE DOMAIN price AS numeric;
CREATE TABLE a (id int PRIMARY KEY, g int, v smallint, n numeric, e mood, s text, at date);
CREATE TABLE b (id int PRIMARY KEY, g bigint, v small, n price, e mood, s char(3), at timestamptz) PARTITION BY RANGE (id);
CREATE TABLE b_low PARTITION OF b FOR VALUES FROM (MINVALUE) TO (3);
CREATE TABLE b_high (at timestamptz, s char(3), e mood, n price, v small, g bigint, id int NOT NULL);
ALTER TABLE b ATTACH PARTITION b_high FOR VALUES FROM (3) TO (MAXVALUE);
CREATE TABLE c (dropped int, id int, g int, v bigint, n numeric(8, 2), e mood, s varchar(5) COLLATE "C", at timestamp);
ALTER TABLE c DROP dropped;

CREATE TABLE task (id int PRIMARY KEY, status text, parent int, created_at timestamptz);
CREATE TABLE account (id int PRIMARY KEY, name text);
CREATE TABLE posting (id int PRIMARY KEY, account_id int, amount numeric);
CREATE TABLE post (id int PRIMARY KEY, title text);
CREATE TABLE likes (id int PRIMARY KEY, post_id int, kind text);
CREATE TABLE comment (post_id int, score int);
CREATE TABLE region (r_regionkey int PRIMARY KEY, r_name text);
CREATE TABLE nation (n_nationkey int PRIMARY KEY, n_name text, n_regionkey int);
CREATE TABLE supplier (s_suppkey int PRIMARY KEY, s_nationkey int);
CREATE TABLE customer (c_custkey int PRIMARY KEY, c_nationkey int);
CREATE TABLE orders (o_orderkey int PRIMARY KEY, o_custkey int, o_orderdate date);
CREATE TABLE lineitem (id int PRIMARY KEY, l_orderkey int, l_suppkey int, l_quantity numeric(15, 2),
	l_extendedprice numeric(15, 2), l_discount numeric(15, 2), l_tax numeric(15, 2), l_returnflag text,
	l_linestatus text, l_shipdate date);

CREATE TABLE shape (name text, key text, query text);
INSERT INTO shape VALUES
	('status', 'status', $$SELECT status, count(*) FROM task GROUP BY status$$),
	('newest', 'status', $$SELECT status, count(*), max(created_at), min(created_at) FROM task GROUP BY status$$),
	('self_join', 's', $$SELECT coalesce(p.status, '-') AS s, count(*), max(c.created_at)
		FROM task c JOIN task p ON p.id = c.parent GROUP BY p.status$$),
	('balance', 'id', $$SELECT a.id, a.name, sum(l.amount), avg(l.amount)
		FROM account a JOIN posting l ON l.account_id = a.id GROUP BY a.id$$),
	('joined', 'id', $$SELECT a.id, a.name, coalesce(s.total, 0) AS total FROM account a
		LEFT JOIN (SELECT account_id, sum(amount) AS total FROM posting GROUP BY account_id HAVING count(*) > 1) s
			ON s.account_id = a.id$$),
	('total', 'id', $$SELECT 1 AS id, count(*), sum(amount), avg(amount) FROM posting$$),
	('liked', 'id', $$SELECT p.id, p.title, count(l.id) AS n, count(*) FILTER (WHERE l.kind = 'up') AS up,
			count(*) AS joined, count(*) FILTER (WHERE l.kind IS NULL) AS plain
		FROM post p LEFT JOIN likes l ON l.post_id = p.id GROUP BY p.id$$),
	('scalars', 'id', $$SELECT p.id, p.title, (SELECT count(*) FROM comment c WHERE c.post_id = p.id) AS comments,
			(SELECT avg(score) FROM comment c WHERE c.post_id = p.id AND score <> 2) AS score,
			(SELECT count(*) FROM likes l WHERE l.post_id = p.id) AS likes
		FROM post p$$),
	-- This divides by zero for a title and a score that never exist at the same time.
	('risky', 'id', $$SELECT p.id, avg(10.0 / (length(p.title) + c.score))
		FROM post p JOIN comment c ON c.post_id = p.id GROUP BY p.id$$),
	('q1', 'f, s', $$SELECT l_returnflag AS f, l_linestatus AS s, sum(l_quantity) AS qty, sum(l_extendedprice) AS base,
			sum(l_extendedprice * (1 - l_discount)) AS disc, sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)) AS charge,
			avg(l_quantity) AS avg_qty, avg(l_extendedprice) AS avg_price, avg(l_discount) AS avg_disc, count(*)
		FROM lineitem WHERE l_shipdate <= '1998-09-02' GROUP BY 1, 2$$),
	('q5', 'n_name', $$SELECT n_name, sum(l_extendedprice * (1 - l_discount)) AS revenue
		FROM customer, orders, lineitem, supplier, nation, region
		WHERE c_custkey = o_custkey AND l_orderkey = o_orderkey AND l_suppkey = s_suppkey AND c_nationkey = s_nationkey
			AND s_nationkey = n_nationkey AND n_regionkey = r_regionkey AND r_name = 'ASIA'
			AND o_orderdate >= '1994-01-01' AND o_orderdate < '1995-01-01'
		GROUP BY n_name$$);
