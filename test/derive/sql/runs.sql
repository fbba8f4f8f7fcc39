-- The runs of on_change: their size, their order, failing keys, and a function's own changes.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_runs;
SET search_path = rs_runs;

CREATE TABLE item (id int PRIMARY KEY, kind int NOT NULL DEFAULT 1, touched int NOT NULL DEFAULT 0);
CREATE TABLE kind (id int PRIMARY KEY, divisor int);
CREATE TABLE bad (id int, code text);
CREATE TABLE done (id int, call serial);
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION handle(ids int[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	code text := (SELECT min(b.code) FROM bad AS b WHERE b.id = ANY (ids));
	call int := nextval('done_call_seq');
BEGIN
	INSERT INTO done SELECT unnest(ids), call;
	IF code = 'defer' THEN
		INSERT INTO child VALUES (1);
	ELSIF code IS NOT NULL THEN
		RAISE 'bad key' USING ERRCODE = code;
	END IF;
END $$;
CREATE VIEW counts AS SELECT ready, waiting FROM ruststream.status WHERE subscription = 'runs';
CREATE VIEW failures AS SELECT id, attempt, sqlstate FROM ruststream.failure WHERE subscription = 'runs';
-- Print the part of wait_for's timeout that names the failing key.
CREATE PROCEDURE explain_timeout() LANGUAGE plpgsql AS $$
DECLARE
	detail text;
BEGIN
	PERFORM ruststream_internal.explain_wait('runs', '0');
EXCEPTION WHEN object_not_in_prerequisite_state THEN
	GET STACKED DIAGNOSTICS detail := PG_EXCEPTION_DETAIL;
	RAISE INFO '%', coalesce(substring(detail FROM 'Key .*'), 'no key');
END $$;
SELECT ruststream.on_change('item', 'handle', name => 'runs', workers => 0, backfill => false, retry_delay => '1 h');

--
-- Failing keys are isolated.  All others are done once.
--
INSERT INTO bad VALUES (17, 'P0001'), (600, 'defer'), (999, '40P01');
INSERT INTO item SELECT generate_series(1, 1000);
CALL ruststream.drain('runs');
SELECT count(*), count(DISTINCT id) AS keys, count(DISTINCT call) < 100 AS in_sets FROM done;
TABLE failures ORDER BY 1;
TABLE counts;
CALL ruststream.wait_for('runs', '0');
-- A key that fails again keeps one entry.  Its next success removes that entry.
UPDATE item SET touched = 1 WHERE id = 17;
CALL ruststream.drain('runs');
SELECT * FROM failures WHERE id = '17';
TABLE counts;
DELETE FROM bad WHERE id <> 999;
UPDATE item SET touched = 2 WHERE id IN (17, 600);
CALL ruststream.drain('runs');
TABLE counts;
-- wait_for names the key that still fails, although another has failed later.  It also does so when that key is due again.
CALL explain_timeout();
BEGIN;
UPDATE ruststream_internal.waiting SET due = now() WHERE lane = 'failed';
CALL explain_timeout();
ROLLBACK;
-- A long transaction can commit a change that is older than the waiting key.  status shows its age.
UPDATE ruststream_internal.waiting SET due = now() WHERE lane = 'failed';
UPDATE item SET touched = 3 WHERE id = 999;
UPDATE ruststream_internal.change SET at = at - interval '2 days';
CALL ruststream.drain('runs');
SELECT oldest > '1 day' AS is_old FROM ruststream.status WHERE subscription = 'runs';
-- run_pending does not wait for the delay, and raises the error.
SELECT ruststream.run_pending('runs');
DELETE FROM bad;
SELECT ruststream.run_pending('runs');
TABLE counts;
CALL explain_timeout();

-- So is a row for which key_query fails.
SELECT ruststream.on_change('kind', 'handle', name => 'runs', backfill => false,
	key_query => 'SELECT i.id / c.divisor FROM changed AS c JOIN item AS i ON i.kind = c.id');
TRUNCATE done;
INSERT INTO kind VALUES (1, 0), (2, 1);
INSERT INTO item VALUES (0, 2);
CALL ruststream.drain('runs');
SELECT DISTINCT id FROM done;
SELECT * FROM failures WHERE sqlstate = '22012';
CALL explain_timeout();
-- The recorded row would fail for ever.  refresh replaces it.
UPDATE kind SET divisor = 1;
CALL ruststream.drain('runs');
TABLE counts;
SELECT ruststream.refresh('runs');
CALL ruststream.drain('runs');
TABLE counts;
UPDATE item SET kind = 2;
SELECT ruststream.run_pending('runs');

--
-- A live change waits neither for a refresh, nor among the keys of a large fan-out.
--
INSERT INTO item SELECT generate_series(1001, 12000), 2;
SELECT ruststream.run_pending('runs');
TRUNCATE done;
INSERT INTO item VALUES (99999, 3);
UPDATE kind SET divisor = NULL;
CALL ruststream.drain('runs', 3000);
SELECT count(*) FILTER (WHERE id = 99999) AS live, count(*) < 6000 AS is_early FROM done;
INSERT INTO item VALUES (99998, 3);
CALL ruststream.drain('runs', 1001);
SELECT count(*) FILTER (WHERE id = 99998) AS live, count(*) < 9000 AS is_early FROM done;
CALL ruststream.drain('runs');
SELECT count(*), count(DISTINCT id) AS keys FROM done;

--
-- min_interval delays live changes, which then share a run.
--
SELECT ruststream.on_change('item', 'handle', name => 'runs', min_interval => '1 h');
UPDATE item SET touched = 5 WHERE id = 1;
CALL ruststream.drain('runs');
TRUNCATE done;
UPDATE item SET touched = 3 WHERE id = 1;
UPDATE item SET touched = 4 WHERE id = 1;
CALL ruststream.drain('runs');
SELECT count(*) FROM done;
SELECT ruststream.alter_subscription('runs', min_interval => '0');
CALL ruststream.drain('runs');
SELECT count(*) FROM done;

--
-- The runs of a slow function shrink.
--
CREATE TABLE slow (id int PRIMARY KEY, xid xid8);
CREATE FUNCTION be_slow(key int) RETURNS void LANGUAGE sql AS $$
	SELECT pg_sleep(0.03);
	UPDATE slow SET xid = pg_current_xact_id() WHERE id = key $$;
INSERT INTO slow SELECT generate_series(1, 12);
SELECT ruststream.on_change('slow', 'be_slow', workers => 0);
CALL ruststream.drain('be_slow');
SELECT count(*) FROM slow GROUP BY xid ORDER BY xid;

--
-- A function's change of a key of its run is not recorded.  Its change of another key is.
--
CREATE TABLE chain (name text PRIMARY KEY, next text, runs int NOT NULL DEFAULT 0);
CREATE FUNCTION pass_on(key text) RETURNS void LANGUAGE sql AS $$
	UPDATE chain SET runs = runs + 1 WHERE name = key OR name = (SELECT next FROM chain WHERE name = key) $$;
INSERT INTO chain VALUES (repeat('b', 2000), '{%1$L"'), ('{%1$L"', NULL);
SELECT ruststream.on_change('chain', 'pass_on', workers => 0, backfill => false);
INSERT INTO chain VALUES ('NULL', repeat('b', 2000));
CALL ruststream.drain('pass_on');
SELECT left(name, 6), runs FROM chain ORDER BY runs, name COLLATE "C";

--
-- A value that cannot be read any more means a refresh.
--
CREATE TYPE colour AS ENUM ('red', 'blue');
CREATE TABLE paint (colour colour PRIMARY KEY);
CREATE TABLE seen (colour colour);
CREATE FUNCTION see(c colour) RETURNS void LANGUAGE sql AS 'INSERT INTO seen VALUES (c)';
SELECT ruststream.on_change('paint', 'see', workers => 0, backfill => false);
INSERT INTO paint VALUES ('red'), ('blue');
ALTER TYPE colour RENAME VALUE 'red' TO 'rose';
CALL ruststream.drain('see');
SELECT DISTINCT * FROM seen ORDER BY 1;
SELECT ruststream.refresh('see'), ruststream.run_pending('see') > 0;
CALL ruststream.wait_for('see');

--
-- No error of one entry stops the others: neither the SQLSTATE of a cancel, nor one from reading a recorded value.
--
CREATE TABLE gone ();
CREATE TABLE note (id int PRIMARY KEY, about regclass);
SELECT ruststream.on_change('note', 'handle', name => 'notes', workers => 0, backfill => false, retry_delay => '1 h',
	key_query => 'SELECT id FROM changed WHERE about IS NOT NULL');
TRUNCATE done, bad;
INSERT INTO bad VALUES (2, '57014');
INSERT INTO note VALUES (1, 'gone'), (2, 'note'), (3, 'note');
DROP TABLE gone;
CALL ruststream.drain('notes');
SELECT id FROM done;
SELECT sqlstate FROM ruststream.failure WHERE subscription = 'notes' ORDER BY 1;

--
-- Orders that concurrent sessions can cause.
--
CREATE TABLE busy (id int PRIMARY KEY);
CREATE FUNCTION pass(key int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO done VALUES (key);
	IF key = 1 AND NOT EXISTS (SELECT FROM ruststream.sources WHERE key_query ~ '-id') THEN
		PERFORM ruststream.on_change('busy', 'pass', key_query => 'SELECT -id FROM changed');
	END IF;
END $$;
SELECT ruststream.on_change('busy', 'pass', key_query => 'SELECT id FROM changed', workers => 0, backfill => false);
SELECT s.id, o.id AS source FROM ruststream_internal.subscription AS s
JOIN ruststream_internal.source AS o ON o.subscription_id = s.id WHERE s.name = 'pass' \gset
-- A running wait_for must also wait for a refresh that replaces a change, and notice a loss.
BEGIN;
INSERT INTO ruststream_internal.waiting (subscription_id, lane, due, hash, origin_xid, failures, source_id, vals)
VALUES (:id, 'failed', now(), 0, '3', 1, :source, '{1}');
SELECT ruststream.refresh('pass');
SELECT ruststream_internal.first_awaited(ARRAY[:id], '4');
ROLLBACK;
BEGIN;
SELECT ruststream_internal.request_refresh(:id, 'a reason');
SELECT ruststream_internal.first_awaited(ARRAY[:id], '4');
ROLLBACK;
-- The old key_query must not do the refresh for a new one.
TRUNCATE done;
INSERT INTO busy VALUES (1);
CALL ruststream.drain('pass');
SELECT id FROM done ORDER BY call;

-- PL/pgSQL keeps the old type of a row's field in its plans.  That must not make the function fail for ever.
CREATE TABLE word (id int PRIMARY KEY, spelling varchar(9));
CREATE TABLE spelled (spelling text);
CREATE FUNCTION spell(ids int[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	w record;
BEGIN
	FOR w IN SELECT * FROM word WHERE id = ANY (ids) LOOP
		INSERT INTO spelled VALUES (w.spelling);
	END LOOP;
END $$;
INSERT INTO word VALUES (1, 'one'), (2, 'two');
SELECT ruststream.on_change('word', 'spell', workers => 0);
CALL ruststream.drain('spell');
ALTER TABLE word ALTER spelling TYPE text;
UPDATE word SET spelling = upper(spelling);
CALL ruststream.drain('spell');
SELECT DISTINCT spelling COLLATE "C" FROM spelled ORDER BY 1;

DROP SCHEMA rs_runs CASCADE;
