-- A column that is only the current timestamp says when its row was last written.
\set VERBOSITY default
\set SHOW_CONTEXT never
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_stamps;
SET search_path = rs_stamps;
CREATE TABLE sale (id int PRIMARY KEY, shop int NOT NULL, amount int NOT NULL);
CREATE INDEX ON sale (shop);
INSERT INTO sale VALUES (1, 1, 10), (2, 1, 20), (3, 1, 20), (4, 2, 40);
CREATE VIEW total AS SELECT now() AS at, shop, sum(amount) FROM sale GROUP BY shop;

CREATE FUNCTION follows_clock(query text, key name[] DEFAULT '{shop}') RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
	answer boolean;
BEGIN
	EXECUTE 'CREATE MATERIALIZED VIEW m AS ' || query;
	PERFORM ruststream.derive('m', key => key, workers => 0);
	answer := EXISTS (SELECT FROM ruststream.sources WHERE subscription = 'm' AND source IS NULL);
	PERFORM ruststream.unsubscribe('m');
	DROP MATERIALIZED VIEW m;
	RETURN answer;
END $$;
-- These are stamps.
SELECT follows_clock($$SELECT shop, current_timestamp, localtimestamp(0), statement_timestamp(), clock_timestamp(),
	now()::timestamp(0), now() AT TIME ZONE 'UTC' FROM sale$$);
SELECT follows_clock('SELECT DISTINCT * FROM total JOIN sale USING (shop)');
SELECT follows_clock('SELECT shop, at FROM total UNION ALL SELECT id, now() FROM sale');
-- These are not.
SELECT follows_clock('TABLE total', '{shop, at}');
SELECT follows_clock('SELECT shop, current_date::timestamp FROM sale');
SELECT follows_clock($$SELECT shop, now() + interval '1 day' FROM sale$$);
SELECT follows_clock($$SELECT * FROM total WHERE EXISTS (SELECT WHERE at > '2030-01-01')$$);
SELECT follows_clock('SELECT shop, at, total::text FROM total');
SELECT follows_clock('SELECT shop, at FROM total UNION ALL SELECT id, to_timestamp(amount) FROM sale');
SELECT follows_clock('SELECT DISTINCT shop, clock_timestamp() FROM sale');

-- Each kind of target.  In "matched", only the stamp shows whether the outer join has found a row.
CREATE MATERIALIZED VIEW summed AS SELECT now() AS at, shop, sum(amount) FROM sale GROUP BY shop;
CREATE MATERIALIZED VIEW copies AS SELECT now() AS at, shop, amount FROM sale;
CREATE VIEW matches AS SELECT t.at, s.id, s.shop FROM sale AS s LEFT JOIN total AS t ON t.shop = s.shop AND sum > 50;
RESET client_min_messages;
SELECT ruststream.derive('plain', 'total', workers => 0);
SET client_min_messages = error;
SELECT ruststream.derive('whole', 'total', consistent => true, workers => 0),
	ruststream.derive('summed', deltas => true, workers => 0),
	ruststream.derive('copies', key => '{shop}', workers => 0),
	ruststream.derive('matched', 'matches', key => '{id}', workers => 0);
CREATE VIEW target AS SELECT unnest('{plain, whole, summed, copies, matched}'::text[]) AS name;
CREATE VIEW stamp (name, at, shop, value) AS
	SELECT 'plain', * FROM plain UNION ALL SELECT 'whole', * FROM whole UNION ALL SELECT 'summed', * FROM summed
	UNION ALL SELECT 'copies', * FROM copies UNION ALL SELECT 'matched', at, shop, id FROM matched;
SELECT count(ruststream.run_pending(name)) FROM target;
SELECT subscription FROM ruststream.sources WHERE source IS NULL;

-- A refresh writes nothing, and a change only the rows that differ otherwise.
SELECT now() AS began \gset
SELECT count(ruststream.refresh(name)) FROM target;
SELECT count(ruststream.run_pending(name)) FROM target;
SELECT name FROM stamp WHERE at > :'began';
UPDATE sale SET amount = 30 WHERE id = 1;
SELECT count(ruststream.run_pending(name)) FROM target;
SELECT name, shop, value FROM stamp WHERE at > :'began' ORDER BY 1, 2, 3;
UPDATE plain SET sum = 0 WHERE shop = 2;
SELECT * FROM target, ruststream.verify(name::regclass);

-- With refresh_interval, the column follows the clock.
SELECT now() AS began \gset
SELECT ruststream.derive('copies', refresh_interval => '1 h');
SELECT ruststream.run_pending('copies') > 0;
SELECT count(*) FROM copies WHERE at > :'began';
SELECT subscription, method, note FROM ruststream.sources WHERE source IS NULL;
SELECT ruststream.derive('whole', 'total', consistent => true, refresh_interval => '1 h');

SELECT count(ruststream.unsubscribe(name)) FROM target;
DROP SCHEMA rs_stamps CASCADE;
