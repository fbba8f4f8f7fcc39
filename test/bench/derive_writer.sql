-- Print the microseconds of CPU that each further view costs a single-row writer.  No worker competes with it.
\set workers 0
\ir derive_views.sql

\set drain 'SELECT format(''CALL ruststream.drain(%L)'', ''result_'' || suffix) FROM targets'
:drain \gexec
SELECT measure(views::text, 1, 'session', format('CALL write(ARRAY[%s], %s, NULL)', views, :writes))
FROM unnest('{1, 20}'::int[]) AS views \gexec
:drain \gexec
CALL check_targets();

\o
SELECT round(1e6 * (figure('{20}') - figure('{1}')) / 19 / :writes, 2);
