-- Functions that run after a change: several sources, sets of keys, refresh, run_pending, wait_for, and
-- the privacy of the log.  runs.sql tests failures, and test/t/derive/on_change.pl tests workers.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
DROP ROLE IF EXISTS change_owner, change_writer;
CREATE ROLE change_owner LOGIN;
CREATE ROLE change_writer LOGIN;
CREATE SCHEMA rs_change AUTHORIZATION change_owner;
GRANT USAGE ON SCHEMA rs_change TO change_writer;
SELECT current_user AS me \gset
\c - change_owner
SET client_min_messages = warning;
SET search_path = rs_change;

--
-- One subscription follows three tables
--
CREATE TABLE film (film_id int PRIMARY KEY, title text, price int);
CREATE TABLE actor (actor_id int PRIMARY KEY, name text, age int);
CREATE TABLE film_actor (film_id int REFERENCES film ON DELETE CASCADE, actor_id int REFERENCES actor ON DELETE CASCADE,
	PRIMARY KEY (film_id, actor_id));
CREATE TABLE document (film_id int PRIMARY KEY, words text);
CREATE TABLE calls (keys text);
INSERT INTO film VALUES (1, 'one'), (2, 'two'), (3, 'three');
INSERT INTO actor VALUES (1, 'Ada'), (2, 'Bo');
INSERT INTO film_actor VALUES (1, 1), (2, 1), (2, 2);
CREATE FUNCTION index_films(ids bigint[]) RETURNS void LANGUAGE sql AS $$
	INSERT INTO calls (keys) VALUES (ids);
	DELETE FROM document WHERE film_id = ANY (ids);
	INSERT INTO document SELECT film_id, concat_ws(' ', title, string_agg(name, ' ' ORDER BY name))
	FROM film LEFT JOIN film_actor USING (film_id) LEFT JOIN actor USING (actor_id) WHERE film_id = ANY (ids) GROUP BY film_id $$;
-- Return the keys of all calls together, because the size of a run depends on the speed of the machine.
CREATE FUNCTION called() RETURNS text LANGUAGE sql AS $$
	WITH c AS (DELETE FROM calls RETURNING *) SELECT array_agg(k ORDER BY k)::text FROM c, unnest(keys::int[]) AS k $$;
SELECT ruststream.on_change('film', 'index_films', columns => '{title}', workers => 0);
SELECT ruststream.on_change('film_actor', 'index_films', key => '{film_id}');
SELECT ruststream.on_change('actor', 'index_films', columns => '{name}',
	key_query => 'SELECT film_id FROM changed JOIN film_actor USING (actor_id) -- a comment');
SELECT name, workers FROM ruststream.subscriptions WHERE name = 'index_films';
CALL ruststream.drain('index_films');
SELECT called();
TABLE document ORDER BY 1;

-- The changes of all sources are mapped together, so each key is handled once.
UPDATE actor SET name = 'Al' WHERE actor_id = 1;
UPDATE film SET title = 'ONE' WHERE film_id = 1;
UPDATE film SET price = 5;
CALL ruststream.drain('index_films');
SELECT called();
-- The old values of a cascade lead to the key.  A row that leads to no key causes no call.
DELETE FROM actor WHERE actor_id = 2;
CALL ruststream.drain('index_films');
INSERT INTO actor VALUES (9, 'Nobody');
CALL ruststream.drain('index_films');
SELECT called();
TABLE document ORDER BY 1;

--
-- refresh
--
DELETE FROM document;
SELECT ruststream.refresh('index_films', 'SELECT film_id FROM film WHERE film_id > 2 UNION ALL SELECT NULL;');
CALL ruststream.drain('index_films');
SELECT ruststream.refresh('index_films');
CALL ruststream.drain('index_films');
SELECT called();
\set VERBOSITY sqlstate
SELECT ruststream.refresh('index_films', 'SELECT 1, 2');
SELECT ruststream.refresh('nothing');
\set VERBOSITY terse

--
-- run_pending
--
BEGIN;
UPDATE actor SET name = 'Cy' WHERE actor_id = 1;
SAVEPOINT a;
INSERT INTO film VALUES (4, 'four');
SELECT ruststream.run_pending();
TABLE document ORDER BY 1;
SELECT ruststream.run_pending('index_films');
ROLLBACK TO a;
SELECT ruststream.run_pending();
SELECT called();
COMMIT;
-- What run_pending has handled needs no second run.
CALL ruststream.drain('index_films');
SELECT called();
\set VERBOSITY sqlstate
BEGIN ISOLATION LEVEL REPEATABLE READ;
SELECT ruststream.run_pending();
ROLLBACK;
\set VERBOSITY terse

-- It follows chains.  A function of one key gets a key of two columns, in the time zone of its definition.
CREATE TABLE showing (film_id int, at timestamptz, PRIMARY KEY (film_id, at));
CREATE FUNCTION show(id int, at timestamptz) RETURNS void LANGUAGE sql AS $$
	UPDATE film SET title = to_char(at, 'HH24:MI') WHERE film_id = id $$;
SET TimeZone = 'Asia/Tokyo';
SET DateStyle = 'SQL, DMY';
SELECT ruststream.on_change('showing', 'show', workers => 0);
SET TimeZone = 'UTC';
RESET DateStyle;
BEGIN;
INSERT INTO showing VALUES (3, '2030-01-02 03:00+00'), (4, '2030-01-02 04:00+00');
SELECT ruststream.run_pending(), current_setting('TimeZone');
SELECT * FROM document WHERE film_id = 3;
ROLLBACK;

--
-- wait_for
--
CALL ruststream.drain('show');
CALL ruststream.wait_for('index_films');
CALL ruststream.wait_for();
INSERT INTO showing VALUES (3, '2030-01-02 03:00+00');
CALL ruststream.wait_for('index_films', '0');
CALL ruststream.wait_for('show', '0');
CALL ruststream.drain('show');
CALL ruststream.wait_for('show', '0');
CALL ruststream.wait_for(timeout => '0');
CALL ruststream.drain('index_films');
CALL ruststream.wait_for(timeout => '0');
SELECT ruststream.pause('show');
CALL ruststream.wait_for('show');
SELECT ruststream.resume('show');
SELECT ruststream.create_queue('jobs');
SELECT ruststream.subscribe('change_jobs', 'jobs', NULL);
\set VERBOSITY sqlstate
SELECT ruststream.run_pending('change_jobs');
BEGIN;
CALL ruststream.wait_for('show');
ROLLBACK;

--
-- Functions and settings that do not fit
--
CREATE FUNCTION answers(id int) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.discard()';
CREATE FUNCTION mixed(id int, at timestamptz[]) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('film', 'answers');
SELECT ruststream.on_change('showing', 'mixed');
SELECT ruststream.alter_subscription('show', on_error => 'discard');
SELECT ruststream.alter_subscription('show', max_attempts => 3, dead_letter => 'jobs');
SELECT ruststream.alter_subscription('change_jobs', min_interval => '1 s');
SELECT ruststream.subscribe('show', 'jobs', 'show');
SELECT ruststream.subscribe('log', 'ruststream_internal.change', 'show');

--
-- Another role can write to a source and wait, but can neither read nor change the log
--
GRANT UPDATE ON film TO change_writer;
SELECT id FROM ruststream_internal.visible_subscription WHERE name = 'index_films' \gset
\c - change_writer
\set VERBOSITY sqlstate
CALL ruststream.wait_for('index_films');
UPDATE rs_change.film SET title = 'written';
SELECT FROM ruststream_internal.change;
SELECT ruststream_internal.remove_source(:id, 'rs_change.film');
SELECT ruststream_internal.add_source(:id, '', 'rs_change.film', NULL, NULL, NULL, true);
SELECT ruststream_internal.request_refresh(:id, 'lost');
SELECT ruststream.refresh('index_films');
SELECT ruststream.run_pending('index_films');
SELECT ruststream.run_pending();
\c - change_owner
SELECT FROM ruststream_internal.change;
SELECT FROM ruststream_internal.progress FOR UPDATE;
SELECT ruststream.attach_queue('ruststream_internal.change', 'vals');
-- End of the other roles.
\c - change_owner
SET search_path = rs_change;
SELECT ruststream.run_pending('index_films');

\c - :me
SELECT id FROM ruststream_internal.subscription WHERE name = 'show' \gset
INSERT INTO rs_change.showing VALUES (1, '2030-01-01');
SET client_min_messages = warning;
DROP SCHEMA rs_change CASCADE;
SELECT count(*) AS entries FROM ruststream_internal.change WHERE subscription_id = :id;
DROP ROLE change_owner, change_writer;
