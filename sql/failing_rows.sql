-- Failing rows neither starve the other rows nor repeat their effects.  test/t/delivery/failing_rows.pl has
-- the tests with workers.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_failing;
SET search_path = rs_failing;
SET synchronous_commit = off;

CREATE TABLE effect (queue text, id bigint);
CREATE FUNCTION work(fails jsonb, d ruststream.delivery) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	IF fails = 'true' THEN
		RAISE 'bad';
	END IF;
	INSERT INTO rs_failing.effect VALUES (d.subscription, d.id::bigint);
END $$;
CREATE FUNCTION effects(q text) RETURNS text
RETURN (SELECT string_agg(id::text, ' ' ORDER BY id) FROM effect WHERE queue = q);
CREATE FUNCTION failures(q text) RETURNS text
RETURN (SELECT string_agg(DISTINCT message, '; ') FROM ruststream.failure WHERE subscription = q);

-- Create a queue without retry_after.  Its failed rows are due again immediately.
CREATE PROCEDURE make(q text, form text, roles text DEFAULT '', settings text DEFAULT '', attempt text DEFAULT 'int')
LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('CREATE TABLE %I (id int PRIMARY KEY, payload jsonb, attempt %s, priority int NOT NULL DEFAULT 0, key text,
		lease timestamptz, done timestamptz)', q, attempt);
	EXECUTE format('CREATE INDEX ON %1$I (id) WHERE done IS NULL; CREATE INDEX ON %1$I (key, id) WHERE done IS NULL;
		CREATE INDEX ON %1$I (priority, id) WHERE done IS NULL', q);
	EXECUTE format($f$SELECT ruststream.attach_queue(%L, 'id', payload_column => 'payload', attempt_column => 'attempt',
		processed_at_column => 'done' %s %s)$f$, q, roles,
		CASE form WHEN 'lease' THEN $f$, locked_until_column => 'lease'$f$
			WHEN 'advisory' THEN format(', lock_key => %L', q || '{id}') END);
	EXECUTE format($f$SELECT ruststream.subscribe(%1$L, %1$L, 'work', workers => 0, retry_delay => '0' %2$s)$f$, q, settings);
END $$;

-- each bad row is tried once before the good row behind it
CALL make('row_lock', 'row_lock');
CALL make('lease', 'lease');
CALL make('advisory', 'advisory');
CALL make('keys', 'row_lock', $$, partition_key_column => 'key'$$);
CALL make('groups', 'row_lock', $$, group_column => 'key', fifo => true$$, $$, group_name => '*', on_error => 'retry'$$);
SELECT format('INSERT INTO %I (id, payload, key) SELECT i, to_jsonb(i <= 12), 100 + i FROM generate_series(1, 13) AS i', q),
	format('CALL ruststream.drain(%L, 13)', q)
FROM unnest('{row_lock,lease,advisory,keys,groups}'::text[]) AS q \gexec
SELECT * FROM effect ORDER BY 1;

-- also if there are more of them than a worker can list, in an order that is not that of the ids
CALL make('many', 'row_lock', $$, priority_column => 'priority'$$, ', deliveries_per_commit => 50');
INSERT INTO many (id, payload, priority) SELECT i, to_jsonb(i > 1), 2 - i / 500 FROM generate_series(1, 1200) AS i;
UPDATE many SET priority = 3 WHERE id = 1;
CALL ruststream.drain('many', 1200 + 1199);
SELECT effects('many'), min(attempt), max(attempt) FROM many;

-- a worker returns to a failed row although the queue is never empty
CALL make('endless', 'row_lock');
CREATE FUNCTION refill() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_failing.endless (id, payload) VALUES (new.id + 1, 'false');
	RETURN NULL;
END $$;
CREATE TRIGGER refill AFTER UPDATE OF done ON endless FOR EACH ROW EXECUTE FUNCTION refill();
INSERT INTO endless (id, payload) VALUES (1, 'true'), (2, 'false');
CALL ruststream.drain('endless', 10);
SELECT attempt > 2 AS was_retried FROM endless WHERE id = 1;

-- ruststream.claim works in rounds, too
CALL make('outside', 'row_lock');
INSERT INTO outside (id) VALUES (1), (2);
CREATE FUNCTION fail_next() RETURNS text
RETURN (SELECT id FROM ruststream.claim('outside', 1) WHERE NOT ruststream.settle('outside', id, ruststream.failed('bad')));
SELECT fail_next();
SELECT fail_next();
SELECT fail_next();

-- an ack that a trigger undoes is a failed ack
TRUNCATE row_lock, lease, advisory, effect;
CREATE FUNCTION undo() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.done := NULL; RETURN new; END';
SELECT format('CREATE TRIGGER undo BEFORE UPDATE ON %I FOR EACH ROW WHEN (old.id = 1) EXECUTE FUNCTION undo()', q),
	format($$INSERT INTO %I (id, payload) VALUES (1, 'false'), (2, 'false')$$, q),
	format('CALL ruststream.drain(%L, 3)', q)
FROM unnest('{row_lock,lease,advisory}'::text[]) AS q \gexec
SELECT q, effects(q), failures(q) FROM unnest('{row_lock,lease,advisory}'::text[]) AS q;
SELECT ruststream.settle('lease', id, ruststream.ack(), lease) FROM ruststream.claim('lease', 1);

-- the same for a rule, and for a deferred trigger that inserts the row again
SELECT ruststream.create_queue('ruled', retention => '0');
SELECT ruststream.subscribe('ruled', 'ruled', 'work', workers => 0, retry_delay => '1 hour');
CREATE TABLE other AS SELECT 1 AS id;
CREATE RULE keep AS ON DELETE TO ruled DO INSTEAD DELETE FROM other;
INSERT INTO ruled (payload) VALUES ('false');
CALL ruststream.drain('ruled', 3);
SELECT effects('ruled'), failures('ruled'), attempt FROM ruled;
DROP RULE keep ON ruled;
CREATE FUNCTION revive() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	old.retry_after := clock_timestamp() + tg_argv[0]::interval;
	INSERT INTO rs_failing.ruled OVERRIDING SYSTEM VALUE SELECT old.*;
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER revive AFTER DELETE ON ruled INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION revive('0');
UPDATE ruled SET retry_after = 'epoch';
CALL ruststream.drain('ruled', 3);
SELECT effects('ruled'), attempt FROM ruled;
-- but a trigger may repeat a task later
DROP TRIGGER revive ON ruled;
CREATE TRIGGER revive AFTER DELETE ON ruled FOR EACH ROW EXECUTE FUNCTION revive('1 hour');
UPDATE ruled SET retry_after = 'epoch';
CALL ruststream.drain('ruled', 3);
SELECT effects('ruled'), attempt FROM ruled;

-- a row whose backoff a trigger undoes is skipped
SELECT ruststream.create_queue('stuck', retention => '0');
SELECT ruststream.subscribe('stuck', 'stuck', 'work', workers => 0, retry_delay => '1 hour');
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN old; END';
CREATE TRIGGER keep BEFORE UPDATE ON stuck FOR EACH ROW EXECUTE FUNCTION keep();
INSERT INTO stuck (payload) VALUES ('true'), ('false');
CALL ruststream.drain('stuck', 2);
SELECT effects('stuck'), failures('stuck');

-- the attempt stops at the largest value of its column
CREATE DOMAIN small AS int2;
CREATE VIEW limits AS
	SELECT form || '_' || type AS q, form, type, most FROM unnest('{row_lock,lease,advisory}'::text[]) AS form,
		(VALUES ('small', 32767), ('int2', 32767), ('int4', 2147483647), ('int8', 9223372036854775807)) AS t (type, most);
\set ECHO none
SELECT format('CALL make(%L, %L, attempt => %L)', q, form, type),
	format($$INSERT INTO %I (id, payload, attempt) VALUES (1, 'true', %2$s), (2, 'false', %2$s)$$, q, most),
	format('CALL ruststream.drain(%L, 3)', q)
FROM limits \gexec
\set ECHO all
SELECT q, effects(q), failures(q), (SELECT array_agg(attempt) FROM ruststream.failure WHERE subscription = q) FROM limits ORDER BY 1;

DROP SCHEMA rs_failing CASCADE;
