-- Measure derive with the join of on_change.sql, and print the same figures.
\ir measure.sql
\ir join_tables.sql

CREATE VIEW listed AS SELECT i.id, i.title, c.name AS category, i.price FROM item AS i JOIN category AS c ON c.id = i.category_id;

\set subscription listing
SELECT $$SELECT ruststream.derive('listing', 'listed', key => '{id}')$$ AS fill \gset
\set follow_category ''
\ir join.sql

\o
SELECT CASE WHEN what <> 'empty' THEN figure END FROM figures;
