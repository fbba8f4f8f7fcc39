-- The notices of derive, and the remedies for the clock and for other inputs.  Each hint is printed, and then followed.
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_hinted LOGIN;
CREATE SCHEMA rs_hints AUTHORIZATION regress_rs_hinted;
SELECT current_user AS me \gset
\c - regress_rs_hinted
SET search_path = rs_hints;

CREATE TABLE ride (id int PRIMARY KEY, bike int NOT NULL, at timestamptz NOT NULL, day date NOT NULL, km int, kind regclass, label text);
CREATE TABLE rate (bike int PRIMARY KEY, price int);

-- Derive a table, return its methods and notes, and undo that.
CREATE FUNCTION try(query text, every interval DEFAULT NULL, deltas boolean DEFAULT NULL) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	result text;
BEGIN
	EXECUTE 'CREATE VIEW v AS ' || query;
	PERFORM ruststream.derive('t', 'v', '{id}', refresh_interval => every, deltas => deltas, workers => 0);
	SELECT string_agg(concat_ws(': ', coalesce(source::text, 'clock'), method, missing_index, note), E'\n' ORDER BY source::text)
		INTO result FROM ruststream.sources WHERE subscription = 't';
	RAISE assert_failure;
EXCEPTION WHEN assert_failure THEN
	RETURN result;
END $$;

--
-- One notice says all that the call has done.  Its hint leads to the missing index.
--
CREATE MATERIALIZED VIEW used AS SELECT bike, count(*) FROM ride GROUP BY 1 WITH NO DATA;
SELECT ruststream.derive('used', refresh_interval => '1 h', workers => 0);
SELECT method, missing_index FROM ruststream.explain('rs_hints.used', key => '{bike}');
CREATE INDEX CONCURRENTLY ON rs_hints.ride (bike);
SELECT method, missing_index FROM ruststream.explain('rs_hints.used', key => '{bike}');

--
-- Results that depend on an order
--
SELECT try('SELECT DISTINCT ON (bike) bike AS id, km FROM ride ORDER BY bike, at');
\set VERBOSITY terse
SELECT try('SELECT DISTINCT ON (bike) bike AS id, km FROM ride ORDER BY bike, at, ride.id');
-- Ties in a subquery, below a LIMIT
SELECT try('SELECT bike AS id, (SELECT DISTINCT ON (day) km FROM ride WHERE bike = rate.bike LIMIT 1) FROM rate');
-- No ties that matter: tied rows look the same, or the order identifies a group.
SELECT try('SELECT DISTINCT ON (bike) bike AS id, at, price FROM ride JOIN rate USING (bike) ORDER BY bike, at');
SELECT try('SELECT DISTINCT ON (bike) bike AS id, sum(km) FROM ride GROUP BY bike, day ORDER BY bike, day');
SELECT try('SELECT bike AS id, array_agg(km) FROM ride GROUP BY 1');
SELECT try('SELECT bike AS id, array_agg(km ORDER BY id) FROM ride GROUP BY 1');
\set VERBOSITY default
SET client_min_messages = warning;

--
-- Functions
--
CREATE FUNCTION price_of(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT price FROM rs_hints.rate WHERE bike = $1';
SELECT try('SELECT id, price_of(bike) FROM ride');
ALTER FUNCTION price_of STABLE;
SELECT try('SELECT id, price_of(bike) FROM ride', '1 h');
SELECT try('SELECT id, (SELECT price FROM rate WHERE bike = ride.bike) FROM ride');
CREATE FUNCTION is_past(timestamptz) RETURNS boolean IMMUTABLE LANGUAGE sql AS 'SELECT $1 < now()';
SELECT try('SELECT id, is_past(at) FROM ride');
ALTER FUNCTION is_past STABLE;
SELECT try('SELECT id, is_past(at) FROM ride', '1 h');
SET client_min_messages = error;
CREATE FUNCTION is_before(timestamptz, timestamptz) RETURNS boolean IMMUTABLE RETURN $1 < $2;
SELECT try('SELECT id, is_before(at, now()) FROM ride');

--
-- Other inputs that cannot be watched
--
SELECT try('SELECT id, random() FROM ride', '1 h');
CREATE TABLE drawn AS SELECT id, random() FROM ride;
CREATE INDEX ON drawn (id);
SELECT try('SELECT id, random FROM ride JOIN drawn USING (id)');
SELECT try('SELECT id, kind::text FROM ride', '1 h');
SELECT try('SELECT id, label FROM ride');
SELECT try('SELECT id FROM ride TABLESAMPLE BERNOULLI (10)', '1 h');
SELECT try('SELECT id FROM ride WHERE hashint4(id) % 10 = 0');
SELECT try('SELECT oid AS id FROM pg_am', '1 h');
CREATE TABLE copied AS SELECT oid FROM pg_am;
CREATE INDEX ON copied (oid);
SELECT try('SELECT oid AS id FROM copied');
CREATE MATERIALIZED VIEW below AS SELECT id FROM ride;
SELECT try('TABLE below');
SELECT ruststream.derive('below', workers => 0);
SELECT try('TABLE below');

--
-- The clock
--
SELECT try($$SELECT id FROM ride WHERE age(now(), at) < '7 days'$$);
SELECT try($$SELECT id FROM ride WHERE at + interval '7 days' > now()$$);
SELECT try($$SELECT id FROM ride WHERE at > now() - interval '7 days'$$);
CREATE INDEX ON ride (at);
SELECT try($$SELECT id FROM ride WHERE at > now() - interval '7 days'$$);
CREATE FUNCTION is_over(timestamptz, timestamptz DEFAULT now()) RETURNS boolean IMMUTABLE RETURN $1 < $2;
SELECT try('SELECT id, is_over(at) FROM ride');
SELECT try('SELECT id, at < now() AS is_over FROM ride');
-- A stamp follows the clock only with refresh_interval.  As an extra column, it needs no periodic refresh.
SELECT try('SELECT id, now() FROM ride');
SELECT try('SELECT id, now() FROM ride', '1 h');
CREATE VIEW distance AS SELECT id, km FROM ride;
CREATE TABLE stamped (id int PRIMARY KEY, km int, now timestamptz DEFAULT now());
SELECT ruststream.derive('stamped', 'distance', reset => '{now}', workers => 0);
SELECT source, method FROM ruststream.sources WHERE subscription = 'stamped';

--
-- Deltas
--
SELECT try('SELECT bike AS id, count(*), mode() WITHIN GROUP (ORDER BY km) FROM ride GROUP BY 1', deltas => true);
SELECT try('SELECT bike AS id, count(*) FROM ride GROUP BY 1', deltas => true);

--
-- A new table that shows more than its view
--
INSERT INTO rate VALUES (1, 1);
ALTER TABLE rate ENABLE ROW LEVEL SECURITY;
CREATE VIEW rates AS TABLE rate;
GRANT USAGE ON SCHEMA rs_hints TO pg_monitor;
ALTER DEFAULT PRIVILEGES IN SCHEMA rs_hints GRANT SELECT ON TABLES TO pg_monitor;
RESET client_min_messages;
SELECT ruststream.derive('exposed', 'rates', workers => 0);
SELECT has_table_privilege('pg_monitor', 'rs_hints.exposed', 'SELECT');
GRANT SELECT ON rs_hints.exposed TO pg_monitor;
ALTER TABLE rs_hints.exposed ENABLE ROW LEVEL SECURITY;
SELECT ruststream.run_pending('exposed');
SELECT count(ruststream.unsubscribe(name)) FROM unnest('{used, below}'::text[]) AS name;
\c - :me
SET ROLE pg_monitor;
SELECT count(*) FROM rs_hints.exposed;
RESET ROLE;

-- No index is advised on a table that is known to be small, whether for a key, for the clock or for on_change.
SET client_min_messages = warning;
SET search_path = rs_hints;
CREATE TABLE offer (shop int NOT NULL, until date) WITH (autovacuum_enabled = off);
CREATE VIEW offers AS SELECT shop, count(*) FROM offer WHERE until > current_date GROUP BY 1;
CREATE FUNCTION offer_changed(shop int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('offer', 'offer_changed', key => '{shop}', workers => 0) \gset
CREATE VIEW offer_advice AS SELECT method, missing_index, note FROM ruststream.explain('offers')
	UNION ALL SELECT 'on_change', missing_index, NULL FROM ruststream.sources WHERE source = 'offer'::regclass;
ANALYZE offer;
SELECT count(missing_index) AS empty FROM offer_advice;
INSERT INTO offer SELECT generate_series(1, 20);
SELECT count(missing_index) AS not_analyzed FROM offer_advice;
ANALYZE offer;
TABLE offer_advice;
INSERT INTO offer SELECT generate_series(21, 900);
ANALYZE offer;
SELECT count(missing_index) AS grown FROM offer_advice;
SELECT ruststream.unsubscribe(:'on_change');

DROP SCHEMA rs_hints CASCADE;
DROP ROLE regress_rs_hinted;
