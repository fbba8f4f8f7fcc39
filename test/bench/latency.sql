-- Measure the time from a publish to the start of its handler.  Run this as role bench.
SELECT ruststream.create_queue('quiet');
CREATE TABLE latency (ms double precision NOT NULL);
CREATE FUNCTION note_latency(task jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO latency SELECT extract(epoch FROM clock_timestamp() - (task ->> 'at')::timestamptz) * 1000
$$;
SELECT ruststream.subscribe('quiet', 'quiet', 'note_latency');
