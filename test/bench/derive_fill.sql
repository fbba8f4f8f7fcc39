-- Print the time from the call of derive until a new table has TPC-H's query 3, divided by that of REFRESH.
\set query query_3
\ir tpch_queries.sql

CREATE MATERIALIZED VIEW refreshed AS TABLE query_3;
SELECT unnest(ARRAY(SELECT measure('refresh', round, 'wall', 'REFRESH MATERIALIZED VIEW refreshed'))
	|| ARRAY(SELECT measure('fill', round, 'wall', $$SELECT ruststream.derive('answer', 'query_3')$$, :'wait'))
	|| ARRAY[$$CALL check_equal('answer', 'query_3')$$, $$SELECT ruststream.unsubscribe('answer')$$, 'DROP TABLE answer'])
FROM generate_series(1, :rounds) AS round \gexec

\o
SELECT format('%s (%s ms / %s ms)', round(figure('{fill}', '{refresh}'), 2),
	round(1000 * figure('{fill}')), round(1000 * figure('{refresh}')));
