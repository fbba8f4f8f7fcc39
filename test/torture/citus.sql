-- The tables and handlers of citus.py.  A token names a task, and its kind says what the handler does.
SET client_min_messages = error;
SET citus.shard_count = 6;

CREATE TABLE task (
	tenant int,
	id bigint GENERATED ALWAYS AS IDENTITY,
	token text NOT NULL,
	kind text NOT NULL,
	retry_after timestamptz NOT NULL DEFAULT now(),
	attempt int NOT NULL DEFAULT 1,
	processed_at timestamptz,
	outcome text,
	PRIMARY KEY (id, tenant));
CREATE INDEX ON task (retry_after, id) WHERE processed_at IS NULL;
CREATE INDEX ON task (processed_at) WHERE processed_at IS NOT NULL;

-- No key may keep a row from being repeated, but a move that does not block writes needs a key.
CREATE TABLE published (tenant int, token text, kind text, n uuid DEFAULT gen_random_uuid(), PRIMARY KEY (tenant, n));
CREATE TABLE effect (tenant int, token text, place text, n uuid DEFAULT gen_random_uuid(), PRIMARY KEY (tenant, n));
CREATE TABLE reference_effect (token text, n uuid PRIMARY KEY DEFAULT gen_random_uuid());

SELECT create_distributed_table('task', 'tenant');
SELECT create_distributed_table(name, 'tenant', colocate_with => 'task') FROM unnest('{published,effect}'::regclass[]) AS name;
SELECT create_reference_table('reference_effect');

-- An ordinary queue on the coordinator.  Its record is ordinary too, so that publishing is one commit.
CREATE TABLE local_task (LIKE task INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id));
CREATE INDEX ON local_task (retry_after, id) WHERE processed_at IS NULL;
CREATE TABLE local_effect (LIKE effect INCLUDING DEFAULTS);
CREATE TABLE local_published (LIKE published INCLUDING DEFAULTS);

-- Make commits on other nodes slow, so that many kills come between the commits of two servers.
CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep(0.04);
	RETURN NULL;
END $$;
SET citus.enable_unsafe_triggers = on;
CREATE CONSTRAINT TRIGGER linger AFTER INSERT ON effect INITIALLY DEFERRED
FOR EACH ROW WHEN (NEW.place = 'other') EXECUTE FUNCTION linger();

CREATE FUNCTION work(tenant int, token text, kind text, attempt int) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	other int := tenant + 1;
	child text := token || ' child';
	child_tenant int := tenant + tenant % 2;
BEGIN
	IF kind LIKE '%own%' THEN
		INSERT INTO effect VALUES (tenant, token, 'own');
	END IF;
	IF kind LIKE '%other%' THEN
		INSERT INTO effect VALUES (other, token, 'other');
	END IF;
	IF kind LIKE '%reference%' THEN
		INSERT INTO reference_effect VALUES (token);
	END IF;
	IF kind LIKE '%publishes%' THEN
		INSERT INTO task (tenant, token, kind) VALUES (child_tenant, child, 'own');
		INSERT INTO published VALUES (child_tenant, child, 'own');
	END IF;
	IF kind LIKE '%fails%' AND attempt = 1 OR kind LIKE '%hopeless%' THEN
		RAISE 'failing on purpose';
	END IF;
	IF kind LIKE '%snoozes%' AND random() < 0.5 THEN
		RETURN ruststream.snooze('100 ms');
	END IF;
	RETURN CASE WHEN kind LIKE '%rejected%' THEN ruststream.dead_letter() ELSE ruststream.ack() END;
END $$;

CREATE FUNCTION handle(t task) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	RETURN work(t.tenant, t.token, t.kind, t.attempt);
END $$;

CREATE FUNCTION handle_local(t local_task) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	RETURN work(t.tenant, t.token, t.kind, t.attempt);
END $$;

SELECT ruststream.attach_queue('task', 'id', retry_after_column => 'retry_after', attempt_column => 'attempt',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '1 s');
SELECT ruststream.attach_queue('local_task', 'id', retry_after_column => 'retry_after', attempt_column => 'attempt',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
SELECT ruststream.subscribe('task', 'task', 'handle', workers => 2, max_attempts => 6, retry_delay => '100 ms');
SELECT ruststream.subscribe('local_task', 'local_task', 'handle_local', max_attempts => 6, retry_delay => '100 ms', deliveries_per_commit => 20);
