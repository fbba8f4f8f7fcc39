-- The demo's shop, which turns orders into invoices.  This runs as the role shop,
-- which is not a superuser and owns only its schema.

CREATE TABLE product (
	name text PRIMARY KEY,
	price numeric(8, 2) NOT NULL,
	stock int NOT NULL CHECK (stock >= 0)
);
INSERT INTO product VALUES
	('teapot', 24.90, 5000), ('cup', 6.50, 5000), ('kettle', 39.00, 5000),
	('sieve', 4.20, 5000), ('tray', 12.75, 5000);

CREATE TABLE invoice (
	number int GENERATED ALWAYS AS IDENTITY,
	order_number int NOT NULL UNIQUE,
	customer text NOT NULL,
	amount numeric(10, 2) NOT NULL,
	attempt int NOT NULL
);

-- The queue is an ordinary table.  It keeps delivered orders.  Orders that always
-- fail move to the table dead_orders.
SELECT ruststream.create_queue('orders', keep_processed => true);
CREATE TABLE dead_orders (LIKE orders);

-- The handler.  Its writes and the end of the task are one commit.
CREATE FUNCTION make_invoice(task jsonb, delivery ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
DECLARE
	price numeric;
BEGIN
	UPDATE product SET stock = stock - (task ->> 'quantity')::int
		WHERE name = task ->> 'product'
		RETURNING product.price INTO price;
	INSERT INTO invoice (order_number, customer, amount, attempt)
		VALUES ((task ->> 'order')::int, task ->> 'customer',
				price * (task ->> 'quantity')::int, delivery.attempt);

	-- This simulates a request to the tax office, which takes a moment and does not
	-- always answer.  A failure here undoes the changes of the stock and the invoice.
	PERFORM pg_sleep(0.004);
	IF (task ->> 'order')::int % 50 = 0 AND delivery.attempt <= 2 THEN
		RAISE EXCEPTION 'the tax office does not answer'
			USING HINT = 'Try again in a moment.';
	END IF;
	RETURN ruststream.ack();
END $$;

SELECT ruststream.subscribe('invoicing', 'orders', 'make_invoice',
	workers => 2, max_attempts => 5, dead_letter => 'dead_orders',
	retry_delay => '250 ms');
SELECT ruststream.pause('invoicing');

-- 1,000 orders, in one transaction.  Order 777 is for a product that the shop does
-- not have.  Its amount is NULL, which the invoice does not allow, so it always fails.
SELECT ruststream.publish('orders', jsonb_build_object(
        'order', number,
        'customer', (ARRAY['Ada', 'Grace', 'Edsger', 'Barbara', 'Tony'])[1 + number % 5],
        'product', CASE WHEN number = 777 THEN 'samovar'
            ELSE (ARRAY['teapot', 'cup', 'kettle', 'sieve', 'tray'])[1 + number % 5] END,
        'quantity', 1 + number % 4))
    FROM generate_series(1, 1000) AS number;
