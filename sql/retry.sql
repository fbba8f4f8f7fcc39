-- Rows that come back without a delay: after retry(), and after failures in a queue without retry_after.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_retry;
SET search_path = rs_retry;

CREATE TABLE jobs (id int PRIMARY KEY, grp text, attempt int, payload jsonb);
CREATE INDEX ON jobs (grp, id);
CREATE TABLE noted (n serial, id text);
-- The payload names an outcome, which holds until the attempt "until".
CREATE FUNCTION handle(p jsonb, d ruststream.delivery) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	IF p IS NULL OR d.attempt > (p->>'until')::int THEN
		INSERT INTO rs_retry.noted (id) VALUES (d.id);
		RETURN ruststream.ack();
	ELSIF p->>'do' = 'fail' THEN
		RAISE 'bad';
	END IF;
	RETURN CASE p->>'do' WHEN 'retry' THEN ruststream.retry() ELSE ruststream.retry_after('1 h') END;
END $$;
CREATE FUNCTION handled() RETURNS text
LANGUAGE sql AS $$
	WITH gone AS (DELETE FROM rs_retry.noted RETURNING *) SELECT string_agg(id, ' ' ORDER BY n) FROM gone $$;
SELECT ruststream.attach_queue('jobs', 'id', attempt_column => 'attempt', payload_column => 'payload',
	delete_finished => true);

-- The other due rows go first.  The first retry waits for nothing else.
SELECT ruststream.subscribe('retry', 'jobs', 'handle', workers => 0, retry_delay => '1 h');
INSERT INTO jobs (id, payload) VALUES (1, '{"do": "retry", "until": 1}'), (2, NULL), (3, NULL);
CALL ruststream.drain('retry');
SELECT handled();

-- drain does not wait for a long backoff, and counts the rows that it leaves.
INSERT INTO jobs (id, payload) VALUES (1, '{"do": "retry"}'), (2, '{"do": "retry"}'), (3, NULL);
CALL ruststream.drain('retry');
SELECT id, attempt FROM jobs ORDER BY id;
TRUNCATE jobs, noted;

-- drain does not wait for a row that has come back five times.  The next call tries it again.
SELECT ruststream.alter_subscription('retry', retry_delay => '1 ms');
INSERT INTO jobs (id, payload) VALUES (1, '{"do": "retry"}'), (2, NULL);
CALL ruststream.drain('retry', 100);
SELECT handled(), id, attempt FROM jobs;
CALL ruststream.drain('retry', 100);
SELECT id, attempt FROM jobs;
TRUNCATE jobs;

-- Only five failures are warnings, which the server logs.  A missing retry_after column counts as one.
INSERT INTO jobs (id, payload) SELECT i, jsonb_build_object('do', (ARRAY['later', 'fail'])[i % 2 + 1])
FROM generate_series(1, 7) AS i;
CALL ruststream.drain('retry', 7);
SELECT count(*) AS recorded FROM ruststream.failure WHERE subscription = 'retry';
TRUNCATE jobs;
SELECT ruststream.unsubscribe('retry');

-- A FIFO group waits for its first row, but the other groups do not.
SELECT ruststream.attach_queue('jobs', 'id', group_column => 'grp', fifo => true, attempt_column => 'attempt',
	payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('retry', 'jobs', 'handle', workers => 0, retry_delay => '1 ms', group_name => '*', on_error => 'retry');
INSERT INTO jobs (id, grp, payload) VALUES (1, 'a', '{"do": "retry"}'), (2, 'a', NULL), (3, 'b', NULL), (4, 'b', NULL);
CALL ruststream.drain('retry', 100);
SELECT handled();
SELECT id, coalesce(attempt, 1) AS attempt FROM jobs ORDER BY id;
SELECT ruststream.unsubscribe('retry');

-- An urgent row whose delay is always over lets the less urgent rows run.
CREATE TABLE polls (id int PRIMARY KEY, urgency int NOT NULL DEFAULT 0, due timestamptz NOT NULL DEFAULT clock_timestamp());
CREATE INDEX ON polls (urgency, due, id);
CREATE FUNCTION poll(task polls) RETURNS ruststream.outcome
LANGUAGE sql AS $$ SELECT CASE task.id WHEN 1 THEN ruststream.retry_after('0') ELSE ruststream.ack() END $$;
SELECT ruststream.attach_queue('polls', 'id', priority_column => 'urgency', retry_after_column => 'due',
	delete_finished => true);
SELECT ruststream.subscribe('retry', 'polls', 'poll', workers => 0);
INSERT INTO polls VALUES (1, 1), (2, 2);
CALL ruststream.drain('retry', 30);
SELECT id FROM polls;
SELECT ruststream.unsubscribe('retry');

-- A drain ends although each row is due again before its next turn.  The first row does not return.
SELECT ruststream.create_queue('payments', retention => '0');
CREATE FUNCTION ask(delay jsonb) RETURNS ruststream.outcome
LANGUAGE sql AS $$ SELECT ruststream.retry_after(delay::int * interval '1 us') $$;
SELECT ruststream.subscribe('payments', 'payments', 'ask', workers => 0);
INSERT INTO payments (payload) VALUES ('2000000000'), ('1'), ('0'), ('1'), ('0'), ('1');
CALL ruststream.drain('payments');
SELECT min(attempt) >= 5 AND max(attempt) < 10 AS few_passes FROM payments WHERE id > 1;
SELECT ruststream.unsubscribe('payments');

SET client_min_messages = warning;
DROP SCHEMA rs_retry CASCADE;
