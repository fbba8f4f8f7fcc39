-- Store each kind of object of either edition.  The earlier releases run this file, so it uses only their interface.
-- Releases after 0.3 also get the arguments in the comments that begin with "0.4".
CREATE TABLE handled (queue text, id int);
CREATE TABLE is_broken AS SELECT true;
CREATE FUNCTION handle(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF task::int < 0 AND EXISTS (TABLE is_broken) THEN
		RAISE 'task % is bad', task;
	END IF;
	INSERT INTO handled VALUES (delivery.subscription, task::int);
END $$;

-- Each queue gets a completed task, a dead one, one that waits for its time, and later one that is due.
SELECT ruststream.create_queue('locked', unique_key => true);
SELECT ruststream.create_queue('leased', form => 'lease', partition_key => true);
SELECT ruststream.create_queue('advised', form => 'advisory_lock', lock_key => 'advised-{id}');
SELECT ruststream.create_queue('ordered', groups => true, fifo => true);
CREATE VIEW queues (name, group_name) AS VALUES ('locked', NULL), ('leased', NULL), ('advised', NULL), ('ordered', 'ordered');
SELECT ruststream.subscribe(name, name::regclass, 'handle', max_attempts => 1, retry_delay => '3 s'
	/* 0.4 , on_error => CASE name WHEN 'ordered' THEN 'retry' END */) FROM queues;
SELECT ruststream.publish(name, to_jsonb(n), group_name, headers => '{"trace": "é"}') FROM queues, unnest('{1, -1}'::int[]) AS n;
CALL ruststream.drain('locked');
CALL ruststream.drain('leased');
CALL ruststream.drain('advised');
CALL ruststream.drain('ordered');
SELECT ruststream.publish(name, '2', group_name, delay => '1 day') FROM queues;
SELECT ruststream.publish(name, '3', group_name) FROM queues;

-- A dead letter in a group of its own, and a paused subscription.
SELECT ruststream.create_queue('keyed', partition_key => true);
SELECT ruststream.subscribe('keyed', 'keyed', NULL, on_error => 'retry');
SELECT ruststream.create_queue('grouped', groups => true, fifo => false);
SELECT ruststream.subscribe('grouped', 'grouped', 'handle', max_attempts => 1, dead_letter => 'letters');
SELECT ruststream.publish('grouped', '-1', 'grouped');
CALL ruststream.drain('grouped');
SELECT ruststream.subscribe('paused', 'grouped', 'handle'), ruststream.pause('paused');
SELECT ruststream.publish('grouped', '3', 'paused');

-- Two subscriptions that share rows.
SELECT ruststream.create_queue('shared');
SELECT ruststream.subscribe('inside', 'shared', 'handle' /* 0.4 , shares_rows => true */);
SELECT ruststream.subscribe('outside', 'shared', NULL /* 0.4 , shares_rows => true */);

-- A task that a worker outside the server has claimed.
SELECT ruststream.create_queue('claimed', form => 'lease');
SELECT ruststream.subscribe('claimed', 'claimed', NULL, lease => '1 h');
SELECT ruststream.publish('claimed', '3');
CREATE TABLE running AS SELECT * FROM ruststream.claim('claimed');

-- The application's own table.
CREATE TABLE purchase (id serial PRIMARY KEY, created_at timestamptz DEFAULT now(), invoiced_at timestamptz);
CREATE INDEX ON purchase (id) WHERE invoiced_at IS NULL;
CREATE FUNCTION invoice(task purchase) RETURNS void LANGUAGE sql AS $$ INSERT INTO handled VALUES ('purchase', task.id) $$;
SELECT ruststream.attach_queue('purchase', id_column => 'id', processed_at_column => 'invoiced_at',
	published_at_column => 'created_at');
SELECT ruststream.subscribe('purchase', 'purchase', 'invoice');
SELECT ruststream.create_queue('receipt', retention => '0');
SELECT ruststream.subscribe('receipt', 'receipt', 'handle');
INSERT INTO purchase DEFAULT VALUES RETURNING ruststream.publish('receipt', to_jsonb(id));

-- A queue whose acks cascade, which has needed no consent in 0.3.
CREATE TABLE request (id int PRIMARY KEY);
CREATE TABLE attachment (request int REFERENCES request ON DELETE CASCADE);
CREATE FUNCTION answer(task request) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.attach_queue('request', id_column => 'id', delete_finished => true /* 0.4 , cascade => true */);
SELECT ruststream.subscribe('request', 'request', 'answer');
INSERT INTO request VALUES (1);
INSERT INTO attachment VALUES (1);

-- A schedule with a run that has succeeded, and one with a run that has failed.
SELECT ruststream.schedule('nightly', '0 0 29 2 *', command => $$ INSERT INTO handled VALUES ('nightly', 0) $$,
	time_zone => 'Europe/Berlin');
CREATE FUNCTION divide() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM 1 / 0; END';
SELECT ruststream.schedule('failing', '0 0 29 2 *', 'divide');
SELECT ruststream.run_now('nightly'), ruststream.run_now('failing');
CALL ruststream.drain('nightly');
CALL ruststream.drain('failing');

-- upgrade.pl lets the regular run of this schedule fail, so that its retry waits.
CREATE FUNCTION remind() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF EXISTS (TABLE is_broken) THEN
		RAISE 'not now';
	END IF;
	INSERT INTO handled VALUES ('retried', ruststream.attempt());
END $$;
SELECT ruststream.schedule('retried', '0 0 29 2 *', 'remind', max_attempts => 3, retry_delay => '1 h');

-- The application's objects can depend on ours.
CREATE VIEW overview AS SELECT subscription, state, ready FROM ruststream.status;
CREATE FUNCTION add_task() RETURNS text RETURN ruststream.publish('locked', '4');
