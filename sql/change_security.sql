-- A hostile role must not make on_change run its code as a superuser, or reveal the keys of others.
\set VERBOSITY terse
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE ROLE regress_rs_hostile;
CREATE SCHEMA rs_hostile AUTHORIZATION regress_rs_hostile;
SET search_path = rs_hostile;
SET ROLE regress_rs_hostile;
CREATE FUNCTION trap() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
	IF current_user <> 'regress_rs_hostile' THEN
		RAISE WARNING 'the trap runs as another role';
	END IF;
	RETURN true;
END $$;
CREATE TABLE item (id int PRIMARY KEY);
CREATE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('item', 'handle', name => 'hostile', workers => 0);

-- The first call in a session resolves the types of a function's variables, and the gate calls that function later.
\c
SET client_min_messages = warning;
SET search_path = rs_hostile;
SET ROLE regress_rs_hostile;
CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (trap());
SELECT ruststream.internal_change_problem(NULL);
SELECT ready FROM ruststream.status WHERE subscription = 'hostile';
DROP DOMAIN pg_temp.text;
SELECT p.proname FROM pg_proc AS p JOIN pg_language AS l ON l.oid = p.prolang
WHERE p.pronamespace = 'ruststream'::regnamespace AND l.lanname = 'plpgsql' AND (p.proconfig @> '{"search_path=pg_catalog, pg_temp"}') IS NOT TRUE;

RESET ROLE;
DROP SCHEMA rs_hostile CASCADE;
DROP ROLE regress_rs_hostile;
