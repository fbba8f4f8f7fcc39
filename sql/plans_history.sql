-- A delivery reads few blocks, also if the statistics say that all rows have ended.  Each partial
-- index then seems empty, so the planner could scan any of them for a single row.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_plans_history;
SET search_path = rs_plans_history;

CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS '';
CREATE VIEW blocks AS SELECT heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit AS blocks
FROM pg_statio_user_tables WHERE schemaname = 'rs_plans_history';

-- Create a queue with history, and add a backlog after the statistics were taken.
CREATE PROCEDURE prepare(shape text, settings text, key name)
LANGUAGE plpgsql AS $$
DECLARE
	fill text := format('INSERT INTO jobs (processed_at, payload %s) SELECT $1, ''1'' %s FROM generate_series(1, 20000) AS i',
		', ' || key, CASE WHEN key IS NOT NULL THEN ', i' END);
BEGIN
	EXECUTE format('SELECT ruststream.create_queue(''jobs'', %s)', shape);
	ALTER TABLE jobs SET (autovacuum_enabled = false);
	EXECUTE fill USING now();
	ANALYZE jobs;
	EXECUTE fill USING NULL::timestamptz;
	EXECUTE format('SELECT ruststream.subscribe(''history'', ''jobs'', ''handle'', workers => 0 %s)', ', ' || settings);
END $$;

\set ECHO none
\pset tuples_only
\pset format unaligned
SELECT format('CALL prepare(%L, %L, %L)', shape, settings, key),
	'SELECT FROM pg_stat_force_next_flush()',
	'CREATE TEMP TABLE before AS TABLE blocks',
	'CALL ruststream.drain(''history'', 20)',
	'SELECT FROM pg_stat_force_next_flush()',
	format('SELECT %L, %L, (SELECT count(outcome) FROM jobs), (blocks - (TABLE before)) / 20 < 80 AS few FROM blocks', shape, settings),
	'SELECT FROM ruststream.unsubscribe(''history'')', 'DROP TABLE jobs, before'
FROM (VALUES
	('form => ''row_lock''', NULL, NULL),
	('form => ''lease''', NULL, NULL),
	('form => ''advisory_lock'', lock_key => ''{id}'', partition_key => true', NULL, 'partition_key'),
	('groups => true, fifo => true, form => ''lease''', 'group_name => ''*'', on_error => ''retry_after''', 'group_name'),
	('partition_key => true', 'coalescing => true', 'partition_key'),
	('partition_key => true, form => ''lease''', 'fair => true', 'partition_key'),
	('partition_key => true, form => ''lease''', 'workers_per_key => 2', 'partition_key')) AS v (shape, settings, key) \gexec
\set ECHO all

DROP SCHEMA rs_plans_history CASCADE;
