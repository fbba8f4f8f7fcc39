-- The tables for the benchmark of the extension's workers against clients outside the server.
-- Run this as role bench, which is not a superuser.
SELECT ruststream.create_queue('task', retention => '0');

-- Dead entries at the front of the index slow down every claim, most of all those of the
-- clients.  So vacuum as early as possible, as for any busy queue.
ALTER TABLE task SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000,
	autovacuum_vacuum_cost_delay = 0);

-- One row for each processed task, with the time.  The benchmark computes the rates from it.
CREATE TABLE result (
	task bigint NOT NULL,
	amount int NOT NULL,
	at timestamptz NOT NULL DEFAULT clock_timestamp()
);

CREATE FUNCTION work(t task) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO result (task, amount) VALUES (t.id, (t.payload ->> 'amount')::int);
END $$;

SELECT ruststream.subscribe('task', 'task', 'work(task)');
SELECT ruststream.pause('task');

-- The same queue in the two other claim forms.
SELECT ruststream.create_queue('leased', form => 'lease', retention => '0');
SELECT ruststream.create_queue('keyed', form => 'advisory_lock', lock_key => 'tasks-{id}', retention => '0');
ALTER TABLE leased SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000,
	autovacuum_vacuum_cost_delay = 0);
ALTER TABLE keyed SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000,
	autovacuum_vacuum_cost_delay = 0);

CREATE FUNCTION work(t leased) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO result (task, amount) VALUES (t.id, (t.payload ->> 'amount')::int);
END $$;
CREATE FUNCTION work(t keyed) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO result (task, amount) VALUES (t.id, (t.payload ->> 'amount')::int);
END $$;

SELECT ruststream.subscribe('leased', 'leased', 'work(leased)');
SELECT ruststream.pause('leased');
SELECT ruststream.subscribe('keyed', 'keyed', 'work(keyed)');
SELECT ruststream.pause('keyed');
