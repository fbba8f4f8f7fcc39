-- Derive the view :query with or without :deltas, and let orders arrive for :seconds.  Print the cells of a row.
\ir tpch_queries.sql

SELECT measure('fill', 1, 'server',
	format($$SELECT ruststream.derive('answer', %L, deltas => %L)$$, :'query', :'deltas'), :'wait') \gexec
CREATE VIEW result AS SELECT :id AS id, version, xmin FROM answer;

CALL probe('warming up', 200, :seconds / 10.0, 1);
SELECT currval('version') AS last_unmeasured \gset
SELECT measure('orders', 1, 'others', format($$CALL probe('steady', 200, %s, 1)$$, :seconds), :'wait') \gexec
CALL check_equal('answer', :'query');

\o
SELECT round(figure('{fill}') * 1000) || ' ms',
	round(figure('{orders}') * 1000 / (currval('version') - :last_unmeasured), 2) || ' ms', median, most
FROM steady;
