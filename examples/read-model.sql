/*
 * Read model: one row per customer with everything that a page shows.
 *
 * The page reads a single row instead of joining two tables and adding up all orders.
 */
CREATE TABLE customer (customer_id int PRIMARY KEY, name text);
CREATE TABLE customer_order (order_id bigint PRIMARY KEY, customer_id int NOT NULL, total numeric, ordered_on date);
CREATE INDEX ON customer_order (customer_id);
CREATE TABLE customer_page (customer_id int PRIMARY KEY, name text, orders bigint, revenue numeric, last_order date);

CREATE FUNCTION refresh_pages(changed_ids int[]) RETURNS void LANGUAGE sql AS $$
    DELETE FROM customer_page WHERE customer_id = ANY (changed_ids);
    INSERT INTO customer_page
        SELECT customer_id, name, count(order_id), coalesce(sum(total), 0), max(ordered_on)
        FROM customer LEFT JOIN customer_order USING (customer_id)
        WHERE customer_id = ANY (changed_ids) GROUP BY customer_id
$$;

-- Both calls name the same function, so they make one subscription with two sources.
SELECT ruststream.on_change('customer', 'refresh_pages');
SELECT ruststream.on_change('customer_order', 'refresh_pages', key => '{customer_id}');

INSERT INTO customer VALUES (1, 'Ada'), (2, 'Grace');
INSERT INTO customer_order VALUES (1, 1, 20, '2026-01-05'), (2, 1, 5, '2026-02-01'), (3, 2, 7, '2026-01-20');
DELETE FROM customer_order WHERE order_id = 3;

CALL ruststream.wait_for('refresh_pages');
SELECT name, orders, revenue, last_order FROM customer_page ORDER BY name;
--  name  | orders | revenue | last_order
-- -------+--------+---------+------------
--  Ada   |      2 |      25 | 2026-02-01
--  Grace |      0 |       0 |
