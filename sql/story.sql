-- ruststream.why tells how a task has ended, and status counts the dead ones.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA story;
SET search_path = story;
SET DateStyle = ISO;
SET IntervalStyle = postgres;
\pset format unaligned
\pset tuples_only on

CREATE FUNCTION told(queue regclass, id bigint) RETURNS text LANGUAGE sql AS $$
SELECT concat_ws(' | ', cause, regexp_replace(explanation, '\d{4}-[-\d]+ [\d:]+[-+]\d+', 'T', 'g'), remedy)
FROM ruststream.why(queue, id)
$$;
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
    IF task = '"broken"' OR task = '"flaky"' AND d.attempt = 1 THEN
        RAISE 'card declined';
    END IF;
    RETURN CASE task WHEN '"spam"' THEN ruststream.discard() WHEN '"odd"' THEN ruststream.dead_letter('no such user')
        ELSE ruststream.ack() END;
END $$;

-- All forms tell the same story, although their attempt columns differ.
SELECT ruststream.create_queue('locks'), ruststream.create_queue('leases', form => 'lease'),
    ruststream.create_queue('keys', form => 'advisory_lock', lock_key => 'story-{id}');
SELECT count(ruststream.subscribe(q, q::regclass, 'handle', workers => 0, max_attempts => 3, retry_delay => '0'))
FROM unnest('{locks,leases,keys}'::text[]) AS q;
INSERT INTO locks (payload) SELECT to_jsonb(unnest('{fine,flaky,broken,spam,odd,unwanted}'::text[]));
INSERT INTO leases (payload) SELECT payload FROM locks ORDER BY id;
INSERT INTO keys (payload) SELECT payload FROM locks ORDER BY id;
SELECT bool_and(ruststream.cancel(q, 6, 'order withdrawn')) FROM unnest('{locks,leases,keys}'::regclass[]) AS q;
CALL ruststream.drain('locks');
CALL ruststream.drain('leases');
CALL ruststream.drain('keys');
SELECT told('locks', id) FROM locks ORDER BY id;
-- With leases, the remedy of the plain edition also renews the due time.
SELECT q, bool_and(told('locks', id) = replace(replace(told(q::regclass, id), q, 'locks'),
    ', retry_after = greatest(retry_after, pg_catalog.clock_timestamp())', ''))
FROM locks, unnest('{leases,keys}'::text[]) AS q GROUP BY q ORDER BY q;

-- The remedy of a dead task reopens only that task.
SELECT ready, dead FROM ruststream.status WHERE subscription = 'locks';
SELECT remedy FROM ruststream.why('locks', '5') \gexec
SELECT ready, dead FROM ruststream.status WHERE subscription = 'locks';
SELECT cause, substring(explanation FROM 'retention[^,]*') FROM ruststream.why('locks', 999);

-- Dismissing a dead task does not change the number of its attempts.
SELECT ruststream.cancel('locks', 3), ruststream.cancel('leases', 3);
SELECT substring(told(q, 3) FROM 'after \d+ attempts') FROM unnest('{locks,leases}'::regclass[]) AS q;

-- A task that is repeated has no outcome, and gets all its attempts again.
SELECT remedy FROM ruststream.why('leases', 3) \gexec
SELECT outcome IS NULL, attempt FROM leases WHERE id = 3;

-- An attached table may lack the times, the attempt, and the index of the dead tasks.
CREATE TABLE bare (id bigint PRIMARY KEY, name text NOT NULL, ended timestamptz, result varchar(20), payload jsonb);
CREATE INDEX ON bare (name, id) WHERE ended IS NULL;
SELECT ruststream.attach_queue('bare', 'id', group_column => 'name', processed_at_column => 'ended',
    outcome_column => 'result', payload_column => 'payload');
SELECT ruststream.subscribe('bare_a', 'bare', NULL), ruststream.subscribe('bare_b', 'bare', NULL);
INSERT INTO bare VALUES (1, 'bare_a', now(), NULL), (2, 'bare_a', now(), 'dead'), (3, 'bare_a', NULL, 'dead'),
    (4, 'bare_b', now(), 'dead'), (5, 'bare_b', now(), 'dead');
SELECT told('bare', 1);
SELECT subscription, ready, dead FROM ruststream.status WHERE subscription LIKE 'bare%' ORDER BY 1;
SELECT dead FROM ruststream.stat_queue WHERE queue = 'bare'::regclass;

-- A large table needs that index.
ALTER TABLE bare SET (fillfactor = 10);
INSERT INTO bare SELECT n, 'bare_a', now(), 'completed', to_jsonb(repeat('x', 800)) FROM generate_series(10, 1100) AS n;
SELECT ready, dead, explanation FROM ruststream.status WHERE subscription = 'bare_a';
CREATE INDEX ON bare (name, id) WHERE ended IS NOT NULL AND result = 'dead';
SELECT ready, dead, explanation FROM ruststream.status WHERE subscription = 'bare_a';

SELECT count(ruststream.unsubscribe(s)) FROM unnest('{locks,leases,keys,bare_a,bare_b}'::text[]) AS s;
DROP SCHEMA story CASCADE;
