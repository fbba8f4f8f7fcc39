-- One round of test/bench/cpu: publish and drain :tasks tasks, and print this session's microseconds of CPU per task.
\o /dev/null
SET client_min_messages = error;
SELECT :'case' = 'an old snapshot' AS keeps_dead_rows, :'case' = '200 partitions' AS is_partitioned,
	:'case' = 'batches' AS is_batch \gset
CREATE OR REPLACE FUNCTION nothing(jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
CREATE OR REPLACE FUNCTION microseconds() RETURNS bigint
RETURN split_part(pg_read_file('/proc/self/schedstat'), ' ', 1)::bigint / 1000;

-- An earlier commit may have no retention, and then keeps no history.
SELECT CASE WHEN 'retention' = ANY (proargnames) THEN $$, retention => '0'$$ ELSE '' END AS without_history
FROM pg_proc WHERE oid = 'ruststream.create_queue'::regproc \gset
\if :is_partitioned
	CREATE TABLE task (id bigserial, tenant int DEFAULT floor(random() * 200), payload jsonb, PRIMARY KEY (id, tenant))
	PARTITION BY LIST (tenant);
	CREATE INDEX ON task (id);
	SELECT format('CREATE TABLE task_%s PARTITION OF task FOR VALUES IN (%1$s)', generate_series(0, 199)) \gexec
	SELECT ruststream.attach_queue('task', 'id', payload_column => 'payload', delete_finished => true);
\else
	SELECT ruststream.create_queue('task', form => CASE :'case' WHEN 'leases' THEN 'lease' ELSE 'row_lock' END::ruststream.form,
		partition_key => :'case' = 'partition keys' :without_history);
\endif
\if :is_batch
	CREATE FUNCTION batch(task[]) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
	SELECT ruststream.subscribe('task', 'task', 'batch', workers => 0, batch_size => 50, transactional => false);
\else
	SELECT ruststream.subscribe('task', 'task', 'nothing', workers => 0,
		deliveries_per_commit => CASE :'case' WHEN 'shared commits' THEN 20 ELSE 1 END);
\endif
SELECT microseconds() AS began \gset
SELECT count(ruststream.publish('task', '{}', partition_key => CASE :'case' WHEN 'partition keys' THEN (n % 100)::text END))
FROM generate_series(1, :tasks + 20) AS n;
SELECT (microseconds() - :began) / (:tasks + 20) AS per_publish \gset

\if :keeps_dead_rows
	BEGIN;
	SELECT pg_current_xact_id();
	PREPARE TRANSACTION 'old';
\endif
CALL ruststream.drain('task', 20); -- compiles and plans
SELECT microseconds() AS began \gset
CALL ruststream.drain('task');
SELECT (microseconds() - :began) / :tasks AS per_task WHERE NOT EXISTS (SELECT FROM task) \gset
\if :keeps_dead_rows
	ROLLBACK PREPARED 'old';
\endif
SELECT ruststream.unsubscribe('task');
DROP TABLE task CASCADE;
SELECT CASE :'case' WHEN 'publishing' THEN :per_publish ELSE :per_task END AS result \gset
\echo :result
