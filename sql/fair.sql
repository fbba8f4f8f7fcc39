-- With "fair", partition keys take turns.  test/t/order/fair.pl tests workers, changing sessions and large
-- queues.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_fair;
SET search_path = rs_fair;

-- The payload of a row is its key and its number within that key.  "-" stands for no key.
CREATE FUNCTION add(queue text, key text, rows int, priority int DEFAULT 0, due timestamptz DEFAULT clock_timestamp()) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('INSERT INTO %s (partition_key, priority, retry_after, payload)
		SELECT nullif($1, ''-''), $3, $4, to_jsonb($1 || i) FROM generate_series(1, $2) AS i', queue) USING key, rows, priority, due;
END $$;
CREATE TABLE log (n serial, task text);
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS $$ INSERT INTO rs_fair.log (task) VALUES (task ->> 0) $$;
CREATE FUNCTION delivered() RETURNS text LANGUAGE sql AS $$
	WITH d AS (DELETE FROM log RETURNING *) SELECT string_agg(task, ' ' ORDER BY n) FROM d $$;
-- Create a queue and its subscription, in which key "a" has a backlog.
CREATE FUNCTION make(name text, form ruststream.form DEFAULT 'row_lock') RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.create_queue(name, form, partition_key => true, retention => '0');
	PERFORM ruststream.subscribe(name, name::regclass, 'handle', workers => 0, fair => true, lease => '1 h');
	PERFORM add(name, 'a', 200);
END $$;
CREATE FUNCTION claimed(name text, rows int) RETURNS text LANGUAGE sql AS $$
	SELECT string_agg(payload ->> 0, ' ' ORDER BY (payload ->> 0) COLLATE "C") FROM ruststream.claim(name, rows) $$;

-- Priorities order only the rows of one key.  The rows without a key share one turn.
SELECT make('locked'), make('leased', 'lease');
SELECT add(q, '-', 3), add(q, 'c', 2, 9), add(q, 'b', 1, 9), add(q, 'b', 2, 5) FROM unnest('{locked,leased}'::text[]) AS q;
UPDATE locked SET payload = '"b3"' WHERE partition_key = 'b' AND priority = 9;
UPDATE leased SET payload = '"b3"' WHERE partition_key = 'b' AND priority = 9;
CALL ruststream.drain('locked', 13);
SELECT delivered();
DO $$ BEGIN
	FOR i IN 1..13 LOOP
		PERFORM handle(payload), ruststream.settle('leased', id, lease => lease) FROM ruststream.claim('leased');
	END LOOP;
END $$;
SELECT delivered();

-- Each drain continues the turns of the last one.
SELECT make('single'), add('single', 'b', 2), add('single', '-', 2);
CALL ruststream.drain('single', 1);
CALL ruststream.drain('single', 1);
CALL ruststream.drain('single', 1);
CALL ruststream.drain('single', 1);
CALL ruststream.drain('single', 1);
SELECT delivered();

-- Keys without a due row get no turn.  Rows that wait hold back no row of their key.
SELECT make('waiting'), add('waiting', 'b', 250, 0, 'infinity'), add('waiting', 'c', 250, 0, 'infinity'),
	add('waiting', 'c', 1, 1), add('waiting', 'e', 2, 0, '2000-01-01'), add('waiting', '-', 1, 0, 'infinity');
SELECT count(add('waiting', 'd' || i, 1, 0, 'infinity')) FROM generate_series(1, 1500) AS i;
CALL ruststream.drain('waiting', 6);
SELECT delivered();
-- The same if only a few rows are due.
DELETE FROM waiting WHERE partition_key = 'a';
SELECT add('waiting', 'f', 2), add('waiting', '-', 2), add('waiting', 'a', 2), add('waiting', 'd5', 2);
CALL ruststream.drain('waiting');
SELECT delivered();

-- A claim takes one row of each key, and skips the keys that are held.
SELECT make('held', 'lease'), add('held', 'b', 2), add('held', 'c', 2), add('held', 'd', 2);
SELECT claimed('held', 1);
SELECT claimed('held', 2);
UPDATE held SET locked_until = '2000-01-01' WHERE partition_key = 'b' AND locked_until IS NOT NULL;
SELECT claimed('held', 10);
SELECT claimed('held', 10);
-- Rows without a key fill only the places that the keys leave.
SELECT make('loose'), add('loose', '-', 9), add('loose', 'b', 1), add('loose', 'c', 1);
CALL ruststream.drain('loose', 1);
BEGIN;
SELECT claimed('loose', 4);
SELECT claimed('loose', 3);
ROLLBACK;

-- wait uses up no turn.
SELECT make('waited', 'lease'), add('waited', 'b', 1);
CALL ruststream.wait('waited', '0');
SELECT claimed('waited', 1), delivered();

-- A commit that comes early leaves their turns to the rows that it releases.
SELECT make('shared'), add('shared', 'c', 2), add('shared', 'b', 2);
CREATE FUNCTION slow(task jsonb) RETURNS void LANGUAGE sql AS $$ SELECT rs_fair.handle(task); SELECT pg_sleep(0.002) $$;
SELECT ruststream.alter_subscription('shared', handler => 'slow', deliveries_per_commit => 10, max_commit_wait => '1 ms');
CALL ruststream.drain('shared', 7);
SELECT delivered();

-- A batch or a run is one turn.
SELECT make('batched'), add('batched', 'b', 2), add('batched', 'c', 2);
CREATE FUNCTION handle_all(tasks batched[]) RETURNS void LANGUAGE sql AS $$
	INSERT INTO rs_fair.log (task) SELECT string_agg(payload ->> 0, '+') FROM unnest(tasks) $$;
SELECT ruststream.alter_subscription('batched', handler => 'handle_all', batch_size => 2, transactional => false);
CALL ruststream.drain('batched', 6);
SELECT delivered();
SELECT make('runs'), add('runs', 'c', 2), add('runs', 'b', 3), ruststream.alter_subscription('runs', coalescing => true);
CALL ruststream.drain('runs');
SELECT delivered();

-- A row that comes back keeps its key's next turn, and does not wait for the backlog.
SELECT make('retried'), add('retried', 'b', 2);
CREATE FUNCTION retry_once(task jsonb) RETURNS ruststream.outcome LANGUAGE sql AS $$
	SELECT CASE WHEN task = '"b1"' AND ruststream.attempt() = 1 THEN ruststream.retry() ELSE ruststream.ack() END
	FROM rs_fair.handle(task) $$;
SELECT ruststream.alter_subscription('retried', handler => 'retry_once', transactional => false);
CALL ruststream.drain('retried', 6);
SELECT delivered();

-- The turns follow the collation of the key's column, and survive a change of its type.
SELECT make('typed'), add('typed', 'B', 2), add('typed', 'c', 2);
ALTER TABLE typed ALTER partition_key TYPE text COLLATE "C";
CALL ruststream.drain('typed', 4);
ALTER TABLE typed ALTER partition_key TYPE int USING ascii(partition_key);
CALL ruststream.drain('typed', 2);
SELECT delivered();

-- New keys that keep rising do not keep a round from ending.  This returns how many tasks overtake the
-- task of an old key, while each claimed task is replaced by running the statement "arrival".
CREATE FUNCTION overtaking(queue text, arrival text, backlog int DEFAULT 5, rows int DEFAULT 1) RETURNS int
LANGUAGE plpgsql AS $$
DECLARE
	task record;
	count int := 0;
BEGIN
	FOR i IN 1..backlog LOOP
		EXECUTE format(arrival, queue) USING 1000 + i;
	END LOOP;
	FOR i IN 1..4 * backlog LOOP
		FOR task IN SELECT * FROM ruststream.claim(queue, rows) LOOP
			IF task.payload = '1000' THEN
				RETURN count;
			END IF;
			PERFORM ruststream.settle(queue, task.id, lease => task.lease);
			count := count + 1;
			EXECUTE format(arrival, queue) USING 1000 + backlog + count;
		END LOOP;
		IF i = 1 THEN
			EXECUTE format(arrival, queue) USING 1000;
		END IF;
	END LOOP;
	RETURN NULL;
END $$;
SELECT count(ruststream.subscribe(q, ruststream.create_queue(q, 'lease', partition_key => true, retention => '0'), NULL, fair => true, lease => '1 h'))
FROM unnest('{rising,below_last,several,falling_ids,reminders}'::text[]) AS q;
SELECT add('below_last', 'z', 3), add('several', 'z', 3), add('falling_ids', 'z', 3);
INSERT INTO reminders (partition_key, payload, retry_after) SELECT i, to_jsonb(i), 'infinity' FROM generate_series(1000, 1030) AS i;
SELECT q, overtaking(q, 'INSERT INTO %s (partition_key, payload) VALUES ($1, to_jsonb($1))', rows => rows)
FROM (VALUES ('rising', 1), ('below_last', 1), ('several', 2)) AS v (q, rows);
SELECT overtaking('falling_ids', 'INSERT INTO %s (id, partition_key, payload) VALUES (-$1, $1, to_jsonb($1))');
SELECT overtaking('reminders', 'UPDATE %s SET retry_after = clock_timestamp() WHERE partition_key = $1::text');
-- The same holds for the turns of FIFO groups.
SELECT ruststream.subscribe('streams', ruststream.create_queue('streams', 'lease', groups => true, fifo => true, retention => '0'), NULL,
	group_name => '*', lease => '1 h', on_error => 'retry_after');
INSERT INTO streams (group_name, payload) VALUES ('z', '0');
SELECT overtaking('streams', 'INSERT INTO %s (id, group_name, payload) VALUES (-$1, $1, to_jsonb($1))', 35) <= 3 * 35 AS ends;

-- A new key ahead of the position joins the round, also after other new keys have done so.
SELECT make('joined'), add('joined', 'b', 3), add('joined', 'd', 3);
CALL ruststream.drain('joined', 2);
SELECT add('joined', 'c', 1);
CALL ruststream.drain('joined', 1);
SELECT add('joined', 'e', 1);
CALL ruststream.drain('joined', 2);
SELECT delivered();
-- If only a row for the next round is due, the claim begins that round.
DELETE FROM joined;
SELECT add('joined', 'f', 1);
CALL ruststream.drain('joined', 1);
SELECT delivered();

-- Refusals.
\set VERBOSITY default
\set SHOW_CONTEXT never
SELECT ruststream.create_queue('no_keys', retention => '0'), ruststream.create_queue('fifo', groups => true, fifo => true, retention => '0'),
	ruststream.create_queue('advisory', 'advisory_lock', partition_key => true, lock_key => '{id}', retention => '0');
SELECT ruststream.subscribe('refused', 'no_keys', NULL, fair => true);
SELECT ruststream.subscribe('refused', 'fifo', NULL, fair => true);
SELECT ruststream.subscribe('refused', 'advisory', NULL, fair => true);

DROP SCHEMA rs_fair CASCADE;
