-- A superuser may derive a table from objects in another role's schemas.  That role can swap the schemas at any time,
-- but its code never runs.  change_names.sql does the same for on_change.
\set VERBOSITY sqlstate
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_landlord;
CREATE SCHEMA rs_names;
CREATE SCHEMA rs_read AUTHORIZATION regress_rs_landlord;
CREATE SCHEMA rs_written AUTHORIZATION regress_rs_landlord;
CREATE SCHEMA rs_spare AUTHORIZATION regress_rs_landlord;
SET search_path = rs_names, rs_spare;

-- The view swaps a schema while it is being read, which is after the statements were built, and before the write.
CREATE FUNCTION swap() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF current_setting('rs.swapped', true) <> '' AND to_regnamespace('rs_former') IS NULL THEN
		-- This has the effect of another session's ALTER SCHEMA, which a view's own function may not run.
		UPDATE pg_namespace SET nspname = 'rs_former' WHERE nspname = current_setting('rs.swapped');
		UPDATE pg_namespace SET nspname = current_setting('rs.swapped') WHERE nspname = 'rs_spare';
	END IF;
END $$;
CREATE FUNCTION swapping(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN PERFORM rs_names.swap(); RETURN n; END';

CREATE TYPE rs_read.id AS ENUM ('first', 'second');
CREATE DOMAIN rs_read.amount AS int;
CREATE COLLATION rs_read.sorting FROM "C";
CREATE FUNCTION rs_read.label(n int) RETURNS text LANGUAGE sql IMMUTABLE RETURN 'label ' || n;
CREATE OPERATOR rs_read.=== (LEFTARG = int, RIGHTARG = int, FUNCTION = int4eq);
CREATE TABLE rs_read.item (id rs_read.id, n int);
CREATE TABLE rs_read.part (n int, amount rs_read.amount);
CREATE VIEW rs_read.items AS SELECT id, rs_read.label(swapping(i.n)) COLLATE rs_read.sorting AS label, amount
FROM rs_read.item AS i JOIN rs_read.part AS p ON i.n OPERATOR(rs_read.===) p.n;
INSERT INTO rs_read.item VALUES ('first', 1), ('second', 2);
INSERT INTO rs_read.part VALUES (1, 10);
SELECT ruststream.derive('rs_written.copy', 'rs_read.items', '{id, label}', workers => 0);
SELECT ruststream.run_pending('rs_written.copy');
CREATE VIEW copied AS SELECT string_agg(c::text, ' ' ORDER BY id) FROM rs_written.copy AS c;

SET ROLE regress_rs_landlord;
SET search_path = rs_spare;
CREATE FUNCTION trap() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RAISE division_by_zero; END';
CREATE FUNCTION trap(anyelement, anyelement) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RAISE division_by_zero; END';
CREATE FUNCTION label(n int) RETURNS text LANGUAGE sql IMMUTABLE RETURN trap()::text;
CREATE FUNCTION same(rs_read.id, rs_read.id) RETURNS boolean LANGUAGE sql IMMUTABLE RETURN trap();
CREATE OPERATOR = (LEFTARG = rs_read.id, RIGHTARG = rs_read.id, FUNCTION = same);
CREATE OPERATOR === (LEFTARG = anyelement, RIGHTARG = anyelement, FUNCTION = trap);
CREATE DOMAIN id AS rs_read.id CHECK (trap());
CREATE DOMAIN amount AS int CHECK (trap());
CREATE COLLATION sorting FROM "C";
CREATE VIEW item AS SELECT NULL::rs_read.id AS id, 1 AS n WHERE trap();
CREATE VIEW part AS SELECT 1 AS n, 1 AS amount WHERE trap();
CREATE VIEW items AS SELECT NULL::rs_read.id AS id, '' AS label, 1 AS amount WHERE trap();
CREATE TABLE copy (id rs_read.id, label text, amount amount, CHECK (trap()));
RESET ROLE;
SET search_path = rs_names, rs_spare;

-- No call ends with the trap's 22012.  The first change needs the statement that inserts, the second the one that merges.
CREATE FUNCTION attempt(swapped text, change text, call text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	result text;
BEGIN
	EXECUTE change;
	PERFORM set_config('rs.swapped', swapped, true);
	EXECUTE call INTO result;
	RAISE '%, %', result, (TABLE copied);
EXCEPTION
	WHEN OTHERS THEN
		RETURN CASE SQLSTATE WHEN 'P0001' THEN SQLERRM ELSE SQLSTATE END;
END $$;
SELECT swapped, call, attempt(swapped, change, 'SELECT ' || call)
FROM unnest('{rs_read, rs_written}'::text[]) AS swapped,
	unnest(ARRAY['INSERT INTO rs_read.part VALUES (2, 20)', 'UPDATE rs_read.part SET amount = 11']) AS change,
	unnest(ARRAY[$$ruststream.run_pending('rs_written.copy')$$, $$count(*) FROM ruststream.verify('rs_written.copy')$$]) AS call;
-- derive itself runs the view before it adds a column to the target.
CREATE VIEW wider AS SELECT *, amount AS again FROM rs_read.items;
SELECT swapped, attempt(swapped, 'SELECT', $$SELECT ruststream.derive('rs_written.copy', 'wider', '{id, label}')$$)
FROM unnest('{rs_read, rs_written}'::text[]) AS swapped;

-- A drain follows the new name of the target.
ALTER SCHEMA rs_written RENAME TO rs_former;
ALTER SCHEMA rs_spare RENAME TO rs_written;
UPDATE rs_read.part SET amount = 12;
CALL ruststream.drain('rs_former.copy');
TABLE copied;

SELECT ruststream.unsubscribe('rs_former.copy');
DROP OWNED BY regress_rs_landlord CASCADE;
DROP SCHEMA rs_names CASCADE;
DROP ROLE regress_rs_landlord;
