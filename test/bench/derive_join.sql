-- Measure derive with the join of on_change.sql, and print the same figures.
\ir measure.sql
\ir join_tables.sql

CREATE VIEW listed AS SELECT i.id, i.title, c.name AS category, i.price FROM item AS i JOIN category AS c ON c.id = i.category_id;

\set subscription listing
SELECT $$SELECT ruststream.derive('listing', 'listed', key => '{id}')$$ AS fill \gset
\set follow_category ''
\ir join.sql

-- This view computes for about a millisecond per key.
CREATE VIEW computing AS SELECT id, (SELECT max(md5(repeat(id::text, 1000) || price + i)) FROM generate_series(1, 100) AS i) FROM item WHERE id <= :writes / 8;
SELECT ruststream.derive('computed', 'computing', key => '{id}');
:wait;
SELECT measure_workers('computed') \gexec
CALL check_equal('computed', 'computing');
SELECT ruststream.unsubscribe('computed');

\o
SELECT CASE WHEN what <> 'empty' THEN figure END FROM figures;
