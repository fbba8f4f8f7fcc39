-- A claim for several rows of a queue with partition keys or FIFO groups gets that many rows, one
-- of each ordering group, and holds only the group locks of these rows.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_ordering_group_claims;
SET search_path = rs_ordering_group_claims;

SELECT ruststream.create_queue('keys', partition_key => true, retention => '0'), ruststream.create_queue('runs', partition_key => true, retention => '0'),
	ruststream.create_queue('leased', partition_key => true, form => 'lease', retention => '0'), ruststream.create_queue('fifo', groups => true, fifo => true, retention => '0');
SELECT ruststream.subscribe(q, q::regclass, NULL, coalescing => q = 'runs', group_name => CASE q WHEN 'fifo' THEN '*' END, on_error => 'retry_after')
FROM unnest('{keys,runs,leased,fifo}'::text[]) AS q;

-- Replace the rows of all queues.  The payload is the name of the ordering group.
CREATE FUNCTION fill(rows int, ordering_group text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	TRUNCATE keys, runs, leased, fifo RESTART IDENTITY;
	EXECUTE format('INSERT INTO keys (partition_key, payload) SELECT s, to_jsonb(s) FROM generate_series(1, %s) AS i, concat(%s) AS s', rows, ordering_group);
	INSERT INTO runs (partition_key, payload) SELECT partition_key, payload FROM keys ORDER BY id;
	INSERT INTO leased (partition_key, payload) SELECT partition_key, payload FROM keys ORDER BY id;
	INSERT INTO fifo (group_name, payload) SELECT partition_key, payload FROM keys ORDER BY id;
END $$;
CREATE VIEW group_locks AS SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ExclusiveLock' AND pid = pg_backend_pid();

-- Claim three times from each queue.  A row of "keys" is a head if no earlier row has its key.
CREATE VIEW claims AS
SELECT q, ARRAY[count(*) FILTER (WHERE n = 1), count(*) FILTER (WHERE n = 2), count(*) FILTER (WHERE n = 3)] AS rows,
	count(DISTINCT c.payload) AS ordering_group, count(*) FILTER (WHERE c.id::bigint IN (SELECT min(id) FROM keys GROUP BY partition_key)) AS heads
FROM unnest('{keys,runs,leased,fifo}'::text[]) AS q, unnest('{100,500,100}'::int[]) WITH ORDINALITY AS a (asked, n), ruststream.claim(q, asked) AS c
GROUP BY q ORDER BY q;

-- 230 ordering groups, in turn.  The third claim finds only rows behind those that the transaction
-- has.
SELECT fill(460, 'i % 230');
BEGIN;
TABLE claims;
-- A FIFO group has two locks.
TABLE group_locks;
ROLLBACK;

-- The same behind a long ordering group.
SELECT fill(960, 'CASE WHEN i <= 501 THEN 0 ELSE i % 230 END');
BEGIN;
TABLE claims;
ROLLBACK;

-- A more urgent row does not start a second delivery of a key, but follows the settlement.
SELECT fill(2, 'i');
BEGIN;
SELECT id FROM ruststream.claim('keys', 10);
INSERT INTO keys (partition_key, retry_after, priority, payload) VALUES ('1', DEFAULT, 1, '0'), ('2', DEFAULT, 1, '0');
UPDATE keys SET priority = 2 WHERE id <= 2;
SELECT id FROM ruststream.claim('keys', 10);
SELECT ruststream.settle('keys', '1');
SELECT id FROM ruststream.claim('keys', 10);
ROLLBACK;

-- The claim revokes an expired lease behind a head.
SELECT fill(4, 'i % 2');
UPDATE leased SET locked_until = '2000-01-01' WHERE id > 2;
SELECT id FROM ruststream.claim('leased', 10);
SELECT id FROM leased WHERE locked_until IS NULL ORDER BY id;

-- Rows without a key are claimed once.  A row that is not due holds back no row of its key.
TRUNCATE keys RESTART IDENTITY;
INSERT INTO keys (partition_key, priority, retry_after, payload)
VALUES ('a', 1, 'infinity', '0'), ('a', 2, DEFAULT, '0'), (NULL, 2, DEFAULT, '0'), ('b', 2, DEFAULT, '0'), (NULL, 2, DEFAULT, '0');
INSERT INTO keys (partition_key, priority, payload) SELECT 'b', 2, '0' FROM generate_series(1, 50);
BEGIN;
SELECT id FROM ruststream.claim('keys', 10);
TABLE group_locks;
ROLLBACK;

-- Shared commits are full.
CREATE TABLE effect (xact xid8 DEFAULT pg_current_xact_id());
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO rs_ordering_group_claims.effect DEFAULT VALUES';
SELECT fill(100, 'i');
SELECT ruststream.unsubscribe(q), ruststream.subscribe(q, q::regclass, 'handle', workers => 0, coalescing => q = 'runs',
	group_name => CASE q WHEN 'fifo' THEN '*' END, on_error => 'retry_after', deliveries_per_commit => 50, max_commit_wait => '60 s')
FROM unnest('{keys,runs,fifo}'::text[]) AS q;
CALL ruststream.drain('keys');
CALL ruststream.drain('runs');
CALL ruststream.drain('fifo');
SELECT array_agg(n) AS deliveries_per_commit FROM (SELECT count(*) AS n FROM effect GROUP BY xact) AS c;

DROP SCHEMA rs_ordering_group_claims CASCADE;
