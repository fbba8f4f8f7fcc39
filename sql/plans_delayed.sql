-- Claims jump over the partition keys and FIFO groups whose rows all wait, and miss no due row.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_plans_delayed;
SET search_path = rs_plans_delayed;

CREATE FUNCTION blocks(queue regclass) RETURNS numeric LANGUAGE sql AS $$
	SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class
	WHERE oid = queue OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = queue) $$;
-- Make six claims without a settlement, and roll them back.  Return the keys or groups of their rows,
-- and whether they have read fewer than 1,000 blocks on average.
CREATE FUNCTION claims(queue text, rows int DEFAULT 1, OUT claimed text, OUT is_cheap boolean)
LANGUAGE plpgsql AS $$
DECLARE
	before numeric := blocks(queue);
	names text[];
BEGIN
	FOR i IN 1..6 LOOP
		names := names || ARRAY(
			SELECT coalesce("row" ->> 'partition_key', "row" ->> 'group_name') FROM ruststream.claim(queue, rows));
	END LOOP;
	claimed := (SELECT string_agg(name, ' ' ORDER BY name) FROM unnest(names) AS name);
	is_cheap := blocks(queue) - before < 6 * 1000;
	RAISE raise_exception;
EXCEPTION
	WHEN raise_exception THEN NULL;
END $$;

-- 3,000 keys wait.  One has a backlog, which hides the due rows of two others.  These two keys also
-- have a more urgent row that waits.
CREATE TABLE task (key text, priority int NOT NULL DEFAULT 0, due timestamptz NOT NULL DEFAULT clock_timestamp());
INSERT INTO task SELECT i, 0, '3000-01-01' FROM generate_series(1000, 3999) AS i ORDER BY i % 20, i;
INSERT INTO task SELECT '20005' FROM generate_series(1, 150);
INSERT INTO task VALUES ('1500', 1, '2000-01-01'), ('3500', 2, DEFAULT);

SELECT ruststream.create_queue('leased', 'lease', partition_key => true, retention => '0'),
	ruststream.create_queue('locked', partition_key => true, groups => true);
SELECT ruststream.subscribe(q, q::regclass, NULL, lease => '1 h') FROM unnest('{leased,locked}'::text[]) AS q;
INSERT INTO leased (partition_key, priority, retry_after) TABLE task;
INSERT INTO locked (group_name, partition_key, priority, retry_after) SELECT 'locked', * FROM task;
CREATE VIEW both_forms AS SELECT claims('leased')::text AS leased, claims('locked')::text AS locked, claims('leased', 10)::text AS several;
TABLE both_forms;
SELECT ruststream.alter_subscription(q, fair => true) FROM unnest('{leased,locked}'::text[]) AS q;
TABLE both_forms;
SELECT ruststream.alter_subscription('leased', workers_per_key => 2), ruststream.alter_subscription('locked', coalescing => true);
TABLE both_forms;

-- A repeated call makes no second delay index.  Claims also work without that index,
-- and if the backlog consists of rows whose delay is over.
SELECT ruststream.create_queue('locked', partition_key => true, groups => true);
SELECT indexdef FROM pg_indexes WHERE schemaname = 'rs_plans_delayed' AND tablename = 'locked' AND indexdef LIKE '%published_at%';
DROP INDEX locked_group_name_case_partition_key_idx;
UPDATE leased SET retry_after = '2000-01-01', published_at = '1999-01-01' WHERE partition_key = '20005';
ANALYZE leased, locked;
TABLE both_forms;

-- Such a backlog needs no scan of the index, which long keys make large.  Each of its rows is in
-- another block, so a claim must not list them twice.
TRUNCATE leased;
ALTER INDEX leased_partition_key_priority_retry_after_id_idx SET (fillfactor = 10);
ALTER TABLE leased SET (fillfactor = 20);
INSERT INTO leased (published_at, partition_key, retry_after)
SELECT '1999-01-01', CASE WHEN i % 6 = 0 THEN '25' ELSE rpad(i::text, 400) END, now() + i % 6 * interval '1 day' FROM generate_series(1000, 3999) AS i;
SELECT claims('leased');

-- A table without priorities, whose keys are not text, and which has no published_at.
CREATE TABLE attached (id serial PRIMARY KEY, partition_key int, due timestamptz NOT NULL);
CREATE INDEX ON attached (due, id);
CREATE INDEX ON attached (partition_key, due, id);
SELECT ruststream.attach_queue('attached', 'id', partition_key_column => 'partition_key', retry_after_column => 'due', delete_finished => true);
SELECT ruststream.subscribe('attached', 'attached', NULL);
INSERT INTO attached (partition_key, due) SELECT key::int, due FROM task;
SELECT claims('attached');

-- In a FIFO group, the row that waits blocks the less urgent one.
SELECT ruststream.create_queue('fifo', 'lease', groups => true, fifo => true, retention => '0');
SELECT ruststream.subscribe('fifo', 'fifo', NULL, group_name => '*', on_error => 'retry_after', lease => '1 h');
INSERT INTO fifo (group_name, priority, retry_after) TABLE task UNION ALL VALUES ('3000', 0, '2000-01-01'::timestamptz);
SELECT claims('fifo'), claims('fifo', 10);
-- Each group comes due earlier than the one before it.
TRUNCATE fifo;
INSERT INTO fifo (group_name, retry_after) SELECT i, now() + (1900 - i) * interval '1 h' FROM generate_series(1000, 1900) AS i;
SELECT claims('fifo');

DROP SCHEMA rs_plans_delayed CASCADE;
