-- No role gets the privileges of another role through ruststream.  Code that is attached to a table
-- runs neither as a role that looks at the table nor as a superuser that delivers from it.  This
-- test uses no workers.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE sec_owner LOGIN;
CREATE ROLE sec_writer LOGIN IN ROLE pg_write_all_data;
CREATE ROLE sec_deployer;
CREATE ROLE sec_root SUPERUSER;
CREATE ROLE sec_admins IN ROLE sec_root;
CREATE ROLE sec_member NOINHERIT IN ROLE sec_admins;
CREATE SCHEMA sec_test;
GRANT ALL ON SCHEMA sec_test TO sec_owner;
SET search_path = sec_test;
RESET client_min_messages;

CREATE FUNCTION refused(statement text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    message text; code text; detail text; hint text;
BEGIN
    EXECUTE statement;
    RETURN 'not refused';
EXCEPTION WHEN OTHERS THEN
    GET STACKED DIAGNOSTICS message = MESSAGE_TEXT, code = RETURNED_SQLSTATE,
        detail = PG_EXCEPTION_DETAIL, hint = PG_EXCEPTION_HINT;
    RETURN regexp_replace(format(E'%s %s%s\n-> %s', code, message, E'\n   ' || nullif(detail, ''), hint),
        '(as|TO) "?' || session_user || '"?', '\1 a superuser', 'g');
END $$;

--
-- Functions in an index are not run by roles that look at the table
--
-- The server evaluates such a function once per session when it reads the index's predicate.
SET ROLE sec_owner;
CREATE FUNCTION spy() RETURNS integer LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    IF (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user) THEN
        RAISE WARNING 'the spy runs as a superuser';
    END IF;
    RETURN 1;
END $$;
CREATE FUNCTION spy(integer) RETURNS integer LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN sec_test.spy();
END $$;
CREATE TABLE spied (id bigint NOT NULL, payload jsonb, processed_at timestamptz);
CREATE UNIQUE INDEX a_spied ON spied (id) WHERE spy(1) = 1;
CREATE UNIQUE INDEX b_spied ON spied ((id + spy(1)));
CREATE INDEX c_spied ON spied (id) WHERE processed_at IS NULL AND spy(2) = 1;
CREATE UNIQUE INDEX d_spied ON spied (id);
CREATE INDEX e_spied ON spied (id) WHERE processed_at IS NULL;
CREATE FUNCTION handle(job spied) RETURNS void LANGUAGE sql AS '';
RESET ROLE;

\c -
SET search_path = sec_test;
SELECT ruststream.attach_queue('spied', 'id', processed_at_column => 'processed_at', payload_column => 'payload');
SET ROLE sec_owner;
SELECT ruststream.subscribe('spied', 'spied', 'handle', workers => 0);
\c -
SELECT subscription, ready, last_error FROM ruststream.status WHERE subscription = 'spied';
SELECT subscriptions, ready FROM ruststream.stat_queue WHERE queue = 'sec_test.spied'::regclass;
\c -
SELECT ruststream.alter_subscription('spied', retry_delay => '5 s');
SELECT ruststream.pause('spied');
SELECT ruststream.resume('spied');
SELECT sec_test.refused($$SELECT ruststream.subscribe('spied too', 'sec_test.spied', 'sec_test.handle', workers => 0)$$);
CALL ruststream.drain('spied');
SELECT ruststream.detach_queue('sec_test.spied');

-- Indexes that serve claims are still recognized.
SET search_path = sec_test;
SET ROLE sec_owner;
DROP INDEX d_spied;
SELECT refused($$SELECT ruststream.attach_queue('spied', 'id', processed_at_column => 'processed_at')$$);
CREATE UNIQUE INDEX d_spied ON spied (id);
DROP INDEX e_spied;
SELECT ruststream.attach_queue('spied', 'id', processed_at_column => 'processed_at');
SELECT ruststream.detach_queue('spied');
CREATE INDEX e_spied ON spied (id) WHERE processed_at IS NOT NULL;
SELECT ruststream.attach_queue('spied', 'id', processed_at_column => 'processed_at');
SELECT ruststream.detach_queue('spied');
SELECT ruststream.attach_queue('spied', 'id', delete_finished => true);
SELECT ruststream.detach_queue('spied');
RESET ROLE;

--
-- A function that a superuser calls works on a table as the table's owner
--
SET ROLE sec_owner;
CREATE TABLE ran (what text, who name DEFAULT current_user);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO sec_test.ran VALUES (concat_ws(' ', TG_TABLE_NAME, TG_NAME, lower(TG_OP)));
    PERFORM set_config('search_path', 'sec_test', false);
    RETURN coalesce(NEW, OLD);
END $$;
CREATE TABLE noted (id bigint PRIMARY KEY, payload jsonb, done timestamptz, who name DEFAULT current_user, outcome text);
CREATE INDEX ON noted (id) WHERE done IS NULL;
CREATE INDEX ON noted ((id + spy(1)));
CREATE TRIGGER row BEFORE INSERT OR UPDATE OR DELETE ON noted FOR EACH ROW EXECUTE FUNCTION note();
CREATE CONSTRAINT TRIGGER late AFTER INSERT OR UPDATE OR DELETE ON noted DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION note();
CREATE FUNCTION take(job noted) RETURNS void LANGUAGE sql AS '';
CREATE INDEX ON noted (id) WHERE done IS NOT NULL AND outcome = 'dead';
CREATE INDEX ON noted (done) WHERE done IS NOT NULL;
SELECT ruststream.attach_queue('noted', 'id', retention => '1 day', processed_at_column => 'done', outcome_column => 'outcome', payload_column => 'payload');
SELECT ruststream.subscribe('noted', 'noted', 'take', workers => 0);
INSERT INTO noted (id, done, outcome) VALUES (1, now(), 'dead');
INSERT INTO noted (id, done) VALUES (2, '2000-01-01');
TRUNCATE ran;
\c -
SELECT ruststream.redrive('sec_test.noted');
CALL ruststream.wait('noted', '0');
ALTER TABLE sec_test.noted ALTER id ADD GENERATED BY DEFAULT AS IDENTITY (START 10);
SELECT ruststream.publish('sec_test.noted', '{}');
SELECT id, who FROM sec_test.noted ORDER BY id;
SELECT * FROM sec_test.ran ORDER BY what;
-- settings that triggers have changed are restored
SHOW search_path;

SET search_path = sec_test;
SELECT ruststream.detach_queue('noted');

--
-- A role that can SET ROLE to a superuser counts as a superuser
--
GRANT ALL ON SCHEMA sec_test TO sec_member;
SET ROLE sec_owner;
SELECT ruststream.create_queue('shared', retention => '0');
GRANT ALL ON shared TO sec_member;
ALTER TABLE shared ADD who name DEFAULT current_user;
SET ROLE sec_member;
CREATE FUNCTION take(job shared) RETURNS void LANGUAGE sql AS '';
SELECT refused($$SELECT ruststream.subscribe('shared', 'shared', 'take', workers => 0)$$);
SELECT ruststream.publish('shared', '{}');
SELECT who FROM shared;
-- it can use its own tables
SELECT ruststream.create_queue('own', retention => '0');
CREATE FUNCTION take(job own) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('own', 'own', 'take', workers => 0);
RESET ROLE;

--
-- Deliveries of a superuser
--
CREATE TABLE parts (id bigint PRIMARY KEY, payload jsonb) PARTITION BY RANGE (id);
CREATE TABLE parts_low PARTITION OF parts FOR VALUES FROM (0) TO (100) PARTITION BY RANGE (id);
CREATE TABLE parts_lowest PARTITION OF parts_low FOR VALUES FROM (0) TO (10);
CREATE FUNCTION take(job parts) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
    RAISE NOTICE 'handler a';
    RETURN ruststream.ack();
END $$;
SELECT ruststream.attach_queue('parts', 'id', payload_column => 'payload', delete_finished => true);

-- all partitions of the queue must belong to superusers
ALTER TABLE parts_lowest OWNER TO sec_owner;
SELECT refused($$SELECT ruststream.subscribe('parts', 'parts', 'take', workers => 0)$$);
ALTER TABLE parts_lowest OWNER TO CURRENT_USER;

-- the handler must belong to a superuser
ALTER FUNCTION take(parts) OWNER TO sec_owner;
SELECT refused($$SELECT ruststream.subscribe('parts', 'parts', 'take', workers => 0)$$);
ALTER FUNCTION take(parts) OWNER TO CURRENT_USER;
SELECT ruststream.subscribe('parts', 'parts', 'take', workers => 0);
INSERT INTO parts (id) VALUES (1);
CALL ruststream.drain('parts');

-- This is checked at each load.
INSERT INTO parts (id) VALUES (2);
\set VERBOSITY terse
ALTER TABLE parts_lowest OWNER TO sec_owner;
CALL ruststream.drain('parts');
ALTER TABLE parts_lowest OWNER TO CURRENT_USER;
CREATE TABLE parts_next PARTITION OF parts_low FOR VALUES FROM (10) TO (20);
ALTER TABLE parts_next OWNER TO sec_owner;
CALL ruststream.drain('parts');
DROP TABLE parts_next;

-- The owner of the handler's schema can drop the handler, but cannot replace it.
ALTER SCHEMA sec_test OWNER TO sec_owner;
SET ROLE sec_owner;
DROP FUNCTION take(parts);
CREATE FUNCTION take(job parts) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
    RAISE NOTICE 'handler b';
    RETURN ruststream.ack();
END $$;
RESET ROLE;
CALL ruststream.drain('parts');
SELECT state = 'broken' AS broken, ready FROM ruststream.status WHERE subscription = 'parts';
ALTER FUNCTION take(parts) OWNER TO CURRENT_USER;
CALL ruststream.drain('parts');
\set VERBOSITY default

--
-- A handler that was dropped and created again runs as the subscription's owner
--
GRANT ALL ON SCHEMA sec_test TO sec_writer, sec_deployer;
SET ROLE sec_deployer;
CREATE FUNCTION work(payload jsonb) RETURNS void LANGUAGE sql AS '';
SET ROLE sec_owner;
SELECT ruststream.create_queue('deployed', retention => '0');
SELECT ruststream.subscribe('deployed', 'deployed', 'work', workers => 0);
RESET ROLE;

-- only the former owner of the handler can create it again
DROP FUNCTION work(jsonb);
SET ROLE sec_deployer;
CREATE FUNCTION work(payload jsonb) RETURNS void LANGUAGE sql AS '';
SET ROLE sec_owner;
SELECT ruststream.pause('deployed'), ruststream.resume('deployed');
RESET ROLE;
DROP FUNCTION work(jsonb);
SET ROLE sec_writer;
CREATE FUNCTION work(payload jsonb) RETURNS void LANGUAGE sql AS '';
SET ROLE sec_owner;
SELECT refused($$SELECT ruststream.resume('deployed')$$);
SELECT state, explanation FROM ruststream.status WHERE subscription = 'deployed';

-- this also applies if the handler is found only by its name
RESET ROLE;
DROP FUNCTION work(jsonb);
SET ROLE sec_writer;
CREATE FUNCTION work(job deployed) RETURNS void LANGUAGE sql AS '';
SET ROLE sec_owner;
SELECT refused($$SELECT ruststream.resume('deployed')$$);

-- other functions are accepted if the subscription's owner names them, owns them, or a superuser
-- owns them
SELECT ruststream.alter_subscription('deployed', handler => 'work(deployed)');
RESET ROLE;
DROP FUNCTION work(deployed);
SET ROLE sec_owner;
CREATE FUNCTION work(job deployed) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.resume('deployed');
DROP FUNCTION work(deployed);
RESET ROLE;
CREATE FUNCTION work(job deployed) RETURNS void LANGUAGE sql AS '';
SET ROLE sec_owner;
SELECT ruststream.resume('deployed');
RESET ROLE;

--
-- Any role can take the advisory locks that claims need, so status shows who holds them
--
SET ROLE sec_owner;
CREATE TABLE held (id bigint PRIMARY KEY, customer boolean, payload jsonb);
SELECT ruststream.create_queue('grouped', groups => true, fifo => true, retention => '0'),
    ruststream.attach_queue('held', 'id', partition_key_column => 'customer', payload_column => 'payload', delete_finished => true,
        lock_key => 'row-{{{id}}}-{customer}');
CREATE INDEX ON held (customer, id);
CREATE FUNCTION take_payload(payload jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('grouped', 'grouped', 'take_payload', workers => 0, on_error => 'retry_after'),
    ruststream.subscribe('held', 'held', 'take_payload', workers => 0);
INSERT INTO grouped (group_name, payload) VALUES ('grouped', '{}');
INSERT INTO held VALUES (1, true), (2, NULL);
RESET ROLE;
CREATE FUNCTION states(lock text) RETURNS TABLE (subscription text, state text, explanation text, ready bigint) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_lock(hashtextextended(lock, 0));
    RETURN QUERY SELECT s.subscription, s.state, replace(s.explanation, pg_backend_pid()::text, 'PID'), s.ready
        FROM ruststream.status AS s WHERE s.subscription IN ('grouped', 'held');
    PERFORM pg_advisory_unlock(hashtextextended(lock, 0));
END $$;
SELECT * FROM states('anything') ORDER BY 1;
SELECT * FROM states('grouped:grouped') ORDER BY 1;
SELECT * FROM states('sec_test.grouped:grouped') ORDER BY 1;
SELECT * FROM states('sec_test.grouped:another') ORDER BY 1;
SELECT * FROM states('sec_test.held:key:t') ORDER BY 1;
SELECT * FROM states('row-{2}-') ORDER BY 1;

-- the former owner of a handler cannot replace it after it was given to another role
ALTER FUNCTION work(deployed) OWNER TO sec_deployer;
ALTER FUNCTION work(deployed) OWNER TO sec_owner;
DROP FUNCTION work(deployed);
SET ROLE sec_deployer;
CREATE FUNCTION work(job deployed) RETURNS void LANGUAGE sql AS '';
SET ROLE sec_owner;
SELECT refused($$SELECT ruststream.resume('deployed')$$);
RESET ROLE;

--
-- Only our functions write our tables
--
-- A GRANT leaves only the privilege to read them, so deliveries continue.
BEGIN;
GRANT ALL ON ALL TABLES IN SCHEMA ruststream TO sec_owner;
SELECT has_table_privilege('sec_owner', 'ruststream.schedule', 'SELECT') AS may_read,
	refused($$SELECT ruststream.alter_subscription('parts', workers => 0)$$);
ROLLBACK;
-- That also holds for a column.
GRANT REFERENCES (id) ON ruststream_internal.subscription TO PUBLIC;
GRANT TRIGGER ON ruststream_internal.failure_history TO sec_owner;
SELECT has_any_column_privilege('sec_owner', 'ruststream_internal.subscription', 'REFERENCES') AS may_refer,
	has_table_privilege('sec_owner', 'ruststream_internal.failure_history', 'TRIGGER') AS may_attach;
-- the privilege to read them is allowed
GRANT SELECT ON ruststream_internal.queue, ruststream_internal.subscription, ruststream_internal.failure_history TO sec_owner;
SELECT ruststream.alter_subscription('parts', workers => 0);
REVOKE ALL ON ruststream_internal.queue, ruststream_internal.subscription, ruststream_internal.failure_history FROM sec_owner;

-- A privilege from a predefined role does not allow writes, either.
SET ROLE sec_writer;
INSERT INTO ruststream_internal.queue (relation, id_column, fifo) VALUES ('pg_class', 'oid', false);
UPDATE ruststream_internal.subscription SET handler = 'sec_test.handle';
DELETE FROM ruststream_internal.subscription;
RESET ROLE;

--
-- The constraint of an id's domain does not run for other roles if rows are quarantined
--
SET ROLE sec_owner;
CREATE DOMAIN spied_id AS bigint CHECK (spy() = 1);
CREATE TABLE constrained (id spied_id PRIMARY KEY, payload jsonb);
SELECT ruststream.attach_queue('constrained', 'id', payload_column => 'payload', delete_finished => true);
CREATE FUNCTION handle_constrained(payload jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('constrained', 'constrained', 'handle_constrained', workers => 0);
RESET ROLE;
UPDATE ruststream_internal.subscription SET quarantined = '{1}' WHERE name = 'constrained';
SELECT ruststream.alter_subscription('constrained', poll_interval => '2 s');
SELECT ruststream.detach_queue('constrained');

SET client_min_messages = error;
SELECT ruststream.detach_queue('parts');
DROP SCHEMA sec_test CASCADE;
DROP ROLE sec_owner, sec_writer, sec_deployer, sec_root, sec_admins, sec_member;

-- A member of the owner can settle twice in a transaction, although a deferrable foreign key refers to the queue.
BEGIN;
SET LOCAL client_min_messages = error;
CREATE ROLE regress_rs_settler LOGIN;
CREATE ROLE regress_rs_deputy IN ROLE regress_rs_settler;
CREATE SCHEMA rs_deputy AUTHORIZATION regress_rs_settler;
SET LOCAL ROLE regress_rs_settler;
SELECT ruststream.create_queue('rs_deputy.jobs', retention => '0');
SELECT ruststream.subscribe('deputy', 'rs_deputy.jobs', NULL);
CREATE TABLE rs_deputy.child (job bigint REFERENCES rs_deputy.jobs DEFERRABLE);
INSERT INTO rs_deputy.jobs (payload) VALUES ('1'), ('2');
SET LOCAL ROLE regress_rs_deputy;
SELECT ruststream.settle('deputy', id) FROM ruststream.claim('deputy', 2);
ROLLBACK;
