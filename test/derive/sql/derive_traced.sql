-- What derive traces: parts of a key, all keys, tracing again, and other roles.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
SELECT current_user AS superuser \gset
CREATE ROLE regress_rs_deriver LOGIN;
CREATE ROLE regress_rs_onlooker LOGIN;
CREATE SCHEMA rs_traced AUTHORIZATION regress_rs_deriver;
GRANT ALL ON SCHEMA rs_traced TO regress_rs_onlooker;
CREATE FOREIGN DATA WRAPPER rs_traced;
CREATE SERVER rs_traced FOREIGN DATA WRAPPER rs_traced;
GRANT USAGE ON FOREIGN SERVER rs_traced TO regress_rs_deriver;
\pset format unaligned
\pset tuples_only on
\c - regress_rs_deriver
SET search_path = rs_traced;
SET client_min_messages = warning;

CREATE TABLE sale (id int PRIMARY KEY, shop int NOT NULL, amount int);
CREATE TABLE shop (id int PRIMARY KEY, name text);
CREATE TABLE closed (shop int NOT NULL);
INSERT INTO shop VALUES (1, 'one'), (2, 'two');
INSERT INTO sale VALUES (1, 1, 10), (2, 1, 20), (3, 2, 30);
CREATE VIEW notes AS SELECT subscription, source, note FROM ruststream.sources WHERE note ~ 'key, because|all keys' ORDER BY 1, source::text;

--
-- No source gives the rank, so a run replaces all rows of a shop.
--
CREATE VIEW ranked AS SELECT * FROM (SELECT shop, row_number() OVER (PARTITION BY shop ORDER BY amount DESC) AS rank, id FROM sale) AS s WHERE rank <= 2;
SELECT ruststream.derive('best', 'ranked', '{shop, rank}', workers => 0);
CALL ruststream.drain('best');
DELETE FROM sale WHERE id = 2;
SELECT ruststream.run_pending('best');
TABLE best ORDER BY 1, 2;
SELECT cause FROM ruststream.why(subscription => 'best', key => '1');
-- The waiting keys have the old columns when the key changes.
UPDATE sale SET amount = amount + 1;
SELECT ruststream.refresh('best', 'SELECT 1');
ALTER TABLE best DROP CONSTRAINT best_pkey, ADD PRIMARY KEY (id);
CREATE OR REPLACE VIEW ranked AS SELECT shop, 0::bigint AS rank, id FROM sale;
SELECT ruststream.derive('best', 'ranked', '{id}');
CALL ruststream.drain('best');
TABLE best ORDER BY 1, 2;
DROP TABLE best;

--
-- Each source gives another part of the key.
--
CREATE VIEW pairs AS SELECT sale.id AS sale, shop.id AS shop, name FROM sale, shop;
SELECT ruststream.derive('pair', 'pairs', '{sale, shop}', workers => 0);
CALL ruststream.drain('pair');
WITH gone AS (DELETE FROM sale WHERE id = 1) UPDATE shop SET id = 3 WHERE id = 1;
CALL ruststream.drain('pair');
TABLE pair ORDER BY 1, 2;
TABLE notes;
DROP TABLE pair;

--
-- Tracing depends on constraints and names, and is repeated.
--
CREATE VIEW open_shops AS SELECT id, name FROM shop WHERE id NOT IN (SELECT shop FROM closed);
SELECT ruststream.derive('open_shop', 'open_shops', '{id}', workers => 0);
CALL ruststream.drain('open_shop');
INSERT INTO closed VALUES (2);
ALTER TABLE closed RENAME shop TO shop_id;
ALTER TABLE closed RENAME TO shut;
SELECT state FROM ruststream.status WHERE subscription = 'open_shop';
SELECT ruststream.run_pending('open_shop');
TABLE open_shop;
TABLE notes;
ALTER TABLE shut ALTER shop_id DROP NOT NULL;
INSERT INTO shut VALUES (NULL);
CALL ruststream.drain('open_shop');
TABLE open_shop;
TABLE notes;

-- The owner's CREATE OR REPLACE VIEW adds the column and the source immediately, and gives the notice.
SET client_min_messages = notice;
BEGIN;
CREATE OR REPLACE VIEW open_shops AS SELECT id, name, (SELECT sum(amount) FROM sale) AS total FROM shop;
CREATE INDEX ON open_shop (total);
COMMIT;
SET client_min_messages = warning;
UPDATE sale SET amount = 7;
CALL ruststream.drain('open_shop');
TABLE open_shop ORDER BY 1;
-- It warns if the new view cannot be followed.
CREATE OR REPLACE VIEW open_shops AS SELECT id, name, 1::bigint AS total FROM open_shop;
CREATE OR REPLACE VIEW open_shops AS SELECT id, name, 1::bigint AS total FROM shop;

-- A function on the user's path cannot take the place of a built-in one in a traced query.
CREATE VIEW labels AS SELECT concat(id, name) AS label FROM shop;
SELECT ruststream.derive('label', 'labels', '{label}', workers => 0);
CALL ruststream.drain('label');
CREATE FUNCTION concat(int, text) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'impostor'$$;
UPDATE shop SET name = 'new' WHERE id = 2;
CALL ruststream.drain('label');
TABLE label ORDER BY 1;
DROP TABLE label;
-- But the body of the user's function needs that path.
CREATE FUNCTION tag(int) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN concat($1, ''::text) || $1; END $$;
SET client_min_messages = error;
CREATE OR REPLACE VIEW labels AS SELECT tag(id) AS label FROM shop;
SELECT ruststream.derive('label', 'labels', '{label}', workers => 0);
SET client_min_messages = warning;
CALL ruststream.drain('label');
UPDATE shop SET id = 4 WHERE id = 3;
CALL ruststream.drain('label');
TABLE label ORDER BY 1;
DROP TABLE label;
UPDATE shop SET id = 3 WHERE id = 4;

--
-- Rows that the owner cannot follow
--
CREATE FOREIGN TABLE far (id int) SERVER rs_traced;
CREATE VIEW far_view AS TABLE far;
SELECT ruststream.derive('t', 'far_view', '{id}', workers => 0);
ALTER TABLE shop ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SELECT state, explanation FROM ruststream.status WHERE subscription = 'open_shop';
ALTER TABLE shop NO FORCE ROW LEVEL SECURITY;
GRANT SELECT ON shop, open_shops TO regress_rs_onlooker;
CREATE FUNCTION trap(int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
	IF current_user <> 'regress_rs_deriver' THEN
		RAISE WARNING 'the trap runs as another role';
	END IF;
	RETURN $1;
END $$;
\c - :superuser
SET search_path = rs_traced;
SET client_min_messages = warning;
-- The policies apply to the owner of a view.
ALTER VIEW open_shops OWNER TO regress_rs_onlooker;
GRANT SELECT ON open_shops TO regress_rs_deriver;
SELECT state, explanation FROM ruststream.status WHERE subscription = 'open_shop';
ALTER VIEW open_shops OWNER TO regress_rs_deriver;

--
-- Other roles
--
-- A superuser's DDL and calls run the owner's code only as the owner.
CREATE OR REPLACE VIEW open_shops AS SELECT id, name, trap(1)::bigint AS total, 2 AS added FROM shop WHERE trap(1) = 1;
SELECT state FROM ruststream.status WHERE subscription = 'open_shop';
SELECT ruststream.run_pending('open_shop');
SELECT ruststream.refresh('open_shop');
-- derive becomes the view's owner, who gets the subscription and a new target, even without CREATE on its schema.
SELECT ruststream.derive('open_shop', 'open_shops', '{id}');
SELECT ruststream.derive('public.rs_traced_theirs', 'open_shops', '{id}', workers => 0);
SELECT owner, tableowner FROM ruststream.stat_subscription JOIN pg_tables ON subscription = 'public.' || tablename WHERE tablename = 'rs_traced_theirs';
DROP TABLE public.rs_traced_theirs;
-- That role must be able to connect, and must own the tables.
\set VERBOSITY default
\set SHOW_CONTEXT never
BEGIN;
SELECT format('REVOKE CONNECT ON DATABASE %I FROM PUBLIC', current_database()) AS revoke \gset
:revoke;
SELECT ruststream.derive('mine', 'open_shops', '{id}');
ROLLBACK;
\set VERBOSITY terse
CREATE VIEW all_shops AS SELECT id FROM shop;
SELECT ruststream.derive('mine', 'all_shops', '{id}', workers => 0);
ALTER VIEW all_shops OWNER TO regress_rs_onlooker;
SELECT ruststream.derive('mine', 'all_shops', '{id}', workers => 0);
-- A superuser's own view may not read another role's view.
CREATE TABLE own_item (id int PRIMARY KEY);
CREATE VIEW inner_items AS TABLE own_item;
ALTER VIEW inner_items OWNER TO regress_rs_deriver;
CREATE VIEW outer_items AS TABLE inner_items;
SELECT ruststream.derive('mine', 'outer_items', '{id}', workers => 0);
-- It may call any function.  Its runs do not search the schemas to which other roles can add, and no GRANT stops them.
CREATE FUNCTION path_of(int) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$BEGIN RETURN current_setting('search_path'); END$$;
ALTER FUNCTION path_of OWNER TO regress_rs_deriver;
CREATE VIEW paths AS SELECT id, path_of(id) FROM own_item;
SELECT ruststream.derive('mine', 'paths', '{id}', workers => 0);
BEGIN;
SELECT current_database() AS database \gset
GRANT ALL ON DATABASE :"database" TO regress_rs_onlooker;
GRANT ALL ON ALL TABLES IN SCHEMA rs_traced TO regress_rs_onlooker;
GRANT pg_write_all_data TO regress_rs_onlooker;
INSERT INTO own_item VALUES (1);
SELECT ruststream.run_pending('mine');
TABLE mine;
ROLLBACK;
DROP TABLE mine, own_item CASCADE;
SELECT id FROM ruststream_internal.subscription WHERE name = 'open_shop' \gset
SET ROLE regress_rs_onlooker;
CREATE TABLE own (id int PRIMARY KEY);
CREATE VIEW own_view AS TABLE own;
CREATE VIEW spy AS SELECT id FROM sale;
SELECT ruststream.derive('open_shop', 'own_view', '{id}');
SELECT ruststream.derive('sale', 'own_view', '{id}', workers => 0);
SELECT ruststream.derive('loot', 'spy', '{id}', workers => 0);
SELECT ruststream_internal.check_view(:id);
SELECT ruststream_internal.stop_runs(:id);
SELECT ruststream_internal.remove_traced_source(:id, 'shop');
RESET ROLE;

-- The owner's next run adds the column.
\c - regress_rs_deriver
SET search_path = rs_traced;
SET client_min_messages = error;
CALL ruststream.drain('open_shop');
TABLE open_shop ORDER BY 1;
CREATE VIEW their_paths AS SELECT id, path_of(id) FROM shop;
SELECT ruststream.derive('their_path', 'their_paths', '{id}', workers => 0);

-- Runs share the plan of their mapping.  The planner calls the immutable function, and each run causes the next one.
CREATE SEQUENCE planned;
CREATE FUNCTION note_plan() RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN nextval('planned') * 0; END $$;
CREATE TABLE step (id int PRIMARY KEY);
CREATE VIEW steps AS SELECT id + note_plan() AS id FROM step;
SELECT ruststream.derive('taken', 'steps', '{id}', workers => 0);
CREATE FUNCTION next_step() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO step SELECT new.id + 1 WHERE new.id < 30; RETURN NULL; END $$;
CREATE TRIGGER next_step AFTER INSERT ON taken FOR EACH ROW EXECUTE FUNCTION next_step();
INSERT INTO step VALUES (1);
ALTER SEQUENCE planned RESTART;
CALL ruststream.drain('taken');
SELECT count(*), nextval('planned') < 20 FROM taken;

-- If an owner becomes a superuser, its runs no longer use the stored path.
\c - :superuser
ALTER ROLE regress_rs_deriver SUPERUSER;
\c - regress_rs_deriver
CALL ruststream.drain('rs_traced.their_path');
SELECT DISTINCT path_of FROM rs_traced.their_path;

\c - :superuser
SET client_min_messages = error;
DROP SCHEMA rs_traced CASCADE;
SELECT count(*) FROM ruststream_internal.derived;
DROP FOREIGN DATA WRAPPER rs_traced CASCADE;
DROP ROLE regress_rs_deriver, regress_rs_onlooker;
