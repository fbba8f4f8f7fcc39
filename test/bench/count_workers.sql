-- Print how many sessions wait to write to the table result.  The caller has locked it, and expects :workers sessions.
PREPARE waiting AS
SELECT count(*) FROM pg_locks
WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database()) AND relation = 'result'::regclass
	AND mode = 'RowExclusiveLock' AND NOT granted;

SET bench.workers = :workers;
DO $$
DECLARE
	waiting bigint;
BEGIN
	LOOP
		EXECUTE 'EXECUTE waiting' INTO waiting;
		EXIT WHEN waiting >= current_setting('bench.workers')::int OR clock_timestamp() > now() + '30 s';
		PERFORM pg_sleep(0.01);
	END LOOP;
	-- Give surplus workers the time to arrive.
	PERFORM pg_sleep(0.05);
END $$;
EXECUTE waiting;
