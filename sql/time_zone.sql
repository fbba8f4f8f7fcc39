-- Queues work in a time zone whose offset PostgreSQL prints, but refuses to read.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_time_zone;
SET search_path = rs_time_zone;
SET TimeZone = 20;
SET DateStyle = SQL;

CREATE FUNCTION handle(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE sql AS 'SELECT 1 / task::int';
SELECT ruststream.create_queue('far', 'lease', partition_key => true);
SELECT ruststream.subscribe('far', 'far', 'handle', workers => 0, fair => true, lease => '1 h', retry_delay => '1 h');
SELECT count(ruststream.publish('far', to_jsonb(i / 3), delay => '0', partition_key => i::text)) FROM generate_series(1, 5) AS i;
CALL ruststream.drain('far');
SELECT id, attempt, processed_at IS NOT NULL AS is_processed FROM far ORDER BY id;
UPDATE far SET processed_at = processed_at - interval '25 h';
CALL ruststream.drain('far');
SELECT count(*) FROM far;

-- The rate limit and the session's cursor are read again, also in another zone.
SET TimeZone = 120;
SELECT ruststream.subscribe('limited', ruststream.create_queue('limited', 'lease'), NULL, lease => '1 h', rate_limit => 1, rate_period => '1 h');
SELECT count(ruststream.publish('limited', '1', delay => '0')) FROM generate_series(1, 2);
SELECT ruststream.settle('limited', id, ruststream.retry(), lease) FROM ruststream.claim('limited');
RESET TimeZone;
SELECT id FROM ruststream.claim('limited');

DROP SCHEMA rs_time_zone CASCADE;
