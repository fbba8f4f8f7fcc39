-- ruststream.publish: the columns that it writes, and the role as which it runs.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
SELECT current_user AS superuser \gset
CREATE ROLE pub_owner LOGIN;
CREATE ROLE pub_client;
CREATE SCHEMA pub_test AUTHORIZATION pub_owner;
GRANT USAGE ON SCHEMA pub_test TO pub_client;
RESET client_min_messages;
SET search_path = pub_test;

CREATE FUNCTION refused(statement text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    message text; code text; detail text; hint text;
BEGIN
    EXECUTE statement;
    RETURN 'not refused';
EXCEPTION WHEN OTHERS THEN
    GET STACKED DIAGNOSTICS message = MESSAGE_TEXT, code = RETURNED_SQLSTATE,
        detail = PG_EXCEPTION_DETAIL, hint = PG_EXCEPTION_HINT;
    RETURN format(E'%s %s%s\n-> %s', code, message, E'\n   ' || nullif(detail, ''), hint);
END $$;

\c - pub_owner
SET search_path = pub_test;
SELECT ruststream.create_queue('jobs', groups => true, partition_key => true);
-- Only the required arguments.  The other columns get their defaults.
SELECT ruststream.publish('jobs', '{"n": 1}', 'mail');
SELECT ruststream.publish('jobs', NULL, 'mail');
SELECT ruststream.publish('jobs', 'null', 'mail');
-- All arguments.
SELECT ruststream.publish('jobs', '[4]', group_name => 'mail', priority => -7, delay => '1 hour',
    headers => '{"trace": "4711", "empty": ""}', partition_key => 'customer 9');
SELECT id, group_name, partition_key, priority, attempt, headers, payload,
    retry_after BETWEEN now() + interval '59 min' AND now() + interval '61 min' AS in_an_hour
FROM jobs ORDER BY id;

-- A delay of 0 makes the task due at clock_timestamp(), not at the start of the transaction.
BEGIN;
SELECT ruststream.publish('jobs', '5', 'mail', delay => '0');
SELECT retry_after > now() AS after_begin, retry_after <= clock_timestamp() AS due FROM jobs WHERE id = 5;
ROLLBACK;
-- publish is part of the caller's transaction.
SELECT count(*) FROM jobs;

SELECT refused(format('SELECT ruststream.publish(%s)', a)) FROM (VALUES
    ($$NULL, '1'$$),
    ($$'pg_class', '1'$$),
    ($$'jobs', '1'$$),
    ($$'jobs', '1', 'mail', delay => '-1 s'$$),
    ($$'jobs', '1', 'mail', delay => '1000 years'$$),
    ($$'jobs', '1', 'mail', headers => '[]'$$),
    ($$'jobs', '1', 'mail', headers => '"text"'$$),
    ($$'jobs', '1', 'mail', headers => '{"a": 1}'$$),
    ($$'jobs', '1', 'mail', headers => '{"a": {"b": "c"}}'$$),
    ($$'jobs', '1', 'mail', headers => '{"a": null}'$$)
) AS v (a);

--
-- Payload columns of each type
--
CREATE FUNCTION make(name text, payload_type text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('CREATE TABLE %I (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, payload %s)', name, payload_type);
    PERFORM ruststream.attach_queue(name::regclass, 'id', payload_column => 'payload', delete_finished => true);
END $$;
CREATE DOMAIN small_document AS jsonb CHECK (VALUE <> '"big"');
SELECT make('as_jsonb', 'jsonb'), make('as_json', 'json'), make('as_text', 'text'),
    make('as_varchar', 'varchar(20)'), make('as_bytea', 'bytea'), make('as_domain', 'small_document'),
    make('as_int', 'int');
SELECT ruststream.publish(q, '{"a": "text", "b": [1, 2]}')
FROM unnest('{as_jsonb,as_json,as_text,as_bytea,as_domain}'::regclass[]) AS q;
SELECT ruststream.publish('as_varchar', '{"short": 1}');
-- The bytes are the text in UTF-8.
SELECT (SELECT payload::text FROM as_jsonb) = (SELECT payload FROM as_text) AS text,
    (SELECT payload::text FROM as_json) = (SELECT payload FROM as_text) AS json,
    (SELECT payload FROM as_bytea) = convert_to((SELECT payload FROM as_text), 'UTF8') AS bytea,
    (SELECT payload FROM as_domain) = (SELECT payload FROM as_jsonb) AS domain;
SELECT payload FROM as_varchar;
SELECT refused($$SELECT ruststream.publish('as_varchar', '"longer than twenty characters"')$$);
SELECT refused($$SELECT ruststream.publish('as_domain', '"big"')$$);
SELECT refused($$SELECT ruststream.publish('as_int', '1')$$);
SELECT ruststream.publish('as_int', NULL);

--
-- publish refuses an argument if the queue has no column for it
--
CREATE TABLE bare (id uuid PRIMARY KEY DEFAULT '12345678-1234-1234-1234-123456789abc', note text DEFAULT 'by default');
SELECT ruststream.attach_queue('bare', 'id', delete_finished => true);
SELECT ruststream.publish('bare', NULL);
SELECT * FROM bare;
SELECT refused(format('SELECT ruststream.publish(%s)', a)) FROM (VALUES
    ($$'bare', '1'$$),
    ($$'bare', NULL, group_name => 'g'$$),
    ($$'bare', NULL, priority => 1$$),
    ($$'bare', NULL, delay => '1 s'$$),
    ($$'bare', NULL, headers => '{}'$$),
    ($$'bare', NULL, partition_key => 'k'$$),
    ($$'bare', NULL$$)
) AS v (a);

-- If no headers are given, an empty object is stored, unless the column has a default.
CREATE TABLE headed (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, priority smallint NOT NULL DEFAULT 0, k int, h json NOT NULL);
SET client_min_messages = warning;
SELECT ruststream.attach_queue('headed', 'id', headers_column => 'h', priority_column => 'priority',
    partition_key_column => 'k', delete_finished => true);
RESET client_min_messages;
SELECT ruststream.publish('headed', NULL);
ALTER TABLE headed ALTER h SET DEFAULT '{"from": "the table"}';
SELECT ruststream.publish('headed', NULL, priority => 3, partition_key => ' 42 ');
SELECT ruststream.publish('headed', NULL, headers => '{"a": "b"}');
SELECT * FROM headed ORDER BY id;
SELECT refused($$SELECT ruststream.publish('headed', NULL, priority => 100000)$$);
SELECT refused($$SELECT ruststream.publish('headed', NULL, partition_key => 'no number')$$);

-- A trigger that prevents the insert, and one that calls publish.
CREATE FUNCTION keep_out() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
CREATE TRIGGER keep_out BEFORE INSERT ON as_json FOR EACH ROW EXECUTE FUNCTION keep_out();
SELECT ruststream.publish('as_json', '1') IS NULL AS kept_out;
-- This trigger creates a function, which makes the session prepare its statements again.
CREATE FUNCTION countdown() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NEW.payload::int > 0 THEN
        EXECUTE 'CREATE OR REPLACE FUNCTION pub_test.nothing() RETURNS void LANGUAGE sql AS ''''';
        PERFORM ruststream.publish('as_text', to_jsonb(NEW.payload::int - 1));
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER countdown AFTER INSERT ON as_text FOR EACH ROW EXECUTE FUNCTION countdown();
DELETE FROM as_text;
SELECT ruststream.publish('as_text', '2');
SELECT string_agg(payload, ' ' ORDER BY id) FROM as_text;

-- Payloads of type json, keys of any type, and queues named in different ways.
SELECT ruststream.create_queue('any_types', partition_key => true);
SELECT ruststream.publish('any_types', json_build_object('n', 1), partition_key => 7);
SELECT ruststream.publish('any_types'::regclass, '2'::json, partition_key => true);
SELECT ruststream.publish('any_types'::regclass, '3', partition_key => 'text');
SELECT ruststream.publish('any_types'::text, '4', delay => '0', partition_key => NULL);
SELECT ruststream.publish('pub_test.any_types', NULL::json, partition_key => '00000000-0000-0000-0000-000000000001'::uuid);
SELECT ruststream.publish('any_types', '6'::jsonb, partition_key => bigint '7000000000');
SELECT payload, partition_key FROM any_types ORDER BY id;
ALTER TABLE any_types ALTER partition_key TYPE int USING 0;
SELECT ruststream.publish('any_types', '7', partition_key => 8::smallint);
SELECT refused($$SELECT ruststream.publish('any_types', '8', partition_key => 'x')$$);
SELECT refused($$SELECT ruststream.publish('no_queue', '9')$$);
-- Show the parameter types that the server reports to a driver.
PREPARE by_driver AS SELECT ruststream.publish($1, $2, partition_key => $3);
SELECT parameter_types FROM pg_prepared_statements WHERE name = 'by_driver';
DEALLOCATE by_driver;

-- The description of a queue changes during the session.
SELECT ruststream.publish('as_jsonb', '1');
SELECT ruststream.detach_queue('as_jsonb');
SELECT refused($$SELECT ruststream.publish('as_jsonb', '1')$$);
SELECT ruststream.attach_queue('as_jsonb', 'id', delete_finished => true);
SELECT refused($$SELECT ruststream.publish('as_jsonb', '1')$$);
SELECT ruststream.detach_queue('as_jsonb');
SELECT ruststream.attach_queue('as_jsonb', 'id', payload_column => 'payload', delete_finished => true);
ALTER TABLE as_jsonb RENAME TO renamed;
SELECT ruststream.publish('renamed', '2');

--
-- The age of tasks
--
SELECT ruststream.create_queue('waits');
CREATE FUNCTION note(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('waits', 'waits', 'note', workers => 0);
CREATE FUNCTION oldest(name text) RETURNS interval LANGUAGE sql AS
    'SELECT date_trunc(''hour'', oldest) FROM ruststream.status WHERE subscription = name';
SELECT oldest('waits') IS NULL AS nobody_waits;
SELECT ruststream.publish('waits', '1', priority => 1) IS NOT NULL AS published;
SELECT oldest('waits');
-- The oldest task is not necessarily the next one.
INSERT INTO waits (priority, retry_after, published_at) VALUES (2, 'epoch', now() - interval '5 hours');
SELECT oldest('waits');
-- A delay never counts as waiting time, even after it has passed.
INSERT INTO waits (published_at, retry_after) VALUES
    (now() - interval '9 hours', now() + interval '9 hours'), (now() - interval '9 hours', now() - interval '6 hours');
SELECT oldest('waits');
-- A redriven task counts as new.
DELETE FROM waits;
INSERT INTO waits (retry_after, processed_at, outcome, published_at) VALUES ('epoch', now(), 'dead', now() - interval '9 hours');
SELECT ruststream.redrive('waits');
SELECT oldest('waits');
-- A table whose only roles are id and published_at.
CREATE TABLE bare_waits (id int PRIMARY KEY, made timestamptz DEFAULT clock_timestamp(), local timestamp);
SELECT refused($$SELECT ruststream.attach_queue('bare_waits', 'id', published_at_column => 'local', delete_finished => true)$$);
SELECT ruststream.attach_queue('bare_waits', 'id', published_at_column => 'made', delete_finished => true);
CREATE FUNCTION note(bare_waits) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('bare_waits', 'bare_waits', 'note(bare_waits)', workers => 0);
INSERT INTO bare_waits VALUES (1, DEFAULT), (2, now() - interval '2 hours'), (3, NULL);
SELECT oldest('bare_waits'), ready, waiting FROM ruststream.status WHERE subscription = 'bare_waits';

--
-- Privileges of the caller
--
\c - :superuser
SET search_path = pub_test;
SET ROLE pub_client;
SELECT refused($$SELECT ruststream.publish('jobs', '1', 'mail')$$);
SET ROLE pub_owner;
GRANT INSERT, SELECT (id) ON jobs TO pub_client;
SET ROLE pub_client;
SELECT ruststream.publish('jobs', '1', 'mail') IS NOT NULL AS published;
SELECT refused($$SELECT payload FROM jobs$$);
RESET ROLE;
SET client_min_messages = warning;
DROP OWNED BY pub_owner CASCADE;
DROP ROLE pub_owner, pub_client;
