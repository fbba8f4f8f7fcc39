-- ruststream.rehearse runs a handler on a task, and rolls back everything.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE regress_ruststream_app LOGIN;
RESET client_min_messages;
CREATE SCHEMA rs_rehearse AUTHORIZATION regress_ruststream_app;
\set admin :USER
\c - regress_ruststream_app
SET search_path = rs_rehearse;

CREATE TABLE stock (item text PRIMARY KEY, amount int CHECK (amount >= 0) );
CREATE TABLE moved (item text REFERENCES stock DEFERRABLE INITIALLY DEFERRED);
INSERT INTO stock VALUES ('book', 2), ('pen', 1);
SELECT ruststream.create_queue('orders', keep_processed => true);
CREATE TABLE dead (LIKE orders INCLUDING ALL);
CREATE FUNCTION ship(task orders) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	RAISE NOTICE 'attempt %', ruststream.attempt();
	RAISE WARNING 'shipping %', task.payload ->> 'item';
	DELETE FROM stock WHERE item = 'pen';
	UPDATE stock SET amount = amount - (task.payload ->> 'amount')::int WHERE item = task.payload ->> 'item';
	INSERT INTO moved SELECT item FROM stock;
	INSERT INTO moved VALUES (task.payload ->> 'item');
	RETURN CASE WHEN task.payload ? 'later' THEN ruststream.retry_after('1 h') ELSE ruststream.ack() END;
END $$;
SELECT ruststream.subscribe('ship', 'orders', 'ship', workers => 0, max_attempts => 2, dead_letter => 'dead');
INSERT INTO orders (payload) VALUES ('{"item": "book", "amount": 1}'), ('{"item": "book", "amount": 3}'),
	('{"item": "book", "amount": 1, "later": true}'), ('{"item": "sofa", "amount": 1}');
INSERT INTO orders (payload, attempt, retry_after) VALUES ('{"item": "book", "amount": 3}', 2, 'infinity');

-- rehearse does not report changes that the transaction made before the call.
BEGIN;
UPDATE stock SET amount = 2;
SELECT i, outcome, error, notices, jsonb_pretty(changes) AS changes, duration IS NOT NULL AS lasted
FROM generate_series(1, 5) AS i, ruststream.rehearse('ship', i::text);
COMMIT;
\x
SELECT outcome, error, context FROM ruststream.rehearse('ship', '2');
\x
SELECT * FROM stock ORDER BY item;
SELECT count(*) FROM moved;
SELECT id, attempt, processed_at FROM orders ORDER BY id;

-- A batch with one row.
CREATE FUNCTION ship_all(tasks orders[]) RETURNS void LANGUAGE sql AS 'INSERT INTO moved SELECT ''book'' FROM unnest(tasks)';
SELECT ruststream.subscribe('all', 'orders', 'ship_all', workers => 0, batch_size => 10, transactional => false);
SELECT outcome, changes FROM ruststream.rehearse('all', '1');

-- errors
SELECT ruststream.rehearse('ship', '7');
SELECT ruststream.rehearse('ship', 'x');
SELECT ruststream.rehearse('none', '1');
SELECT ruststream.create_queue('leased', form => 'lease');
CREATE PROCEDURE steps(task leased) LANGUAGE plpgsql AS 'BEGIN COMMIT; END';
SELECT ruststream.subscribe('steps', 'leased', 'steps', workers => 0, transactional => false);
SELECT ruststream.rehearse('steps', '1');

-- rehearse refuses a session that has switched to the subscription's owner, for example by SET
-- ROLE, because the handler could get the privileges of the role that logged in.
\c - :admin
SELECT ruststream.rehearse('ship', '1');
SET ROLE regress_ruststream_app;
SELECT ruststream.rehearse('ship', '1');
RESET ROLE;
SET SESSION AUTHORIZATION regress_ruststream_app;
SELECT ruststream.rehearse('ship', '1');
RESET SESSION AUTHORIZATION;

SET client_min_messages = error;
DROP SCHEMA rs_rehearse CASCADE;
DROP ROLE regress_ruststream_app;
