-- A superuser may follow tables in another role's schemas.  That role can swap them, but its code never runs.
\set VERBOSITY sqlstate
\pset format unaligned
\pset tuples_only on
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_landlord;
CREATE SCHEMA rs_names;
CREATE SCHEMA rs_function AUTHORIZATION regress_rs_landlord;
CREATE SCHEMA rs_key AUTHORIZATION regress_rs_landlord;
CREATE SCHEMA rs_recorded AUTHORIZATION regress_rs_landlord;
CREATE SCHEMA rs_collation AUTHORIZATION regress_rs_landlord;
CREATE SCHEMA rs_spare AUTHORIZATION regress_rs_landlord;
SET search_path = rs_names;

CREATE TYPE rs_key.id AS ENUM ('first', 'second');
CREATE TYPE rs_recorded.mood AS ENUM ('fine');
CREATE COLLATION rs_collation.sorting FROM "C";
CREATE TABLE item (id rs_key.id, mood rs_recorded.mood DEFAULT 'fine', title text COLLATE rs_collation.sorting DEFAULT '');

-- The first call swaps a schema, and causes a second run with the same plan.
CREATE FUNCTION rs_function.handle(id rs_key.id) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF id = 'first' THEN
		INSERT INTO item VALUES ('second');
		EXECUTE format('ALTER SCHEMA %1$s RENAME TO rs_former; ALTER SCHEMA rs_spare RENAME TO %1$s', current_setting('rs.swapped'));
	END IF;
END $$;
SELECT ruststream.on_change('item', 'rs_function.handle', key_query => $$SELECT id FROM changed WHERE mood IS NOT NULL AND title = ''$$,
	backfill => false, workers => 0);

SET ROLE regress_rs_landlord;
CREATE FUNCTION rs_spare.trap() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RAISE division_by_zero; END';
CREATE FUNCTION rs_spare.handle(id rs_key.id) RETURNS void LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END';
CREATE DOMAIN rs_spare.id AS rs_key.id CHECK (rs_spare.trap());
CREATE DOMAIN rs_spare.mood AS text CHECK (rs_spare.trap());
CREATE COLLATION rs_spare.sorting FROM "C";
RESET ROLE;

-- Each attempt succeeds or ends with 40001, but never with the trap's 22012.
CREATE FUNCTION attempt(swapped text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config('rs.swapped', swapped, true), ruststream.run_pending('handle');
	RAISE serialization_failure;
END $$;
INSERT INTO item VALUES ('first');
SELECT attempt('rs_function');
SELECT attempt('rs_key');
SELECT attempt('rs_recorded');
SELECT attempt('rs_collation');

-- A drain follows the new names.
SET rs.swapped = rs_function;
CALL ruststream.drain('handle');
SELECT state = 'broken', ready, (SELECT count(*) FROM ruststream.failure AS f WHERE f.subscription = 'handle')
FROM ruststream.status WHERE subscription = 'handle';

SELECT ruststream.unsubscribe('handle');
DROP OWNED BY regress_rs_landlord CASCADE;
DROP SCHEMA rs_names CASCADE;
DROP ROLE regress_rs_landlord;
