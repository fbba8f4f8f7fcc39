-- A small shop.  No constraint keeps an order from getting two invoices.
CREATE TABLE product (id int PRIMARY KEY, price numeric);
CREATE TABLE invoice (order_id int, amount numeric);
CREATE TABLE orders (id int PRIMARY KEY, product_id int, quantity int,
    attempt int NOT NULL DEFAULT 1, retry_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    invoiced_at timestamptz, outcome text);
CREATE INDEX ON orders (retry_at, id) WHERE invoiced_at IS NULL;
CREATE INDEX ON orders (id) WHERE invoiced_at IS NOT NULL AND outcome = 'dead';
INSERT INTO product SELECT i, 5 + i % 20 FROM generate_series(1, 100) AS i;

-- Each order is a task.  Its invoice and its invoiced_at are one commit.
CREATE FUNCTION make_invoice(task orders) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO invoice SELECT task.id, price * task.quantity FROM product WHERE id = task.product_id;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'product % has no price', task.product_id;
    ELSIF task.id % 500 = 0 AND task.attempt = 1 THEN
        RAISE EXCEPTION 'a passing fault';  -- undoes the invoice, so the retry does not repeat it
    END IF;
    PERFORM pg_sleep(0.001);  -- so that a crash is likely to interrupt a task
END $$;
SELECT ruststream.attach_queue('orders', id_column => 'id', attempt_column => 'attempt',
    retry_after_column => 'retry_at', processed_at_column => 'invoiced_at', outcome_column => 'outcome');
SELECT ruststream.subscribe('invoicing', 'orders', 'make_invoice',
    workers => 2, max_attempts => 3, retry_delay => '100 ms');
