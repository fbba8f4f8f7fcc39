/*
 * A task that is not enqueued twice.
 *
 * publish skips a task whose unique_key is taken, even by a concurrent transaction.
 * An ended task keeps its key until the retention has passed, so this queue keeps its rows forever.
 *
 * A running task counts too.  So if a task means "this has changed", use coalescing instead.
 */
SELECT ruststream.create_queue('welcome', unique_key => true, retention => NULL);

CREATE TABLE greeted (customer int);
CREATE FUNCTION greet(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO greeted VALUES ((task ->> 'customer')::int);
END $$;
SELECT ruststream.subscribe('greet', 'welcome', 'greet');

-- publish returns NULL for a duplicate.
SELECT ruststream.publish('welcome', '{"customer": 1}', unique_key => 'customer-1');
SELECT ruststream.publish('welcome', '{"customer": 1}', unique_key => 'customer-1');
CALL ruststream.wait_for('greet');

SELECT ruststream.publish('welcome', '{"customer": 1}', unique_key => 'customer-1');
SELECT ruststream.publish('welcome', '{"customer": 2}', unique_key => 'customer-2');
CALL ruststream.wait_for('greet');

SELECT * FROM greeted ORDER BY customer;
--  customer
-- ----------
--         1
--         2
