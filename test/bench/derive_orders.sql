-- The total of each of :rows orders, which have four lines each.
\ir derive_staleness.sql

CREATE TABLE orders (id int PRIMARY KEY, customer int NOT NULL);
CREATE TABLE line (order_id int NOT NULL, amount int, version bigint);
INSERT INTO orders SELECT i, i % 1000 FROM generate_series(1, :rows) AS i;
INSERT INTO line SELECT id, i, 0 FROM orders, generate_series(1, 4) AS i ORDER BY id;
CREATE INDEX ON line (order_id);
VACUUM ANALYZE orders, line;

CREATE VIEW wanted AS
	SELECT o.id, o.customer, sum(l.amount) AS total, max(l.version) AS version
	FROM orders AS o JOIN line AS l ON l.order_id = o.id GROUP BY o.id, o.customer;

CREATE FUNCTION write(version bigint, tables int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	chosen CONSTANT int := 1 + floor(random() * (SELECT max(id) FROM orders));
BEGIN
	INSERT INTO line VALUES (chosen, 1, version);
	RETURN chosen;
END $$;
