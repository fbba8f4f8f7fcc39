/*
 * Two jobs for each row of one table: invoice each order, and mail each order.
 *
 * A row is one task, and goes to one handler.  So the second job gets its own queue, which a trigger fills.
 * Each job then fails and retries without the other.
 */
CREATE TABLE orders (order_id int PRIMARY KEY, invoiced_at timestamptz);
CREATE INDEX ON orders (order_id) WHERE invoiced_at IS NULL;
CREATE TABLE done (job text, order_id int);

-- The first job uses the table itself.
CREATE FUNCTION invoice(o orders) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO done VALUES ('invoice', o.order_id);
END $$;
SELECT ruststream.attach_queue('orders', 'order_id', processed_at_column => 'invoiced_at');
SELECT ruststream.subscribe('invoicing', 'orders', 'invoice');
INSERT INTO orders SELECT generate_series(1, 100);

-- The second job gets the id of each order.
SELECT ruststream.create_queue('order_mail', payload_type => 'int');
CREATE FUNCTION mail(order_id int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO done VALUES ('mail', order_id);
END $$;
SELECT ruststream.subscribe('mailing', 'order_mail', 'mail');

-- With SECURITY DEFINER, the writers of orders need no privilege on the queue.
CREATE FUNCTION enqueue_mail() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO public.order_mail (payload) VALUES (new.order_id);
    RETURN NULL;
END $$;
-- Otherwise any role could forge tasks with a trigger on its own table.
REVOKE EXECUTE ON FUNCTION enqueue_mail() FROM PUBLIC;

BEGIN;
CREATE TRIGGER enqueue_mail AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION enqueue_mail();
-- If logical replication fills this table but not the queue, the trigger fires only after this command:
--     ALTER TABLE orders ENABLE ALWAYS TRIGGER enqueue_mail;

-- Leave this out if old orders need no mail.  Writers wait until the commit, so each order gets one task.
INSERT INTO order_mail (payload) SELECT order_id FROM orders;
COMMIT;

INSERT INTO orders SELECT generate_series(101, 200);

-- Wait for both jobs.
CALL ruststream.wait_for('invoicing', '1 min');
CALL ruststream.wait_for('mailing', '1 min');

SELECT job, count(*) AS runs, count(DISTINCT order_id) AS orders FROM done GROUP BY job ORDER BY job;
--    job   | runs | orders
-- ---------+------+--------
--  invoice |  200 |    200
--  mail    |  200 |    200
