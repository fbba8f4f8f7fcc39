-- One measurement of script/bench: a new queue with :tasks tasks, and a paused subscription.
-- :queue and :subscription are further arguments, each after a comma.
SET client_min_messages = error;
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS task, result CASCADE;
SELECT ruststream.create_queue('task' :queue);

-- Dead entries at the front of the index slow down every claim, most of all those of the
-- clients.  So vacuum as early as possible, as for any busy queue.
ALTER TABLE task SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000,
	autovacuum_vacuum_cost_delay = 0);

-- One row for each processed task, with the time.  The benchmark computes the rates from it.
CREATE TABLE result (
	task bigint NOT NULL,
	amount int NOT NULL DEFAULT 0,
	at timestamptz NOT NULL DEFAULT clock_timestamp()
);

SELECT :'subscription' ~ 'batch_size' AS has_batches, :'queue' ~ 'partition_key' AS has_keys \gset
\if :has_batches
	CREATE FUNCTION work(tasks task[]) RETURNS void LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO result (task, amount) SELECT t.id, (t.payload ->> 'amount')::int FROM unnest(tasks) AS t;
	END $$;
\else
	CREATE FUNCTION work(t task) RETURNS void LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO result (task, amount) VALUES (t.id, (t.payload ->> 'amount')::int);
	END $$;
\endif
SELECT ruststream.subscribe('task', 'task', 'work' :subscription), ruststream.pause('task');

\if :has_keys
	INSERT INTO task (payload, partition_key)
	SELECT jsonb_build_object('amount', i), i % 10 FROM generate_series(1, :tasks) AS i;
\else
	INSERT INTO task (payload) SELECT jsonb_build_object('amount', i) FROM generate_series(1, :tasks) AS i;
\endif
VACUUM (ANALYZE) task, result;
CHECKPOINT;
