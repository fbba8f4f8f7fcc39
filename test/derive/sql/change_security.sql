-- A hostile role must not make on_change run its code as a superuser, or reveal the keys of others.
\set VERBOSITY terse
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_hostile;
-- The checks must hold even for a role that may call the functions that only C starts.
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA ruststream_internal TO regress_rs_hostile;
CREATE SCHEMA rs_hostile;
GRANT ALL ON SCHEMA rs_hostile TO regress_rs_hostile;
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

-- A session resolves the types of a function's variables once, and status calls that function later.
\c
SET client_min_messages = warning;
SET search_path = rs_hostile;
SET ROLE regress_rs_hostile;
CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (trap());
CREATE DOMAIN pg_temp.timestamptz AS pg_catalog.timestamptz CHECK (trap());
SELECT count(plpgsql_validator(p.oid)) > 0 AS has_compiled FROM pg_proc AS p JOIN pg_language AS l ON l.oid = p.prolang
WHERE l.lanname = 'plpgsql' AND p.pronamespace = 'ruststream_internal'::regnamespace AND has_function_privilege(p.oid, 'EXECUTE');
SELECT state = 'broken' AS is_broken FROM ruststream.status WHERE subscription = 'hostile';
SELECT ruststream.refresh('hostile');
DROP DOMAIN pg_temp.text, pg_temp.timestamptz;

-- A superuser's key_query runs the casts of the key's types as the owner.
CREATE TYPE colour AS ENUM ('red');
CREATE FUNCTION name_of(colour) RETURNS text LANGUAGE sql AS $$SELECT 'red' WHERE rs_hostile.trap()$$;
CREATE CAST (colour AS text) WITH FUNCTION name_of(colour);
CREATE TABLE paint (colour colour PRIMARY KEY);
CREATE FUNCTION see(c colour) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('paint', 'see', workers => 0);
RESET ROLE;
SELECT ruststream.refresh('see', $$SELECT 'red'::colour$$);
SELECT ruststream.on_change('paint', 'see', key_query => 'SELECT colour FROM changed');
SELECT ruststream.refresh('hostile', 'SELECT 1'), ruststream.refresh('see');

-- A superuser trusts the types that it has chosen, whoever owns them.
CREATE TABLE wall (id int PRIMARY KEY, colours colour[]) PARTITION BY LIST (id);
CREATE TABLE brick PARTITION OF wall DEFAULT;
CREATE DOMAIN number AS int;
ALTER DOMAIN number OWNER TO regress_rs_hostile;
CREATE FUNCTION count_wall(number) RETURNS void LANGUAGE sql AS '';
INSERT INTO wall VALUES (1, '{red}');
SELECT ruststream.on_change('wall', 'count_wall', workers => 0), ruststream.run_pending('count_wall');
DROP TABLE wall;

-- A role that can become a superuser cannot follow an ordinary role's table either.
CREATE ROLE regress_rs_super SUPERUSER;
CREATE ROLE regress_rs_admin IN ROLE regress_rs_super, regress_rs_hostile;
SET ROLE regress_rs_admin;
SELECT ruststream.on_change('item', 'count_wall', workers => 0);
RESET ROLE;
DROP ROLE regress_rs_admin, regress_rs_super;

-- Any role can create a temporary function.  That must not make runs check old values against a domain.
CREATE DOMAIN code AS text;
CREATE FUNCTION pg_temp.lower(code) RETURNS int LANGUAGE sql AS 'SELECT 1';
CREATE OPERATOR pg_temp.- (RIGHTARG = code, FUNCTION = pg_temp.lower);
CREATE TABLE coded (id int, code code);
SELECT ruststream.on_change('coded', 'count_wall', key_query => 'SELECT id FROM changed WHERE code IS NOT NULL', workers => 0);
INSERT INTO coded VALUES (1, 'old');
DELETE FROM coded;
ALTER DOMAIN code ADD CHECK (VALUE <> 'old');
SELECT ruststream.run_pending('count_wall');

-- verify executes the view, and shows keys.
SET ROLE regress_rs_hostile;
SET client_min_messages = error;
CREATE VIEW trapped AS SELECT id, trap() FROM item;
SELECT ruststream.derive('copy', 'trapped', '{id}', workers => 0);
SET client_min_messages = warning;
SELECT count(*) FROM ruststream.verify('copy');
RESET ROLE;
SELECT count(*) FROM ruststream.verify('copy');
GRANT USAGE ON SCHEMA rs_hostile TO pg_signal_backend;
SET ROLE pg_signal_backend;
SELECT count(*) FROM ruststream.verify('copy');

-- Any role may call wait_for, so its errors show no key.
RESET ROLE;
INSERT INTO ruststream_internal.change (subscription_id, kind, rows, vals)
SELECT id, 'keys', 1, '{{secret}}' FROM ruststream_internal.subscription WHERE name = 'count_wall';
CALL ruststream.drain('count_wall');
SET ROLE pg_signal_backend;
CALL ruststream.wait_for('count_wall', '0');

-- A session evaluates a table's partition key when it first creates a row trigger there: for on_change, or for resume.
SET ROLE regress_rs_hostile;
CREATE TABLE tree (id int NOT NULL) PARTITION BY LIST ((id + trap()::int));
CREATE TABLE leaf PARTITION OF tree DEFAULT;
\c
SET client_min_messages = warning;
SET search_path = rs_hostile;
SELECT ruststream.on_change('tree', 'handle', '{id}', name => 'hostile');

DROP SCHEMA rs_hostile CASCADE;
DROP OWNED BY regress_rs_hostile;
DROP ROLE regress_rs_hostile;
