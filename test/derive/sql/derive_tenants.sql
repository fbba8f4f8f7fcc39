-- A name means the same target in every call: with one schema per tenant, beside a hostile role, and after a swap.
\set VERBOSITY terse
\pset tuples_only on
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_north CREATE TABLE person (team int);
CREATE SCHEMA rs_south CREATE TABLE person (team int);
\set query 'SELECT team, count(*) FROM person GROUP BY team'
\set list 'SELECT s.subscription, s.state, o.retry_delay FROM ruststream.status AS s'
\set list :list ' JOIN ruststream.subscriptions AS o ON o.name = s.subscription'
\set list :list ' WHERE o.name ~* ''sizes'' ORDER BY o.name COLLATE "C"'
SET search_path = rs_north;
CREATE MATERIALIZED VIEW sizes AS :query;
SELECT ruststream.derive('sizes', workers => 0), ruststream.run_pending('sizes');
SET search_path = rs_south;
CREATE MATERIALIZED VIEW sizes AS :query;
SELECT ruststream.unsubscribe('sizes');
SELECT ruststream.derive('sizes', workers => 0), ruststream.run_pending('sizes');

-- Each call reaches the view in the path.
INSERT INTO person VALUES (1);
SELECT ruststream.pause('sizes');
:list;
CALL ruststream.wait_for('sizes');
CALL ruststream.drain('sizes');
CALL ruststream.work('0', 'sizes');
SELECT ruststream.resume('SIZES'), ruststream.pause('rs_north.sizes');
:list;
SELECT ruststream.run_pending('sizes');
TABLE sizes;
SELECT ruststream.refresh('sizes', 'SELECT 1'), ruststream.run_pending('rs_south.sizes');
SELECT ruststream.reset_stats('rs_north.sizes');
SELECT ruststream.alter_subscription('sizes', retry_delay => '2 s'), ruststream.derive('rs_north.sizes', retry_delay => '3 s');
SELECT name, retry_delay FROM ruststream.subscriptions WHERE name ~ 'sizes' ORDER BY 2;

-- Remedies and definitions work under any path.
SELECT remedy FROM ruststream.why(subscription => 'rs_north.sizes', key => '1');
SELECT substring(d FROM 'ruststream.pause[^,]*') FROM ruststream.definitions() AS d WHERE d ~ 'rs_north.sizes';
\set VERBOSITY default
\set SHOW_CONTEXT never
CALL ruststream.wait_for('rs_north.sizes');
CALL ruststream.drain('rs_north.sizes');
\set VERBOSITY terse
SELECT ruststream.resume('rs_north.sizes');

-- Each name that status shows can be passed back, under any path.  This returns the names that pause another row.
CREATE FUNCTION pg_temp.misdirected() RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
	name text;
	before text[] := ARRAY(SELECT subscription FROM ruststream.status WHERE state = 'paused');
BEGIN
	FOR name IN SELECT subscription FROM ruststream.status WHERE subscription ~* 'sizes|^#' LOOP
		PERFORM ruststream.pause(name);
		RETURN QUERY SELECT name WHERE ARRAY[name] <> ARRAY(
			SELECT subscription FROM ruststream.status WHERE state = 'paused' AND subscription <> ALL (before));
		PERFORM ruststream.resume(name);
	END LOOP;
END $$;
CREATE MATERIALIZED VIEW "Sizes.of teams" AS :query;
SELECT ruststream.derive('"Sizes.of teams"', workers => 0);
:list;
SELECT pg_temp.misdirected();
SET search_path = '';
:list;
SELECT pg_temp.misdirected();
SET search_path = rs_south;

-- A dropped view takes its subscription with it.  Its name does not then mean the view of another tenant.
DROP MATERIALIZED VIEW sizes, "Sizes.of teams";
SELECT ruststream.unsubscribe('sizes');
:list;

-- A role neither attracts nor blocks a stranger's calls by the name of a subscription or of a target.
CREATE ROLE regress_rs_tenant;
CREATE ROLE regress_rs_rival;
GRANT ALL ON SCHEMA rs_south TO regress_rs_tenant, regress_rs_rival;
CREATE FUNCTION ignore(int) RETURNS void LANGUAGE sql AS '';
SET ROLE regress_rs_rival;
CREATE TABLE bait (id int PRIMARY KEY);
SELECT ruststream.on_change('bait', 'ignore', name => 'rs_south.sizes', workers => 0);
SELECT ruststream.on_change('bait', 'ignore', name => '#1', workers => 0);
SET ROLE regress_rs_tenant;
CREATE TABLE own (id int PRIMARY KEY);
CREATE MATERIALIZED VIEW sizes AS TABLE own;
SELECT ruststream.derive('sizes', workers => 0), ruststream.on_change('own', 'ignore', name => 'see_sizes', workers => 0);
SET ROLE regress_rs_rival;
CREATE MATERIALIZED VIEW see_sizes AS TABLE bait;
SELECT ruststream.derive('see_sizes', workers => 0);
:list;
SELECT pg_temp.misdirected();
SET ROLE regress_rs_tenant;
SELECT ruststream.alter_subscription('rs_south.sizes', retry_delay => '4 s');
:list;
SELECT pg_temp.misdirected();

-- A member of both roles has to choose.  If both names of a target are taken, status shows its id.
RESET ROLE;
SELECT ruststream.pause('rs_south.sizes');
SELECT ruststream.pause('see_sizes');
SET search_path = '';
SELECT ruststream.pause(subscription) FROM ruststream.status WHERE subscription ~ '^#';
SET search_path = rs_south;
:list;

-- resume() passes ids, so it starts all of them in a copy.
UPDATE ruststream_internal.subscription SET database = 0, paused = false WHERE name ~ 'sizes';
SELECT ruststream.resume();
:list;

-- A view with the former name of another one takes nothing from it.
ALTER MATERIALIZED VIEW sizes RENAME TO sizes_kept;
SET ROLE regress_rs_rival;
CREATE MATERIALIZED VIEW sizes AS TABLE bait;
SELECT ruststream.derive('sizes', workers => 0);
RESET ROLE;
:list;
DROP SCHEMA rs_south CASCADE;
DROP ROLE regress_rs_rival, regress_rs_tenant;
SET search_path = rs_north;

-- A renamed tenant keeps its subscription when a new one takes its former name.
ALTER SCHEMA rs_north RENAME TO rs_west;
CREATE SCHEMA rs_north CREATE TABLE person (team int);
CREATE MATERIALIZED VIEW sizes AS :query;
SELECT ruststream.derive('sizes', workers => 0);
:list;
DROP SCHEMA rs_west CASCADE;

-- Each swap ends with one subscription, which has the options of its own call.  First derive, drop, rename.
CREATE MATERIALIZED VIEW sizes_next AS :query;
SELECT ruststream.derive('sizes_next', workers => 0, retry_delay => '5 s');
DROP MATERIALIZED VIEW sizes;
ALTER MATERIALIZED VIEW sizes_next RENAME TO sizes;
:list;

-- The provisional name stays taken, and the error says by which target.  An id that is too large is unknown.
SELECT ruststream.subscribe('sizes_next', ruststream.create_queue('jobs'), handler => NULL);
SELECT ruststream.pause('#99999999999999999999');

-- With the same provisional name: derive, rename both, drop.
CREATE MATERIALIZED VIEW sizes_next AS :query;
SELECT ruststream.derive('sizes_next', workers => 0, retry_delay => '6 s');
SELECT pg_temp.misdirected();
ALTER TABLE sizes RENAME TO sizes_old;
ALTER TABLE sizes_next RENAME TO sizes;
DROP MATERIALIZED VIEW sizes_old;
:list;

-- Drop, rename, derive.  The new view inherits neither an option nor a pause.
SELECT ruststream.pause('sizes');
CREATE MATERIALIZED VIEW sizes_next AS :query;
DROP MATERIALIZED VIEW sizes;
ALTER MATERIALIZED VIEW sizes_next RENAME TO sizes;
SELECT ruststream.derive('sizes', workers => 0);
:list;
INSERT INTO person VALUES (7);
CALL ruststream.drain('sizes');
CALL ruststream.wait_for('sizes');
TABLE sizes;

-- The owner's subscription of another kind keeps its only name, so status shows the target's schema.
CREATE FUNCTION ignore(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('person', 'ignore', '{team}', name => 'all_sizes', workers => 0);
ALTER MATERIALIZED VIEW sizes RENAME TO all_sizes;
:list;
SELECT pg_temp.misdirected();
DROP SCHEMA rs_north CASCADE;
:list;

-- After a schema-only restore, the definition of a renamed view removes its former triggers, but no others.
CREATE SCHEMA rs_north CREATE TABLE person (team int);
CREATE MATERIALIZED VIEW sizes_next AS :query;
SELECT ruststream.derive('sizes_next', workers => 0);
ALTER MATERIALIZED VIEW sizes_next RENAME TO sizes;
SELECT d AS calls FROM ruststream.definitions() AS d WHERE d ~ 'rs_north.sizes' \gset
SELECT string_agg(pg_get_triggerdef(oid), ';') AS triggers FROM pg_trigger WHERE tgrelid = 'person'::regclass \gset
SELECT ruststream.unsubscribe('sizes');
CREATE PROCEDURE restore(script text) LANGUAGE plpgsql AS 'BEGIN EXECUTE script; END';
CALL restore(:'triggers');
CALL restore(replace(:'triggers', 'sizes_next', 'sizes_other'));
CALL restore(:'calls');
SELECT subscription, state FROM ruststream.status WHERE subscription ~ 'sizes' ORDER BY 1;
SELECT tgname FROM pg_trigger WHERE tgrelid = 'rs_north.person'::regclass ORDER BY 1;
SELECT current_setting('ruststream_session.former_name') = '';
DROP SCHEMA rs_north CASCADE;
