-- The lease form with each outcome, transactional and not.  Each test shows the trace of a delivery
-- and then the tables.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_lease;
SET search_path = rs_lease;

-- a table with every role, which deletes finished rows; dead letters go to another group
CREATE TABLE "full" (id bigint PRIMARY KEY, group_name text NOT NULL, priority int NOT NULL DEFAULT 0, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
	attempt int NOT NULL DEFAULT 1, headers jsonb, payload jsonb, locked_until timestamptz);
CREATE INDEX ON "full" (group_name, priority, retry_after, id);
SELECT ruststream.attach_queue('full', 'id', group_column => 'group_name', priority_column => 'priority',
	retry_after_column => 'retry_after', attempt_column => 'attempt', headers_column => 'headers',
	payload_column => 'payload', locked_until_column => 'locked_until', delete_finished => true);

-- a table that keeps finished rows; dead tasks end in their rows
CREATE TABLE kept (id bigint PRIMARY KEY, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), attempt int,
	processed_at timestamptz, payload jsonb, locked_until timestamptz, outcome text);
CREATE INDEX ON kept (retry_after, id) WHERE processed_at IS NULL;
CREATE INDEX ON kept (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('kept', 'id', retry_after_column => 'retry_after',
	attempt_column => 'attempt', processed_at_column => 'processed_at', outcome_column => 'outcome', payload_column => 'payload', locked_until_column => 'locked_until');

-- a table with only an id and a payload
CREATE TABLE bare (id bigint PRIMARY KEY, payload jsonb, locked_until timestamptz);
SELECT ruststream.attach_queue('bare', 'id', payload_column => 'payload', locked_until_column => 'locked_until', delete_finished => true);

-- the writes of handlers
CREATE TABLE effect (id text, attempt int);

-- This handler writes, and then returns the outcome in its payload.
CREATE FUNCTION handle(job jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_lease.effect VALUES (d.id, d.attempt);
	IF job ? 'sql' THEN
		EXECUTE job->>'sql';
	END IF;
	CASE job->>'do'
		WHEN 'ack' THEN RETURN ruststream.ack();
		WHEN 'retry' THEN RETURN ruststream.retry(job->>'reason');
		WHEN 'retry_after' THEN RETURN ruststream.retry_after((job->>'delay')::interval, job->>'reason');
		WHEN 'discard' THEN RETURN ruststream.discard(job->>'reason');
		WHEN 'dead_letter' THEN RETURN ruststream.dead_letter(job->>'reason');
		WHEN 'error' THEN RAISE EXCEPTION 'no good' USING ERRCODE = 'RS001';
	END CASE;
END $$;

-- Return a row as text, with times relative to now.
CREATE FUNCTION in_words(r jsonb) RETURNS jsonb
LANGUAGE sql AS $$
	SELECT jsonb_object_agg(key, CASE
		WHEN value = 'null' THEN value
		WHEN key = 'processed_at' THEN to_jsonb('now'::text)
		WHEN key = 'headers' THEN value - 'ruststream-dead-lettered-at'
		WHEN key = 'locked_until' THEN to_jsonb(CASE
			WHEN (value #>> '{}')::timestamptz - clock_timestamp() BETWEEN '20 s' AND '30 s' THEN 'for a lease'
			ELSE 'some other time' END)
		WHEN key = 'retry_after' THEN to_jsonb(CASE
			WHEN (value #>> '{}')::timestamptz - clock_timestamp() BETWEEN '7 min' AND '10 min' THEN 'after the backoff'
			WHEN (value #>> '{}')::timestamptz - clock_timestamp() BETWEEN '58 min' AND '60 min' THEN 'in an hour'
			WHEN (value #>> '{}')::timestamptz = 'epoch' THEN 'unchanged'
			ELSE 'some other time' END)
		ELSE value END)
	FROM jsonb_each(r - 'payload')
$$;

-- Deliver one row once, and show its state afterwards.
CREATE PROCEDURE try(subscription text, job jsonb, attempt int DEFAULT 1)
LANGUAGE plpgsql AS $$
DECLARE
	s record;
	r jsonb;
	f record;
BEGIN
	SELECT * INTO s FROM ruststream_internal.subscription t WHERE t.name = subscription;
	EXECUTE format('DELETE FROM %s', s.queue);
	DELETE FROM rs_lease.effect;
	DELETE FROM ruststream_internal.failure_history;
	EXECUTE format('INSERT INTO %s SELECT (jsonb_populate_record(NULL::%s, $1)).*', s.queue, s.queue)
		USING jsonb_build_object('id', 1, 'group_name', 'work', 'priority', 0, 'retry_after', 'epoch', 'attempt', attempt, 'payload', job);
	RAISE NOTICE '== % %: % attempt %', s.queue, subscription, job, attempt;

	CALL ruststream.drain(subscription, 1);

	FOR r IN EXECUTE format('SELECT rs_lease.in_words(to_jsonb(q)) FROM %s q ORDER BY id', s.queue) LOOP
		RAISE NOTICE 'row %', r;
	END LOOP;
	FOR r IN SELECT to_jsonb(e) FROM rs_lease.effect e ORDER BY id LOOP
		RAISE NOTICE 'effect %', r;
	END LOOP;
	FOR f IN SELECT * FROM ruststream.failure WHERE failure.subscription = try.subscription LOOP
		RAISE NOTICE 'failure % of attempt %: %', f.sqlstate, f.attempt, f.message;
	END LOOP;
END $$;

SET ruststream.trace = on;

-- each outcome, transactional
SELECT ruststream.subscribe('full', 'full', 'handle', group_name => 'work', transactional => true, workers => 0,
	dead_letter => 'graveyard', max_attempts => 3, retry_delay => '10 min', backoff => 'constant');
SELECT ruststream.subscribe('kept', 'kept', 'handle', transactional => true, workers => 0,
	max_attempts => 3, retry_delay => '10 min', backoff => 'constant');
SELECT ruststream.subscribe('bare', 'bare', 'handle', transactional => true, workers => 0, retry_delay => '0');
CALL try('full', '{"do": "ack"}');
CALL try('full', '{"do": "retry", "reason": "not yet"}', 2);
CALL try('full', '{"do": "retry_after", "delay": "1 hour"}');
CALL try('full', '{"do": "discard"}', 2);
CALL try('full', '{"do": "dead_letter"}', 2);
CALL try('full', '{"do": "error"}', 2);
CALL try('full', '{"do": "error"}', 3);
CALL try('kept', '{"do": "ack"}');
CALL try('kept', '{"do": "retry", "reason": "not yet"}', 2);
CALL try('kept', '{"do": "retry_after", "delay": "1 hour"}');
CALL try('kept', '{"do": "discard"}', 2);
CALL try('kept', '{"do": "dead_letter"}', 2);
CALL try('kept', '{"do": "error"}', 2);
CALL try('kept', '{"do": "error"}', 3);
CALL try('bare', '{"do": "ack"}', NULL);
CALL try('bare', '{"do": "retry"}', NULL);
CALL try('bare', '{"do": "retry_after", "delay": "1 hour"}', NULL);
CALL try('bare', '{"do": "discard"}', NULL);
CALL try('bare', '{"do": "error"}', NULL);

-- each outcome, not transactional: the handler's writes remain
SELECT ruststream.subscribe('full apart', 'full', 'handle', group_name => 'work', transactional => false, workers => 0,
	dead_letter => 'graveyard', max_attempts => 3, retry_delay => '10 min', backoff => 'constant');
SELECT ruststream.subscribe('kept apart', 'kept', 'handle', transactional => false, workers => 0,
	max_attempts => 3, retry_delay => '10 min', backoff => 'constant');
SELECT ruststream.subscribe('bare apart', 'bare', 'handle', transactional => false, workers => 0, retry_delay => '0');
CALL try('full apart', '{"do": "ack"}');
CALL try('full apart', '{"do": "retry", "reason": "not yet"}', 2);
CALL try('full apart', '{"do": "retry_after", "delay": "1 hour"}');
CALL try('full apart', '{"do": "discard"}', 2);
CALL try('full apart', '{"do": "dead_letter"}', 2);
CALL try('full apart', '{"do": "error"}', 2);
CALL try('full apart', '{"do": "error"}', 3);
CALL try('kept apart', '{"do": "ack"}');
CALL try('kept apart', '{"do": "retry", "reason": "not yet"}', 2);
CALL try('kept apart', '{"do": "retry_after", "delay": "1 hour"}');
CALL try('kept apart', '{"do": "discard"}', 2);
CALL try('kept apart', '{"do": "dead_letter"}', 2);
CALL try('kept apart', '{"do": "error"}', 2);
CALL try('kept apart', '{"do": "error"}', 3);
CALL try('bare apart', '{"do": "ack"}', NULL);
CALL try('bare apart', '{"do": "retry"}', NULL);
CALL try('bare apart', '{"do": "retry_after", "delay": "1 hour"}', NULL);
CALL try('bare apart', '{"do": "discard"}', NULL);
CALL try('bare apart', '{"do": "error"}', NULL);

-- the row has its lease while the handler runs, and ruststream.delivery() returns it
CALL try('full', '{"do": "ack", "sql": "DO $d$ BEGIN ASSERT (SELECT locked_until = (ruststream.delivery()).lease_until AND attempt = 2 AND ruststream.attempt() = 1 AND locked_until > clock_timestamp() FROM rs_lease.full); END $d$"}');

-- a handler can update its own row, but it fails if it changes the lease or deletes the row
CALL try('kept', '{"do": "ack", "sql": "UPDATE rs_lease.kept SET payload = $$1$$"}');
CALL try('kept', '{"do": "ack", "sql": "UPDATE rs_lease.kept SET locked_until = NULL"}');
CALL try('kept', '{"do": "ack", "sql": "DELETE FROM rs_lease.kept"}');
CALL try('kept', '{"do": "retry", "sql": "DELETE FROM rs_lease.kept"}');
CALL try('kept apart', '{"do": "ack", "sql": "UPDATE rs_lease.kept SET locked_until = $$2099-01-01$$"}');
CALL try('kept apart', '{"do": "dead_letter", "sql": "DELETE FROM rs_lease.kept"}');

-- a failing deferred constraint is an error of the handler; a row whose settlement fails is tried
-- again
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
CALL try('full', '{"do": "ack", "sql": "INSERT INTO rs_lease.child VALUES (1)"}');
CALL try('full apart', '{"do": "discard", "sql": "INSERT INTO rs_lease.child VALUES (1)"}');
CREATE TABLE referrer (id bigint REFERENCES "full");
CALL try('full', '{"do": "ack", "sql": "INSERT INTO rs_lease.referrer VALUES (1)"}');
CALL try('full apart', '{"do": "ack", "sql": "INSERT INTO rs_lease.referrer VALUES (1)"}');
DROP TABLE referrer;
-- a trigger refuses the dead task
CREATE FUNCTION keep_one() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE unique_violation; END';
CREATE TRIGGER keep_one BEFORE UPDATE ON kept FOR EACH ROW WHEN (new.outcome = 'dead') EXECUTE FUNCTION keep_one();
CALL try('kept', '{"do": "dead_letter"}', 2);
DROP TRIGGER keep_one ON kept;

-- a payload that cannot be decoded
CREATE FUNCTION handle_text(job jsonb) RETURNS void LANGUAGE sql AS '';
CREATE TABLE texts (id bigint PRIMARY KEY, payload text, attempt int, locked_until timestamptz,
	processed_at timestamptz, outcome text);
CREATE INDEX ON texts (id) WHERE processed_at IS NULL;
CREATE INDEX ON texts (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON texts (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('texts', 'id', payload_column => 'payload', attempt_column => 'attempt',
	locked_until_column => 'locked_until',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
SELECT ruststream.subscribe('texts', 'texts', 'handle_text', workers => 0);
INSERT INTO texts VALUES (1, '{', 1), (2, '{}', 1);
CALL ruststream.drain('texts');
SELECT id, payload, attempt, locked_until, outcome FROM texts;

-- a claim skips leased rows, but not rows whose lease has ended
RESET ruststream.trace;
DELETE FROM bare;
DELETE FROM effect;
INSERT INTO bare VALUES (1, '{"do": "ack"}', now() + '1 min'), (2, '{"do": "ack"}', now() - '1 us'::interval), (3, '{"do": "ack"}', NULL);
CALL ruststream.drain('bare');
SELECT id FROM bare;
SELECT id FROM effect ORDER BY id;

-- after a transient failure, the row is released and claimed again; the tenth is an ordinary
-- failure
DELETE FROM kept;
DELETE FROM effect;
DELETE FROM ruststream_internal.failure_history;
CREATE FUNCTION conflict(until int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF ruststream.attempt() < until THEN
		RAISE serialization_failure USING MESSAGE = 'could not serialize';
	END IF;
END $$;
INSERT INTO kept (id, retry_after, attempt, payload) VALUES (1, 'epoch', 1, '{"do": "ack", "sql": "SELECT rs_lease.conflict(4)"}');
SELECT ruststream.alter_subscription('kept', reset => '{max_attempts}');
CALL ruststream.drain('kept', 1);
SELECT in_words(to_jsonb(k)) FROM kept AS k;
SELECT * FROM effect;
INSERT INTO kept (id, attempt, payload) VALUES (2, 1, '{"do": "ack", "sql": "SELECT rs_lease.conflict(99)"}');
CALL ruststream.drain('kept', 1);
SELECT in_words(to_jsonb(k)) FROM kept AS k WHERE id = 2;
SELECT sqlstate, attempt, message FROM ruststream.failure;

-- the same if the settlement fails
CREATE SEQUENCE settlements;
CREATE FUNCTION conflict_twice() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF nextval('rs_lease.settlements') <= 2 THEN
		RAISE serialization_failure USING MESSAGE = 'could not serialize';
	END IF;
	RETURN OLD;
END $$;
CREATE TRIGGER conflict BEFORE DELETE ON bare FOR EACH ROW EXECUTE FUNCTION conflict_twice();
DELETE FROM effect;
SELECT ruststream.alter_subscription('bare', lease => '1 hour');
UPDATE bare SET payload = '{"do": "ack"}', locked_until = NULL;
CALL ruststream.drain('bare');
SELECT in_words(to_jsonb(b)) FROM bare AS b;
SELECT * FROM effect;
DROP TRIGGER conflict ON bare;

-- values that are stored in the TOAST table, including ids
CREATE TABLE apart (id text PRIMARY KEY, payload text, headers jsonb, locked_until timestamptz);
ALTER TABLE apart ALTER id SET STORAGE EXTERNAL, ALTER payload SET STORAGE EXTERNAL, ALTER headers SET STORAGE EXTERNAL;
SELECT ruststream.attach_queue('apart', 'id', payload_column => 'payload', headers_column => 'headers', locked_until_column => 'locked_until', delete_finished => true);
CREATE FUNCTION handle_apart(job text, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_lease.effect VALUES (left(d.id, 1) || length(d.id) || ' ' || length(job) || ' ' || length(d.headers->>'a'), 1);
	RETURN ruststream.ack();
END $$;
SELECT ruststream.subscribe('apart', 'apart', 'handle_apart', workers => 0);
DELETE FROM effect;
INSERT INTO apart SELECT i || repeat('i', 2100), repeat('p', 10000 * i), jsonb_build_object('a', repeat('h', 3000 * i)) FROM generate_series(1, 4) AS i;
CALL ruststream.drain('apart');
SELECT id FROM effect ORDER BY id;

-- counters
SELECT subscription, lease_lost FROM ruststream.stat_subscription WHERE lease_lost > 0 ORDER BY 1;

-- A column that rounds the lease is refused, because settlements would not recognize the rounded value.
CREATE TABLE rounded (id bigint PRIMARY KEY, locked_until timestamptz(3));
SELECT ruststream.attach_queue('rounded', 'id', locked_until_column => 'locked_until', delete_finished => true);

-- At repeatable read and serializable, a delivery does not see that its lease was extended.
CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.create_queue('rr', form => 'lease', isolation => 'repeatable read', retention => '0');
\set VERBOSITY default
SELECT ruststream.subscribe('rr', 'rr', 'nothing', workers => 0);
SELECT ruststream.subscribe('rr', 'rr', 'nothing', workers => 0, transactional => false);
SELECT ruststream.alter_subscription('rr', transactional => true);
SET default_transaction_isolation = 'serializable';
SELECT ruststream.subscribe('texts', 'texts', 'handle_text', workers => 0);
CALL ruststream.drain('texts');
RESET default_transaction_isolation;
\set VERBOSITY terse
SELECT ruststream.publish('rr', '1');
SET ruststream.trace = on;
CALL ruststream.drain('rr');
RESET ruststream.trace;

SET client_min_messages = error;
DROP SCHEMA rs_lease CASCADE;
