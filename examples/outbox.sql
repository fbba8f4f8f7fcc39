/*
 * Outbox: call an HTTP service after each order, and lose no call.
 *
 * The call is a task that commits together with the order.  A worker outside the
 * server makes the call, so no transaction is open while the service answers:
 *
 *     export RUSTSTREAM_HTTP_SECRET=whsec_$(openssl rand -base64 32)
 *     ruststream work postgres:///shop webhook --url https://example.com/orders --concurrency 20
 *
 * The worker signs each call with that secret.  If the service needs a token, put
 * "Bearer TOKEN" into the variable RUSTSTREAM_HEADER_SHOP, and add the option
 * --http-headers Authorization=RUSTSTREAM_HEADER_SHOP.
 *
 * If a call fails, the worker tries again after a growing delay.  A call can arrive
 * twice, for example after a crash, so the service should remember each Idempotency-Key.
 */
SELECT ruststream.create_queue('outbox', form => 'lease');
SELECT ruststream.subscribe('webhook', 'outbox', handler => NULL);

CREATE TABLE orders (order_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer text, total numeric);

-- With SECURITY DEFINER, the writers of orders need no privilege on the queue.
CREATE FUNCTION announce_order() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM ruststream.publish('public.outbox', to_jsonb(NEW));
    RETURN NULL;
END $$;
-- Otherwise any role could forge calls with a trigger on its own table.
REVOKE EXECUTE ON FUNCTION announce_order() FROM PUBLIC;
CREATE TRIGGER announce_order AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION announce_order();
-- If logical replication fills this table but not the queue, the trigger fires only after this command:
--     ALTER TABLE orders ENABLE ALWAYS TRIGGER announce_order;

-- The order that rolls back is not announced.
INSERT INTO orders (customer, total) VALUES ('Ada', 19.90);
BEGIN;
INSERT INTO orders (customer, total) VALUES ('Grace', 5.00);
ROLLBACK;

SELECT payload ->> 'customer' AS customer, payload ->> 'total' AS total FROM outbox;
--  customer | total
-- ----------+-------
--  Ada      | 19.90
