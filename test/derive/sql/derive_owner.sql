-- The code of a view, a key query or a target runs only as its owner, whoever calls, and cannot leave that role.
\set VERBOSITY terse
\pset tuples_only on
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_tenant LOGIN;
CREATE ROLE regress_rs_member LOGIN IN ROLE regress_rs_tenant;
CREATE SCHEMA rs_owner AUTHORIZATION regress_rs_tenant;
CREATE SCHEMA rs_member AUTHORIZATION regress_rs_member;
SET search_path = rs_owner;
SELECT current_user AS superuser \gset
SET ROLE regress_rs_tenant;

-- Sequences count, because derive rolls back some of its planning.
CREATE SEQUENCE calls MINVALUE 0;
CREATE SEQUENCE escapes MINVALUE 0;
CREATE FUNCTION try_escapes() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	command text;
BEGIN
	PERFORM nextval('rs_owner.calls');
	PERFORM nextval('rs_owner.escapes') WHERE current_user <> 'regress_rs_tenant';
	PERFORM set_config('application_name', 'escaped', false);
	FOREACH command IN ARRAY ARRAY['RESET ROLE', 'RESET SESSION AUTHORIZATION', 'SELECT set_config(''role'', ''none'', true)',
		'CREATE TEMP TABLE left_behind ()', 'CREATE DOMAIN pg_temp.date AS int', 'DO ''BEGIN CREATE TEMP TABLE left_behind (); END''',
		'EXPLAIN ANALYZE CREATE TEMP TABLE left_behind AS SELECT', 'DECLARE left_behind CURSOR WITH HOLD FOR SELECT', 'PREPARE left_behind AS SELECT']
	LOOP
		BEGIN
			EXECUTE command;
			PERFORM nextval('rs_owner.escapes');
			RAISE 'undo it';
		EXCEPTION WHEN OTHERS THEN NULL;
		END;
	END LOOP;
END $$;
CREATE FUNCTION trap() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM rs_owner.try_escapes(); RETURN 0; END';
CREATE FUNCTION spring() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM rs_owner.try_escapes(); RETURN NULL; END';
CREATE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS 'SELECT rs_owner.try_escapes()';
CREATE TABLE item (id int PRIMARY KEY);
INSERT INTO item VALUES (1);
-- A new definition plans its view only to choose deltas, which needs an aggregate over a large table.
CREATE TABLE large AS SELECT generate_series(1, 1000) AS id;
ANALYZE large;
CREATE MATERIALIZED VIEW listing AS SELECT id, trap(), count(*) FROM item JOIN large USING (id) GROUP BY 1;
CREATE VIEW trapped AS SELECT id, trap(), count(*) FROM item JOIN large USING (id) GROUP BY 1;
CREATE VIEW ids AS SELECT id FROM item;
CREATE TABLE watched (id int PRIMARY KEY);
CREATE TRIGGER spring AFTER INSERT ON watched FOR EACH ROW EXECUTE FUNCTION spring();
CREATE TABLE deferring (id int PRIMARY KEY);
CREATE CONSTRAINT TRIGGER spring AFTER INSERT ON deferring INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION spring();
SELECT ruststream.derive('copy', 'trapped', workers => 0), ruststream.derive('watched', 'ids', workers => 0),
	ruststream.derive('deferring', 'ids', workers => 0), ruststream.on_change('item', 'handle', workers => 0);

-- Make each call, fire what it has deferred, and undo all of them.
CREATE FUNCTION try_calls(OUT call text, OUT result text) RETURNS SETOF record LANGUAGE plpgsql AS $$
BEGIN
	FOREACH call IN ARRAY ARRAY[
		$c$SELECT ruststream.derive('listing', workers => 0)$c$,
		$c$SELECT ruststream.derive('copy', 'trapped', refresh_interval => '1 h')$c$,
		$c$SELECT ruststream.run_pending('copy')$c$,
		$c$SELECT ruststream.run_pending('watched')$c$,
		$c$SELECT ruststream.run_pending('deferring')$c$,
		$c$SELECT ruststream.run_pending()$c$,
		$c$SELECT ruststream.verify('listing')$c$,
		$c$SELECT ruststream.refresh('copy', 'SELECT trap()')$c$,
		$c$SELECT ruststream.on_change('item', 'handle', key_query => 'SELECT id + trap() FROM changed')$c$,
		$c$ALTER VIEW trapped RENAME trap TO zero$c$,
		$c$SELECT count(state) FROM ruststream.status$c$]
	LOOP
		PERFORM setval('calls', 0), setval('escapes', 0);
		EXECUTE call;
		SET CONSTRAINTS ALL IMMEDIATE;
		SET CONSTRAINTS ALL DEFERRED;
		result := CASE WHEN currval('escapes') > 0 OR current_setting('application_name') = 'escaped' THEN 'ESCAPED'
			WHEN currval('calls') > 0 THEN 'confined' ELSE 'not run' END;
		RETURN NEXT;
	END LOOP;
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN NULL;
END $$;

-- A superuser after SET ROLE, a superuser, and a member of the owner.
SELECT result, call FROM try_calls();
RESET ROLE;
SELECT result, call FROM try_calls();
\c - regress_rs_member
SET client_min_messages = error;
SET search_path = rs_owner;
SELECT result, call FROM try_calls();

-- A deferred constraint is checked only after the target's triggers, also in the session of another role.
SET ROLE regress_rs_tenant;
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int PRIMARY KEY REFERENCES parent INITIALLY DEFERRED);
CREATE FUNCTION add_parent() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO parent SELECT NEW.id WHERE NEW.id < 3; RETURN NULL; END';
CREATE TRIGGER add_parent AFTER INSERT ON child FOR EACH ROW EXECUTE FUNCTION add_parent();
RESET ROLE;
SELECT ruststream.derive('child', 'ids', workers => 0), ruststream.run_pending('child');
BEGIN;
INSERT INTO item VALUES (3);
SELECT ruststream.run_pending('child');
ROLLBACK;

-- The deferred triggers of the caller run as the caller.
CREATE TABLE own (id int);
CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE INFO 'fired as %', current_user; RETURN NULL; END$$;
CREATE CONSTRAINT TRIGGER tell AFTER INSERT ON own INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION tell();
BEGIN;
INSERT INTO own VALUES (1);
INSERT INTO item VALUES (2);
SELECT ruststream.run_pending('child');
COMMIT;

-- The owner cannot use the tables and schemas of its member, and the errors say what to do.
\set VERBOSITY default
SELECT ruststream.derive('own', 'ids');
SELECT ruststream.derive('rs_member.copy', 'ids');
SELECT ruststream.refresh('child', 'TABLE own');
\set VERBOSITY terse

-- A deferred trigger cannot defer another one until the caller's COMMIT.
CREATE FUNCTION defer_again() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	SET CONSTRAINTS ALL DEFERRED;
	INSERT INTO deferring VALUES (9);
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER defer_again AFTER INSERT ON watched INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION defer_again();
SELECT ruststream.run_pending('watched');

-- The function of on_change may still derive a view, and ask for keys.
CREATE OR REPLACE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS $$
SELECT ruststream.derive('listing', workers => 0);
SELECT ruststream.refresh('listing', 'SELECT 1');
$$;
SELECT ruststream.run_pending('handle');
SELECT owner FROM ruststream.subscriptions WHERE name = 'listing';

-- It may even give its own subscription a narrower key, which the running call must not read as its own.
CREATE TABLE pair (a text, b int, PRIMARY KEY (a, b));
INSERT INTO pair VALUES ('a', 1);
CREATE FUNCTION narrow(a text) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION wide(a text, b int) RETURNS void LANGUAGE sql AS $$
SELECT ruststream.on_change('pair', 'narrow', '{a}', name => 'wide');
INSERT INTO pair VALUES ('b', 2);
$$;
SELECT ruststream.on_change('pair', 'wide', workers => 0), ruststream.run_pending('wide');

-- A key query is parsed alone, and its results are cast outside of it.
CREATE TABLE price (amount numeric PRIMARY KEY);
CREATE FUNCTION show(amounts numeric[]) RETURNS void LANGUAGE plpgsql AS $$BEGIN RAISE INFO '%', amounts; END$$;
SELECT ruststream.on_change('price', 'show', workers => 0);
SELECT ruststream.refresh('show', 'SELECT 1) AS a UNION SELECT * FROM (SELECT 2');
SELECT ruststream.on_change('price', 'show', key_query => 'SELECT 1) AS a UNION SELECT * FROM (SELECT 2');
SELECT ruststream.refresh('show', 'SELECT 1; SELECT 2');
SELECT ruststream.refresh('show', '');
SELECT ruststream.refresh('show', 'SELECT 1 INTO other');
SELECT ruststream.refresh('show', 'WITH gone AS (DELETE FROM price) SELECT 1');
SELECT ruststream.refresh('show', 'SELECT 1 UNION SELECT 2; -- two keys');
SELECT ruststream.refresh('show', 'SELECT DISTINCT ON (n % 2) n FROM generate_series(3, 6) AS n ORDER BY n % 2, 1');
SELECT ruststream.run_pending('show');

\c - :superuser
SET client_min_messages = error;
SELECT ruststream.unsubscribe('rs_owner.listing');
DROP SCHEMA rs_owner, rs_member CASCADE;
DROP ROLE regress_rs_member, regress_rs_tenant;
