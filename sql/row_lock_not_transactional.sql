-- Subscriptions in the row lock form that are not transactional: the handler's writes remain for
-- every outcome, but an error undoes them.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_apart;
SET search_path = rs_apart;

-- a table with every role, which deletes finished rows; dead letters go to another group
CREATE TABLE "full" (id bigint PRIMARY KEY, group_name text NOT NULL, priority int NOT NULL DEFAULT 0, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
	attempt int NOT NULL DEFAULT 1, headers jsonb, payload jsonb);
CREATE INDEX ON "full" (group_name, priority, retry_after, id);
SELECT ruststream.attach_queue('full', 'id', group_column => 'group_name', priority_column => 'priority',
	retry_after_column => 'retry_after', attempt_column => 'attempt', headers_column => 'headers',
	payload_column => 'payload', delete_finished => true);

-- a table that keeps finished rows; dead tasks end in their rows
CREATE TABLE kept (id bigint PRIMARY KEY, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), attempt int,
	processed_at timestamptz, payload jsonb, outcome text);
CREATE INDEX ON kept (retry_after, id) WHERE processed_at IS NULL;
CREATE INDEX ON kept (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('kept', 'id', retry_after_column => 'retry_after',
	attempt_column => 'attempt', processed_at_column => 'processed_at', outcome_column => 'outcome', payload_column => 'payload');

-- a table with only an id and a payload
CREATE TABLE bare (id bigint PRIMARY KEY, payload jsonb);
SELECT ruststream.attach_queue('bare', 'id', payload_column => 'payload', delete_finished => true);

-- the writes of handlers
CREATE TABLE effect (id text, attempt int);

-- This handler writes, and then returns the outcome in its payload.
CREATE FUNCTION handle(job jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_apart.effect VALUES (d.id, d.attempt);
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
	DELETE FROM rs_apart.effect;
	DELETE FROM ruststream_internal.failure_history;
	EXECUTE format('INSERT INTO %s SELECT (jsonb_populate_record(NULL::%s, $1)).*', s.queue, s.queue)
		USING jsonb_build_object('id', 1, 'group_name', 'work', 'priority', 0, 'retry_after', 'epoch', 'attempt', attempt, 'payload', job);
	RAISE NOTICE '== % %: % attempt %', s.queue, subscription, job, attempt;

	CALL ruststream.drain(subscription, 1);

	FOR r IN EXECUTE format('SELECT rs_apart.in_words(to_jsonb(q)) FROM %s q ORDER BY id', s.queue) LOOP
		RAISE NOTICE 'row %', r;
	END LOOP;
	FOR r IN SELECT to_jsonb(e) FROM rs_apart.effect e ORDER BY id LOOP
		RAISE NOTICE 'effect %', r;
	END LOOP;
	FOR f IN SELECT * FROM ruststream.failure WHERE failure.subscription = try.subscription LOOP
		RAISE NOTICE 'failure % of attempt %: %', f.sqlstate, f.attempt, f.message;
	END LOOP;
END $$;

SET ruststream.trace = on;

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

-- if a handler has ended its own row, an ack succeeds
CALL try('full apart', '{"do": "discard", "sql": "DELETE FROM rs_apart.full"}');
CALL try('full apart', '{"do": "retry", "sql": "DELETE FROM rs_apart.full"}');
-- a failing deferred constraint is an error of the handler, whatever it returned
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
CALL try('full apart', '{"do": "retry", "sql": "INSERT INTO rs_apart.child VALUES (1)"}');
-- the handler cannot commit
CALL try('full apart', '{"do": "ack", "sql": "COMMIT"}');

SET client_min_messages = error;
DROP SCHEMA rs_apart CASCADE;
