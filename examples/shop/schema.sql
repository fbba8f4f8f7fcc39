CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer text NOT NULL,
    cents int NOT NULL,
    placed_at timestamptz NOT NULL DEFAULT now(),
    invoiced_at timestamptz
);
CREATE TABLE invoice (order_id bigint PRIMARY KEY, cents bigint NOT NULL);
CREATE TABLE export (task_id bigint PRIMARY KEY, content jsonb);
CREATE TABLE report (until timestamptz PRIMARY KEY, orders bigint NOT NULL, cents bigint NOT NULL);
CREATE TABLE subscriber (address text PRIMARY KEY);
INSERT INTO subscriber SELECT format('reader%s@example.com', i) FROM generate_series(1, 2000) AS i;

-- An invoice needs only the database, so its handler is in SQL.  It adds 20% tax.
CREATE FUNCTION make_invoice(task orders) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO invoice VALUES (task.id, round(task.cents * 1.2));
END $$;

-- Each order whose invoiced_at is NULL is a task.
CREATE INDEX ON orders (id) WHERE invoiced_at IS NULL;
SELECT ruststream.attach_queue('orders', id_column => 'id', processed_at_column => 'invoiced_at');
SELECT ruststream.subscribe('invoicing', 'orders', 'make_invoice');
