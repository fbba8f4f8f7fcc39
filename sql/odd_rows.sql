-- No row and no change of one table may make a view, why or redrive fail.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_odd;
SET search_path = rs_odd;
\pset format unaligned
\pset tuples_only on

-- Read every column of every view, and return the states.
CREATE FUNCTION states() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	name text;
BEGIN
	FOREACH name IN ARRAY '{stat_subscription,stat_queue,stat_worker,running_delivery,failure,subscriptions,schedules,status}'::text[] LOOP
		EXECUTE format('SELECT max(v::text) FROM ruststream.%I AS v', name);
	END LOOP;
	RETURN (SELECT string_agg(subscription || ' ' || (state = 'broken'), ', ' ORDER BY subscription) FROM ruststream.status WHERE subscription ~ '^odd_');
END $$;
CREATE FUNCTION fail(jsonb) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE E'no\001'; END $$;

-- Infinite times.  They have no age, so they do not hide the oldest row.
SELECT ruststream.subscribe('odd_times', ruststream.create_queue('times', form => 'lease', retention => '0'), 'fail', workers => 0);
INSERT INTO times (retry_after, published_at, locked_until) VALUES ('-infinity', now(), NULL), ('-infinity', '-infinity', '-infinity'),
	('infinity', 'infinity', NULL), (now() - interval '2 days', NULL, NULL), (DEFAULT, now(), 'infinity');
SELECT states();
SELECT waiting, date_trunc('day', oldest) FROM ruststream.status WHERE subscription = 'odd_times';
SELECT id, (ruststream.why('times', id::text)).cause IN ('not_due', 'leased') AS waits FROM times ORDER BY id;

-- Each of these changes breaks one subscription.
CREATE TABLE keyed (id int PRIMARY KEY, account int, due timestamptz NOT NULL DEFAULT clock_timestamp(), payload jsonb);
CREATE INDEX ON keyed (due, id);
SELECT ruststream.attach_queue('keyed', 'id', lock_key => 'account-{account}', retry_after_column => 'due', payload_column => 'payload',
	delete_finished => true), ruststream.subscribe('odd_keyed', 'keyed', 'fail', workers => 0);
INSERT INTO keyed VALUES (1, 1, now());
CREATE FUNCTION after(change text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE 'ALTER TABLE keyed ' || change;
	RAISE '%: %; %, %', change, states(), (ruststream.why('keyed', '1')).cause, (ruststream.why('times', '3')).cause;
EXCEPTION
	WHEN raise_exception THEN
		RETURN SQLERRM;
END $$;
SELECT after(change) FROM unnest(ARRAY['RENAME account TO other', 'DROP account', 'RENAME due TO other', 'ALTER due TYPE text',
	'RENAME id TO other', $$ALTER id TYPE boolean USING true$$]) AS change;

-- Headers that jsonb and the operators of json refuse, in a dead-letter group and in a dead row.
CREATE TABLE original (id int, headers json);
INSERT INTO original VALUES (1, '{"a":"\u0000"}'), (2, '{"\u0000":"\ud800"}'), (3, '{"a":"\\u0000\/u\u00e9","b":1e999999}'), (4, '"\u0000"'),
	(5, '{"ruststream-origin-group":"\u0000","ruststream-origin-queue":"\u0000"}');
CREATE TABLE grouped (id int PRIMARY KEY, grp text DEFAULT 'odd_grouped', headers json, payload jsonb DEFAULT '1');
SELECT ruststream.create_queue('single');
ALTER TABLE single ALTER headers TYPE json, ALTER payload SET DEFAULT '1';
CREATE INDEX ON grouped (grp, id);
SELECT ruststream.attach_queue('grouped', 'id', group_column => 'grp', headers_column => 'headers', payload_column => 'payload', delete_finished => true),
	ruststream.subscribe('odd_grouped', 'grouped', 'fail', workers => 0, dead_letter => 'odd', on_error => 'dead_letter'),
	ruststream.subscribe('odd_single', 'single', 'fail', workers => 0, on_error => 'dead_letter');
INSERT INTO grouped (id, headers) TABLE original;
INSERT INTO single (id, headers) TABLE original;
CALL ruststream.drain('odd_grouped', 5);
CALL ruststream.drain('odd_single', 5);
-- These dead letters were not moved by a subscription.
INSERT INTO grouped (id, grp, headers) VALUES (6, 'odd', '{"ruststream-origin-group":"\u0000"}');
INSERT INTO single (id, headers, processed_at, outcome) VALUES (6, '{"ruststream-reason":"\u0000"}', now(), 'dead');
SELECT q, d.id, w.cause, w.explanation LIKE E'%: no\001%'
FROM unnest('{grouped,single}'::text[]) AS q, ruststream.dead_letters('odd_' || q) AS d, ruststream.why(q::regclass, d.id) AS w ORDER BY 1, 2;
SELECT ruststream.redrive('grouped'), ruststream.redrive('single');
SELECT id, g.grp, g.headers, s.headers FROM grouped AS g JOIN single AS s USING (id) ORDER BY id;

SELECT count(ruststream.unsubscribe(name)) FROM ruststream.subscriptions WHERE name ~ '^odd_';
DROP SCHEMA rs_odd CASCADE;
