-- The queue of test/bench/history, with a paused subscription for each case.
CREATE EXTENSION ruststream;
SET client_min_messages = error;
SELECT ruststream.create_queue('task' :arguments);
CREATE TABLE result (task bigint NOT NULL, amount int NOT NULL, at timestamptz NOT NULL DEFAULT clock_timestamp());

CREATE FUNCTION work(t task) RETURNS void LANGUAGE plpgsql
AS $$ BEGIN INSERT INTO result (task, amount) VALUES (t.id, (t.payload ->> 'amount')::int); END $$;

SELECT ruststream.subscribe('single', 'task', 'work'), ruststream.pause('single');
SELECT ruststream.subscribe('shared', 'task', 'work', deliveries_per_commit => 50), ruststream.pause('shared');
\ir batch.sql
SELECT ruststream.alter_subscription('batch', batch_size => 100);
