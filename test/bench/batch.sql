-- Batches: the handler receives the rows as one array and writes all results with one
-- statement.  The queue has the row lock form.
CREATE FUNCTION work_batch(tasks task[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO result (task, amount) SELECT t.id, (t.payload ->> 'amount')::int FROM unnest(tasks) AS t;
END $$;

-- This warns that two subscriptions share the queue, but only one runs at a time.
SET client_min_messages = error;
SELECT ruststream.subscribe('batch', 'task', 'work_batch', batch_size => 1, transactional => false);
RESET client_min_messages;
SELECT ruststream.pause('batch');
