-- Common ways to join and group the tables of a shop.  The tables are empty, so only their indexes affect the methods.
CREATE TABLE staff (id int PRIMARY KEY, store int);
CREATE TABLE cust (id int PRIMARY KEY, name text);
CREATE TABLE ord (id int PRIMARY KEY, cust int, staff int, at timestamp, amount int);
CREATE TABLE item (id int, ord int, qty int);
CREATE TABLE note (id int, cust int);
CREATE TABLE event (id int, kind text, body jsonb, ref bigint);
CREATE INDEX ON ord (cust);
CREATE INDEX ON item (ord);
CREATE INDEX ON note (cust);
CREATE INDEX ON staff (store);
CREATE INDEX ON ord (staff, date(at));

CREATE VIEW plain_join AS
	SELECT o.id, c.name, s.store FROM ord o JOIN cust c ON c.id = o.cust JOIN staff s ON s.id = o.staff;
CREATE VIEW group_by AS
	SELECT c.id, c.name, sum(amount) FROM cust c LEFT JOIN ord o ON o.cust = c.id GROUP BY c.id;
CREATE VIEW correlated AS
	SELECT id, (SELECT sum(amount) FROM ord WHERE cust = c.id), (SELECT count(*) FROM note WHERE cust = c.id) FROM cust c;
CREATE VIEW aggregate_by_key AS
	SELECT c.id, o.sum, n.count FROM cust c
	LEFT JOIN (SELECT cust, sum(amount) FROM ord GROUP BY 1) o ON o.cust = c.id
	LEFT JOIN (SELECT cust, count(*) FROM note GROUP BY 1) n ON n.cust = c.id;
CREATE VIEW aggregate_by_other AS
	SELECT o.cust, sum(i.q) FROM ord o JOIN (SELECT ord, sum(qty) q FROM item GROUP BY 1) i ON i.ord = o.id GROUP BY 1;
CREATE VIEW same_as_lateral AS
	SELECT o.cust, sum(i.q) FROM ord o, LATERAL (SELECT sum(qty) q FROM item WHERE ord = o.id) i GROUP BY 1;
CREATE VIEW store_day AS
	SELECT s.store, date(at) AS day, sum(amount) FROM ord o JOIN staff s ON s.id = o.staff GROUP BY 1, 2;
CREATE VIEW day_no_index AS
	SELECT date(at + interval '1 h') AS day, sum(amount) FROM ord GROUP BY 1;
CREATE VIEW window_top3 AS
	SELECT * FROM (SELECT cust, id, row_number() OVER (PARTITION BY cust ORDER BY amount) r FROM ord) s WHERE r <= 3;
CREATE VIEW distinct_on AS
	SELECT DISTINCT ON (cust) cust, id FROM ord ORDER BY cust, at DESC;
CREATE VIEW union_all AS
	SELECT cust, sum(v) FROM (SELECT cust, amount v FROM ord UNION ALL SELECT cust, 1 FROM note) u GROUP BY 1;
CREATE VIEW full_totals AS
	SELECT * FROM (SELECT cust, sum(amount) FROM ord GROUP BY 1) o
	FULL JOIN (SELECT cust, count(*) FROM note GROUP BY 1) n USING (cust);
CREATE VIEW cte_twice AS
	WITH t AS (SELECT cust, amount > 50 big, count(*) n FROM ord GROUP BY 1, 2) SELECT c.id, x.n, y.n m FROM cust c
	LEFT JOIN t x ON x.cust = c.id AND x.big
	LEFT JOIN t y ON y.cust = c.id AND NOT y.big;
CREATE VIEW single_order AS
	SELECT store, at FROM ord o JOIN staff s ON s.id = o.staff GROUP BY 1, 2 HAVING count(*) = 1;
CREATE VIEW guarded_cast AS
	SELECT (body ->> 'user')::int AS cust, count(*) FROM event WHERE kind = 'order' GROUP BY 1;
CREATE VIEW wider_reference AS
	SELECT c.id, count(e.id) FROM cust c LEFT JOIN event e ON e.ref = c.id GROUP BY 1;
