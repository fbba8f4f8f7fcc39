-- The refusals of derive.  Each hint is printed, and then followed.
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_refused LOGIN;
CREATE ROLE regress_rs_neighbor LOGIN;
CREATE SCHEMA rs_refusals;
GRANT ALL ON SCHEMA rs_refusals TO PUBLIC;
SET search_path = rs_refusals;
SET ROLE regress_rs_refused;

CREATE TABLE s (id int PRIMARY KEY, n int);
INSERT INTO s VALUES (1, 5), (2, 5), (3, NULL);
CREATE VIEW v AS TABLE s;
CREATE MATERIALIZED VIEW m AS TABLE s;
CREATE TABLE p (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
CREATE TABLE p1 PARTITION OF p FOR VALUES FROM (0) TO (10);

-- Fill a target, and compare it with its view.
CREATE PROCEDURE fill(target regclass) LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.run_pending(target::text);
	IF EXISTS (SELECT FROM ruststream.verify(target)) THEN
		RAISE '% differs from its view', target;
	END IF;
END $$;

CREATE PROCEDURE derive(target text = 't', view regclass = 'v', key name[] = '{id}', reset name[] = NULL, consistent boolean = false) LANGUAGE plpgsql AS $$
BEGIN
	CALL fill(ruststream.derive(target, view, key, reset, consistent => consistent, workers => 0));
END $$;

CREATE PROCEDURE redefine(query text) LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE 'CREATE OR REPLACE VIEW v AS ' || query;
END $$;

-- Run commands, undo them, and return "ok" or the error with its hint.
CREATE FUNCTION outcome(commands text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	hint text;
BEGIN
	EXECUTE commands;
	RAISE assert_failure;
EXCEPTION
	WHEN assert_failure THEN
		RETURN 'ok';
	WHEN OTHERS THEN
		GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
		RETURN replace(SQLERRM || E'\nHINT: ' || hint, 'rs_refusals.', '');
END $$;

-- After a setup, return the outcome of a refused call and of each remedy.  A remedy that ends in ";" repeats the call.
CREATE FUNCTION try(setup text, refused text, VARIADIC remedies text[]) RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	remedy text;
BEGIN
	EXECUTE setup;
	RETURN NEXT outcome(refused);
	FOREACH remedy IN ARRAY remedies LOOP
		RETURN NEXT outcome(CASE WHEN remedy LIKE '%;' THEN remedy || refused ELSE remedy END);
	END LOOP;
	RAISE assert_failure;
EXCEPTION WHEN assert_failure THEN
	RETURN;
END $$;

--
-- Arguments
--
SELECT try('', 'CALL derive(NULL)', $$CALL derive('m', NULL)$$, $$CALL derive('t', 'v')$$);
SELECT try('', $$CALL derive('m', 'v')$$, $$CALL derive('m', NULL)$$, $$CALL derive('t', 'v')$$);
SELECT try('', $$CALL derive('v', 'v')$$, $$CALL derive('t', 'v')$$);
SELECT try('', $$CALL derive('s', 'v')$$, $$CALL derive('t', 'v')$$);
SELECT try('', $$CALL derive('v', NULL)$$, $$CALL derive('m', NULL)$$, $$CALL derive('new_table', 'v')$$);
SELECT try('', $$CALL derive('p', NULL)$$, $$CALL derive('p', 'v')$$);
SELECT try('', $$CALL derive('t', 'm')$$, $$CALL derive('m', NULL)$$);
SELECT try('', $$CALL derive('t', 's')$$, $$CALL derive('t', 'v')$$);
SELECT try('', $$CALL derive('m', NULL, reset => '{x}')$$, $$CALL derive('m', NULL)$$);
SELECT try('', $$CALL derive(reset => '{x}')$$, 'CREATE TABLE t (id int PRIMARY KEY, n int, x int);', 'CALL derive(); ALTER TABLE t ADD x int;');
SELECT try('', $$SELECT ruststream.verify('m')$$, $$CALL derive('m', NULL);$$);

--
-- The key
--
SELECT try('ALTER VIEW v RENAME id TO "Id"', $$CALL derive(key => ARRAY['"Id"'])$$, $$CALL derive(key => ARRAY['Id'])$$);
SELECT try('CREATE VIEW w AS SELECT ARRAY[id] AS id FROM s', $$CALL derive('t', 'w')$$, 'DROP VIEW w; CREATE VIEW w AS SELECT ARRAY[id]::text AS id FROM s;');
SELECT try('CREATE VIEW w AS SELECT ARRAY[n] FROM s', $$CALL derive('t', 'w', NULL)$$, 'CREATE OR REPLACE VIEW w AS SELECT ARRAY[n], id FROM s;');
SELECT try('CREATE VIEW w AS SELECT n FROM s WHERE id > 1', $$CALL derive('t', 'w', NULL)$$,
	$$CALL derive('t', 'w', '{n}')$$, 'CREATE OR REPLACE VIEW w AS SELECT n, id FROM s WHERE id > 1;');
SELECT try('', $$CALL derive(key => '{}')$$, $$CALL derive(key => '{id}')$$);
SELECT try('', $$CALL derive(key => '{n}')$$, $$CALL derive(key => '{n, id}')$$, $$CALL redefine('SELECT min(id) AS id, n FROM s GROUP BY n');$$);
SELECT try('DELETE FROM s WHERE id > 1; CREATE TABLE t (id int, n int PRIMARY KEY)', 'CALL derive(key => NULL)',
	'ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id);', 'DROP TABLE t;', $$CALL derive(key => '{n}')$$);
SELECT try('DELETE FROM s WHERE id > 1; CREATE TABLE t (LIKE s)', $$CALL derive(key => '{}')$$, 'CREATE UNIQUE INDEX ON t ((true));');
SELECT try('CREATE TABLE t (LIKE v)', 'CALL derive()', 'ALTER TABLE t ADD PRIMARY KEY (id);', 'ALTER TABLE t ADD UNIQUE NULLS NOT DISTINCT (id);');
SELECT try('CREATE TABLE t (LIKE s, PRIMARY KEY (id, n))', $$CALL derive(key => '{id, n}')$$,
	$$CALL redefine('SELECT * FROM s WHERE n IS NOT NULL');$$,
	'ALTER TABLE t DROP CONSTRAINT t_pkey, ADD UNIQUE NULLS NOT DISTINCT (id, n); ALTER TABLE t ALTER n DROP NOT NULL;');

--
-- The target
--
SELECT try('ALTER TABLE p ALTER n TYPE text', $$CALL derive('p')$$,
	'ALTER TABLE p ALTER n TYPE integer USING n::integer;', $$CREATE VIEW w AS SELECT id, n::text FROM s; CALL derive('p', 'w')$$);
SELECT try('CREATE VIEW w AS SELECT id, n::varchar(3) COLLATE "C" FROM s', $$CALL derive('p', 'w')$$,
	'ALTER TABLE p ALTER n TYPE character varying(3) COLLATE "C" USING n::character varying(3) COLLATE "C";');
SELECT try('CALL derive(); ALTER TABLE t RENAME n TO x', $$CALL fill('t')$$, 'ALTER VIEW v RENAME n TO x;', 'CALL derive()');
SELECT try('CREATE RULE r AS ON INSERT TO p DO INSTEAD NOTHING', $$CALL derive('p')$$, 'DROP RULE r ON p;');
SELECT try('CREATE TABLE t (id int PRIMARY KEY, n int GENERATED ALWAYS AS (1) STORED)', 'CALL derive()', 'ALTER TABLE t ALTER n DROP EXPRESSION;');
SELECT try('REVOKE DELETE ON p FROM CURRENT_USER', $$CALL derive('p')$$, 'GRANT DELETE ON p TO CURRENT_USER;');
SELECT try('ALTER TABLE p ADD x int NOT NULL', $$CALL derive('p')$$, 'ALTER TABLE p ALTER x SET DEFAULT 0;', 'ALTER TABLE p ALTER x DROP NOT NULL;');
SELECT try($$CALL derive('p1')$$, $$CALL derive('p')$$, $$SELECT ruststream.unsubscribe('p1');$$);
SELECT try($$CALL derive('m', NULL); REFRESH MATERIALIZED VIEW m WITH NO DATA$$, $$CALL fill('m')$$, 'REFRESH MATERIALIZED VIEW m;');
CREATE FUNCTION handle(int) RETURNS void LANGUAGE sql AS '';
SELECT try('CALL derive()', $$SELECT ruststream.alter_subscription('t', 'handle')$$, $$SELECT ruststream.alter_subscription('t')$$);

--
-- The view and its sources
--
SELECT try('CREATE TEMP VIEW w AS TABLE s', $$CALL derive('t', 'w')$$, 'DROP VIEW w; CREATE VIEW w AS TABLE s;');
SELECT try($$CALL redefine('SELECT 1 AS id, 2 AS n')$$, 'CALL derive()', 'CREATE TABLE t AS TABLE v');
SELECT try($$CALL redefine('TABLE m'); REFRESH MATERIALIZED VIEW m WITH NO DATA$$, 'CALL derive()', 'REFRESH MATERIALIZED VIEW m;');
SELECT try($$CALL redefine('TABLE p EXCEPT TABLE p1')$$, 'CALL derive()', $$CALL redefine('TABLE p EXCEPT SELECT * FROM p WHERE id < 10');$$);
SELECT try('CREATE TEMP TABLE t (id int PRIMARY KEY, n int)', 'CALL derive()', 'DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY, n int);');
SELECT try('ALTER TABLE s SET UNLOGGED', 'CALL derive()', 'ALTER TABLE s SET LOGGED;');
SELECT try('CREATE TABLE child () INHERITS (s)', 'CALL derive()', $$CALL redefine('TABLE p');$$);
SELECT try($$CALL derive(); RESET ROLE; ALTER TABLE s DISABLE TRIGGER ALL; SET ROLE regress_rs_refused$$, $$CALL fill('t')$$, 'CALL derive()');
SELECT try('CALL derive(); CREATE VIEW w AS TABLE t', $$CALL derive('s', 'w')$$, 'INSERT INTO p TABLE s; CREATE OR REPLACE VIEW w AS TABLE p;');
SELECT try($$CALL redefine('SELECT id, n + extract(day FROM now())::int AS n FROM s')$$, 'CALL derive(consistent => true)', 'CALL derive()');
SELECT try('CALL derive(); CREATE VIEW w AS TABLE t', $$CALL derive('u', 'w', consistent => true)$$,
	'CREATE OR REPLACE VIEW w AS TABLE s;', 'CALL derive(consistent => true);', $$CALL derive('u', 'w')$$);
SELECT try('CALL derive(consistent => true); CREATE VIEW w AS TABLE t UNION TABLE p', $$CALL derive('u', 'w', consistent => true)$$,
	'CREATE OR REPLACE VIEW w AS TABLE s UNION TABLE p;', $$CALL derive('u', 'w')$$);

--
-- A target that is a queue
--
CREATE TABLE q (id int PRIMARY KEY, n int, lane text, tries int, done timestamptz, until timestamptz);
CREATE INDEX ON q (id) WHERE done IS NULL;
CREATE INDEX ON q (lane, id) WHERE done IS NULL;
CREATE FUNCTION deliver(q) RETURNS void LANGUAGE sql AS '';
CREATE PROCEDURE attach(options text) LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('SELECT ruststream.attach_queue(''q'', ''id'', %s)', options);
END $$;
CREATE PROCEDURE subscribe() LANGUAGE sql AS $$
	SELECT ruststream.subscribe('reader', 'q', 'deliver', workers => 0)
$$;
SELECT try($$CALL attach('delete_finished => true'); CALL subscribe()$$, $$CALL derive('q')$$, $$CALL attach('processed_at_column => ''done''');$$);
SELECT try($$CALL attach('processed_at_column => ''done'', attempt_column => ''n'''); CALL subscribe()$$, $$CALL derive('q')$$,
	$$CALL attach('processed_at_column => ''done'', attempt_column => ''tries''');$$);
-- With a subscription, this hint leads to a second one.
SELECT try($$CALL attach('processed_at_column => ''done'', lock_key => ''q-{id}'''); CALL subscribe()$$, $$CALL derive('q', reset => '{done, until}')$$,
	$$CALL attach('processed_at_column => ''done'', locked_until_column => ''until''');$$,
	$$SELECT ruststream.detach_queue('q'); CALL attach('processed_at_column => ''done'', locked_until_column => ''until'''); CALL subscribe();$$);
CALL attach($$processed_at_column => 'done', locked_until_column => 'until'$$);
SELECT try('CALL subscribe()', $$CALL derive('q', reset => '{done}')$$, $$CALL derive('q', reset => '{done, until}')$$);
SELECT try($$CALL derive('q', reset => '{done, until}')$$, $$SELECT ruststream.subscribe('reader', 'q', 'deliver', transactional => false)$$, 'CALL subscribe()');
SELECT ruststream.detach_queue('q');

--
-- Commands in the owner's code
--
CREATE FUNCTION command() RETURNS int LANGUAGE plpgsql AS 'BEGIN ALTER VIEW v RENAME n TO x; RETURN 1; END';
CREATE FUNCTION in_view(int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN command(); END';
SELECT try($$CALL redefine('SELECT id, in_view(n) AS n FROM s')$$, 'CALL derive()', 'CREATE OR REPLACE FUNCTION command() RETURNS int RETURN 1;');
CREATE FUNCTION in_trigger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM command(); RETURN NULL; END';
SELECT try('CREATE TRIGGER g AFTER INSERT ON p EXECUTE FUNCTION in_trigger()', $$CALL derive('p')$$, 'CREATE OR REPLACE FUNCTION command() RETURNS int RETURN 1;');

--
-- Privileges.  The superuser calls derive for the view's owner.
--
RESET ROLE;
SELECT try('REVOKE SELECT ON v FROM regress_rs_refused', 'CALL derive()', 'GRANT SELECT ON v TO regress_rs_refused;');
SELECT try('ALTER TABLE s OWNER TO regress_rs_neighbor; GRANT SELECT ON s TO PUBLIC', 'CALL derive()', 'GRANT TRIGGER ON s TO regress_rs_refused;');
SELECT try('ALTER TABLE p OWNER TO regress_rs_neighbor', $$CALL derive('p')$$, 'ALTER TABLE p OWNER TO regress_rs_refused;');
SELECT try(format('REVOKE CONNECT ON DATABASE %1$I FROM PUBLIC; GRANT CONNECT ON DATABASE %1$I TO regress_rs_neighbor', current_database()),
	$$SELECT ruststream.derive('t', 'v')$$, format('GRANT CONNECT ON DATABASE %I TO regress_rs_refused;', current_database()),
	'GRANT regress_rs_refused TO regress_rs_neighbor; ALTER VIEW v OWNER TO regress_rs_neighbor;');
SELECT try('ALTER VIEW v OWNER TO CURRENT_USER', 'CALL derive()', 'ALTER VIEW v OWNER TO regress_rs_refused;');
SELECT try('ALTER TABLE s OWNER TO CURRENT_USER; GRANT SELECT ON s TO PUBLIC; CREATE VIEW w AS TABLE v', $$CALL derive('t', 'w')$$, 'ALTER VIEW v OWNER TO CURRENT_USER;');
SELECT try('REVOKE CREATE ON SCHEMA rs_refusals FROM PUBLIC', $$CALL derive('m', NULL)$$,
	'CREATE INDEX ON m (id);', 'GRANT CREATE ON SCHEMA rs_refusals TO regress_rs_refused;');
SELECT try('ALTER TABLE p ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY', $$CALL derive('p')$$,
	'ALTER TABLE p NO FORCE ROW LEVEL SECURITY;', 'ALTER ROLE regress_rs_refused BYPASSRLS;');
SELECT try('ALTER TABLE s ENABLE ROW LEVEL SECURITY; CREATE VIEW w AS TABLE v; ALTER VIEW w OWNER TO regress_rs_neighbor; GRANT ALL ON s, v TO PUBLIC',
	$$CALL derive('t', 'w')$$, 'ALTER VIEW w OWNER TO regress_rs_refused;', 'ALTER ROLE regress_rs_neighbor BYPASSRLS;');
SELECT try('CREATE SCHEMA rs_closed', $$SELECT ruststream.derive('rs_closed.t', 'v')$$, 'GRANT USAGE ON SCHEMA rs_closed TO regress_rs_refused;');

DROP SCHEMA rs_refusals CASCADE;
DROP ROLE regress_rs_refused, regress_rs_neighbor;
