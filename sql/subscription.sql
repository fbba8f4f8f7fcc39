-- Subscriptions: valid and invalid settings, privileges, and the views.  This test uses no workers.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE sub_owner LOGIN;
CREATE ROLE sub_member LOGIN IN ROLE sub_owner;
CREATE ROLE sub_stranger LOGIN;
CREATE ROLE sub_monitor LOGIN IN ROLE pg_monitor;
CREATE SCHEMA sub_test AUTHORIZATION sub_owner;
GRANT USAGE ON SCHEMA sub_test TO sub_stranger, sub_monitor;
RESET client_min_messages;
SET search_path = sub_test;

CREATE FUNCTION refused(statement text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    message text; code text; detail text; hint text;
BEGIN
    EXECUTE statement;
    RETURN 'not refused';
EXCEPTION WHEN OTHERS THEN
    GET STACKED DIAGNOSTICS message = MESSAGE_TEXT, code = RETURNED_SQLSTATE,
        detail = PG_EXCEPTION_DETAIL, hint = PG_EXCEPTION_HINT;
    RETURN format(E'%s %s%s\n-> %s', code, regexp_replace(message, 'pg_temp_\d+', 'pg_temp'),
        E'\n   ' || nullif(regexp_replace(detail, 'as ' || session_user, 'as a superuser'), ''), hint);
END $$;

-- Return the settings of a subscription that are not the defaults.
CREATE FUNCTION settings(subscription text) RETURNS text LANGUAGE sql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
    SELECT string_agg(s.key || '=' || s.value, ' ' ORDER BY s.key)
    FROM ruststream_internal.subscription AS r,
        jsonb_each_text(to_jsonb(r) - '{id,name,kind,queue,handler_oid,handler_owner,owner,is_reassigned,database,catalog,system_identifier,search_path}'::text[]
            || (SELECT jsonb_build_object('owner_name', v.owner) FROM ruststream_internal.visible_subscription AS v WHERE v.id = r.id)) AS s
    WHERE r.name = subscription AND s.value IS NOT NULL
      AND (s.key, s.value) NOT IN (VALUES ('backoff', 'exponential'), ('lease', '00:00:30'),
          ('deliveries_per_commit', '1'), ('max_commit_wait', '00:00:00.01'),
          ('max_retry_delay', '01:00:00'), ('poll_interval', '00:00:01'),
          ('retry_delay', '00:00:01'), ('paused', 'false'), ('coalescing', 'false'), ('transactional', 'true'),
          ('rate_period', '@ 1 sec'), ('fair', 'false'), ('workers_per_key', '1'), ('max_wait', '@ 5 mins'))
$$;

SET ROLE sub_owner;
SELECT ruststream.create_queue('jobs');
SELECT ruststream.create_queue('mail', groups => true);
CREATE TABLE unattached (LIKE jobs);

CREATE FUNCTION handle(job jobs) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
CREATE FUNCTION handle(job jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
CREATE FUNCTION note(job jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';

--
-- The functions for outcomes are inlined, so they do not depend on the search path
--
SELECT ruststream.ack();
SELECT ruststream.retry('later');
SELECT ruststream.retry_after('5 min', 'busy'), ruststream.retry_after(NULL);
SELECT ruststream.discard(), ruststream.dead_letter('why not');
EXPLAIN (VERBOSE, COSTS OFF) SELECT ruststream.retry_after('1 s'::interval * n) FROM generate_series(1, 2) AS n;
SELECT ruststream.attempt(), ruststream.delivery();

--
-- subscribe
--
SELECT ruststream.subscribe('plain', 'jobs', 'note', workers => 0);
SELECT settings('plain');
SELECT ruststream.subscribe('full', 'mail', 'sub_test.handle(jsonb)', group_name => 'bulk',
    transactional => true, workers => 0, max_attempts => 3, dead_letter => 'bulk failures',
    on_error => 'retry', on_decode_error => 'discard', retry_delay => '0',
    backoff => 'linear', max_retry_delay => '1 month', lease => '0.5 s', poll_interval => '10 ms',
    max_commit_wait => '0', rate_period => '1 min');
SELECT settings('full');
SELECT ruststream.subscribe('ungrouped', 'jobs', 'note', workers => 0, shares_rows => true);
SELECT settings('ungrouped');

-- Two subscriptions can read the same group.
SELECT ruststream.subscribe('full too', 'mail', 'handle(jsonb)', group_name => 'bulk', workers => 0);

-- subscribe replaces a subscription with the same name, and resets its settings.
SELECT ruststream.subscribe('full too', 'mail', 'handle(jsonb)', workers => 0);
SELECT settings('full too');
SELECT count(*) FROM ruststream.status WHERE subscription = 'full too';
-- subscribe refuses a name that belongs to a subscription to another queue.
SELECT refused($$SELECT ruststream.subscribe('full too', 'jobs', 'handle(jsonb)', workers => 0)$$);
SELECT queue FROM ruststream.stat_subscription WHERE subscription = 'full too';
SELECT ruststream.unsubscribe('full too');

--
-- Errors
--
CREATE TABLE bare (id int PRIMARY KEY);
SELECT ruststream.attach_queue('bare', 'id', delete_finished => true);
CREATE TABLE slow (id int PRIMARY KEY, prio int NOT NULL DEFAULT 0);
SET client_min_messages = warning;
SELECT ruststream.attach_queue('slow', 'id', priority_column => 'prio', delete_finished => true);
RESET client_min_messages;
CREATE FUNCTION on_bare(bare) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
CREATE FUNCTION on_slow(slow) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT ruststream.create_queue('leased', form => 'lease');
SELECT ruststream.create_queue('leased_rr', form => 'lease', isolation => 'repeatable read');
SELECT ruststream.create_queue('keyed', form => 'advisory_lock', lock_key => '{id}');
SELECT ruststream.create_queue('ordered', groups => true, fifo => true);
SELECT ruststream.create_queue('keys', partition_key => true);
CREATE FUNCTION takes_number(numeric) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION answers_text(jsonb) RETURNS text LANGUAGE sql AS 'SELECT $1::text';
CREATE PROCEDURE proc(jsonb) LANGUAGE sql AS '';

SELECT refused(format('SELECT ruststream.subscribe(%s)', a)) FROM (VALUES
    ($$NULL, 'jobs', 'note'$$),
    ($$'a', NULL, 'note'$$),
    ($$'a', 'jobs', ''$$),
    ($$'', 'jobs', 'note'$$),
    ($$repeat('x', 64), 'jobs', 'note'$$),
    ($$'a', 'unattached', 'note'$$),
    ($$'a', 'jobs', 'nothing'$$),
    ($$'a', 'jobs', 'handle(date)'$$),
    ($$'a', 'jobs', 'SELECT handle()'$$),
    ($$'a', 'jobs', 'handle'$$),
    ($$'a', 'jobs', 'takes_number'$$),
    ($$'a', 'jobs', 'answers_text'$$),
    ($$'a', 'jobs', 'proc'$$),
    ($$'a', 'bare', 'note'$$),
    ($$'a', 'jobs', 'note', group_name => 'g'$$),
    ($$'a', 'jobs', 'note', workers => -1$$),
    ($$'a', 'bare', 'on_bare', max_attempts => 3$$),
    ($$'a', 'jobs', 'note', max_attempts => 0$$),
    ($$'a', 'bare', 'on_bare', dead_letter => 'missing'$$),
    ($$'a', 'mail', 'note', dead_letter => 'a'$$),
    ($$'a', 'jobs', 'note', on_error => 'ack'$$),
    ($$'a', 'bare', 'on_bare', on_error => 'dead_letter'$$),
    ($$'a', 'jobs', 'note', on_decode_error => 'explode'$$),
    ($$'a', 'jobs', 'note', backoff => 'random'$$),
    ($$'a', 'jobs', 'note', retry_delay => '-1 s'$$),
    ($$'a', 'jobs', 'note', retry_delay => '1000 years'$$),
    ($$'a', 'jobs', 'note', poll_interval => '0'$$),
    ($$'a', 'jobs', 'note', lease => '0'$$),
    ($$'a', 'slow', 'on_slow'$$),
    ($$'a', 'leased_rr', 'note'$$),
    ($$'a', 'mail', 'note', group_name => '*'$$),
    ($$'a', 'jobs', 'proc', transactional => false$$),
    ($$'a', 'leased', 'proc'$$),
    ($$'a', 'jobs', 'note', timeout => '0'$$),
    ($$'a', 'jobs', 'note', deliveries_per_commit => 0$$),
    ($$'a', 'jobs', 'note', max_commit_wait => '61 s'$$),
    ($$'a', 'jobs', 'note', rate_limit => 0$$),
    ($$'a', 'jobs', 'note', rate_period => '2 days'$$),
    ($$'a', 'jobs', 'note', workers_per_key => 0$$),
    ($$'a', 'jobs', 'note', batch_size => 10, transactional => false, deliveries_per_commit => 2$$),
    ($$'a', 'leased', 'note', deliveries_per_commit => 2$$),
    ($$'a', 'keyed', 'note', deliveries_per_commit => 2$$)
) AS v (a);

-- When the index exists, subscribe succeeds.
CREATE INDEX ON slow (prio, id);
SELECT ruststream.subscribe('slow', 'slow', 'on_slow', workers => 0);

-- Above read committed, deliveries can conflict.
SELECT ruststream.create_queue('strict', isolation => 'serializable');
SELECT ruststream.subscribe('strict', 'strict', 'note', workers => 0);

--
-- Privileges
--
-- A role needs each privilege on the table, and EXECUTE on the handler.
RESET ROLE;
CREATE FUNCTION private(jsonb) RETURNS void LANGUAGE sql AS '';
REVOKE EXECUTE ON FUNCTION private FROM PUBLIC;
SET ROLE sub_stranger;
SELECT refused($$SELECT ruststream.subscribe('mine', 'jobs', 'note', workers => 0)$$);
SET ROLE sub_owner;
GRANT SELECT, UPDATE ON jobs TO sub_stranger;
SET ROLE sub_stranger;
SELECT refused($$SELECT ruststream.subscribe('mine', 'jobs', 'note', workers => 0)$$);
SET ROLE sub_owner;
GRANT DELETE ON jobs TO sub_stranger;
SET ROLE sub_stranger;
SELECT refused($$SELECT ruststream.subscribe('mine', 'jobs', 'private', workers => 0)$$);
SELECT ruststream.subscribe('mine', 'jobs', 'note', workers => 0);
-- Subscriptions of other roles
SELECT refused($$SELECT ruststream.subscribe('plain', 'jobs', 'note', workers => 0)$$);
SELECT refused($$SELECT ruststream.alter_subscription('plain', workers => 1)$$);
SELECT refused($$SELECT ruststream.pause('plain')$$);
SELECT refused($$SELECT ruststream.resume('plain')$$);
SELECT refused($$SELECT ruststream.unsubscribe('plain')$$);
-- a member of the owner can change everything
SET ROLE sub_member;
SELECT ruststream.pause('plain');
SELECT ruststream.resume('plain');
SELECT ruststream.alter_subscription('plain', retry_delay => '2 s');
SELECT settings('plain');

-- A superuser cannot subscribe to tables of other roles.
RESET ROLE;
SELECT refused($$SELECT ruststream.subscribe('root', 'jobs', 'note', workers => 0)$$);
-- A superuser can change the settings, and the owner remains.
SELECT ruststream.alter_subscription('plain', retry_delay => '1 s');
SELECT settings('plain');

--
-- alter_subscription
--
SET ROLE sub_owner;
SELECT ruststream.alter_subscription('full', workers => NULL, max_attempts => 7, dead_letter => 'elsewhere',
    reset => '{group_name,on_error,retry_delay,max_retry_delay,lease}');
SELECT settings('full');
SELECT ruststream.alter_subscription('ungrouped', reset => '{dead_letter}', handler => 'handle(jobs)');
SELECT settings('ungrouped');
-- Any role can call the internal function, but its object sets only options.
SELECT count(ruststream_internal.alter_subscription('ungrouped', NULL, options, NULL))
FROM unnest(ARRAY[NULL, '1', '["dead_letter"]',
    '{"owner": 10, "paused": true, "handler": "x", "dead_letter_group": "dead", "lease": "9 s"}']::jsonb[]) AS options;
SELECT settings('ungrouped');
SELECT refused($$SELECT ruststream.alter_subscription('full', reset => '{handler}')$$);
SELECT refused($$SELECT ruststream.alter_subscription('full', reset => ARRAY[NULL])$$);
SELECT refused($$SELECT ruststream.alter_subscription('full', dead_letter => 'full')$$);
SELECT refused($$SELECT ruststream.alter_subscription('full', on_error => 'sometimes')$$);
SELECT refused($$SELECT ruststream.alter_subscription('none', workers => 1)$$);
SELECT refused($$SELECT ruststream.alter_subscription(NULL)$$);
SELECT refused($$SELECT ruststream.unsubscribe('none')$$);
SELECT settings('full');

--
-- Views
--
INSERT INTO jobs (payload) SELECT to_jsonb(n) FROM generate_series(1, 3) AS n;
INSERT INTO jobs (payload, retry_after) VALUES ('4', now() + interval '1 day');
INSERT INTO mail (group_name, payload) VALUES ('full', '1'), ('elsewhere', '1'), ('elsewhere', '2'), ('nobody', '1');
SELECT ruststream.pause('slow');
SELECT subscription, queue, owner, state, workers, workers_wanted, ready, waiting, running, dead, capped,
    delivered, failed, last_error
FROM ruststream_internal.full_status ORDER BY 1;
SELECT queue, subscriptions, ready, waiting, running, dead, capped FROM ruststream.stat_queue
ORDER BY queue::text COLLATE "C";
SELECT subscription, queue, owner, workers, deliveries, failed FROM ruststream.stat_subscription ORDER BY 1;
SELECT name, queue, owner, handler, max_attempts, dead_letter, retry_delay FROM ruststream.subscriptions ORDER BY 1;
SELECT count(*) AS workers FROM ruststream.stat_worker;
SELECT count(*) AS deliveries FROM ruststream.running_delivery;

-- A broken subscription shows its reason, and status still shows the other subscriptions as usual.
ALTER TABLE slow RENAME COLUMN prio TO priority;
DROP FUNCTION on_bare, handle(jobs);
SELECT refused($$SELECT ruststream.resume('slow')$$);
SELECT subscription, state, explanation, ready FROM ruststream.status ORDER BY 1;
SELECT refused($$SELECT ruststream.alter_subscription('ungrouped', poll_interval => '2 s')$$);
-- a new handler fixes the subscription
SELECT ruststream.alter_subscription('ungrouped', handler => 'note');
SELECT subscription, state, explanation, ready FROM ruststream.status WHERE subscription = 'ungrouped';

-- A role sees only its own subscriptions.  pg_monitor sees numbers, but no texts of errors.
SET ROLE sub_stranger;
SELECT subscription, state, explanation, ready FROM ruststream.status ORDER BY 1;
SELECT name FROM ruststream.subscriptions;
SELECT count(*) FROM generate_series(1, 1000) AS id, ruststream_internal.depth(id) AS d WHERE d.ready IS NOT NULL;
SET ROLE sub_monitor;
SELECT subscription, state, explanation, ready FROM ruststream.status ORDER BY 1;
SELECT count(*) FROM ruststream.stat_queue WHERE queue <> 'ruststream.schedule'::regclass; -- other tests may have used that
SELECT count(*) FROM ruststream.failure;
RESET ROLE;

-- Only members of the owner see failures, with the newest last.
INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, row_id, attempt, sqlstate, message, hint)
SELECT now(), id, name, queue, n::text, n, 'P0001', 'failure ' || n, 'a hint'
FROM ruststream_internal.subscription, generate_series(1, 2) AS n WHERE name IN ('plain', 'mine');
SET ROLE sub_owner;
SELECT subscription, queue, id, attempt, sqlstate, message, detail, hint, context FROM ruststream.failure;
SELECT subscription, last_error FROM ruststream.status WHERE last_error IS NOT NULL;
SET ROLE sub_monitor;
SELECT count(*) FROM ruststream.failure;
SELECT count(*) FROM ruststream.status WHERE last_error IS NOT NULL;
SET ROLE sub_stranger;
SELECT subscription, message FROM ruststream.failure;
-- Deleting a subscription deletes its failures.
SELECT ruststream.unsubscribe('mine');
RESET ROLE;
SELECT DISTINCT subscription FROM ruststream_internal.failure_history;

--
-- Copies: a subscription that was made in another database does not deliver until it is resumed
--
SET ROLE sub_owner;
SELECT ruststream.unsubscribe('slow'), ruststream.unsubscribe('strict'), ruststream.unsubscribe('ungrouped');
RESET ROLE;
UPDATE ruststream_internal.subscription SET database = 1;
SET ROLE sub_owner;
SELECT subscription, owner, state, explanation, ready FROM ruststream_internal.full_status ORDER BY 1;
SELECT refused($$SELECT ruststream.alter_subscription('plain', workers => 1)$$);
SET ROLE sub_stranger;
SELECT refused($$SELECT ruststream.resume('plain')$$);
SELECT count(*) FROM ruststream.status;
SET ROLE sub_owner;
SELECT ruststream.resume('plain');
SELECT subscription, owner, state, explanation, ready FROM ruststream_internal.full_status ORDER BY 1;
RESET ROLE;
UPDATE ruststream_internal.subscription SET owner = 0 WHERE name = 'full';
SELECT subscription, owner, state, explanation FROM ruststream_internal.full_status WHERE subscription = 'full';
-- If the owner of a copied subscription does not exist here, resume fails, but the table's owner
-- can replace the subscription.
SET ROLE sub_owner;
SELECT refused($$SELECT ruststream.resume('full')$$);
SELECT ruststream.subscribe('full', 'mail', 'handle(jsonb)', workers => 0);
SELECT subscription, owner, state, explanation FROM ruststream_internal.full_status ORDER BY 1;

--
-- unsubscribe
--
SELECT ruststream.detach_queue('mail');
DROP TABLE jobs CASCADE;
SELECT count(*) FROM ruststream.status;
RESET ROLE;
SELECT count(*) AS subscriptions FROM ruststream_internal.subscription;
SELECT count(*) AS failures FROM ruststream_internal.failure_history;
SET client_min_messages = warning;
DROP FUNCTION private;
DROP OWNED BY sub_owner, sub_stranger CASCADE;
DROP ROLE sub_owner, sub_member, sub_stranger, sub_monitor;
