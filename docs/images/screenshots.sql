-- An hour in the shop of examples/demo/shop.sql, with some more subscriptions.

TRUNCATE orders RESTART IDENTITY;
SELECT ruststream.resume('invoicing');

-- These handlers stand for work that takes a moment.
CREATE FUNCTION send(mail jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.001)';
CREATE FUNCTION search_index(product text) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.001)';
CREATE FUNCTION report() RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.1)';

SELECT ruststream.create_queue('mails', groups => true);
SELECT ruststream.subscribe('receipts', 'mails', 'send');
SELECT ruststream.subscribe('newsletter', 'mails', 'send');
SELECT ruststream.on_change('product', 'search_index');
SELECT ruststream.schedule('nightly_report', '0 3 * * *', 'report');

CREATE SEQUENCE order_number;

CREATE FUNCTION place_order(number bigint) RETURNS text
RETURN ruststream.publish('orders', jsonb_build_object('order', number, 'customer', 'Ada', 'quantity', 1,
	'product', CASE WHEN number % 777 = 0 THEN 'samovar' ELSE (ARRAY['teapot', 'cup', 'kettle'])[1 + number % 3] END));

-- Publish the tasks of one minute.
CREATE PROCEDURE open_shop(minute int) LANGUAGE sql AS $$
SELECT place_order(nextval('order_number')) FROM generate_series(1, (22 + minute / 3 + 12 * sin(minute / 6.0) + minute * 37 % 7)::int);
SELECT ruststream.publish('mails', '{}', group_name => 'receipts') FROM generate_series(1, 10 + minute / 4 + minute * minute % 11);
SELECT ruststream.publish('mails', '{}', group_name => 'newsletter') FROM generate_series(1, 30) WHERE minute > 50;
$$;

-- Leave some tasks waiting, and return the id of an order that will fail.
CREATE FUNCTION close_shop() RETURNS text LANGUAGE sql AS $$
SELECT ruststream.pause('newsletter');
SELECT ruststream.publish('mails', '{}', group_name => 'newsletter') FROM generate_series(1, 1240);
SELECT ruststream.alter_subscription('invoicing', retry_delay => '5 min');
SELECT place_order(5000);
$$;
