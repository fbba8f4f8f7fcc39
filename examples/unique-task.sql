/*
 * A task that is not enqueued twice.
 *
 * A queue is a table, so a unique index refuses duplicates, even those of concurrent transactions.
 * With keep_processed, a finished task also counts, until you purge it.
 *
 * A running task counts too.  So if a task means "this has changed", use coalescing instead.
 */
SELECT ruststream.create_queue('welcome', keep_processed => true);
CREATE UNIQUE INDEX ON welcome ((payload ->> 'customer'));

CREATE TABLE greeted (customer int);
CREATE FUNCTION greet(task jsonb) RETURNS void LANGUAGE sql AS $$ INSERT INTO greeted VALUES ((task ->> 'customer')::int) $$;
SELECT ruststream.subscribe('greet', 'welcome', 'greet');

-- publish would raise an error for a duplicate, so use INSERT.
INSERT INTO welcome (payload) VALUES ('{"customer": 1}'), ('{"customer": 1}') ON CONFLICT DO NOTHING;
DO $$ BEGIN WHILE EXISTS (SELECT FROM welcome WHERE processed_at IS NULL) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;

INSERT INTO welcome (payload) VALUES ('{"customer": 1}'), ('{"customer": 2}') ON CONFLICT DO NOTHING;
DO $$ BEGIN WHILE EXISTS (SELECT FROM welcome WHERE processed_at IS NULL) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;

SELECT * FROM greeted ORDER BY customer;
--  customer
-- ----------
--         1
--         2
