-- The application of soak.py, in one database.  The role "migration" runs this.

CREATE TABLE product (id int PRIMARY KEY, name text NOT NULL, category int NOT NULL, stock int NOT NULL);
INSERT INTO product SELECT i, 'product ' || i, i % 8, 1000000 FROM generate_series(0, 1999) AS i;

-- Sales go to the current period.  soak.py attaches the partitions, and drops the old ones.
CREATE TABLE current_period AS SELECT 0 AS period;
CREATE TABLE sale (period int, id bigserial, product int NOT NULL, amount numeric NOT NULL,
	sold_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (id, period)) PARTITION BY LIST (period);
CREATE INDEX ON sale (product);
CREATE INDEX ON sale (sold_at);

-- Neither has a key, so that a repeated task shows as two rows.  A cancelled task counts as handled.
CREATE TABLE published (queue text, id text, published_at timestamptz DEFAULT clock_timestamp());
CREATE TABLE handled (queue text, id text, outcome text, handled_at timestamptz DEFAULT clock_timestamp());

CREATE PROCEDURE add_task(queue text, task jsonb, delay interval DEFAULT NULL) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO published VALUES (queue, ruststream.publish(queue::regclass, task, delay => delay));
END $$;

-- Each task of the backlog commits with its successor.  So no queue ever empties, however fast the machine is.
CREATE TABLE backlog AS SELECT true AS is_kept;
CREATE PROCEDURE leave_effect(queue text, id text, task jsonb) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO handled VALUES (queue, id, 'completed');
	IF task ? 'backlog' AND (SELECT is_kept FROM backlog) THEN
		CALL add_task(queue, task);
	END IF;
END $$;

-- Some tasks fail at their first attempt, after they have written.  Others snooze.
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF task ? 'backlog' THEN
		PERFORM pg_sleep(0.02);
	END IF;
	CALL leave_effect(d.subscription, d.id, task);
	IF d.attempt = 1 AND d.id::bigint % 20 = 1 THEN
		RAISE 'the first attempt fails';
	ELSIF d.id::bigint % 20 = 2 AND random() < 0.1 THEN
		RETURN ruststream.snooze('1 s');
	END IF;
	RETURN ruststream.ack();
END $$;

SELECT ruststream.create_queue(form::text, form, retention => current_setting('soak.retention')::interval,
		lock_key => CASE form WHEN 'advisory_lock' THEN 'task-{id}' END),
	ruststream.subscribe(form::text, form::text::regclass, 'handle')
FROM unnest(enum_range(NULL::ruststream.form)) AS form;

SELECT ruststream.create_queue('python', 'lease', retention => current_setting('soak.retention')::interval);
SELECT ruststream.subscribe('python', 'python', handler => NULL);

CREATE VIEW task AS
SELECT 'row_lock' AS queue, id, payload, retry_after, outcome::text FROM row_lock
UNION ALL SELECT 'lease', id, payload, retry_after, outcome::text FROM lease
UNION ALL SELECT 'advisory_lock', id, payload, retry_after, outcome::text FROM advisory_lock
UNION ALL SELECT 'python', id, payload, retry_after, outcome::text FROM python;

-- Sell a product, and publish a task.  Some tasks are delayed.
CREATE PROCEDURE sell(product int, queue text) LANGUAGE sql AS $$
	UPDATE product SET stock = stock - 1 WHERE id = $1;
	INSERT INTO sale (period, product, amount) SELECT period, $1, 1 + $1 % 50 FROM current_period;
	CALL add_task(queue, '{}', delay => CASE WHEN $1 % 10 = 0 THEN interval '3 s' END);
$$;

-- Cancel the sale's task that has been due longest.  It is about to run, or running.
CREATE PROCEDURE cancel_next(queue text) LANGUAGE plpgsql AS $$
DECLARE
	next bigint := id FROM task WHERE task.queue = $1 AND outcome IS NULL AND NOT payload ? 'backlog' ORDER BY retry_after LIMIT 1;
BEGIN
	IF next IS NOT NULL AND ruststream.cancel(queue::regclass, next) THEN
		INSERT INTO handled VALUES (queue, next, 'cancelled');
	END IF;
END $$;

GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA public TO application;
GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO application;
GRANT SELECT, TRIGGER ON product, sale TO reports;
GRANT CREATE ON SCHEMA public TO reports;
