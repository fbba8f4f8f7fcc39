-- An hour in a shop that turns orders into invoices.  It has no samovars, so such an order always fails.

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
	customer varchar(40) NOT NULL,
	product text NOT NULL,
	amount numeric(10, 2) NOT NULL,
	attempt int NOT NULL
);

SELECT ruststream.create_queue('orders');

-- The handler.  Its writes and the end of the task are one commit.
CREATE FUNCTION make_invoice(task jsonb, delivery ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
DECLARE
	price numeric;
BEGIN
	UPDATE product SET stock = stock - (task ->> 'quantity')::int
		WHERE name = task ->> 'product'
		RETURNING product.price INTO price;
	INSERT INTO invoice (order_number, customer, product, amount, attempt)
		VALUES ((task ->> 'order')::int, task ->> 'customer', task ->> 'product',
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
	workers => 2, max_attempts => 5, retry_delay => '250 ms');

-- These handlers stand for work that takes a moment.
CREATE FUNCTION send(mail jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.001)';
CREATE FUNCTION search_index(product text) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.001)';
CREATE FUNCTION report() RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.1)';

SELECT ruststream.create_queue('mails', groups => true);
SELECT ruststream.subscribe('receipts', 'mails', 'send');
SELECT ruststream.subscribe('newsletter', 'mails', 'send');
SELECT ruststream.on_change('product', 'search_index');
SELECT ruststream.schedule('nightly_report', '0 3 * * *', 'report');

-- Two derived tables.  The second one reads the first one.
CREATE TABLE supply (product text PRIMARY KEY, supplier text NOT NULL);
INSERT INTO supply VALUES ('teapot', 'Clayworks'), ('cup', 'Clayworks'), ('kettle', 'Tin & Co');
CREATE INDEX ON supply (supplier);
CREATE INDEX ON invoice (product);

CREATE VIEW product_sum AS
	SELECT p.name AS product, p.stock, sum(i.amount) AS amount FROM product AS p LEFT JOIN invoice AS i ON i.product = p.name GROUP BY p.name;
SELECT ruststream.derive('product_sales', 'product_sum', key => '{product}');
CREATE VIEW supplier_sum AS SELECT supplier, sum(amount) AS amount FROM product_sales JOIN supply USING (product) GROUP BY supplier;
SELECT ruststream.derive('supplier_sales', 'supplier_sum', key => '{supplier}', target_lag => '10 min');

-- Two materialized views.  The first one lacks an index, and the second one is not derived.
CREATE TABLE customer (name varchar(40) PRIMARY KEY, country text NOT NULL);
INSERT INTO customer SELECT 'customer ' || n, 'NL' FROM generate_series(0, 499) AS n;
INSERT INTO invoice (order_number, customer, product, amount, attempt)
	SELECT -n, 'customer ' || n % 500, 'tray', 12.75, 1 FROM generate_series(1, 20000) AS n;
ANALYZE customer, invoice;
CREATE MATERIALIZED VIEW customer_value AS
	SELECT c.name, c.country, sum(i.amount) AS amount, array_agg(DISTINCT i.product) AS products
	FROM customer AS c JOIN invoice AS i ON i.customer = c.name GROUP BY c.name;
SELECT ruststream.derive('customer_value', target_lag => '2 min');
CREATE MATERIALIZED VIEW low_stock AS SELECT name, stock FROM product WHERE stock < 100;

CREATE SEQUENCE order_number;

CREATE FUNCTION place_order(number bigint) RETURNS text
RETURN ruststream.publish('orders', jsonb_build_object('order', number, 'customer', 'customer ' || number % 50, 'quantity', 1,
	'product', CASE WHEN number % 777 = 0 THEN 'samovar' ELSE (ARRAY['teapot', 'cup', 'kettle'])[1 + number % 3] END));

-- Publish the tasks of one minute.
CREATE PROCEDURE open_shop(minute int) LANGUAGE sql AS $$
SELECT place_order(nextval('order_number')) FROM generate_series(1, (22 + minute / 3 + 12 * sin(minute / 6.0) + minute * 37 % 7)::int);
SELECT ruststream.publish('mails', '{}', group_name => 'receipts') FROM generate_series(1, 10 + minute / 4 + minute * minute % 11);
SELECT ruststream.publish('mails', '{}', group_name => 'newsletter') FROM generate_series(1, 30) WHERE minute BETWEEN 41 AND 50;
$$;

-- Leave some tasks waiting, and return the id of an order that will fail.
CREATE FUNCTION close_shop() RETURNS text LANGUAGE sql AS $$
SELECT ruststream.pause('newsletter');
SELECT ruststream.publish('mails', '{}', group_name => 'newsletter') FROM generate_series(1, 240);
SELECT ruststream.alter_subscription('invoicing', retry_delay => '5 min');
SELECT place_order(5000);
$$;
