-- Objects that take the name of a checked object, or that a caller puts in front of it, are never used.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE regress_ruststream_app LOGIN;
CREATE SCHEMA rs_tools;
GRANT ALL ON SCHEMA rs_tools TO PUBLIC;
SET search_path = rs_tools;
\set VERBOSITY terse

CREATE SCHEMA rs_here;
CREATE SCHEMA rs_impostor;
SELECT ruststream.create_queue('rs_here.jobs', retention => '0');
CREATE TABLE rs_impostor.jobs (LIKE rs_here.jobs INCLUDING ALL);
INSERT INTO rs_impostor.jobs (id) SELECT generate_series(101, 103);
CREATE FUNCTION swap() RETURNS void LANGUAGE sql AS $$
ALTER SCHEMA rs_here RENAME TO rs_between;
ALTER SCHEMA rs_impostor RENAME TO rs_here;
ALTER SCHEMA rs_between RENAME TO rs_impostor;
$$;
CREATE VIEW queue AS SELECT id FROM rs_here.jobs;
CREATE VIEW impostor AS SELECT id FROM rs_impostor.jobs;

-- a delivery during which the schemas swap their names ends its own row, at the first attempt
CREATE TABLE done (id bigint, attempt int);
CREATE FUNCTION work(task rs_here.jobs) RETURNS void LANGUAGE sql AS $$
SELECT swap();
INSERT INTO done VALUES (task.id, task.attempt);
$$;
SELECT ruststream.subscribe('renamed', 'rs_here.jobs', 'work', workers => 0);
INSERT INTO rs_here.jobs (id) VALUES (101), (102);
CALL ruststream.drain('renamed');
SELECT array(TABLE queue) AS queue, array(TABLE impostor) AS impostor, array(SELECT d FROM done AS d) AS done;

-- pruning finds its rows with one statement, and deletes them with two others
SELECT ruststream.create_queue('rs_here.kept');
CREATE TABLE rs_impostor.kept (LIKE rs_here.kept);
INSERT INTO rs_here.kept (id, processed_at) SELECT generate_series(1, 2), '2000-01-01';
INSERT INTO rs_impostor.kept TABLE rs_here.kept;
CREATE FUNCTION swap_after() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM swap(); RETURN NULL; END';
CREATE TRIGGER swap AFTER DELETE ON rs_here.kept EXECUTE FUNCTION swap_after();
SELECT ruststream.subscribe('kept', 'rs_here.kept', NULL);
CALL ruststream.wait('kept', '0');
CALL ruststream.wait('kept', '0');
SELECT (SELECT count(*) FROM rs_here.kept) AS queue, (SELECT count(*) FROM rs_impostor.kept) AS impostor;

-- a statement that is running keeps its old names, so the check refuses its second execution
CREATE FUNCTION publish_again() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM swap();
	PERFORM ruststream.publish(TG_RELID::regclass, '2'::jsonb);
	RETURN NULL;
END $$;
CREATE TRIGGER again AFTER INSERT ON rs_here.jobs EXECUTE FUNCTION publish_again();
SELECT ruststream.publish('rs_here.jobs', '1');
\echo :LAST_ERROR_SQLSTATE
DROP TRIGGER again ON rs_here.jobs;

-- after a column has lost its name, row.column does not call a function of that name
SELECT ruststream.create_queue('moving', 'lease', retention => '0');
CREATE FUNCTION id(moving) RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RAISE INFO ''the function runs''; RETURN 1; END';
CREATE SEQUENCE tries;
CREATE FUNCTION rename_id(jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF nextval('tries') = 1 THEN
		-- A handler's ALTER TABLE would be refused.
		UPDATE pg_attribute SET attname = 'number' WHERE attrelid = 'moving'::regclass AND attname = 'id';
	END IF;
END $$;
SELECT ruststream.subscribe('moving', 'moving', 'rename_id', workers => 0);
INSERT INTO moving (payload) VALUES ('1');
CALL ruststream.drain('moving', 1);

-- a command that has reached another table is rolled back
CREATE TABLE rs_here.own (id int PRIMARY KEY);
CREATE TABLE rs_impostor.own (id int PRIMARY KEY);
CREATE FUNCTION swap_before() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM rs_tools.swap(); END';
CREATE EVENT TRIGGER rs_swap ON ddl_command_start WHEN TAG IN ('CREATE TRIGGER') EXECUTE FUNCTION swap_before();
SELECT ruststream.attach_queue('rs_here.own', 'id', delete_finished => true);
DROP EVENT TRIGGER rs_swap;
CREATE DOMAIN rs_here.body AS text;
CREATE DOMAIN rs_impostor.body AS text;
CREATE EVENT TRIGGER rs_swap ON ddl_command_start WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION swap_before();
SELECT ruststream.create_queue('typed', payload_type => 'rs_here.body', retention => '0');
DROP EVENT TRIGGER rs_swap;

-- the trigger against reopening is created on the table that the caller meant, and dropped only from that table
CREATE TABLE rs_here.guarded (id int PRIMARY KEY, done timestamptz);
CREATE TABLE rs_impostor.guarded (id int, done timestamptz) PARTITION BY LIST (id);
SELECT ruststream.attach_queue('rs_here.guarded', 'id', processed_at_column => 'done');
DROP TRIGGER ruststream_reopened ON rs_here.guarded;
CREATE EVENT TRIGGER rs_swap ON ddl_command_start WHEN TAG IN ('CREATE TRIGGER') EXECUTE FUNCTION swap_before();
BEGIN ISOLATION LEVEL REPEATABLE READ;
SELECT ruststream.attach_queue('rs_here.guarded', 'id', processed_at_column => 'done');
COMMIT;
DROP EVENT TRIGGER rs_swap;
SELECT c.oid::regclass, c.relkind FROM pg_trigger AS t JOIN pg_class AS c ON c.oid = t.tgrelid
WHERE t.tgname = 'ruststream_reopened' AND c.relname = 'guarded';
DROP TRIGGER ruststream_wake ON rs_here.guarded;
CREATE EVENT TRIGGER rs_swap ON ddl_command_start WHEN TAG IN ('DROP TRIGGER') EXECUTE FUNCTION swap_before();
BEGIN ISOLATION LEVEL REPEATABLE READ;
SELECT ruststream.detach_queue('rs_here.guarded');
ROLLBACK;
DROP EVENT TRIGGER rs_swap;
DROP SCHEMA rs_here, rs_impostor CASCADE;

-- a policy gets the owner's search path and settings
ALTER ROLE regress_ruststream_app SET rs.tenant = 'app';
\set admin :USER
\c - regress_ruststream_app
SET search_path = rs_tools;
SELECT ruststream.create_queue('guarded', groups => true, retention => '0');
CREATE TABLE allowed AS SELECT true AS ok;
CREATE FUNCTION is_allowed() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	RETURN (SELECT ok FROM allowed) AND current_setting('rs.tenant') = 'app';
END $$;
SELECT ruststream.subscribe('guarded', 'guarded', NULL, dead_letter => 'dead');
INSERT INTO guarded (group_name) VALUES ('guarded'), ('dead');
ALTER TABLE guarded ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY p ON guarded USING (is_allowed());
SET rs.tenant = 'other';
SELECT id FROM ruststream.dead_letters('guarded');
SET row_security = off;
SELECT cause FROM ruststream.why('guarded', '1');
SELECT current_setting('rs.tenant'), current_setting('row_security');

-- no step of a delivery can begin another one
\c - regress_ruststream_app
SET search_path = rs_tools;
SELECT ruststream.create_queue('nested', retention => '0');
CREATE TABLE note (command text);
CREATE FUNCTION note(command jsonb) RETURNS void LANGUAGE sql AS $$ INSERT INTO note VALUES (command ->> 0) $$;
CREATE FUNCTION obey() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE NEW.command; RETURN NULL; END';
CREATE CONSTRAINT TRIGGER obey AFTER INSERT ON note INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION obey();
SELECT ruststream.subscribe('nested', 'nested', 'note', workers => 0, on_error => 'discard');
INSERT INTO nested (payload) VALUES (to_jsonb(ARRAY[$$SELECT ruststream.claim('nested')$$])), ('["SELECT"]');
CALL ruststream.drain('nested');
TABLE note;

\c - :admin
SET client_min_messages = error;
DROP SCHEMA rs_tools CASCADE;
DROP OWNED BY regress_ruststream_app;
DROP ROLE regress_ruststream_app;
