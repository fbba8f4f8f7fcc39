-- Drain 5,000 tasks beside :ended ended rows, and print the blocks that each task read in the queue and its indexes.
\o /dev/null
ALTER TABLE task SET (autovacuum_enabled = off); -- its reads would count too
INSERT INTO task (payload, processed_at, outcome) SELECT '{}', clock_timestamp(), 'completed' FROM generate_series(1, :ended);
VACUUM (ANALYZE, PARALLEL 0) task;
INSERT INTO task (payload) SELECT '{"amount": 1}' FROM generate_series(1, 5000);
SELECT ruststream.alter_subscription('single', workers => 0), ruststream.resume('single');

SELECT pg_stat_force_next_flush();
SELECT pg_stat_reset();
CALL ruststream.drain('single');
SELECT pg_stat_force_next_flush();
\o
SELECT round((heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit)::numeric / (SELECT count(*) FROM result), 1)
FROM pg_statio_user_tables WHERE relname = 'task';
