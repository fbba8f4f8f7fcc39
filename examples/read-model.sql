/*
 * Read model: one row per customer with everything that a page shows.
 *
 * The page reads a single row instead of joining and sorting all orders.
 */
CREATE TABLE customer_order (order_id bigint PRIMARY KEY, customer text, total numeric, ordered_on date);
CREATE INDEX ON customer_order (customer);
CREATE TABLE customer_page (customer text PRIMARY KEY, orders bigint, revenue numeric, last_order date);

CREATE FUNCTION refresh_page(changed_customer text) RETURNS void LANGUAGE sql AS $$
    DELETE FROM customer_page WHERE customer = changed_customer;
    INSERT INTO customer_page
        SELECT customer, count(*), sum(total), max(ordered_on)
        FROM customer_order WHERE customer = changed_customer GROUP BY customer
$$;
SELECT ruststream.on_change('customer_order', 'refresh_page', key => '{customer}');

INSERT INTO customer_order VALUES (1, 'Ada', 20, '2026-01-05'), (2, 'Ada', 5, '2026-02-01'), (3, 'Grace', 7, '2026-01-20');
DELETE FROM customer_order WHERE order_id = 3;

CALL ruststream.wait_for('refresh_page');
SELECT * FROM customer_page;
--  customer | orders | revenue | last_order
-- ----------+--------+---------+------------
--  Ada      |      2 |      25 | 2026-02-01
