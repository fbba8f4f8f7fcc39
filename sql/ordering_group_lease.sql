-- FIFO groups and partition keys in the lease form.  While any row of a group or key holds a lease,
-- no other row of it is claimed.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_ordering_group;
SET search_path = rs_ordering_group;

SELECT ruststream.create_queue('fifo', 'lease', groups => true, fifo => true, retention => '0');
SELECT ruststream.create_queue('keys', 'lease', partition_key => true, retention => '0');

CREATE TABLE noted (n int GENERATED ALWAYS AS IDENTITY, ordering_group text, job text, attempt int);
CREATE FUNCTION work(p jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_ordering_group.noted (ordering_group, job, attempt) VALUES (p->>'ordering_group', p->>'job', d.attempt);
	IF d.attempt > coalesce((p->>'until')::int, 1000) THEN
		RETURN ruststream.ack();
	END IF;
	CASE p->>'do'
		WHEN 'fail' THEN RAISE EXCEPTION 'failed';
		WHEN 'retry' THEN RETURN ruststream.retry();
		WHEN 'retry_after' THEN RETURN ruststream.retry_after('1 hour');
		WHEN 'dead_letter' THEN RETURN ruststream.dead_letter();
		ELSE RETURN ruststream.ack();
	END CASE;
END $$;
CREATE FUNCTION handled() RETURNS text
LANGUAGE sql AS $$
	WITH gone AS (DELETE FROM rs_ordering_group.noted RETURNING *)
	SELECT string_agg(coalesce(ordering_group, '-') || job || CASE attempt WHEN 1 THEN '' ELSE '#' || attempt END, ' ' ORDER BY n) FROM gone $$;
CREATE FUNCTION add(queue regclass, ordering_group text, job text, payload jsonb DEFAULT '{}', priority int DEFAULT 0, delay interval DEFAULT NULL) RETURNS void
LANGUAGE sql AS $$
	SELECT ruststream.publish(queue, payload || jsonb_build_object('ordering_group', ordering_group, 'job', job), CASE queue WHEN 'rs_ordering_group.fifo'::regclass THEN ordering_group END,
		priority, delay, NULL, CASE queue WHEN 'rs_ordering_group.keys'::regclass THEN ordering_group END) $$;

SELECT ruststream.subscribe('a', 'fifo', 'work', workers => 0, on_error => 'retry', retry_delay => '50 ms');
SELECT ruststream.subscribe('all', 'fifo', 'work', workers => 0, group_name => '*', dead_letter => 'dead', retry_delay => '50 ms', on_error => 'retry');
SELECT ruststream.subscribe('keys', 'keys', 'work', workers => 0, on_error => 'retry', retry_delay => '0');

-- order, retries that keep their place, and delays
SELECT count(add(q, l, i::text, priority => 3 - i / 3)) FROM generate_series(1, 4) AS i, unnest('{a,b}'::text[]) AS l, unnest('{fifo,keys}'::regclass[]) AS q;
CALL ruststream.drain('a', 2);
CALL ruststream.drain('a');
SELECT handled();
CALL ruststream.drain('all');
SELECT handled();
CALL ruststream.drain('keys');
SELECT handled();
SELECT add('fifo', 'a', '1', '{"do": "fail", "until": 2}'), add('fifo', 'a', '2', '{"do": "retry_after"}'), add('fifo', 'a', '3'), add('fifo', 'a', '4', priority => 1);
SET client_min_messages = error;
CALL ruststream.drain('a');
RESET client_min_messages;
SELECT handled(), count(*) AS left FROM fifo;
DELETE FROM fifo;
SELECT add('fifo', 'a', '1', '{"do": "dead_letter"}'), add('fifo', 'a', '2');
CALL ruststream.drain('all');
SELECT handled(), group_name, locked_until IS NULL AS free FROM fifo;
DELETE FROM fifo;
SELECT add('keys', 'a', '1', '{"do": "fail", "until": 2}'), add('keys', 'a', '2', delay => '1 hour'), add('keys', 'a', '3'), add('keys', 'a', '4', priority => 1);
SET client_min_messages = error;
CALL ruststream.drain('keys');
RESET client_min_messages;
SELECT handled(), count(*) AS left FROM keys;
DELETE FROM keys;

-- a lease on any row of a group or key keeps all its rows from being claimed; a lease that has
-- ended, or one of another group or key, does not
SELECT add('fifo', 'a', '1', priority => 1), add('fifo', 'a', '2', priority => 2), add('fifo', 'a', '3', priority => 3), add('fifo', 'b', '1');
UPDATE fifo SET locked_until = now() + interval '1 hour' WHERE priority = 2;
CALL ruststream.drain('a');
SELECT handled(), count(*) AS left FROM fifo;
CALL ruststream.drain('all');
SELECT handled(), count(*) AS left FROM fifo;
UPDATE fifo SET locked_until = now() WHERE priority = 2;
CALL ruststream.drain('all');
SELECT handled(), count(*) AS left FROM fifo;
SELECT add('keys', 'a', '1', priority => 1), add('keys', 'a', '2', priority => 2), add('keys', 'a', '3', priority => 3), add('keys', 'b', '1', priority => 4),
	add('keys', NULL, '1'), add('keys', NULL, '2', priority => 1);
UPDATE keys SET locked_until = now() + interval '1 hour' WHERE partition_key = 'a' AND priority = 2 OR partition_key IS NULL AND priority = 0;
CALL ruststream.drain('keys');
SELECT handled(), count(*) AS left FROM keys;
UPDATE keys SET locked_until = now();
CALL ruststream.drain('keys');
SELECT handled(), count(*) AS left FROM keys;
-- the first due rows all belong to a leased key, so the claim must search for other keys
SELECT count(add('keys', 'a', i::text)) FROM generate_series(1, 100) AS i;
SELECT count(add('keys', 'k' || lpad(i::text, 3, '0'), '', priority => 1, delay => CASE i % 20 WHEN 0 THEN NULL ELSE interval '1 hour' END)) FROM generate_series(1, 100) AS i;
SELECT add('keys', NULL, '', priority => 2);
UPDATE keys SET locked_until = now() + interval '1 hour' WHERE id = (SELECT min(id) FROM keys);
CALL ruststream.drain('keys');
SELECT handled(), count(*) AS left FROM keys;

SET client_min_messages = error;
DROP SCHEMA rs_ordering_group CASCADE;
