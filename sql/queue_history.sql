-- Define queues with an outcome, a retention and unique keys.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_history;
SET search_path = rs_history;
\pset format unaligned
\pset tuples_only on
\set SHOW_CONTEXT never
CREATE VIEW indexes AS SELECT indexdef FROM pg_indexes WHERE schemaname = 'rs_history' ORDER BY indexname;
CREATE VIEW retention AS SELECT extract(epoch FROM retention)::int / 3600 AS hours
	FROM ruststream_internal.queue WHERE relation = to_regclass('jobs');

-- create_queue makes each index once, and keeps the storage parameters that the owner has changed.
SELECT ruststream.create_queue('mail', groups => true, unique_key => true, retention => NULL);
ALTER TABLE mail SET (autovacuum_vacuum_threshold = 7);
SELECT ruststream.create_queue('mail', groups => true, unique_key => true, retention => NULL);
TABLE indexes;
SELECT reloptions FROM pg_class WHERE oid = 'mail'::regclass;
SELECT d ~ 'outcome_column => ''outcome'', unique_key_column => ''unique_key''\)' FROM ruststream.definitions() AS d WHERE d ~ 'rs_history';

-- Repeating it only lengthens the retention.  The call from definitions() can shorten it.
RESET client_min_messages;
SELECT ruststream.create_queue('jobs') \; TABLE retention;
SELECT ruststream.create_queue('jobs', retention => '2 days') \; TABLE retention;
SELECT ruststream.create_queue('jobs') \; TABLE retention;
SELECT replace(d, '2 days', '1 hour') FROM ruststream.definitions() AS d WHERE d ~ 'rs_history.jobs' \gexec
TABLE retention;
SELECT ruststream.create_queue('jobs', retention => NULL);
SELECT ruststream.create_queue('jobs', retention => '0') \; SELECT hours IS NULL FROM retention;
SELECT ruststream.create_queue('jobs', retention => '-1 s');
SELECT ruststream.create_queue('jobs', retention => '100000 years');
SET client_min_messages = warning;

-- attach_queue refuses columns that cannot hold each outcome, or cannot be cleared.
CREATE TABLE orders (id int PRIMARY KEY, "Ended" timestamptz, "How" varchar(9), "Key" varchar(40), short varchar(8),
	number int, filled text NOT NULL DEFAULT '', other text);
CREATE INDEX ON orders (id) WHERE "Ended" IS NULL;
\set attach 'SELECT ruststream.attach_queue(''orders'', ''id'', processed_at_column => ''Ended'''
SELECT ruststream.attach_queue('orders', 'id', delete_finished => true, outcome_column => 'How');
SELECT ruststream.attach_queue('orders', 'id', delete_finished => true, retention => '1 h');
\set VERBOSITY sqlstate
:attach, retention => '-1 s');
:attach, outcome_column => 'number');
:attach, outcome_column => 'short');
:attach, outcome_column => 'filled');
:attach, unique_key_column => 'number');
:attach, unique_key_column => 'filled');
\set VERBOSITY default

-- It names each missing index, although similar ones exist, and accepts those of its hints.
CREATE INDEX ON orders ("Ended") WHERE "Ended" IS NULL;
CREATE INDEX ON orders ("Key");
CREATE UNIQUE INDEX ON orders ("Key") WHERE "Ended" IS NULL;
CREATE UNIQUE INDEX ON orders ("Key", number);
:attach, retention => '1 h');
:attach, outcome_column => 'How', unique_key_column => 'Key', retention => '1 h');
CREATE INDEX ON orders ("Ended") WHERE "Ended" IS NOT NULL AND ("How" IS NULL OR "How" <> 'dead');
CREATE INDEX ON orders (id) WHERE "Ended" IS NOT NULL AND "How" = 'dead';
CREATE UNIQUE INDEX ON orders ("Key") WHERE "Key" IS NOT NULL;

-- A queue with subscriptions can gain an outcome column, and follow its rename, but not lose it.
CREATE FUNCTION give_up(orders) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.dead_letter()';
SELECT ruststream.subscribe('history', 'orders', 'give_up', workers => 0);
:attach, outcome_column => 'How', unique_key_column => 'Key', retention => '1 h');
SET client_min_messages = error;
:attach, retention => '1 h');
ALTER TABLE orders RENAME "How" TO outcome;
ALTER TABLE orders RENAME "Key" TO key;
:attach, outcome_column => 'other');
:attach, outcome_column => 'outcome', unique_key_column => 'key', retention => '0');
INSERT INTO orders (id) VALUES (1);
CALL ruststream.drain('history');
SELECT id, outcome FROM orders;

-- Unique keys allow partitions by a tenant, but not by a time or the id, at any level.
CREATE TABLE parted (id int GENERATED ALWAYS AS IDENTITY, tenant int, day date, key text, PRIMARY KEY (id, tenant, day))
	PARTITION BY LIST (tenant);
\set attach 'SELECT ruststream.attach_queue(''parted'', ''id'', delete_finished => true, unique_key_column => ''key'')'
CREATE TABLE part PARTITION OF parted DEFAULT PARTITION BY RANGE (day);
:attach;
DROP TABLE part;
CREATE TABLE part PARTITION OF parted DEFAULT PARTITION BY HASH (id);
:attach;
DROP TABLE part;
:attach;
CREATE UNIQUE INDEX ON parted (key, tenant);
:attach;

-- A retention that would delete the lines of an order gets a warning.  A retention of zero is refused.
CREATE TABLE sale (id int PRIMARY KEY, ended_at timestamptz);
CREATE INDEX ON sale (id) WHERE ended_at IS NULL;
CREATE INDEX ON sale (ended_at);
CREATE TABLE line (sale int REFERENCES sale ON DELETE CASCADE);
SET client_min_messages = warning;
SELECT ruststream.attach_queue('sale', 'id', processed_at_column => 'ended_at');
SELECT ruststream.attach_queue('sale', 'id', processed_at_column => 'ended_at', retention => '1 day');
SELECT ruststream.attach_queue('sale', 'id', processed_at_column => 'ended_at', retention => '0');

SELECT ruststream.unsubscribe('history');
DROP SCHEMA rs_history CASCADE;
