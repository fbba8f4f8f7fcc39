-- The tables of test/bench/citus.  It sets one of the variables ordinary, on_shards and on_coordinator.
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS task, result, account CASCADE;

CREATE TABLE account (tenant int PRIMARY KEY, tasks int NOT NULL DEFAULT 0) WITH (fillfactor = 50);
CREATE TABLE result (tenant int, task bigint);
\if :{?on_shards}
	CREATE TABLE task (tenant int, id bigint GENERATED ALWAYS AS IDENTITY, retry_after timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (id, tenant));
	SELECT create_distributed_table(name, 'tenant') FROM unnest('{task,account,result}'::regclass[]) AS name;
\else
	CREATE TABLE task (tenant int, id bigint GENERATED ALWAYS AS IDENTITY, retry_after timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (id));
\endif
\if :{?on_coordinator}
	SELECT create_distributed_table(name, 'tenant') FROM unnest('{account,result}'::regclass[]) AS name;
\endif
CREATE INDEX ON task (retry_after, id);
INSERT INTO account SELECT generate_series(0, 399);

CREATE FUNCTION handle(t task) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO result VALUES (t.tenant, t.id);
	UPDATE account SET tasks = tasks + 1 WHERE tenant = t.tenant;
END $$;

SELECT ruststream.attach_queue('task', 'id', retry_after_column => 'retry_after', delete_finished => true);
SELECT ruststream.subscribe('task', 'task', 'handle');
