-- A name means the same target in every call: with one schema per tenant, beside a hostile role, and after a swap.
\set VERBOSITY terse
\pset tuples_only on
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_north CREATE TABLE person (team int);
CREATE SCHEMA rs_south CREATE TABLE person (team int);
\set query 'SELECT team, count(*) FROM person GROUP BY team'
\set list 'SELECT s.name, d.target, s.paused FROM ruststream_internal.subscription AS s'
\set list :list ' LEFT JOIN ruststream_internal.derived AS d ON d.subscription_id = s.id'
\set list :list ' WHERE s.name ~ ''sizes'' ORDER BY s.id'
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
SELECT substring(d FROM 'ruststream.pause[^;]*') FROM ruststream.definitions() AS d WHERE d ~ 'rs_north.sizes';
\set VERBOSITY default
\set SHOW_CONTEXT never
CALL ruststream.wait_for('rs_north.sizes');
CALL ruststream.drain('rs_north.sizes');
\set VERBOSITY terse
SELECT ruststream.resume('rs_north.sizes');

-- The name of a dropped view still means its subscription.
DROP MATERIALIZED VIEW sizes;
SELECT ruststream.unsubscribe('sizes');
:list;

-- A role attracts no call by a target in another role's schema, or by the name of a subscription.
CREATE ROLE regress_rs_rival;
GRANT ALL ON SCHEMA rs_south TO regress_rs_rival;
SET ROLE regress_rs_rival;
CREATE TABLE bait (id int PRIMARY KEY);
CREATE MATERIALIZED VIEW sizes AS TABLE bait;
SELECT ruststream.derive('sizes', workers => 0), ruststream.pause('sizes');
CREATE FUNCTION ignore(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('bait', 'ignore', name => 'rs_north.sizes', workers => 0);
RESET ROLE;
SELECT ruststream.pause('sizes');
SELECT ruststream.pause('rs_north.sizes');
SET search_path = pg_catalog;
SELECT ruststream.pause('rs_north.sizes');
SET search_path = rs_south;
:list;

-- Nor does the name that its view once had block another role's derive.
CREATE ROLE regress_rs_heir;
GRANT ALL ON SCHEMA rs_south TO regress_rs_heir;
GRANT SELECT, TRIGGER ON person TO regress_rs_heir;
DROP MATERIALIZED VIEW sizes;
SET ROLE regress_rs_heir;
CREATE MATERIALIZED VIEW sizes AS :query;
SELECT ruststream.derive('sizes', workers => 0), ruststream.run_pending('sizes');
SET ROLE regress_rs_rival;
SELECT ruststream.unsubscribe('rs_south.sizes');
RESET ROLE;
:list;

-- Another role's view with a former name is no successor: it breaks nothing, and attracts no call.
ALTER MATERIALIZED VIEW sizes RENAME TO sizes_kept;
SET ROLE regress_rs_rival;
CREATE MATERIALIZED VIEW sizes AS TABLE bait;
RESET ROLE;
INSERT INTO person VALUES (2);
SELECT ruststream.run_pending('sizes_kept');
SELECT ruststream.pause('rs_south."sizes"');
SELECT ruststream.derive('sizes', workers => 0);
:list;

-- Dropping a schema leaves no subscription, even if the view was dropped earlier.
DROP SCHEMA rs_south CASCADE;
DROP ROLE regress_rs_rival, regress_rs_heir;
SET search_path = rs_north;
CREATE SCHEMA rs_south;
CREATE MATERIALIZED VIEW rs_south.sizes AS :query;
SELECT ruststream.derive('rs_south.sizes', workers => 0);
DROP MATERIALIZED VIEW rs_south.sizes;
DROP SCHEMA rs_south;
:list;

-- A renamed tenant keeps its subscription when a new one takes its former name.
ALTER SCHEMA rs_north RENAME TO rs_west;
CREATE SCHEMA rs_north CREATE TABLE person (team int);
CREATE MATERIALIZED VIEW sizes AS :query;
SELECT ruststream.derive('sizes', workers => 0);
:list;
DROP SCHEMA rs_north CASCADE;
ALTER SCHEMA rs_west RENAME TO rs_north;

-- Swap: derive, drop, rename.
CREATE MATERIALIZED VIEW sizes_next AS :query;
SELECT ruststream.derive('sizes_next', workers => 0);
DROP MATERIALIZED VIEW sizes;
ALTER MATERIALIZED VIEW sizes_next RENAME TO sizes;
:list;

-- Swap with the same provisional name: derive, rename both, drop.
CREATE MATERIALIZED VIEW sizes_next AS :query;
SELECT ruststream.derive('sizes_next', workers => 0);
:list;
ALTER TABLE sizes RENAME TO sizes_old;
ALTER TABLE sizes_next RENAME TO sizes;
DROP MATERIALIZED VIEW sizes_old;
:list;

-- Swap: drop, rename, derive.
CREATE MATERIALIZED VIEW sizes_next AS :query;
DROP MATERIALIZED VIEW sizes;
ALTER MATERIALIZED VIEW sizes_next RENAME TO sizes;
SELECT ruststream.derive('sizes');
INSERT INTO person VALUES (7);
CALL ruststream.drain('sizes');
CALL ruststream.wait_for('sizes');
TABLE sizes;

-- The owner's subscription of another kind keeps its only name.
CREATE FUNCTION ignore(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('person', 'ignore', '{team}', name => 'sizes', workers => 0), ruststream.pause('sizes');
:list;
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
