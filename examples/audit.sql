/*
 * Audit: record every attempt, including failed ones.
 *
 * If a payment fails, its writes are undone.  ruststream.autonomous commits the
 * record separately, so the record remains.
 */
SELECT ruststream.create_queue('payment');
CREATE TABLE account (name text PRIMARY KEY, balance numeric CHECK (balance >= 0));
CREATE TABLE audit (payment text, attempt int, at timestamptz DEFAULT clock_timestamp());
INSERT INTO account VALUES ('ada', 100), ('grace', 0);

CREATE FUNCTION pay(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM ruststream.autonomous('INSERT INTO audit VALUES ($1, $2)', delivery.id, delivery.attempt);

    UPDATE account SET balance = balance + (task ->> 'amount')::numeric WHERE name = task ->> 'to';
    UPDATE account SET balance = balance - (task ->> 'amount')::numeric WHERE name = task ->> 'from';
END $$;

SELECT ruststream.subscribe('pay', 'payment', 'pay',
    max_attempts => 2, retry_delay => '100 ms');

SELECT ruststream.publish('payment', '{"from": "ada", "to": "grace", "amount": 30}');
SELECT ruststream.publish('payment', '{"from": "ada", "to": "grace", "amount": 500}');

-- Wait for the worker.  Then one payment has been made, and three attempts are on record.
DO $$ BEGIN WHILE EXISTS (SELECT FROM payment WHERE processed_at IS NULL) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;

SELECT * FROM account ORDER BY name;
--  name  | balance
-- -------+---------
--  ada   |      70
--  grace |      30

SELECT payment, attempt FROM audit ORDER BY payment, attempt;
--  payment | attempt
-- ---------+---------
--  1       |       1
--  2       |       1
--  2       |       2
