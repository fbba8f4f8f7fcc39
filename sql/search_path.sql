-- A handler runs with the search path of the session that has subscribed, if that session had set
-- one.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA path_first;
CREATE SCHEMA path_second;
CREATE SCHEMA path_own;
RESET client_min_messages;

-- Several schemas have a table with the same name.  Show to which one the handler writes.
CREATE TABLE path_first.note (who text);
CREATE TABLE path_second.note (who text);
CREATE TABLE path_own.note (who text);
CREATE VIEW path_first.notes AS
    SELECT tableoid::regclass::text AS written_to, who FROM path_first.note
    UNION ALL SELECT tableoid::regclass::text, who FROM path_second.note
    UNION ALL SELECT tableoid::regclass::text, who FROM path_own.note;

CREATE FUNCTION path_first.write(job jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO note VALUES (delivery.subscription);
    INSERT INTO path_first.trail VALUES (1);
END $$;
-- the same for a deferred trigger, which runs after the handler has returned
CREATE TABLE path_first.trail (id int);
CREATE FUNCTION path_first.late() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO note VALUES ('a deferred trigger');
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON path_first.trail DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION path_first.late();
CREATE FUNCTION path_first.write_own(job jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql
SET search_path = path_own AS $$
BEGIN
    INSERT INTO note VALUES (delivery.subscription);
END $$;
CREATE PROCEDURE path_first.write_twice(job jsonb, delivery ruststream.delivery) LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO note VALUES (delivery.subscription);
    COMMIT;
    INSERT INTO note VALUES (delivery.subscription || ', after a commit');
END $$;
SELECT ruststream.create_queue('path_first.jobs');
SELECT ruststream.create_queue('path_first.keyed', form => 'advisory_lock', lock_key => 'path-{id}');

SET search_path = path_second;
SELECT ruststream.subscribe('set by the session', 'path_first.jobs', 'path_first.write', workers => 0);
SELECT ruststream.subscribe('set by the function', 'path_first.jobs', 'path_first.write_own', workers => 0, shares_rows => true);
SELECT ruststream.subscribe('procedure', 'path_first.keyed', 'path_first.write_twice', workers => 0, transactional => false);
SELECT ruststream.subscribe('altered', 'path_first.jobs', 'path_first.write', workers => 0, shares_rows => true);
RESET search_path;
SELECT ruststream.subscribe('not set', 'path_first.jobs', 'path_first.write', workers => 0, shares_rows => true);
SET search_path = path_own;
-- alter_subscription stores the search path only if it changes the handler.
SELECT ruststream.alter_subscription('set by the session', retry_delay => '2 s');
SELECT ruststream.alter_subscription('altered', handler => 'path_first.write');

SET search_path = path_first;
SELECT count(ruststream.publish('jobs', to_jsonb(i))) FROM generate_series(1, 4) AS i;
SELECT ruststream.publish('keyed', '1');
CALL ruststream.drain('set by the session', 1);
CALL ruststream.drain('set by the function', 1);
CALL ruststream.drain('procedure', 1);
CALL ruststream.drain('altered', 1);
-- Without a stored search path, that of the delivering session applies.
CALL ruststream.drain('not set', 1);
SHOW search_path;
RESET search_path;
SELECT * FROM path_first.notes ORDER BY 1, 2;

-- The search path in the SET clause of a function that subscribes does not apply to the handler.
CREATE FUNCTION path_first.deploy() RETURNS void LANGUAGE sql SET search_path = pg_catalog AS
    $$ SELECT ruststream.subscribe('deployed', 'path_first.jobs', 'path_first.write', workers => 0, shares_rows => true) $$;
SET search_path = path_second;
SELECT path_first.deploy();
RESET search_path;
SELECT name, search_path FROM ruststream_internal.subscription WHERE queue = 'path_first.jobs'::regclass ORDER BY id;

SET client_min_messages = warning;
DROP SCHEMA path_first, path_second, path_own CASCADE;

-- A SET clause does not cover the types of variables: see test/lint/sql-style.  So each has a schema, or is a keyword.
SELECT p.proname, v[1] AS type
FROM pg_proc AS p, regexp_matches(p.prosrc, '(?:\mDECLARE\M.*?\mBEGIN\M){1,1}?', 'g') AS d,
	regexp_replace(d[1], '--[^\n]*|''[^'']*''', '', 'g') AS code, -- comments and initial values may contain semicolons
	regexp_matches(code, '(?:DECLARE|;)\s*\w+ (?:CONSTANT )?([\w.]+)', 'g') AS v
WHERE p.pronamespace::regnamespace::text ~ '^ruststream' AND v[1] !~ '\.|^(bigint|boolean|double|integer|interval|numeric|smallint|CURSOR|ALIAS)$';
