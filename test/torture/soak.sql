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
CREATE TABLE published (queue text, id text);
CREATE TABLE handled (queue text, id text);

-- Some tasks fail at their first attempt, after they have written.  Others snooze.
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO handled VALUES (d.subscription, d.id);
	IF d.attempt = 1 AND d.id::bigint % 20 = 1 THEN
		RAISE 'the first attempt fails';
	ELSIF d.id::bigint % 20 = 2 AND random() < 0.5 THEN
		RETURN ruststream.snooze('1 s');
	END IF;
	RETURN ruststream.ack();
END $$;

SELECT ruststream.create_queue(form::text, form, retention => '5 s', lock_key => CASE form WHEN 'advisory_lock' THEN 'task-{id}' END),
	ruststream.subscribe(form::text, form::text::regclass, 'handle')
FROM unnest(enum_range(NULL::ruststream.form)) AS form;

-- Sell a product, and publish a task to one of the queues.  Some tasks are delayed.
CREATE PROCEDURE sell(product int) LANGUAGE sql AS $$
	UPDATE product SET stock = stock - 1 WHERE id = $1;
	INSERT INTO sale (period, product, amount) SELECT period, $1, 1 + $1 % 50 FROM current_period;
	INSERT INTO published
	SELECT queue, ruststream.publish(queue::regclass, '{}', delay => CASE WHEN $1 % 10 = 0 THEN interval '3 s' END)
	FROM CAST((enum_range(NULL::ruststream.form))[1 + $1 % 3] AS text) AS queue;
$$;

-- Cancel the newest task of a queue, which may be waiting, running or completed.
CREATE PROCEDURE cancel_newest(queue text) LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('INSERT INTO handled SELECT %L, id FROM (SELECT max(id) AS id FROM %1$I) AS t WHERE ruststream.cancel(%1$L, id)', queue);
END $$;

GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA public TO application;
GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO application;
GRANT SELECT, TRIGGER ON product, sale TO reports;
GRANT CREATE ON SCHEMA public TO reports;
