-- Runs keep work_mem, and the custom settings that the view names.
\set SHOW_CONTEXT never
\pset tuples_only on
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_settings CREATE TABLE shop (id int PRIMARY KEY, region text);
SET search_path = rs_settings;
SET app.region = 'west';
SET app.secret = 'not named';
SET work_mem = '17MB';
CREATE VIEW near AS SELECT id FROM shop WHERE region = current_setting('app.region'::varchar, true);
CREATE MATERIALIZED VIEW local_shop AS
	SELECT id, current_setting('work_mem') AS memory, current_setting('app.unset', true) IS NULL AS is_unset,
		current_setting('plpgsql.variable_conflict') AS only_for_superusers
	FROM near;
SELECT ruststream.derive('local_shop', refresh_interval => '1 h', workers => 0);
SELECT jsonb_object_keys(settings) COLLATE "C" FROM ruststream_internal.subscription WHERE name = 'local_shop' ORDER BY 1;

-- A new session does not know the custom setting.
\c
SET client_min_messages = error;
INSERT INTO rs_settings.shop VALUES (1, 'west'), (2, 'east');
CALL ruststream.drain('rs_settings.local_shop');
TABLE rs_settings.local_shop;
SELECT count(*) FROM ruststream.verify('rs_settings.local_shop');

-- Its definition has the settings, and leaves none behind.
DO $$ BEGIN EXECUTE (SELECT d FROM ruststream.definitions() AS d WHERE d ~ 'local_shop'); END $$;
SELECT current_setting('app.region'), current_setting('work_mem') = '17MB', ruststream.run_pending('rs_settings.local_shop');

-- It keeps the values that the session has set.
SET search_path = pg_catalog;
SET work_mem = '9MB';
SET app.region = 'north';
SELECT d AS calls FROM ruststream.definitions() AS d WHERE d ~ 'local_shop' \gset
BEGIN;
\o /dev/null
:calls
\o
SELECT current_setting('search_path'), current_setting('work_mem'), current_setting('app.region');
COMMIT;
SELECT current_setting('search_path'), current_setting('work_mem'), current_setting('app.region');
SELECT settings ->> 'search_path', settings ->> 'work_mem', settings ->> 'app.region'
FROM ruststream_internal.subscription WHERE name = 'local_shop';
RESET work_mem;

-- Another work_mem causes no refresh, but another custom value does.
SET search_path = rs_settings;
SET app.region = 'west';
SELECT ruststream.derive('local_shop', refresh_interval => '1 h'), ruststream.run_pending('rs_settings.local_shop');
SET app.region = 'east';
SELECT ruststream.derive('local_shop', refresh_interval => '1 h'), ruststream.run_pending('rs_settings.local_shop') > 0;
SELECT id FROM local_shop;
DROP SCHEMA rs_settings CASCADE;
