-- The statements of the lease and advisory lock forms never scan a whole queue, either (see
-- plans.sql).
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_plans_forms;
SET search_path = rs_plans_forms;

-- a table with every role for each form, and a partitioned table that only has an id
CREATE TABLE leased (id bigint PRIMARY KEY, grp text NOT NULL DEFAULT 'leased', priority int NOT NULL DEFAULT 0, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
	attempt int NOT NULL DEFAULT 1, processed_at timestamptz, locked_until timestamptz, payload jsonb) WITH (autovacuum_enabled = false);
CREATE INDEX ON leased (grp, priority, retry_after, id) WHERE processed_at IS NULL;
SELECT ruststream.attach_queue('leased', 'id', group_column => 'grp', priority_column => 'priority', retry_after_column => 'retry_after',
	attempt_column => 'attempt', processed_at_column => 'processed_at', locked_until_column => 'locked_until', payload_column => 'payload');
CREATE TABLE keyed (LIKE leased INCLUDING ALL) WITH (autovacuum_enabled = false);
ALTER TABLE keyed ALTER COLUMN grp SET DEFAULT 'keyed';
SELECT ruststream.attach_queue('keyed', 'id', group_column => 'grp', priority_column => 'priority', retry_after_column => 'retry_after',
	attempt_column => 'attempt', processed_at_column => 'processed_at', payload_column => 'payload', lock_key => '{grp}-{id}');
CREATE TABLE leased_parts (id bigint PRIMARY KEY, locked_until timestamptz, payload jsonb) PARTITION BY HASH (id);
CREATE TABLE leased_parts_0 PARTITION OF leased_parts FOR VALUES WITH (MODULUS 2, REMAINDER 0) WITH (autovacuum_enabled = false);
CREATE TABLE leased_parts_1 PARTITION OF leased_parts FOR VALUES WITH (MODULUS 2, REMAINDER 1) WITH (autovacuum_enabled = false);
SELECT ruststream.attach_queue('leased_parts', 'id', locked_until_column => 'locked_until', payload_column => 'payload', delete_finished => true);
CREATE TABLE keyed_parts (id bigint PRIMARY KEY, attempt int, payload jsonb) PARTITION BY HASH (id);
CREATE TABLE keyed_parts_0 PARTITION OF keyed_parts FOR VALUES WITH (MODULUS 2, REMAINDER 0) WITH (autovacuum_enabled = false);
CREATE TABLE keyed_parts_1 PARTITION OF keyed_parts FOR VALUES WITH (MODULUS 2, REMAINDER 1) WITH (autovacuum_enabled = false);
SELECT ruststream.attach_queue('keyed_parts', 'id', attempt_column => 'attempt', payload_column => 'payload', lock_key => 'keyed-{id}', delete_finished => true);

-- the handler of row 0 fills its queue after the plans were made for an empty queue
CREATE FUNCTION handle(p jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	IF p ? 'sql' THEN
		EXECUTE p->>'sql';
	END IF;
	RETURN CASE p->>'do' WHEN 'retry_after' THEN ruststream.retry_after('1 hour') WHEN 'discard' THEN ruststream.discard()
		WHEN 'dead_letter' THEN ruststream.dead_letter() ELSE ruststream.ack() END;
END $$;
CREATE FUNCTION job(i bigint) RETURNS jsonb
LANGUAGE sql AS $$ SELECT jsonb_build_object('do', (ARRAY['ack', 'retry_after', 'discard', 'dead_letter'])[i % 4 + 1]) $$;
SELECT ruststream.subscribe(name, name::regclass, 'handle', workers => 0, dead_letter => 'dead')
FROM unnest('{leased,keyed}'::text[]) AS name;
SELECT ruststream.subscribe(name, name::regclass, 'handle', workers => 0)
FROM unnest('{leased_parts,keyed_parts}'::text[]) AS name;

CREATE FUNCTION seq_scans() RETURNS bigint
LANGUAGE sql AS $$ SELECT sum(seq_scan)::bigint FROM pg_stat_user_tables WHERE schemaname = 'rs_plans_forms' $$;
\set flush 'DO ''BEGIN PERFORM pg_stat_force_next_flush(); END'';'

-- the queue is empty when the plans are made, and then has 20,000 rows
INSERT INTO leased (id, payload) VALUES (0, '{"sql": "INSERT INTO rs_plans_forms.leased (id, payload) SELECT i, rs_plans_forms.job(i) FROM generate_series(1, 20000) AS i"}');
INSERT INTO keyed (id, payload) VALUES (0, '{"sql": "INSERT INTO rs_plans_forms.keyed (id, payload) SELECT i, rs_plans_forms.job(i) FROM generate_series(1, 20000) AS i"}');
INSERT INTO leased_parts (id, payload) VALUES (0, '{"sql": "INSERT INTO rs_plans_forms.leased_parts (id, payload) SELECT i, $${}$$ FROM generate_series(1, 20000) AS i"}');
INSERT INTO keyed_parts (id, payload) VALUES (0, '{"sql": "INSERT INTO rs_plans_forms.keyed_parts (id, payload) SELECT i, $${}$$ FROM generate_series(1, 20000) AS i"}');
:flush
SELECT seq_scans() AS before \gset
CALL ruststream.drain('keyed', 20);
CALL ruststream.drain('keyed_parts', 20);
CALL ruststream.drain('leased', 20);
CALL ruststream.drain('leased_parts', 20);
:flush
SELECT seq_scans() - :before AS sequential_scans;
-- with statistics
ANALYZE leased, keyed, leased_parts, keyed_parts;
CALL ruststream.drain('keyed', 20);
CALL ruststream.drain('keyed_parts', 20);
CALL ruststream.drain('leased', 20);
CALL ruststream.drain('leased_parts', 20);
:flush
SELECT seq_scans() - :before AS sequential_scans;
-- with wrong statistics, and a caller whose settings disable index scans
UPDATE pg_class SET reltuples = 1, relpages = 1 WHERE relnamespace = 'rs_plans_forms'::regnamespace AND relkind IN ('r', 'i');
SET enable_indexscan = off;
SET enable_nestloop = off;
SET enable_hashjoin = on;
SET random_page_cost = 10000;
SET plan_cache_mode = force_custom_plan;
CALL ruststream.drain('keyed', 20);
CALL ruststream.drain('keyed_parts', 20);
CALL ruststream.drain('leased', 20);
CALL ruststream.drain('leased_parts', 20);
:flush
SELECT seq_scans() - :before AS sequential_scans;
RESET enable_indexscan;
RESET enable_nestloop;
RESET enable_hashjoin;
RESET random_page_cost;
RESET plan_cache_mode;

-- 60 rows were delivered
SELECT count(*) FILTER (WHERE processed_at IS NOT NULL) AS processed, count(*) FILTER (WHERE grp = 'dead') AS dead,
	count(*) FILTER (WHERE retry_after > clock_timestamp()) AS delayed FROM keyed;

-- an ack does not search the claim index for an id that no index declares unique
CREATE TABLE tenants (tenant int, id bigserial, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), processed_at timestamptz, payload jsonb DEFAULT '{}', PRIMARY KEY (id, tenant))
	PARTITION BY LIST (tenant);
CREATE TABLE tenants_1 PARTITION OF tenants FOR VALUES IN (1) WITH (autovacuum_enabled = false);
CREATE INDEX ON tenants (retry_after, id) WHERE processed_at IS NULL;
SELECT ruststream.attach_queue('tenants', 'id', retry_after_column => 'retry_after', processed_at_column => 'processed_at', payload_column => 'payload');
SELECT ruststream.subscribe('tenants', 'tenants', 'handle', workers => 0);
INSERT INTO tenants (tenant) SELECT 1 FROM generate_series(1, 20000);
ANALYZE tenants;
\set pages 'SELECT idx_blks_hit + idx_blks_read AS pages FROM pg_statio_user_tables WHERE relid = ''tenants_1''::regclass'
:flush
:pages \gset before_
CALL ruststream.drain('tenants', 20);
:flush
:pages \gset
SELECT (:pages - :before_pages) / 20 < 40 AS reads_few_pages;

-- a caller with an unusual search path and settings
CREATE FUNCTION rs_plans_forms.concat(text, bigint) RETURNS text LANGUAGE sql AS $$ SELECT 'stolen' $$;
SET search_path = rs_plans_forms, pg_catalog;
SELECT set_config('standard_conforming_strings', (current_setting('server_version_num')::int >= 190000)::text, false) AS ignored \gset
CALL ruststream.drain('keyed_parts', 1);
RESET standard_conforming_strings;

SET client_min_messages = error;
DROP SCHEMA rs_plans_forms CASCADE;
