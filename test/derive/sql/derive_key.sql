-- The key that derive infers if the call names none.
\pset format unaligned
\pset tuples_only on
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_key;
SET search_path = rs_key;

CREATE TABLE shop (id int PRIMARY KEY, code text NOT NULL UNIQUE, mail text UNIQUE, town text, tags text[]);
CREATE TABLE sale (id bigint PRIMARY KEY, shop int NOT NULL, mail text, at timestamp NOT NULL, amount numeric);
CREATE TABLE stock (shop int, item int, count int, PRIMARY KEY (shop, item)) PARTITION BY HASH (shop);
CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE);
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child () INHERITS (parent);
CREATE TABLE loose (id int NOT NULL, once int UNIQUE NULLS NOT DISTINCT);
CREATE UNIQUE INDEX ON loose (id) WHERE id > 0;
CREATE UNIQUE INDEX ON loose (id, abs(once));
CREATE INDEX ON sale (shop);
CREATE VIEW revenue AS SELECT shop, sum(amount) FROM sale GROUP BY 1;
CREATE MATERIALIZED VIEW indexed AS TABLE revenue;
CREATE UNIQUE INDEX ON indexed (shop);
CREATE MATERIALIZED VIEW indexed_twice AS TABLE shop;
CREATE UNIQUE INDEX ON indexed_twice (mail);
CREATE UNIQUE INDEX ON indexed_twice (id);
CREATE VIEW total AS SELECT sum(amount) FROM sale;
SELECT ruststream.derive('total_kept', 'total', workers => 0);
CREATE VIEW by_mail AS SELECT mail, count(*) FROM sale GROUP BY 1;
SELECT ruststream.derive('by_mail_kept', 'by_mail', workers => 0);

CREATE FUNCTION stored_key(target text) RETURNS text LANGUAGE sql AS $$
SELECT substring(d FROM 'derive\(.*key => ''({[^}]*})') FROM ruststream.definitions() AS d WHERE d ~ ('rs_key\.' || target || '\M')
$$;

-- Return the inferred key of a query, or the columns that the error suggests.
CREATE FUNCTION key_of(query text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	hint text;
BEGIN
	EXECUTE 'CREATE VIEW tried AS ' || query;
	PERFORM ruststream.derive('kept', 'tried', workers => 0);
	RAISE USING MESSAGE = stored_key('kept');
EXCEPTION WHEN OTHERS THEN
	GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
	RETURN CASE WHEN sqlerrm LIKE 'could not infer%' THEN concat('ask ', substring(hint FROM '{[^}]*}')) ELSE sqlerrm END;
END $$;

CREATE TABLE shape (key text, query text);
INSERT INTO shape VALUES
	-- Tables.
	('{id}', 'SELECT town, id, code FROM shop'),
	('{code}', 'SELECT town, code FROM shop'),
	('ask {mail}', 'SELECT town, mail FROM shop'),
	('{once}', 'SELECT id, once FROM loose'),
	('ask {id}', 'SELECT id FROM loose'),
	('ask {id}', 'SELECT id FROM deferred'),
	('ask {id}', 'SELECT id FROM parent'),
	('{shop,item}', 'SELECT * FROM stock'),
	('{item}', 'SELECT * FROM stock WHERE shop = 1'),
	('ask {shop,item}', 'SELECT shop, item FROM stock, generate_series(1, 2)'),
	-- Materialized views and derived tables.
	('{shop}', 'SELECT sum, shop FROM indexed'),
	('ask {sum}', 'SELECT sum FROM indexed'),
	('ask {id,mail}', 'SELECT id, mail FROM indexed_twice'),
	('{}', 'TABLE total_kept'),
	('{mail}', 'SELECT count, mail FROM by_mail_kept'),
	-- Joins.
	('{id}', 'SELECT town, s.id FROM sale s JOIN shop ON shop.id = s.shop'),
	('{id}', 'SELECT town, s.id FROM shop RIGHT JOIN sale s USING (mail)'),
	('{id,item}', 'SELECT shop.id, item FROM shop, stock WHERE shop = shop.id'),
	('{id,item}', 'SELECT shop.id, item FROM shop LEFT JOIN stock ON shop = shop.id'),
	('ask {shop,item}', 'SELECT shop, item FROM shop LEFT JOIN stock ON shop = shop.id'),
	('ask {id}', 'SELECT s.id FROM sale s JOIN shop ON shop.id = s.shop OR shop.id = 1'),
	('ask {id}', 'SELECT s.id FROM sale s JOIN shop ON shop.id <= s.shop'),
	('ask {id}', 'SELECT s.id FROM shop LEFT JOIN sale s ON shop.id = s.shop'),
	('ask {id}', 'SELECT shop.id FROM shop CROSS JOIN sale LEFT JOIN loose ON sale.id = shop.id AND once = 1'),
	('{id}', 'SELECT shop.id FROM shop LEFT JOIN sale s ON s.shop = shop.id WHERE s.id IS NULL'),
	('ask {id}', 'SELECT id, town FROM shop FULL JOIN sale USING (id)'),
	('{id}', 'SELECT sum, id FROM shop LEFT JOIN revenue ON shop = id'),
	('{id}', 'WITH t AS (SELECT max(at) FROM sale) SELECT max, id FROM shop, t'),
	('{id}', 'SELECT l.*, id FROM shop, LATERAL (SELECT at FROM sale WHERE shop = shop.id ORDER BY id LIMIT 1) l'),
	('ask {id}', 'SELECT l.*, id FROM shop, LATERAL (SELECT at FROM sale WHERE shop = shop.id ORDER BY id LIMIT 2) l'),
	('ask {id}', 'SELECT id FROM shop, LATERAL (SELECT FROM sale ORDER BY at FETCH FIRST ROW WITH TIES) l'),
	('ask {at}', 'SELECT l.* FROM shop, LATERAL (SELECT at FROM sale WHERE shop = shop.id ORDER BY id LIMIT 1) l'),
	('{id}', 'SELECT shop.id, at FROM shop JOIN sale ON sale.id = (SELECT max(id) FROM sale WHERE shop = shop.id)'),
	('{once}', 'SELECT once FROM shop LEFT JOIN (LATERAL (SELECT FROM sale WHERE shop = shop.id) l JOIN loose ON once = 1) ON true
		GROUP BY 1'),
	-- Groups.
	('{shop,date}', 'SELECT count(*), shop, date(at), shop + 1 AS next FROM sale GROUP BY 2, 3, 4'),
	('{amount,text}', 'SELECT amount, amount::text AS text FROM sale GROUP BY 1, 2'),
	('{id}', 'SELECT town, shop.id, count(*) FROM shop JOIN sale ON shop = shop.id GROUP BY 1, 2'),
	('{id}', 'SELECT town, s.id FROM sale s LEFT JOIN shop ON shop.id = s.shop GROUP BY 1, 2'),
	('ask {shop}', 'SELECT shop, count(*) FROM sale GROUP BY shop, at'),
	('{shop,mail}', 'SELECT DISTINCT shop, mail FROM sale'),
	('{shop}', 'SELECT DISTINCT ON (shop) id, shop FROM sale ORDER BY shop, at'),
	('{code}', 'SELECT l.id, code FROM (SELECT DISTINCT ON (shop) id, shop FROM sale) l JOIN shop ON shop.id = shop'),
	('{id}', 'SELECT DISTINCT ON (shop) id FROM sale ORDER BY shop, at'),
	('{id,mail}', 'SELECT id, mail FROM shop UNION SELECT shop, mail FROM sale'),
	('ask {kind,id}', 'SELECT 1 AS kind, id, mail || 1 AS m FROM shop UNION ALL SELECT 2, id, mail FROM sale'),
	('{shop,date}', 'SELECT shop, date(at), count(*) FROM sale GROUP BY CUBE (1, 2)'),
	('{mail,shop}', 'WITH t AS (TABLE sale) SELECT * FROM (SELECT mail, shop FROM t GROUP BY 1, ROLLUP (2)) s'),
	('ask {mail}', 'SELECT mail, count(*) FROM sale GROUP BY ROLLUP (mail)'),
	('{mail,grouping}', 'SELECT mail, grouping(mail), count(*) FROM sale GROUP BY ROLLUP (mail)'),
	('ask {shop}', 'SELECT shop, count(*) FROM sale GROUP BY GROUPING SETS (shop, shop)'),
	('ask {shop,again}', 'SELECT shop, shop AS again FROM sale GROUP BY ROLLUP (1, 2)'),
	-- One row, and the clock.
	('{}', 'SELECT count(*), now() FROM sale'),
	('{}', 'SELECT (SELECT count(*) FROM sale)'),
	('{}', 'SELECT id FROM sale ORDER BY at LIMIT 1'),
	('{shop}', 'SELECT current_date, shop FROM sale GROUP BY 1, 2'),
	('{id}', 'SELECT now(), id FROM shop UNION SELECT now(), shop FROM sale'),
	('{day,id}', 'SELECT current_date AS day, id FROM shop UNION SELECT date(at), shop FROM sale'),
	('{is_new}', 'SELECT at > localtimestamp AS is_new, count(*) FROM sale GROUP BY 1'),
	-- Functions that return sets, and windows.
	('ask {id,tag}', 'SELECT id, unnest(tags) AS tag FROM shop'),
	('{tag}', 'SELECT unnest(tags) AS tag, count(*) FROM shop GROUP BY 1'),
	('ask {id,tag}', 'SELECT id, unnest(tags) AS tag FROM shop GROUP BY id'),
	('ask {id}', 'SELECT DISTINCT ON (id) id, unnest(tags) AS tag FROM shop'),
	('{shop,id}', 'SELECT row_number() OVER (PARTITION BY shop ORDER BY at), id, shop FROM sale'),
	('{shop}', 'SELECT at, shop FROM (SELECT *, row_number() OVER (PARTITION BY shop ORDER BY at) n FROM sale) s WHERE n = 1'),
	('ask {at,shop}', 'SELECT at, shop FROM (SELECT *, rank() OVER (PARTITION BY shop ORDER BY at) n FROM sale) s WHERE n = 1');
SELECT count(*) FROM shape;
SELECT query, key, key_of(query) FROM shape WHERE key_of(query) IS DISTINCT FROM key;

--
-- The messages.  A repeated call keeps a valid key, and says nothing.
--
SET client_min_messages = notice;
\set SHOW_CONTEXT never
CREATE VIEW everything AS SELECT 'shop' AS kind, id FROM shop UNION ALL SELECT 'sale', id FROM sale;
SELECT ruststream.derive('everything_kept', 'everything', workers => 0);
CREATE VIEW by_tags AS SELECT tags, count(*) FROM shop GROUP BY 1;
SELECT ruststream.derive('by_tags_kept', 'by_tags', workers => 0);
-- A refused view gets no notice about its key.
CREATE VIEW by_chance AS SELECT id, random() FROM shop;
SELECT ruststream.derive('by_chance_kept', 'by_chance', workers => 0);
CREATE VIEW by_shop AS SELECT shop, min(at) AS at, count(*) FROM sale GROUP BY shop;
SELECT ruststream.derive('by_shop_kept', 'by_shop', workers => 0);
SELECT ruststream.run_pending('by_shop_kept') \gset
SELECT ruststream.derive('by_shop_kept', 'by_shop', workers => 0);
SELECT ruststream.run_pending('by_shop_kept');

-- Another GROUP BY gives another key, which the table must enforce.
SET client_min_messages = warning;
CREATE OR REPLACE VIEW by_shop AS SELECT shop, at, count(*) FROM sale GROUP BY shop, at;
SELECT ruststream.derive('by_shop_kept', 'by_shop', workers => 0);
ALTER TABLE by_shop_kept DROP CONSTRAINT by_shop_kept_pkey, ADD PRIMARY KEY (shop, at);
SELECT ruststream.derive('by_shop_kept', 'by_shop', workers => 0);
SELECT stored_key('by_shop_kept');

-- A given key stays if the view shows no other.
SELECT ruststream.derive('everything_kept', 'everything', '{id, kind}', workers => 0);
SELECT ruststream.derive('everything_kept', 'everything', workers => 0);
SELECT stored_key('everything_kept');

-- An existing table gives the key if the view shows none, or if the table's key is unique too.
CREATE TABLE listed (serial serial PRIMARY KEY, kind text NOT NULL, id bigint NOT NULL, UNIQUE (id, kind));
SELECT ruststream.derive('listed', 'everything', workers => 0);
CREATE VIEW shops AS SELECT id, code, town FROM shop;
CREATE TABLE by_code (id int, code text PRIMARY KEY, town text);
SET client_min_messages = notice;
SELECT ruststream.derive('by_code', 'shops', workers => 0);
SET client_min_messages = warning;
SELECT stored_key('listed'), stored_key('by_code');

-- The query of a materialized view comes before its index, and a stamp is never in the key.
CREATE MATERIALIZED VIEW latest AS SELECT DISTINCT ON (shop) id, shop FROM sale ORDER BY shop, at;
CREATE UNIQUE INDEX ON latest (id);
CREATE MATERIALIZED VIEW stamped AS SELECT now(), gen_random_uuid(), * FROM everything;
CREATE UNIQUE INDEX ON stamped (gen_random_uuid);
CREATE UNIQUE INDEX ON stamped (now, kind, id);
SELECT ruststream.derive('latest', workers => 0), ruststream.derive('stamped', refresh_interval => '1 h', workers => 0);
SELECT stored_key('latest'), stored_key('stamped');
SELECT ruststream.unsubscribe('latest'), ruststream.unsubscribe('stamped');

--
-- A materialized view gets the cheapest key, whether its tables are empty or analyzed.
--
CREATE TABLE player (id int PRIMARY KEY, name text, team int);
CREATE TABLE league (id int PRIMARY KEY);
CREATE TABLE score (league int, player int, points int, PRIMARY KEY (league, player));
CREATE INDEX ON score (player);
CREATE INDEX ON player (team);
CREATE VIEW ranked AS SELECT *, rank() OVER (PARTITION BY league ORDER BY points DESC) FROM score;
CREATE VIEW things AS SELECT 'p' || id AS uid, 1 AS kind, id, name FROM player UNION ALL SELECT 's' || id, 2, id, town FROM shop;
CREATE FUNCTION matview_key(query text, indexes text[]) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	columns text;
BEGIN
	EXECUTE format('CREATE MATERIALIZED VIEW tried AS %s WITH NO DATA', query);
	FOREACH columns IN ARRAY indexes LOOP
		EXECUTE format('CREATE UNIQUE INDEX ON tried (%s)', columns);
	END LOOP;
	RAISE USING MESSAGE = (SELECT min(key_columns::text) FROM ruststream.explain('tried'::text::regclass));
EXCEPTION WHEN raise_exception THEN
	RETURN sqlerrm;
END $$;
CREATE TABLE cheapest (key text, indexes text[], query text);
INSERT INTO cheapest VALUES
	('{league}', '{}', 'SELECT r.*, name FROM ranked r JOIN player ON id = player'),
	('{league}', '{"league, id"}', 'SELECT id, league, rank FROM ranked JOIN player ON id = player'),
	('{league}', '{}', 'SELECT r.*, name FROM ranked r LEFT JOIN player ON id = player WHERE rank <= 3'),
	('{league}', '{}', 'SELECT *, (SELECT name FROM player WHERE id = player) FROM ranked'),
	('{id}', '{}', 'SELECT l.id, player, rank FROM ranked JOIN league l ON l.id = league JOIN player p ON p.id = player'),
	('{league}', '{}', 'SELECT r.*, o.rank AS other FROM ranked r JOIN ranked o USING (league, player) JOIN player ON id = player'),
	('{league}', '{}', 'SELECT r.* FROM ranked r JOIN player ON id = player UNION ALL SELECT r.* FROM ranked r JOIN shop ON id = player'),
	-- The partition is the run key anyway, or it has many more rows of another table.
	('{league,player}', '{}', 'TABLE ranked'),
	('{league,player}', '{}', 'SELECT *, (SELECT sum(amount) FROM sale WHERE shop = player) FROM ranked'),
	('{league,id}', '{}', 'SELECT league, id, rank FROM ranked JOIN sale ON shop = player'),
	-- No change can be traced to the unique column.
	('{shop}', '{id}', 'SELECT DISTINCT ON (shop, mail) id, shop FROM sale ORDER BY shop, mail, at'),
	('{id}', '{}', 'SELECT DISTINCT ON (shop) id FROM sale ORDER BY shop, at'),
	-- A unique index counts only if it is as cheap.
	('{kind,id}', '{}', 'TABLE things'),
	('{kind,id}', '{uid}', 'TABLE things'),
	('{kind,id}', '{"kind, uid"}', 'TABLE things'),
	('{id,kind}', '{uid, "id, kind"}', 'TABLE things'),
	('{id}', '{name}', 'SELECT id, name FROM player UNION ALL SELECT id, town FROM shop'),
	('{team,lower}', '{lower}', 'SELECT team, lower(name) FROM player');
CREATE VIEW wrong_key AS SELECT * FROM cheapest, matview_key(query, indexes) WHERE key IS DISTINCT FROM matview_key;
TABLE wrong_key;
INSERT INTO player SELECT i, i FROM generate_series(1, 600) AS i;
INSERT INTO score SELECT i % 6, i, 10 * i FROM generate_series(1, 600) AS i;
ANALYZE player, score;
TABLE wrong_key;

-- A repeated call keeps such a key, and one changed score is one key.
CREATE MATERIALIZED VIEW standing AS SELECT r.*, name FROM ranked r JOIN player ON id = player;
CREATE UNIQUE INDEX ON standing (player);
CREATE UNIQUE INDEX ON standing (league, rank);
SET client_min_messages = notice;
SELECT ruststream.derive('standing', workers => 0);
SELECT ruststream.run_pending('standing') \gset
SELECT ruststream.derive('standing', workers => 0);
SELECT ruststream.run_pending('standing');
UPDATE score SET points = 0 WHERE player = 300;
SELECT ruststream.run_pending('standing');
-- Rows take their unique values to other keys.
UPDATE score SET league = 3 - league WHERE player IN (1, 2);
SELECT ruststream.run_pending('standing');
SELECT * FROM ruststream.verify('standing');
SET client_min_messages = warning;
SELECT ruststream.unsubscribe('standing');

-- Runs refuse the duplicates of a key that is no longer unique.
SELECT ruststream.derive('shops_kept', 'shops', workers => 0);
ALTER TABLE shop DROP CONSTRAINT shop_pkey;
INSERT INTO shop (id, code) VALUES (1, 'a'), (1, 'b');
SELECT ruststream.run_pending('shops_kept');

DROP SCHEMA rs_key CASCADE;
