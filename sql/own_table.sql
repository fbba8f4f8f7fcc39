-- What attach_queue and status tell the owner of an application's table.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA own_table;
SET search_path = own_table;
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on

-- The hint for a composite key works, although the column has duplicates.
CREATE TABLE line (order_id int, n int, sent_at timestamptz, PRIMARY KEY (order_id, n));
INSERT INTO line VALUES (1, 1), (1, 2);
CREATE FUNCTION hint_of(statement text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	hint text;
BEGIN
	EXECUTE statement;
EXCEPTION WHEN object_not_in_prerequisite_state THEN
	GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
	RETURN hint;
END $$;
SELECT hint_of($$SELECT ruststream.attach_queue('line', 'order_id', processed_at_column => 'sent_at')$$) AS hint \gset
\echo :hint
SELECT substring(:'hint' FROM 'ALTER TABLE .* UNIQUE') \gexec
CREATE INDEX ON line (task_id) WHERE sent_at IS NULL;
SELECT ruststream.attach_queue('line', 'task_id', processed_at_column => 'sent_at');

-- While tasks without a time wait, status says what is missing.
SELECT ruststream.subscribe('sending', 'line', NULL);
SELECT state, ready, explanation FROM ruststream.status WHERE subscription = 'sending';
ALTER TABLE line ADD created_at timestamptz DEFAULT now(), ADD result text;
SELECT ruststream.attach_queue('line', 'task_id', processed_at_column => 'sent_at', outcome_column => 'result',
	published_at_column => 'created_at');
SELECT state, ready, explanation FROM ruststream.status WHERE subscription = 'sending';

-- redrive takes the queue, whose name status does not show otherwise.
UPDATE line SET sent_at = now(), result = 'dead', created_at = '2020-01-01';
SELECT explanation FROM ruststream.status WHERE subscription = 'sending';
SELECT 'SELECT ' || substring(explanation FROM 'ruststream.redrive\(.*\)') FROM ruststream.status WHERE subscription = 'sending' \gexec
-- Without retry_after, the wait of a redriven task counts from published_at.
SELECT oldest > '1 day' FROM ruststream.status WHERE subscription = 'sending';

SELECT ruststream.unsubscribe('sending');
DROP SCHEMA own_table CASCADE;
