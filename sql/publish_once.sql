-- The arguments run_at and unique_key of publish.  unique-key.spec has the races.
\set VERBOSITY terse
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_publish_once;
SET search_path = rs_publish_once;
SET client_min_messages = warning;
CREATE FUNCTION work(jsonb) RETURNS ruststream.outcome
	RETURN CASE WHEN $1 = '0' THEN ruststream.dead_letter() ELSE ruststream.ack() END;
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', unique_key => true), 'work', workers => 0);

-- Each variant passes both arguments on.
SELECT ruststream.publish('jobs', '0', run_at => '2000-01-01', unique_key => 'dead');
SELECT ruststream.publish('jobs', '1'::json, run_at => '2001-01-01', unique_key => 'it''s done');
SELECT ruststream.publish('jobs'::regclass, NULL, run_at => '2200-01-01', unique_key => 'waits');
SELECT ruststream.publish('jobs', '1', run_at => '2002-01-01') FROM generate_series(1, 2);
CALL ruststream.drain('jobs');
SELECT id, unique_key, retry_after, outcome FROM jobs ORDER BY id;

-- A key is taken while its row exists, and is free once that is pruned.
SELECT k, ruststream.publish('jobs', '1', unique_key => k) FROM unnest('{dead,it''s done,waits}'::text[]) AS k;
UPDATE jobs SET processed_at = processed_at - interval '2 days';
CALL ruststream.drain('jobs');
SELECT k, ruststream.publish('jobs', '1', unique_key => k) FROM unnest('{dead,it''s done,waits}'::text[]) AS k;
SELECT ruststream.publish('jobs', NULL, unique_key => 'alone');

-- Another unique index still raises its error.
CREATE UNIQUE INDEX ON jobs (payload);
SELECT ruststream.publish('jobs', '1', unique_key => 'new');

SELECT ruststream.publish('jobs', '2', delay => '1 s', run_at => now());
SELECT ruststream.publish('jobs', '2', run_at => 'infinity');
SELECT ruststream.publish(ruststream.create_queue('keyless'), '2', unique_key => 'a');
DROP INDEX jobs_unique_key_idx;
SELECT ruststream.publish('jobs', '2', unique_key => 'new');

-- With partitions, a key is unique per value of the partition columns, so publish must know these values.
CREATE TABLE parts (id serial, tenant int DEFAULT 1, grp text, once varchar(10), payload jsonb, PRIMARY KEY (id, tenant, grp),
	UNIQUE (once, tenant, grp)) PARTITION BY HASH (tenant, grp);
CREATE TABLE parts_0 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE parts_1 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
CREATE INDEX ON parts (grp, id);
CREATE INDEX ON parts (grp, tenant, id);
SELECT ruststream.attach_queue('parts', 'id', group_column => 'grp', partition_key_column => 'tenant', payload_column => 'payload',
	unique_key_column => 'once', delete_finished => true);
SELECT g, t, ruststream.publish('parts', '1', g, partition_key => t, unique_key => 'welcome')
FROM (VALUES ('a', 1), ('a', 2), ('b', 1), ('a', 1), ('b', 1)) AS v (g, t);
SELECT ruststream.publish('parts', '1', 'a', unique_key => 'welcome');
SELECT ruststream.publish('parts', '1', 'a', run_at => now());

DROP SCHEMA rs_publish_once CASCADE;
