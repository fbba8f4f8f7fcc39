-- For test/bench/cpu: print the CPU time of publish_many for 10,000 tasks, divided by that of one INSERT of these rows.
SET client_min_messages = error;
SELECT ruststream.create_queue('many', unique_key => true) \gset
CREATE TEMPORARY TABLE input AS
SELECT array_agg(jsonb_build_object('n', n)) AS payloads, array_agg('key ' || n) AS keys,
	array_agg(jsonb_build_object('unique_key', 'key ' || n)) AS options
FROM generate_series(1, 10000) AS n;
CREATE FUNCTION pg_temp.cost(command text) RETURNS numeric LANGUAGE plpgsql AS $$
DECLARE
	began bigint;
BEGIN
	TRUNCATE many;
	began := split_part(pg_read_file('/proc/self/schedstat'), ' ', 1);
	EXECUTE command || ' FROM input';
	RETURN split_part(pg_read_file('/proc/self/schedstat'), ' ', 1)::bigint - began;
END $$;
SELECT format('| %s, %s | %s |', current_database(), name, round(percentile_disc(0.5) WITHIN GROUP (
	ORDER BY pg_temp.cost('SELECT ruststream.publish_many' || arguments) / pg_temp.cost('INSERT INTO many ' || rows)), 2))
FROM generate_series(1, 21), (VALUES
	('without keys', $$('many', payloads)$$, '(payload) SELECT unnest(payloads)'),
	('unique keys', $$('many', payloads, options => options)$$,
		'(payload, unique_key) SELECT unnest(payloads), unnest(keys)')) AS v (name, arguments, rows)
GROUP BY name;
DROP TABLE many;
