-- Measure on_change, and print one figure per line.  test/bench/common.sh has their titles.
\ir measure.sql
\ir join_tables.sql

CREATE FUNCTION list_items(ids int[]) RETURNS void LANGUAGE sql AS $$
	WITH listed AS (
		INSERT INTO listing SELECT i.id, i.title, c.name, i.price FROM item AS i JOIN category AS c ON c.id = i.category_id WHERE i.id = ANY (ids)
		ON CONFLICT (id) DO UPDATE SET title = excluded.title, category = excluded.category, price = excluded.price
		RETURNING id)
	DELETE FROM listing WHERE id = ANY (ARRAY(SELECT unnest(ids) EXCEPT SELECT id FROM listed)) $$;

\set subscription list_items
\set fill 'SELECT ruststream.on_change(''item'', ''list_items'')'
SELECT $$SELECT ruststream.on_change('category', 'list_items', backfill => false,
	key_query => 'SELECT i.id FROM changed AS c JOIN item AS i ON i.category_id = c.id')$$ AS follow_category \gset
\ir join.sql

-- ------------------------------------------------------------ an empty function

CREATE FUNCTION do_nothing(id int) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT measure('empty', 1, 'server', $$SELECT ruststream.on_change('item', 'do_nothing')$$, :'wait') \gexec
SELECT ruststream.unsubscribe('do_nothing');

\o
SELECT figure FROM figures;
