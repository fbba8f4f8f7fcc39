/*
 * Read model: one row per customer with everything that a page shows.
 *
 * The page reads a single row instead of joining two tables and adding up all orders.
 */
CREATE TABLE customer (customer_id int PRIMARY KEY, name text);
CREATE TABLE customer_order (order_id bigint PRIMARY KEY, customer_id int NOT NULL, total numeric, ordered_on date);
CREATE INDEX ON customer_order (customer_id);

CREATE VIEW customer_summary AS
    SELECT customer.customer_id, name, count(order_id) AS orders, coalesce(sum(total), 0) AS revenue, max(ordered_on) AS last_order
    FROM customer LEFT JOIN customer_order USING (customer_id) GROUP BY customer.customer_id;
SELECT ruststream.derive('customer_page', 'customer_summary', key => '{customer_id}');

INSERT INTO customer VALUES (1, 'Ada'), (2, 'Grace');
INSERT INTO customer_order VALUES (1, 1, 20, '2026-01-05'), (2, 1, 5, '2026-02-01'), (3, 2, 7, '2026-01-20');
DELETE FROM customer_order WHERE order_id = 3;

CALL ruststream.wait_for('customer_page');
SELECT name, orders, revenue, last_order FROM customer_page ORDER BY name;
--  name  | orders | revenue | last_order
-- -------+--------+---------+------------
--  Ada   |      2 |      25 | 2026-02-01
--  Grace |      0 |       0 |
