-- The claim order, different kinds of tables, and the columns that a move to another table copies.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;

CREATE SCHEMA rs_order;
SET search_path = rs_order;

-- handlers record their rows in order
CREATE TABLE noted (n int GENERATED ALWAYS AS IDENTITY, id text);
CREATE FUNCTION note(jsonb) RETURNS void
LANGUAGE sql AS 'INSERT INTO rs_order.noted (id) SELECT (ruststream.delivery()).id';

-- priority first, then retry_after, then id
CREATE TABLE jobs (id int PRIMARY KEY, priority int NOT NULL DEFAULT 0, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), payload jsonb);
CREATE INDEX ON jobs (priority, retry_after, id);
SELECT ruststream.attach_queue('jobs', 'id', priority_column => 'priority', retry_after_column => 'retry_after',
	payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('jobs', 'jobs', 'note', workers => 0);

INSERT INTO jobs (id, priority, retry_after)
	SELECT row_number() OVER (ORDER BY md5(p || ' ' || d)), p::int, d::timestamptz
	FROM unnest('{-2,-1,0,1}'::text[]) AS p, unnest('{-infinity,2001-01-01,2002-01-01,3000-01-01}'::text[]) AS d;
INSERT INTO jobs SELECT id + 100, priority, retry_after FROM jobs;
CREATE TABLE before AS SELECT * FROM jobs;
CALL ruststream.drain('jobs');
SELECT b.priority, b.retry_after::date, string_agg(b.id::text, ' ' ORDER BY n) AS ids, min(n), max(n)
	FROM noted JOIN before AS b ON b.id = noted.id::int GROUP BY 1, 2 ORDER BY 4;
SELECT (SELECT array_agg(id::int ORDER BY n) FROM noted) =
	(SELECT array_agg(id ORDER BY priority, retry_after, id) FROM before
	 WHERE retry_after <= now()) AS in_claim_order;
-- a row that is not due
SELECT priority, retry_after::date, count(*) FROM jobs GROUP BY 1, 2 ORDER BY 1;

-- more priorities than a claim checks one by one, most of them with delayed rows
TRUNCATE jobs, noted, before;
INSERT INTO jobs (id, priority, retry_after)
	SELECT i, CASE WHEN i BETWEEN 1500 AND 2500 THEN 1500 ELSE i END,
		CASE i % 37 WHEN 0 THEN '-infinity' WHEN 1 THEN '2001-01-01'::timestamptz ELSE '3000-01-01' END
	FROM generate_series(1, 4000) AS i;
INSERT INTO before SELECT * FROM jobs;
CALL ruststream.drain('jobs');
SELECT count(*), array_agg(id::int ORDER BY n) =
	(SELECT array_agg(id ORDER BY priority, retry_after, id) FROM before WHERE id % 37 < 2) AS in_claim_order
	FROM noted;

-- a row that is due now, by the current time, not by the start of the transaction
TRUNCATE jobs, noted;
INSERT INTO jobs (id, retry_after) VALUES (1, clock_timestamp());
CALL ruststream.drain('jobs');
SELECT id FROM noted;
TRUNCATE jobs, noted;
INSERT INTO jobs (id, retry_after) VALUES (1, 'infinity'), (2, '-infinity');
CALL ruststream.drain('jobs');
SELECT id FROM noted;

-- a row that is added while another is handled takes its place in the order
TRUNCATE jobs, noted;
CREATE FUNCTION note_and_insert(jsonb) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_order.noted (id) SELECT (ruststream.delivery()).id;
	IF (ruststream.delivery()).id = '1' THEN
		INSERT INTO rs_order.jobs VALUES (3, -5);
	END IF;
END $$;
SELECT ruststream.alter_subscription('jobs', handler => 'note_and_insert');
INSERT INTO jobs VALUES (1, -9), (2, 5);
CALL ruststream.drain('jobs');
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;

-- max_deliveries
TRUNCATE jobs, noted;
INSERT INTO jobs (id) SELECT generate_series(11, 15);
CALL ruststream.drain('jobs', 2);
CALL ruststream.drain('jobs', 0);
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;
CALL ruststream.drain('jobs', -1);
CALL ruststream.drain('jobs', NULL);
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;

-- a subscription reads only its own group, and no processed rows
TRUNCATE noted;
CREATE TABLE groups (id int PRIMARY KEY, grp text, processed_at timestamptz, payload jsonb);
CREATE INDEX ON groups (grp, id) WHERE processed_at IS NULL;
SELECT ruststream.attach_queue('groups', 'id', group_column => 'grp', processed_at_column => 'processed_at',
	payload_column => 'payload');
SELECT ruststream.subscribe('red', 'groups', 'note', workers => 0);
SELECT ruststream.subscribe('other', 'groups', 'note', group_name => 'blue', workers => 0);
INSERT INTO groups VALUES (1, 'red'), (2, 'blue'), (3, 'red'), (4, 'green'), (5, 'red'),
	(6, NULL), (7, 'other'), (8, 'Red'), (9, 'blue');
UPDATE groups SET processed_at = '2001-01-01' WHERE id = 5;
CALL ruststream.drain('red');
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;
CALL ruststream.drain('other');
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;
SELECT id, grp, processed_at IS NOT NULL AS processed FROM groups ORDER BY id;

-- ids of each type
CREATE PROCEDURE drain_ids(type text, ids text[])
LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('CREATE TABLE rs_order.ids (id %s PRIMARY KEY, priority smallint NOT NULL DEFAULT 0, payload jsonb)', type);
	CREATE INDEX ON rs_order.ids (priority, id);
	PERFORM ruststream.attach_queue('rs_order.ids', 'id', priority_column => 'priority', payload_column => 'payload', delete_finished => true);
	PERFORM ruststream.subscribe('ids', 'rs_order.ids', 'rs_order.note', workers => 0);
	EXECUTE format('INSERT INTO rs_order.ids (id) SELECT i::%s FROM unnest($1) AS i', type) USING ids;
	TRUNCATE rs_order.noted;
	CALL ruststream.drain('ids');
	RAISE NOTICE '%: %, left: %', type, (SELECT array_agg(id ORDER BY n) FROM rs_order.noted),
		(SELECT count(*) FROM rs_order.ids);
	DROP TABLE rs_order.ids;
END $$;
CALL drain_ids('smallint', '{5,-5,32767}');
CALL drain_ids('integer', '{5,-5,2147483647}');
CALL drain_ids('bigint', '{5,-5,9223372036854775807}');
CALL drain_ids('uuid', '{ffffffff-0000-4000-8000-000000000000,00000000-0000-4000-8000-000000000001}');
CALL drain_ids('text', '{b,a,aa,"it''s",""}');
CALL drain_ids('text COLLATE "C"', '{b,B,a}');
CALL drain_ids('varchar(8)', '{b,a}');
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CALL drain_ids('rs_order.positive', '{3,1,2}');

-- domains for priority and retry_after
CREATE DOMAIN moment AS timestamptz;
CREATE TABLE ranks (id int PRIMARY KEY, priority positive NOT NULL, due moment NOT NULL);
CREATE INDEX ON ranks (priority, due, id);
SELECT ruststream.attach_queue('ranks', 'id', priority_column => 'priority', retry_after_column => 'due', delete_finished => true);
SELECT ruststream.subscribe('ranks', 'ranks', NULL);
INSERT INTO ranks VALUES (1, 3, now()), (2, 1, 'infinity'), (3, 2, '2000-01-01');
SELECT id, ruststream.settle('ranks', id) FROM ruststream.claim('ranks', 5);
SELECT id FROM ruststream.claim('ranks');
SELECT ruststream.detach_queue('ranks');
DROP TABLE ranks;

-- a partitioned table
TRUNCATE noted;
CREATE TABLE parts (id int PRIMARY KEY, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), attempt int, payload jsonb,
	processed_at timestamptz, outcome text) PARTITION BY RANGE (id);
CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM (1) TO (10);
-- a partition whose columns have another order
CREATE TABLE parts_2 (outcome text, processed_at timestamptz, payload jsonb, attempt int, gone int, id int NOT NULL, retry_after timestamptz NOT NULL DEFAULT clock_timestamp());
ALTER TABLE parts_2 DROP COLUMN gone;
ALTER TABLE parts ATTACH PARTITION parts_2 FOR VALUES FROM (10) TO (20);
CREATE INDEX ON parts (retry_after, id) WHERE processed_at IS NULL;
CREATE INDEX ON parts (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON parts (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('parts', 'id', retry_after_column => 'retry_after', attempt_column => 'attempt',
	payload_column => 'payload',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
CREATE FUNCTION handle_part(parts) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_order.noted (id) VALUES ($1.id || '/' || coalesce($1.attempt, 1) || '/' || ($1.payload->>'do'));
	RETURN CASE $1.payload->>'do' WHEN 'ack' THEN ruststream.ack()
		WHEN 'dead_letter' THEN ruststream.dead_letter() ELSE ruststream.retry_after('1 hour') END;
END $$;
CREATE VIEW parts_dead AS SELECT * FROM parts WHERE outcome = 'dead';
SELECT ruststream.subscribe('parts', 'parts', 'handle_part', workers => 0, retry_delay => '1 hour');
INSERT INTO parts (id, payload) VALUES (12, '{"do": "ack"}'), (2, '{"do": "ack"}'), (11, '{"do": "retry"}'),
	(1, '{"do": "retry"}'), (3, '{"do": "dead_letter"}'), (13, '{"do": "dead_letter"}');
CALL ruststream.drain('parts');
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;
SELECT tableoid::regclass, id, attempt, retry_after > now() AS later FROM parts WHERE outcome IS NULL ORDER BY id;
SELECT id, attempt, payload FROM parts_dead ORDER BY id;

-- a table with an inheritance child: only its own rows are delivered, although the child has the
-- same ids
TRUNCATE noted;
CREATE TABLE parent (id int PRIMARY KEY, attempt int, payload jsonb,
	processed_at timestamptz, outcome text);
CREATE INDEX ON parent (id) WHERE processed_at IS NULL;
CREATE INDEX ON parent (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON parent (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('parent', 'id', attempt_column => 'attempt', payload_column => 'payload',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
CREATE TABLE child (extra int) INHERITS (parent);
CREATE VIEW parent_dead AS SELECT * FROM parent WHERE outcome = 'dead';
CREATE FUNCTION note_kind(p jsonb) RETURNS ruststream.outcome
LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO rs_order.noted (id) SELECT (ruststream.delivery()).id;
	RETURN CASE p->>'do' WHEN 'dead_letter' THEN ruststream.dead_letter()
		WHEN 'retry' THEN CASE WHEN ruststream.attempt() = 1 THEN ruststream.retry() ELSE ruststream.ack() END
		ELSE ruststream.ack() END;
END $$;
SELECT ruststream.subscribe('parent', 'parent', 'note_kind', workers => 0);
INSERT INTO parent VALUES (1, NULL, '{}'), (2, NULL, '{"do": "dead_letter"}'), (3, NULL, '{"do": "retry"}');
INSERT INTO child VALUES (1, NULL, '{}'), (2, NULL, '{}'), (3, NULL, '{}'), (4, NULL, '{}');
CALL ruststream.drain('parent');
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;
SELECT tableoid::regclass, id, attempt FROM parent WHERE outcome IS NULL ORDER BY id;
SELECT id, attempt, payload FROM parent_dead;

-- names that need quotes, and names of 63 bytes
TRUNCATE noted;
CREATE SCHEMA "rs ""odd"" schema";
CREATE TABLE "rs ""odd"" schema"."select" ("order" int PRIMARY KEY, "Group" text, "a""b" int NOT NULL,
	"{id} $1" int, "where it's due" timestamptz NOT NULL DEFAULT clock_timestamp(), "Pay load" jsonb, "Done" timestamptz, "h" jsonb);
CREATE INDEX ON "rs ""odd"" schema"."select" ("Group", "a""b", "where it's due", "order")
	WHERE "Done" IS NULL;
SELECT ruststream.attach_queue('"rs ""odd"" schema"."select"', 'order', group_column => 'Group',
	priority_column => 'a"b', attempt_column => '{id} $1', retry_after_column => 'where it''s due',
	payload_column => 'Pay load', processed_at_column => 'Done', headers_column => 'h');
SELECT ruststream.subscribe('it''s a "name"', '"rs ""odd"" schema"."select"', 'note_kind', workers => 0,
	dead_letter => 'a ''dead'' "group"', group_name => 'a "group"''s');
INSERT INTO "rs ""odd"" schema"."select" VALUES (1, 'a "group"''s', 1, NULL, now(), '{"do": "retry"}'),
	(2, 'a "group"''s', 1, NULL, now(), '{"do": "dead_letter"}'), (3, 'a "group"''s', 0, NULL, now(), '{}'),
	(4, 'other', 1, NULL, now(), '{}');
CALL ruststream.drain('it''s a "name"');
SELECT string_agg(id, ' ' ORDER BY n) AS ids FROM noted;
SELECT "order", "Group", "{id} $1", "Done" IS NOT NULL AS processed FROM "rs ""odd"" schema"."select" ORDER BY 1;

DO $$
DECLARE
	n text := repeat('n', 62);
BEGIN
	EXECUTE format('CREATE SCHEMA %1$ss', n);
	EXECUTE format('CREATE TABLE %1$ss.%1$st (%1$si int PRIMARY KEY, %1$sa int, %1$sp jsonb, %1$se timestamptz, %1$so text)', n);
	EXECUTE format('CREATE INDEX ON %1$ss.%1$st (%1$si) WHERE %1$se IS NULL;
		CREATE INDEX ON %1$ss.%1$st (%1$si) WHERE %1$se IS NOT NULL AND %1$so = ''dead''', n);
	EXECUTE format('CREATE FUNCTION %1$ss.%1$sf(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS
		''SELECT rs_order.note_kind($1)''', n);
	PERFORM ruststream.attach_queue(format('%1$ss.%1$st', n)::regclass, (n || 'i')::name, attempt_column => (n || 'a')::name,
		payload_column => (n || 'p')::name, processed_at_column => (n || 'e')::name, outcome_column => (n || 'o')::name);
	PERFORM ruststream.subscribe(n || 's', format('%1$ss.%1$st', n), format('%1$ss.%1$sf', n), workers => 0);
	EXECUTE format('INSERT INTO %1$ss.%1$st VALUES (1, NULL, ''{}''), (2, 7, ''{"do": "dead_letter"}'')', n);
	TRUNCATE rs_order.noted;
	CALL ruststream.drain(n || 's');
	EXECUTE format('INSERT INTO rs_order.noted (id) SELECT ''dead '' || %1$si || '' '' || %1$sa FROM %1$ss.%1$st WHERE %1$so = ''dead''', n);
	RAISE NOTICE '%', (SELECT array_agg(id ORDER BY noted.n) FROM rs_order.noted);
	SET LOCAL client_min_messages = error;
	EXECUTE format('DROP SCHEMA %1$ss CASCADE', n);
END $$;

-- a constraint refuses the dead task: the settlement fails, and no row is lost
CREATE TABLE dupes (id int PRIMARY KEY, attempt int DEFAULT 1, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), payload jsonb,
	processed_at timestamptz, outcome text);
CREATE INDEX ON dupes (retry_after, id) WHERE processed_at IS NULL;
CREATE VIEW dupes_dead AS SELECT * FROM dupes WHERE outcome = 'dead';
CREATE INDEX ON dupes (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON dupes (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('dupes', 'id', attempt_column => 'attempt', retry_after_column => 'retry_after',
	payload_column => 'payload',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
SELECT ruststream.subscribe('dupes', 'dupes', 'note_kind', workers => 0, retry_delay => '1 hour');
INSERT INTO dupes (id, processed_at, outcome) VALUES (11, now(), 'dead');
CREATE UNIQUE INDEX alive ON dupes ((id % 10)) WHERE outcome = 'dead';
INSERT INTO dupes VALUES (1, 1, now(), '{"do": "dead_letter"}'), (2, 1, now(), '{"do": "dead_letter"}');
SET ruststream.trace = on;
CALL ruststream.drain('dupes');
SELECT id, attempt, retry_after > now() AS later, payload FROM dupes WHERE outcome IS NULL ORDER BY id;
SELECT id, attempt, payload FROM dupes_dead ORDER BY id;
SELECT id, attempt, sqlstate FROM ruststream.failure WHERE subscription = 'dupes';
-- at max_attempts, the row is quarantined, and the failure shows the handler's error
CREATE FUNCTION fail(jsonb) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no good'; END $$;
SELECT ruststream.alter_subscription('dupes', handler => 'fail', max_attempts => 2);
UPDATE dupes SET retry_after = 'epoch';
CALL ruststream.drain('dupes');
RESET ruststream.trace;
SELECT id, attempt, retry_after > now() AS later, payload FROM dupes WHERE outcome IS NULL ORDER BY id;
SELECT id, attempt, payload FROM dupes_dead ORDER BY id;
SELECT id, attempt, sqlstate, message, detail, hint FROM ruststream.failure WHERE subscription = 'dupes' \gx
SELECT state, explanation FROM ruststream.status WHERE subscription = 'dupes';
CALL ruststream.drain('dupes');
DELETE FROM dupes WHERE id = 11;
SELECT ruststream.resume('dupes');
CALL ruststream.drain('dupes');
SELECT id, attempt, payload FROM dupes_dead ORDER BY id;
-- the same for a row of a batch
CREATE FUNCTION fail_all(dupes[]) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no good'; END $$;
SELECT ruststream.alter_subscription('dupes', handler => 'fail_all', batch_size => 3, transactional => false, max_attempts => 1);
INSERT INTO dupes VALUES (3), (4), (5);
ALTER TABLE dupes ADD CONSTRAINT four CHECK (id <> 4 OR outcome IS NULL);
CALL ruststream.drain('dupes');
SELECT id, attempt FROM dupes WHERE outcome IS NULL ORDER BY id;
SELECT id, attempt FROM dupes_dead ORDER BY id;
SELECT state, explanation FROM ruststream.status WHERE subscription = 'dupes';

SET client_min_messages = error;
DROP SCHEMA "rs ""odd"" schema" CASCADE;
DROP SCHEMA rs_order CASCADE;
