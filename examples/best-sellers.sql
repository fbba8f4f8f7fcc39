/*
 * Best sellers: an ordinary materialized view of the last 7 days that stays fresh, without REFRESH.
 *
 * After each commit, a worker computes only the rows of the affected products.  Once per
 * minute, it also computes the products that have an invoice which has become too old.
 */
CREATE TABLE product (id int PRIMARY KEY, name text);
CREATE TABLE invoice (order_id int PRIMARY KEY, product_id int, amount numeric, at timestamptz DEFAULT now());
CREATE INDEX ON invoice (product_id);
CREATE INDEX ON invoice (at);
INSERT INTO product VALUES (1, 'cup'), (2, 'teapot'), (3, 'samovar');

CREATE MATERIALIZED VIEW sales AS
    SELECT p.id, p.name, count(i.order_id) AS invoices, sum(i.amount) AS revenue
    FROM product p LEFT JOIN invoice i ON i.product_id = p.id AND i.at > now() - interval '7 days'
    GROUP BY p.id;
SELECT ruststream.derive('sales');

INSERT INTO invoice VALUES (1, 1, 4), (2, 1, 8), (3, 2, 25);
INSERT INTO invoice VALUES (4, 3, 90, now() - interval '8 days');
UPDATE product SET name = 'mug' WHERE id = 1;

CALL ruststream.wait_for('sales');
SELECT name, invoices, revenue FROM sales ORDER BY revenue DESC NULLS LAST;
--   name   | invoices | revenue
-- ---------+----------+---------
--  teapot  |        1 |      25
--  mug     |        2 |      12
--  samovar |        0 |
