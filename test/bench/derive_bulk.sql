-- After derive_peers.sql: update a tenth of a table's original rows.  Print the time until the commit, and until
-- "answer" is fresh.
SET client_min_messages = warning;
VACUUM ANALYZE;
CHECKPOINT;
SELECT reading('wall') AS began \gset
TABLE bulk_update \gexec
SELECT milliseconds(reading('wall') - :began);
CALL catch_up(:'tool', :'refresh_mode');
SELECT CASE WHEN :'tool' <> 'nothing' THEN milliseconds(reading('wall') - :began) END;
