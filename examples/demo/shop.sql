-- A small shop.  No constraint keeps an order from getting two invoices.
CREATE TABLE product (id int PRIMARY KEY, name text, price numeric);
CREATE TABLE orders (id int PRIMARY KEY, product_id int, quantity int, invoiced_at timestamptz);
CREATE TABLE invoice (order_id int, product_id int, amount numeric, at timestamptz DEFAULT now());
CREATE INDEX ON orders (id) WHERE invoiced_at IS NULL;
CREATE INDEX ON invoice (product_id);
CREATE INDEX ON invoice (at);
INSERT INTO product SELECT i, 'model ' || i, 5 + i % 20 FROM generate_series(1, 1000) AS i;

-- A queue: each order is a task.  Its invoice and its invoiced_at are one commit.
CREATE FUNCTION make_invoice(task orders) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO invoice SELECT task.id, id, price * task.quantity FROM product WHERE id = task.product_id;
    PERFORM pg_sleep(0.001);  -- so that a crash is likely to interrupt a task
END $$;
SELECT ruststream.attach_queue('orders', id_column => 'id', processed_at_column => 'invoiced_at');
SELECT ruststream.subscribe('invoicing', 'orders', 'make_invoice', workers => 2);

-- An ordinary materialized view of the last 7 days.  One call keeps it fresh, without REFRESH.
CREATE MATERIALIZED VIEW sales AS
    SELECT p.id, p.name, count(i.order_id) AS invoices, sum(i.amount) AS revenue
    FROM product p LEFT JOIN invoice i ON i.product_id = p.id AND i.at > now() - interval '7 days'
    GROUP BY p.id;
SELECT ruststream.derive('sales');
