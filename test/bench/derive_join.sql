-- Measure derive with the join of on_change.sql in one edition, and print the same figures.
\ir measure.sql
\ir join_tables.sql

CREATE VIEW listed AS SELECT i.id, i.title, c.name AS category, i.price FROM item AS i JOIN category AS c ON c.id = i.category_id;
CREATE FUNCTION in_plain_edition(key_queries jsonb) RETURNS jsonb LANGUAGE sql
RETURN CASE WHEN NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'ruststream') THEN key_queries END;

\set subscription listing
SELECT $$SELECT ruststream.derive('listing', 'listed', key => '{id}', key_queries => in_plain_edition(
	'{"item": "SELECT id FROM changed", "category": "SELECT i.id FROM changed AS c JOIN item AS i ON i.category_id = c.id"}'))$$ AS fill \gset
\set follow_category ''
\ir join.sql

-- This view computes for about a millisecond per key.
CREATE VIEW computing AS SELECT id, (SELECT max(md5(repeat(id::text, 1000) || price + i)) FROM generate_series(1, 100) AS i) FROM item WHERE id <= :writes / 8;
SELECT ruststream.derive('computed', 'computing', key => '{id}', key_queries => in_plain_edition('{"item": "SELECT id FROM changed"}'));
:wait;
SELECT measure_workers('computed') \gexec
CALL check_equal('computed', 'computing');
SELECT ruststream.unsubscribe('computed');

\o
SELECT CASE WHEN what <> 'empty' THEN figure END FROM figures;
