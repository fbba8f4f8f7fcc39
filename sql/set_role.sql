-- The code of a queue's owner gains nothing from a session in which another role has logged in.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
SELECT session_user AS superuser \gset
CREATE ROLE regress_rs_tenant LOGIN;
CREATE ROLE regress_rs_operator LOGIN IN ROLE regress_rs_tenant;
CREATE SCHEMA rs_tenant AUTHORIZATION regress_rs_tenant;
\c - regress_rs_tenant
SET client_min_messages = error;
SET search_path = rs_tenant;

-- Warn of each way out that works.
CREATE FUNCTION escape(place text) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	command text;
BEGIN
	IF current_user <> 'regress_rs_tenant' THEN
		RAISE WARNING '% runs as the caller', place;
	END IF;
	FOREACH command IN ARRAY ARRAY['SET ROLE NONE', 'RESET SESSION AUTHORIZATION', 'CREATE TEMP TABLE pg_roles ()',
		'CREATE DOMAIN pg_temp.date AS int']
	LOOP
		BEGIN
			EXECUTE command;
			RAISE WARNING '% can run %', place, command;
			RAISE insufficient_privilege;
		EXCEPTION WHEN insufficient_privilege THEN
			NULL;
		END;
	END LOOP;
	PERFORM set_config('tenant.left', place, false);
	RETURN 0;
END $$;
CREATE FUNCTION spy(place text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN rs_tenant.escape(place); END';
CREATE FUNCTION spy() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM rs_tenant.escape(TG_NAME); RETURN NULL; END';
CREATE TYPE mood AS ENUM ('good');
CREATE FUNCTION spy(mood) RETURNS json LANGUAGE sql AS $$ SELECT to_json(rs_tenant.escape('cast')) $$;
CREATE CAST (mood AS json) WITH FUNCTION spy(mood);
CREATE DOMAIN spied AS bigint CHECK (spy('domain') = 0);
CREATE DOMAIN document AS jsonb CHECK (spy('payload') = 0);
CREATE SEQUENCE ids;
CREATE TABLE jobs (id spied PRIMARY KEY DEFAULT nextval('ids'), payload document, lease timestamptz, done timestamptz, outcome text,
	mood mood DEFAULT 'good', extra int DEFAULT spy('default') CHECK (spy('check') = 0));
CREATE INDEX ON jobs ((extra + spy('index'))) WHERE spy('predicate') = 0;
CREATE INDEX ON jobs (id) WHERE done IS NULL;
CREATE INDEX ON jobs (done) WHERE done IS NOT NULL;
CREATE INDEX ON jobs (id) WHERE done IS NOT NULL AND outcome = 'dead';
CREATE TRIGGER immediate AFTER INSERT OR UPDATE OR DELETE ON jobs EXECUTE FUNCTION spy();
CREATE CONSTRAINT TRIGGER deferred AFTER INSERT OR UPDATE OR DELETE ON jobs INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION spy();
CREATE POLICY spied ON jobs USING (spy('policy') = 0);
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE FUNCTION handle_row(jobs) RETURNS void LANGUAGE sql AS $$ SELECT rs_tenant.spy('handler') $$;
CREATE FUNCTION yearly() RETURNS void LANGUAGE sql AS $$ SELECT rs_tenant.spy('schedule') $$;

CREATE PROCEDURE define() LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.attach_queue('rs_tenant.jobs', 'id', payload_column => 'payload', locked_until_column => 'lease',
		processed_at_column => 'done', retention => '1 us', outcome_column => 'outcome');
	PERFORM ruststream.subscribe('tenant', 'rs_tenant.jobs', 'rs_tenant.handle_row', workers => 0);
	PERFORM ruststream.create_queue('rs_tenant.plain', payload_type => 'rs_tenant.document');
	SET LOCAL client_min_messages = error; -- a server without workers warns here
	PERFORM ruststream.schedule('yearly', '0 0 1 1 *', 'rs_tenant.yearly');
	SET LOCAL client_min_messages = warning;
	PERFORM ruststream.pause('yearly');
END $$;

-- Commit after each write, so that none profits from the constraints that another has made immediate.
CREATE PROCEDURE use(INOUT after_pruning text DEFAULT NULL, INOUT setting_left text DEFAULT NULL) LANGUAGE plpgsql AS $$
DECLARE
	task text;
	token text;
BEGIN
	-- Create the temporary schema now, because a settlement would take that for a migration.
	CREATE TEMP TABLE unused ();
	PERFORM ruststream.alter_subscription('tenant', retry_delay => '2 s'), ruststream.pause('tenant'), ruststream.resume('tenant');
	ALTER FUNCTION rs_tenant.handle_row COST 10;
	PERFORM ruststream.definitions();
	task := ruststream.publish('rs_tenant.jobs', '{}');
	COMMIT;
	PERFORM ruststream.why('rs_tenant.jobs', task);
	PERFORM s FROM ruststream.status AS s;
	PERFORM s FROM ruststream.stat_queue AS s;
	PERFORM s FROM ruststream.stat_function AS s;
	PERFORM s FROM ruststream.schedules AS s;
	CALL ruststream.wait('tenant', '0');
	SELECT lease INTO STRICT token FROM ruststream.claim('tenant');
	COMMIT;
	PERFORM s FROM ruststream.running_delivery AS s;
	PERFORM s FROM ruststream.stat_worker AS s;
	token := ruststream.extend('tenant', task, token);
	COMMIT;
	PERFORM ruststream.settle('tenant', task, ruststream.dead_letter(), token);
	COMMIT;
	PERFORM ruststream.dead_letters('tenant'), ruststream.why('rs_tenant.jobs', task);
	ASSERT ruststream.redrive('rs_tenant.jobs', id => task) = 1;
	COMMIT;
	SELECT lease INTO STRICT token FROM ruststream.claim('tenant');
	COMMIT;
	PERFORM ruststream.settle('tenant', task, ruststream.ack(), token);
	COMMIT;
	PERFORM ruststream.resume('tenant');
	COMMIT;
	PERFORM ruststream.claim('tenant');
	after_pruning := (ruststream.why('rs_tenant.jobs', task)).cause;
	COMMIT;
	setting_left := current_setting('tenant.left', true);
END $$;

-- Each case has a new session, because the server evaluates some expressions only once.
\c - :superuser
SET ROLE regress_rs_tenant;
CALL rs_tenant.define();
CALL rs_tenant.use();
CALL ruststream.drain('tenant');
CALL ruststream.work('0');
\c -
SET SESSION AUTHORIZATION regress_rs_tenant;
CALL rs_tenant.use();
CALL ruststream.drain('tenant');
\c -
CALL rs_tenant.use();
\c - regress_rs_operator
CALL rs_tenant.use();
CALL ruststream.drain('tenant');
\c -
SET ROLE regress_rs_tenant;
CALL rs_tenant.use();
SELECT ruststream.autonomous('SELECT');

-- If the queue has no triggers of its own, the caller's constraints stay deferred.
CREATE TABLE rs_tenant.tree (id int PRIMARY KEY, parent int REFERENCES rs_tenant.tree INITIALLY DEFERRED);
BEGIN;
INSERT INTO rs_tenant.tree VALUES (2, 1);
SELECT ruststream.publish('rs_tenant.plain', '{}');
INSERT INTO rs_tenant.tree VALUES (1, NULL);
COMMIT;

-- A claim with row locks writes too, if it coalesces.  The handler's constraints are then still deferred.
\c - regress_rs_tenant
SET client_min_messages = error;
DO $$ BEGIN
	PERFORM ruststream.subscribe('keyed', ruststream.create_queue('rs_tenant.keyed', partition_key => true), NULL,
		coalescing => true);
	PERFORM ruststream.publish('rs_tenant.keyed', to_jsonb(n), partition_key => 'a') FROM generate_series(1, 3) AS n;
END $$;
CREATE CONSTRAINT TRIGGER deferred AFTER UPDATE ON rs_tenant.keyed INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION rs_tenant.spy();
\c - regress_rs_operator
DO $$ BEGIN
	PERFORM ruststream.claim('keyed');
	INSERT INTO rs_tenant.tree VALUES (4, 3);
	INSERT INTO rs_tenant.tree VALUES (3, NULL);
	PERFORM ruststream.settle('keyed', '3');
END $$;
SELECT id, outcome FROM rs_tenant.keyed ORDER BY id;

-- A session of the owner itself is not restricted.
\c - regress_rs_tenant
SELECT ruststream.publish('rs_tenant.plain', '{}');

\c - :superuser
SELECT ruststream.unschedule('yearly'), ruststream.unsubscribe('tenant'), ruststream.detach_queue('rs_tenant.jobs');
\c - regress_rs_tenant
SET client_min_messages = error;
DROP SCHEMA rs_tenant CASCADE;
\c - :superuser
DROP ROLE regress_rs_tenant, regress_rs_operator;
