-- The queue "task" again, with a partition key of its own for each task.
SELECT ruststream.create_queue('by_key', partition_key => true, retention => '0');
CREATE SEQUENCE key_number;
ALTER TABLE by_key ALTER partition_key SET DEFAULT nextval('key_number'),
	SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0);

CREATE FUNCTION work(t by_key) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO result (task, amount) VALUES (t.id, (t.payload ->> 'amount')::int);
END $$;

SELECT ruststream.subscribe('by_key', 'by_key', 'work(by_key)');
SELECT ruststream.pause('by_key');
