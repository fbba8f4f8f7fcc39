/* ruststream--0.1--0.2.sql: updates the catalog from version 0.1 */

-- complain if the script is sourced in psql rather than run by ALTER EXTENSION
\echo Use "ALTER EXTENSION ruststream UPDATE" to load this file. \quit

/*
 * A test compares the result with that of a new installation.  So change this file
 * together with ruststream--0.2.sql, and add new columns at the end of their tables
 * in both.
 */

-- Lock the tables in the order in which the supervisor reads them, to avoid a deadlock.
LOCK TABLE ruststream.subscription, ruststream.queue;

ALTER TABLE ruststream.queue ADD COLUMN published_at_column name;

DROP FUNCTION ruststream.attach_queue(regclass, name, name, boolean, name, name, name, name, name, name, name, name, text, text, boolean);

CREATE FUNCTION ruststream.attach_queue(
	queue regclass,
	id_column name,
	group_column name DEFAULT NULL,
	fifo boolean DEFAULT false,
	priority_column name DEFAULT NULL,
	partition_key_column name DEFAULT NULL,
	retry_after_column name DEFAULT NULL,
	attempt_column name DEFAULT NULL,
	processed_at_column name DEFAULT NULL,
	locked_until_column name DEFAULT NULL,
	headers_column name DEFAULT NULL,
	payload_column name DEFAULT NULL,
	lock_key text DEFAULT NULL,
	isolation text DEFAULT NULL,
	wake boolean DEFAULT true,
	published_at_column name DEFAULT NULL,
	delete_finished boolean DEFAULT false)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_attach_queue';
GRANT EXECUTE ON FUNCTION ruststream.attach_queue TO PUBLIC;
COMMENT ON FUNCTION ruststream.attach_queue IS 'attach a table that you own as a queue';

DROP FUNCTION ruststream.publish(regclass, jsonb, text, integer, interval, jsonb, text);

CREATE FUNCTION ruststream.publish(
	queue regclass,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_publish';

DROP FUNCTION ruststream.redrive;

CREATE FUNCTION ruststream.redrive(
	source text,
	max_rows bigint DEFAULT NULL,
	subscription text DEFAULT NULL,
	id text DEFAULT NULL)
RETURNS bigint
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_redrive';
GRANT EXECUTE ON FUNCTION ruststream.redrive TO PUBLIC;
COMMENT ON FUNCTION ruststream.redrive(text, bigint, text, text) IS 'move dead letters back to their queues; returns their number';

CREATE DOMAIN ruststream.internal_queue AS regclass;

CREATE FUNCTION ruststream.publish(
	queue ruststream.internal_queue,
	payload json,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2::pg_catalog.jsonb, $3, $4, $5, $6, $7)';

CREATE FUNCTION ruststream.publish(
	queue text,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2, $3, $4, $5, $6, $7)';

GRANT USAGE ON TYPE ruststream.internal_queue TO PUBLIC;
GRANT EXECUTE ON FUNCTION ruststream.publish(regclass, jsonb, text, integer, interval, jsonb, anycompatible),
	ruststream.publish(ruststream.internal_queue, json, text, integer, interval, jsonb, anycompatible),
	ruststream.publish(text, jsonb, text, integer, interval, jsonb, anycompatible) TO PUBLIC;
COMMENT ON FUNCTION ruststream.publish(regclass, jsonb, text, integer, interval, jsonb, anycompatible) IS 'add a task to a queue, in the caller''s transaction; returns its id';
COMMENT ON FUNCTION ruststream.publish(ruststream.internal_queue, json, text, integer, interval, jsonb, anycompatible) IS 'add a task to a queue, in the caller''s transaction; returns its id';
COMMENT ON FUNCTION ruststream.publish(text, jsonb, text, integer, interval, jsonb, anycompatible) IS 'add a task to a queue, in the caller''s transaction; returns its id';

-- Lease queues no longer allow deliveries_per_commit above 1, so such subscriptions would fail.
UPDATE ruststream.subscription AS s SET deliveries_per_commit = 1
FROM ruststream.queue AS q
WHERE q.relation = s.queue AND q.locked_until_column IS NOT NULL;

ALTER TABLE ruststream.subscription ADD COLUMN handler_owner oid, ADD COLUMN search_path text,
	ADD COLUMN set_aside text[];

-- A handler's OID is valid only in the database in which it was looked up.
UPDATE ruststream.subscription AS s SET handler_owner = p.proowner
FROM pg_catalog.pg_proc AS p, pg_catalog.pg_database AS d
WHERE p.oid = s.handler_oid AND d.oid = s.database AND d.datname = pg_catalog.current_database();

CREATE OR REPLACE VIEW ruststream.internal_subscription WITH (security_barrier) AS
SELECT s.id, s.name, s.queue, CASE s.handler WHEN '' THEN 0 ELSE s.workers END AS workers, s.paused, NOT h.is_here AS copied,
	coalesce(r.rolname, s.owner_name) AS owner,
	coalesce(s.group_name, s.name) AS group_name,
	coalesce(s.dead_letter_group, s.dead_letter_table::oid::text) AS dead_letter,
	m.is_member,
	coalesce(cardinality(s.set_aside), 0) AS set_aside,
	s.handler = '' AS is_claimed
FROM ruststream.subscription AS s
	CROSS JOIN LATERAL (
		SELECT ruststream.internal_is_here(s.database, s.system_identifier) AS is_here) AS h
	LEFT JOIN pg_catalog.pg_roles AS r
		ON CASE WHEN h.is_here THEN r.oid = s.owner ELSE r.rolname = s.owner_name END
	CROSS JOIN LATERAL (
		SELECT pg_catalog.pg_has_role(coalesce(r.oid, 0), 'USAGE') AS is_member) AS m
WHERE m.is_member OR pg_catalog.pg_has_role('pg_monitor', 'USAGE');

ALTER VIEW ruststream.status RENAME COLUMN in_work TO running;
ALTER VIEW ruststream.stat_queue RENAME COLUMN in_work TO running;
ALTER VIEW ruststream.delivery_in_work RENAME TO running_delivery;

CREATE OR REPLACE VIEW ruststream.status WITH (security_barrier) AS
SELECT s.name AS subscription, s.queue, s.owner,
	CASE
		WHEN s.copied THEN 'copied: resume it to start it here'
		WHEN s.paused THEN 'paused'
		WHEN c.broken LIKE 'waiting for a worker slot%' AND d.problem IS NULL AND d.ready IS DISTINCT FROM 0 THEN c.broken
		WHEN d.problem LIKE 'locked: %' THEN d.problem
		WHEN d.problem IS NOT NULL OR c.broken NOT LIKE 'waiting for a worker slot%' THEN
			CASE WHEN s.is_member THEN 'broken: ' || coalesce(d.problem, c.broken) ELSE 'broken' END
		WHEN s.set_aside > 0 THEN 'rows set aside: ' || s.set_aside || ' (fix what ruststream.failure says, then resume)'
		WHEN s.is_claimed THEN 'served by ruststream.claim'
		WHEN s.workers = 0 THEN 'no workers: drained by CALL only'
		WHEN n.no_workers IS NOT NULL THEN n.no_workers
		ELSE 'running'
	END AS state,
	coalesce(c.workers, 0) AS workers,
	s.workers AS workers_wanted,
	CASE WHEN d.capped THEN d.ready ELSE d.ready - least(w.running, d.ready) END AS ready,
	d.waiting,
	w.running,
	d.dead,
	d.capped,
	d.oldest,
	c.rate,
	coalesce(c.acked, 0) AS delivered,
	coalesce(c.failed, 0) AS failed,
	f.message AS last_error,
	f.at AS last_error_at,
	w.running AS in_work
FROM ruststream.internal_subscription AS s
	CROSS JOIN (SELECT ruststream.internal_no_workers() AS no_workers) AS n
	LEFT JOIN ruststream.internal_counters() AS c ON c.subscription_id = s.id
	CROSS JOIN LATERAL ruststream.internal_depth(s.id) AS d
	CROSS JOIN LATERAL (
		SELECT coalesce(sum(i.rows), 0)::bigint AS running
		FROM ruststream.internal_workers() AS i
		WHERE i.subscription_id = s.id AND i.delivery_since IS NOT NULL) AS w
	LEFT JOIN LATERAL (
		SELECT h.message, h.at
		FROM ruststream.failure_history AS h
		WHERE h.subscription_id = s.id AND s.is_member
		ORDER BY h.id DESC
		LIMIT 1) AS f ON true;

CREATE FUNCTION ruststream.internal_percentiles(
	OUT subscription_id integer,
	OUT waiting_p50 interval,
	OUT waiting_p95 interval,
	OUT waiting_p99 interval,
	OUT running_p50 interval,
	OUT running_p95 interval,
	OUT running_p99 interval)
RETURNS SETOF record
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_percentiles';
GRANT EXECUTE ON FUNCTION ruststream.internal_percentiles TO PUBLIC;

CREATE OR REPLACE VIEW ruststream.stat_subscription WITH (security_barrier) AS
SELECT s.name AS subscription, s.queue, s.owner,
	coalesce(c.workers, 0) AS workers,
	coalesce(c.deliveries, 0) AS deliveries,
	coalesce(c.acked, 0) AS acked,
	coalesce(c.retried, 0) AS retried,
	coalesce(c.delayed, 0) AS delayed,
	coalesce(c.discarded, 0) AS discarded,
	coalesce(c.dead_lettered, 0) AS dead_lettered,
	coalesce(c.failed, 0) AS failed,
	coalesce(c.decode_failed, 0) AS decode_failed,
	coalesce(c.settle_failed, 0) AS settle_failed,
	coalesce(c.transient, 0) AS transient,
	coalesce(c.lease_lost, 0) AS lease_lost,
	c.rate,
	c.stats_reset,
	p.waiting_p50, p.waiting_p95, p.waiting_p99, p.running_p50, p.running_p95, p.running_p99
FROM ruststream.internal_subscription AS s
	LEFT JOIN ruststream.internal_counters() AS c ON c.subscription_id = s.id
	LEFT JOIN ruststream.internal_percentiles() AS p ON p.subscription_id = s.id;

CREATE OR REPLACE VIEW ruststream.stat_queue WITH (security_barrier) AS
SELECT q.relation AS queue,
	count(s.id)::integer AS subscriptions,
	(sum(s.ready - CASE WHEN s.capped THEN 0 ELSE least(s.group_running, s.ready) END)
		FILTER (WHERE s.nth_of_group = 1))::bigint AS ready,
	(sum(s.waiting) FILTER (WHERE s.nth_of_group = 1))::bigint AS waiting,
	coalesce(sum(s.running), 0)::bigint AS running,
	(sum(s.dead) FILTER (WHERE s.nth_of_dead_letter = 1))::bigint AS dead,
	bool_or(s.capped) AS capped,
	max(s.oldest) AS oldest,
	coalesce(sum(s.running), 0)::bigint AS in_work
FROM ruststream.queue AS q
	JOIN pg_catalog.pg_class AS r ON r.oid = q.relation
	LEFT JOIN LATERAL (
		SELECT v.id, d.ready, d.waiting, d.dead, d.capped, d.oldest, w.running,
			sum(w.running) OVER (PARTITION BY g.group_name)::bigint AS group_running,
			row_number() OVER (PARTITION BY g.group_name
							   ORDER BY d.problem IS NOT NULL, v.group_name <> '*', v.id) AS nth_of_group,
			row_number() OVER (PARTITION BY v.dead_letter
							   ORDER BY d.dead IS NULL, v.id) AS nth_of_dead_letter
		FROM ruststream.internal_subscription AS v
			CROSS JOIN LATERAL ruststream.internal_depth(v.id) AS d
			CROSS JOIN LATERAL (
				SELECT CASE WHEN q.group_column IS NOT NULL AND NOT (q.fifo AND EXISTS (
							SELECT 1 FROM ruststream.internal_subscription AS o
							WHERE o.queue = q.relation AND o.group_name = '*'))
					THEN v.group_name END AS group_name) AS g
			CROSS JOIN LATERAL (
				SELECT coalesce(sum(i.rows), 0)::bigint AS running
				FROM ruststream.internal_workers() AS i
				WHERE i.subscription_id = v.id AND i.delivery_since IS NOT NULL) AS w
		WHERE v.queue = q.relation) AS s ON true
GROUP BY q.relation, r.relowner
HAVING pg_catalog.pg_has_role(r.relowner, 'USAGE')
	OR pg_catalog.pg_has_role('pg_monitor', 'USAGE')
	OR count(s.id) > 0;

CREATE VIEW ruststream.delivery_in_work WITH (security_barrier) AS
SELECT subscription, queue, id, attempt, pid, since, lease_until
FROM ruststream.running_delivery;
GRANT SELECT ON ruststream.delivery_in_work TO PUBLIC;

CREATE FUNCTION ruststream.internal_follow_handlers()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('ruststream.subscription') IS NOT NULL THEN
		UPDATE ruststream.subscription AS s SET handler_owner = p.proowner
		FROM pg_event_trigger_ddl_commands() AS c JOIN pg_proc AS p ON p.oid = c.objid
		WHERE c.classid = 'pg_proc'::regclass AND s.handler_oid = p.oid AND s.handler_owner <> p.proowner;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_follow_handlers ON ddl_command_end
	WHEN TAG IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE')
	EXECUTE FUNCTION ruststream.internal_follow_handlers();
ALTER EVENT TRIGGER ruststream_follow_handlers ENABLE ALWAYS;
REVOKE ALL ON FUNCTION ruststream.internal_follow_handlers() FROM PUBLIC;

ALTER TABLE ruststream.subscription ADD COLUMN "coalesce" boolean,
	ADD COLUMN source regclass, ADD COLUMN source_key name[], ADD COLUMN source_key_numbers smallint[],
	ADD COLUMN source_columns name[], ADD COLUMN source_column_numbers smallint[];

DROP FUNCTION ruststream.subscribe, ruststream.alter_subscription;

CREATE FUNCTION ruststream.subscribe(
	name text,
	queue regclass,
	handler text,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT 1,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT '1 s',
	backoff text DEFAULT 'exponential',
	max_retry_delay interval DEFAULT '1 h',
	lease interval DEFAULT '30 s',
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT '1 s',
	deliveries_per_commit integer DEFAULT 1,
	max_commit_wait interval DEFAULT '10 ms',
	"coalesce" boolean DEFAULT false)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_subscribe';

CREATE FUNCTION ruststream.alter_subscription(
	name text,
	handler text DEFAULT NULL,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT NULL,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	backoff text DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL,
	lease interval DEFAULT NULL,
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT NULL,
	deliveries_per_commit integer DEFAULT NULL,
	max_commit_wait interval DEFAULT NULL,
	"coalesce" boolean DEFAULT NULL,
	reset text[] DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_alter_subscription';

GRANT EXECUTE ON FUNCTION ruststream.subscribe, ruststream.alter_subscription TO PUBLIC;
COMMENT ON FUNCTION ruststream.subscribe(text, regclass, text, text, boolean, integer, integer, integer, text, text, text, interval, text, interval, interval, interval, interval, integer, interval, boolean) IS 'register a function as the handler of a queue';
COMMENT ON FUNCTION ruststream.alter_subscription(text, text, text, boolean, integer, integer, integer, text, text, text, interval, text, interval, interval, interval, interval, integer, interval, boolean, text[]) IS 'change settings of a subscription; NULL keeps a setting, and reset lists the settings that return to their defaults';

CREATE TABLE ruststream.schedule (
	id text PRIMARY KEY, -- the name; for a run that run_now has added, the name and the time
	name text NOT NULL REFERENCES ruststream.subscription (name) ON DELETE CASCADE,
	schedule text, -- NULL: a single run
	time_zone text,
	catch_up boolean NOT NULL,
	run_at timestamptz NOT NULL,
	due timestamptz NOT NULL,
	attempt integer NOT NULL DEFAULT 1,
	processed_at timestamptz,
	started_at timestamptz,
	ended_at timestamptz,
	paused_at timestamptz,
	resumed_at timestamptz,
	missed bigint NOT NULL DEFAULT 0
);
CREATE INDEX schedule_due ON ruststream.schedule (name, due NULLS FIRST, id) WHERE processed_at IS NULL;
COMMENT ON TABLE ruststream.schedule IS 'the schedules; read them in ruststream.schedules';
SELECT pg_catalog.pg_extension_config_dump('ruststream.schedule', '');

CREATE FUNCTION ruststream.internal_owns_schedule(name text)
RETURNS boolean
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_owns_schedule';

ALTER TABLE ruststream.schedule ENABLE ROW LEVEL SECURITY;
CREATE POLICY own_schedules ON ruststream.schedule USING (ruststream.internal_owns_schedule(name));

CREATE FUNCTION ruststream.internal_settle_schedule()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_settle_schedule';

CREATE TRIGGER settle BEFORE UPDATE ON ruststream.schedule
	FOR EACH ROW WHEN (old.run_at = new.run_at) EXECUTE FUNCTION ruststream.internal_settle_schedule();
ALTER TABLE ruststream.schedule ENABLE ALWAYS TRIGGER settle;

CREATE FUNCTION ruststream.internal_next_time(schedule text, time_zone text, after timestamptz)
RETURNS timestamptz
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_next_time';

CREATE FUNCTION ruststream.schedule(
	name text,
	schedule text,
	handler text,
	time_zone text DEFAULT 'UTC',
	catch_up boolean DEFAULT false,
	transactional boolean DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	on_error text DEFAULT NULL,
	retry_delay interval DEFAULT '1 s',
	backoff text DEFAULT 'exponential',
	max_retry_delay interval DEFAULT '1 h',
	timeout interval DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_schedule';

CREATE FUNCTION ruststream.run_now(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_run_now';

CREATE FUNCTION ruststream.unschedule(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_unschedule';

COMMENT ON FUNCTION ruststream.schedule IS 'run a function at the times of a cron expression, or at an interval';
COMMENT ON FUNCTION ruststream.run_now(text) IS 'run the function of a schedule once more, now';
COMMENT ON FUNCTION ruststream.unschedule(text) IS 'delete a schedule';

CREATE VIEW ruststream.subscriptions WITH (security_barrier) AS
SELECT s.name, s.queue, s.owner, nullif(u.handler, '') AS handler, u.group_name, u.transactional, u.workers, u.batch_size,
	u.max_attempts, coalesce(u.dead_letter_group, u.dead_letter_table::regclass::text) AS dead_letter, u.on_error, u.on_decode_error,
	u.retry_delay, u.backoff, u.max_retry_delay, u.lease, u.timeout, u.poll_interval, u.deliveries_per_commit, u.max_commit_wait,
	u."coalesce", u.source, u.source_key, u.source_columns,
	(SELECT q.retry_after_column FROM ruststream.queue AS q WHERE q.relation = s.queue) AS retry_after_column
FROM ruststream.internal_subscription AS s
	JOIN ruststream.subscription AS u ON u.id = s.id;

CREATE VIEW ruststream.schedules WITH (security_barrier) AS
SELECT s.name, r.schedule, r.time_zone, u.handler, s.owner,
	CASE WHEN NOT (s.paused OR s.copied) THEN r.due END AS next_time,
	l.started_at AS last_time,
	coalesce(f.at, l.ended_at, clock_timestamp()) - l.started_at AS duration,
	CASE
		WHEN f.at IS NOT NULL THEN 'failed'
		WHEN l.ended_at IS NOT NULL THEN 'succeeded'
		WHEN l.started_at IS NOT NULL THEN 'running'
	END AS result,
	CASE WHEN s.is_member THEN f.message END AS error,
	r.missed
FROM ruststream.internal_subscription AS s
	JOIN ruststream.subscription AS u ON u.id = s.id
	JOIN ruststream.schedule AS r ON r.id = s.name
	LEFT JOIN LATERAL (
		SELECT x.started_at, CASE WHEN x.ended_at >= x.started_at THEN x.ended_at END AS ended_at
		FROM ruststream.schedule AS x
		WHERE x.name = s.name AND x.started_at IS NOT NULL
		ORDER BY x.started_at DESC
		LIMIT 1) AS l ON true
	LEFT JOIN LATERAL (
		SELECT h.at, h.message
		FROM ruststream.failure_history AS h
		WHERE h.subscription_id = s.id
		ORDER BY h.id DESC
		LIMIT 1) AS f ON f.at >= l.started_at;
COMMENT ON VIEW ruststream.subscriptions IS 'one row per subscription: its settings';
COMMENT ON VIEW ruststream.schedules IS 'one row per schedule: its next time, and how the last run ended';

CREATE FUNCTION ruststream.dead_letters(
	subscription text,
	max_rows integer DEFAULT 100,
	OUT id text,
	OUT attempt bigint,
	OUT payload text,
	OUT headers json)
RETURNS SETOF record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_dead_letters';
COMMENT ON FUNCTION ruststream.dead_letters(text, integer) IS 'show the newest dead letters of a subscription';

CREATE FUNCTION ruststream.internal_policy_remedy(queue regclass, owner name)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT string_agg(s.statement, '; ' ORDER BY s.statement)
FROM format('current_user = %L', owner) AS is_owner, CAST('ruststream_' || owner AS name) AS new_name, LATERAL (
	SELECT format('CREATE POLICY %I ON %s TO %I USING (%s)', new_name, queue, owner, is_owner)
	WHERE NOT EXISTS (SELECT FROM pg_policy AS p WHERE p.polrelid = queue AND p.polname = new_name)
	UNION ALL
	SELECT format('ALTER POLICY %I ON %s%s%s', p.polname, queue,
		' USING (' || is_owner || ' OR ' || pg_get_expr(p.polqual, queue) || ')',
		' WITH CHECK (' || is_owner || ' OR ' || pg_get_expr(p.polwithcheck, queue) || ')')
	FROM pg_policy AS p
	WHERE p.polrelid = queue AND NOT p.polpermissive AND p.polcmd <> 'a'
		AND EXISTS (SELECT FROM unnest(p.polroles) AS r WHERE r = 0 OR pg_has_role(owner, r, 'USAGE'))) AS s (statement);
$$;

CREATE FUNCTION ruststream.why(
	queue regclass,
	id text,
	OUT explanation text,
	OUT cause text,
	OUT remedy text)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_why';
COMMENT ON FUNCTION ruststream.why(regclass, text) IS 'say why a task waits, and what to do about it';

CREATE FUNCTION ruststream.rehearse(
	subscription text,
	id text,
	OUT outcome text,
	OUT error text,
	OUT context text,
	OUT duration interval,
	OUT notices text[],
	OUT changes jsonb)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_rehearse';
COMMENT ON FUNCTION ruststream.rehearse(text, text) IS 'run a handler on a task, and roll back everything';

REVOKE ALL ON ruststream.schedule, ruststream.schedules FROM PUBLIC;
REVOKE ALL ON FUNCTION ruststream.internal_settle_schedule() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ruststream.internal_owns_schedule, ruststream.internal_next_time,
	ruststream.schedule, ruststream.run_now, ruststream.unschedule, ruststream.why,
	ruststream.rehearse, ruststream.dead_letters, ruststream.internal_policy_remedy TO PUBLIC;
GRANT SELECT ON ruststream.subscriptions, ruststream.schedules TO PUBLIC;
GRANT SELECT, UPDATE (name, due, attempt, processed_at) ON ruststream.schedule TO PUBLIC;
CREATE FUNCTION ruststream.on_change(
	source regclass,
	handler text,
	key name[] DEFAULT NULL,
	columns name[] DEFAULT NULL,
	name text DEFAULT NULL,
	backfill boolean DEFAULT true,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT 1,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT '1 s',
	backoff text DEFAULT 'exponential',
	max_retry_delay interval DEFAULT '1 h',
	lease interval DEFAULT '30 s',
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT '1 s',
	deliveries_per_commit integer DEFAULT 1,
	max_commit_wait interval DEFAULT '10 ms',
	"coalesce" boolean DEFAULT true)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_on_change';

CREATE FUNCTION ruststream.record_change()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_record_change';
COMMENT ON FUNCTION ruststream.on_change IS 'run a function after each change of a table, with the key of the changed row';
COMMENT ON FUNCTION ruststream.record_change() IS 'trigger function: records a changed row for a subscription of on_change';

GRANT EXECUTE ON FUNCTION ruststream.on_change, ruststream.record_change TO PUBLIC;

CREATE PROCEDURE ruststream.wait_for(subscription text, timeout interval DEFAULT '10 s')
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait_for';
COMMENT ON PROCEDURE ruststream.wait_for(text, interval) IS 'wait until a subscription of on_change has handled all changes that were committed before the call';
GRANT EXECUTE ON PROCEDURE ruststream.wait_for TO PUBLIC;

CREATE FUNCTION ruststream.internal_follow_columns()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('ruststream.subscription') IS NULL THEN
		RETURN;
	END IF;
	UPDATE ruststream.subscription AS s SET
		source_key[array_position(s.source_key_numbers, a.attnum)] = a.attname
	FROM pg_event_trigger_ddl_commands() AS c JOIN pg_attribute AS a ON a.attrelid = c.objid AND a.attnum = c.objsubid
	WHERE c.classid = 'pg_class'::regclass AND s.source = c.objid AND a.attnum = ANY (s.source_key_numbers)
		AND ruststream.internal_is_here(s.database, s.system_identifier);
	UPDATE ruststream.subscription AS s SET
		source_columns[array_position(s.source_column_numbers, a.attnum)] = a.attname
	FROM pg_event_trigger_ddl_commands() AS c JOIN pg_attribute AS a ON a.attrelid = c.objid AND a.attnum = c.objsubid
	WHERE c.classid = 'pg_class'::regclass AND s.source = c.objid AND a.attnum = ANY (s.source_column_numbers)
		AND ruststream.internal_is_here(s.database, s.system_identifier);
END $$;

CREATE EVENT TRIGGER ruststream_follow_columns ON ddl_command_end
	WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream.internal_follow_columns();
ALTER EVENT TRIGGER ruststream_follow_columns ENABLE ALWAYS;
REVOKE ALL ON FUNCTION ruststream.internal_follow_columns() FROM PUBLIC;

-- New texts of existing comments.
COMMENT ON SCHEMA ruststream IS 'ruststream: makes any table a transactional task queue';
COMMENT ON TYPE ruststream.form IS 'the way in which workers claim the rows of a queue';
COMMENT ON TYPE ruststream.outcome IS 'the result of a handler; created by ruststream.ack(), retry(), retry_after(), discard() and dead_letter()';
COMMENT ON TYPE ruststream.delivery IS 'a delivery: the second argument of a handler, and the result of ruststream.delivery()';
COMMENT ON FUNCTION ruststream.ack() IS 'outcome: commit the handler''s writes together with the end of the task';
COMMENT ON FUNCTION ruststream.retry(text) IS 'outcome: undo the handler''s writes and deliver again immediately';
COMMENT ON FUNCTION ruststream.autonomous(text) IS 'execute SQL in a separate session and commit it, even if this transaction rolls back; returns the number of rows';
COMMENT ON FUNCTION ruststream.autonomous(text, "any") IS 'execute SQL with parameters in a separate session and commit it, even if this transaction rolls back; returns the number of rows';
COMMENT ON FUNCTION ruststream.attempt() IS 'the number of the current attempt, starting with 1; NULL outside a handler';
COMMENT ON FUNCTION ruststream.delivery() IS 'the current delivery; NULL outside a handler';
COMMENT ON TABLE ruststream.queue IS 'the attached queues and the roles of their columns';
COMMENT ON FUNCTION ruststream.create_queue(text, ruststream.form, boolean, boolean, boolean, boolean, regtype, text, text) IS 'create a table and attach it as a queue';
COMMENT ON FUNCTION ruststream.detach_queue(regclass) IS 'delete the description of a queue and its subscriptions; the table remains';
COMMENT ON FUNCTION ruststream.wake() IS 'trigger function: wakes idle workers of the queue when an INSERT commits';
COMMENT ON FUNCTION ruststream.unsubscribe(text) IS 'delete a subscription and its failure history';
COMMENT ON FUNCTION ruststream.pause(text) IS 'stop the deliveries of a subscription until it is resumed';
COMMENT ON FUNCTION ruststream.resume(text) IS 'continue the deliveries of a paused or copied subscription';
COMMENT ON PROCEDURE ruststream.drain(text, bigint) IS 'deliver in this session until no row is due';
COMMENT ON FUNCTION ruststream.reset_stats(text) IS 'reset the counters of one subscription, or of all that you own';
COMMENT ON FUNCTION ruststream.purge(regclass, interval) IS 'delete rows that were processed longer ago than the given interval; returns their number';
COMMENT ON VIEW ruststream.status IS 'one row per subscription: state, workers, numbers of rows, rate, last error';
COMMENT ON VIEW ruststream.stat_subscription IS 'counters of each subscription since stats_reset';
COMMENT ON VIEW ruststream.stat_queue IS 'numbers of rows in each queue, counted up to 10,000 per subscription';
COMMENT ON VIEW ruststream.stat_worker IS 'processes that deliver, and their current state';
COMMENT ON VIEW ruststream.running_delivery IS 'rows whose handlers are running';
COMMENT ON VIEW ruststream.delivery_in_work IS 'the former name of ruststream.running_delivery';
COMMENT ON VIEW ruststream.transaction_plan IS 'the steps of a delivery for each form, mode and outcome';

CREATE FUNCTION ruststream.failed(message text, sqlstate text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW(pg_catalog.concat_ws(' ', 'failed', sqlstate), NULL::interval, coalesce(message, ''))::ruststream.outcome;

CREATE FUNCTION ruststream.claim(subscription text, max_rows integer DEFAULT 1)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease text)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_claim';

CREATE FUNCTION ruststream.settle(
	subscription text,
	id text,
	outcome ruststream.outcome DEFAULT ruststream.ack(),
	lease text DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_settle';

CREATE FUNCTION ruststream.extend(subscription text, id text, lease text)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_extend';

CREATE PROCEDURE ruststream.work(duration interval)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_work';
COMMENT ON PROCEDURE ruststream.work(interval) IS 'deliver for all subscriptions of this role until the duration has passed';

CREATE PROCEDURE ruststream.wait(subscription text, timeout interval)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait';
COMMENT ON FUNCTION ruststream.failed(text, text) IS 'outcome: the handler raised an error; on_error decides';
COMMENT ON FUNCTION ruststream.claim(text, integer) IS 'claim rows for a worker in any language';
COMMENT ON FUNCTION ruststream.settle(text, text, ruststream.outcome, text) IS 'end the delivery of a claimed row, in this transaction';
COMMENT ON FUNCTION ruststream.extend(text, text, text) IS 'extend the lease of a claimed row; returns the new lease';
COMMENT ON PROCEDURE ruststream.wait(text, interval) IS 'wait until a row may be due';
GRANT EXECUTE ON FUNCTION ruststream.failed, ruststream.claim, ruststream.settle, ruststream.extend TO PUBLIC;
GRANT EXECUTE ON PROCEDURE ruststream.wait, ruststream.work TO PUBLIC;
