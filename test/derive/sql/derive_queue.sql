-- A derived table as a queue: resets, and the settings that would make it wrong.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_slow;
SET search_path = rs_slow;

CREATE TABLE doc (id int PRIMARY KEY, body text, topic text DEFAULT 'embed', at timestamptz);
CREATE VIEW texts AS TABLE doc;
CREATE TABLE vec (LIKE texts, PRIMARY KEY (id), result text, kept text, lane text DEFAULT 'embed', done timestamptz, until timestamptz);
CREATE INDEX ON vec (id) WHERE done IS NULL;
CREATE INDEX ON vec (id) WHERE at IS NULL;
CREATE INDEX ON vec (topic, id) WHERE done IS NULL;
CREATE INDEX ON vec (lane, id) WHERE done IS NULL;
CREATE FUNCTION derive(reset name[]) RETURNS regclass LANGUAGE sql AS $$
	SELECT ruststream.derive('vec', 'texts', '{id}', reset, workers => 0)
$$;
CREATE VIEW state AS SELECT state, explanation ~ '^derived table' AS says_why FROM ruststream.status WHERE subscription = 'embed';

--
-- derive refuses a table whose subscription does not fit.
--
SELECT ruststream.attach_queue('vec', 'id', processed_at_column => 'done', locked_until_column => 'until');
SELECT ruststream.subscribe('embed', 'vec', NULL, transactional => false);
SELECT derive('{result, done, until}');
SELECT ruststream.subscribe('embed', 'vec', NULL);
SELECT derive('{result, done, until}');
SELECT derive('{result, done}');

--
-- A change resets only its row and the named columns, and ends the lease.
--
INSERT INTO doc VALUES (1, 'one'), (2, 'two'), (3, 'three');
CALL ruststream.drain('vec');
CREATE TABLE claimed AS SELECT id, lease FROM ruststream.claim('embed', 3);
UPDATE vec SET result = upper(body), kept = 'kept';
SELECT ruststream.settle('embed', id, lease => lease) FROM claimed WHERE id <> '3';
UPDATE doc SET body = body || '!' WHERE id > 1;
SELECT ruststream.refresh('vec');
CALL ruststream.drain('vec');
SELECT id, body, result, kept, done IS NOT NULL AS is_done FROM vec ORDER BY id;
SELECT id, "row" ->> 'body' AS body FROM ruststream.claim('embed', 3);
SELECT ruststream.settle('embed', id, lease => lease) FROM claimed WHERE id = '3';

--
-- No row may leave the table.
--
SELECT ruststream.attach_queue('vec', 'id', processed_at_column => 'done', locked_until_column => 'until', retention => '1 day');
SELECT ruststream.unsubscribe('embed'), ruststream.attach_queue('vec', 'id', delete_finished => true, locked_until_column => 'until'),
	ruststream.subscribe('embed', 'vec', NULL);

--
-- Deliveries write no column of the view.
--
ALTER TABLE vec RENAME until TO away;
SELECT ruststream.attach_queue('vec', 'id', processed_at_column => 'done', locked_until_column => 'at');
ALTER TABLE vec RENAME away TO until;
TABLE state;
SELECT count(*) FROM ruststream.claim('embed');
SELECT ruststream.subscribe('embed', 'vec', NULL);
SELECT ruststream.unsubscribe('embed'), ruststream.attach_queue('vec', 'id', processed_at_column => 'at', locked_until_column => 'until'),
	ruststream.subscribe('embed', 'vec', NULL);
SELECT ruststream.unsubscribe('embed'), ruststream.attach_queue('vec', 'id', 'topic', processed_at_column => 'done', locked_until_column => 'until'),
	ruststream.subscribe('embed', 'vec', NULL);
TABLE state;
SELECT ruststream.alter_subscription('embed', dead_letter => 'failed');
SELECT ruststream.unsubscribe('embed'), ruststream.attach_queue('vec', 'id', 'lane', processed_at_column => 'done', locked_until_column => 'until'),
	ruststream.subscribe('embed', 'vec', NULL);
SELECT ruststream.alter_subscription('embed', dead_letter => 'failed');

--
-- A delivery must notice a reset.  Without one, each row is delivered once, in any way.
--
SELECT ruststream.alter_subscription('embed', transactional => false);
SELECT ruststream.detach_queue('vec'), ruststream.attach_queue('vec', 'id', processed_at_column => 'done', lock_key => 'vec-{id}');
CREATE FUNCTION handle(task vec) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('embed', 'vec', 'handle', workers => 0);
SELECT derive('{result}');
SELECT ruststream.subscribe('embed', 'vec', 'handle', workers => 0, transactional => false);

--
-- The same holds for a partition of a derived table, and for the table above a derived partition.
--
CREATE TABLE parted (LIKE texts, PRIMARY KEY (id), done timestamptz) PARTITION BY RANGE (id);
CREATE TABLE part PARTITION OF parted DEFAULT;
SELECT ruststream.attach_queue('part', 'id', delete_finished => true), ruststream.subscribe('part', 'part', NULL);
SELECT ruststream.derive('parted', 'texts', '{id}', workers => 0);
SELECT ruststream.unsubscribe('part'), ruststream.derive('parted', 'texts', '{id}', workers => 0);
SELECT ruststream.subscribe('part', 'part', NULL);
CREATE INDEX ON parted (id) WHERE done IS NULL;
SELECT ruststream.attach_queue('part', 'id', processed_at_column => 'done');
SELECT ruststream.attach_queue('part', 'id', processed_at_column => 'done', retention => '1 day');
SELECT ruststream.unsubscribe('parted'), ruststream.detach_queue('part');
SELECT ruststream.derive('part', 'texts', '{id}', workers => 0), ruststream.attach_queue('parted', 'id', delete_finished => true);
SELECT ruststream.subscribe('parted', 'parted', NULL);
SELECT ruststream.unsubscribe('part'), ruststream.detach_queue('parted');

--
-- A queue with a retention does not become a derived table, and the view cannot supply the outcome.
--
SELECT ruststream.attach_queue('part', 'id', processed_at_column => 'done', retention => '1 day'), ruststream.subscribe('part', 'part', NULL);
SELECT ruststream.derive('parted', 'texts', '{id}', workers => 0);
SELECT ruststream.attach_queue('part', 'id', processed_at_column => 'done', outcome_column => 'topic');
SELECT ruststream.derive('parted', 'texts', '{id}', workers => 0);
SELECT ruststream.detach_queue('part');

SELECT ruststream.unsubscribe('vec'), ruststream.detach_queue('vec');
DROP SCHEMA rs_slow CASCADE;
