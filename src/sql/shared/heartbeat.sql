/*
 * The list of the workers outside the server, which report themselves with ruststream.heartbeat.  It serves only
 * observers, so no claim and no lease depends on it.
 *
 * While an old snapshot exists, each heartbeat leaves a row version.  So statements find a worker's row by its time, in
 * the table's only index.  The table looks tiny to the planner, so the functions forbid sequential scans.
 *
 * An idle worker announces its rest, during which it sends nothing.  Its row has the time at which that rest is over,
 * so all rules about the age of a heartbeat count from then.
 */

-- Raise an error unless the arguments of ruststream.heartbeat are valid.
CREATE OR REPLACE FUNCTION ruststream_internal.check_heartbeat(
	host text, pid integer, started_at timestamptz, subscriptions jsonb)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF num_nulls(host, pid, started_at, subscriptions) > 0 THEN
		RAISE null_value_not_allowed USING MESSAGE = 'the arguments of heartbeat must not be null';
	END IF;
	IF length(host) > 255 OR NOT isfinite(started_at) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'invalid host or start of a worker',
			HINT = 'Pass a host of at most 255 characters, and a finite time.';
	END IF;
	IF jsonb_typeof(subscriptions) = 'object' THEN
		PERFORM FROM jsonb_each(subscriptions) AS e
		WHERE e.value <> 'null' AND (e.value ->> 'slots' ~ '^[0-9]{1,9}$' AND e.value ->> 'free_slots' ~ '^[0-9]{1,9}$'
			AND jsonb_typeof(e.value -> 'tasks') = 'array' AND coalesce(e.value ->> 'rest_ms', '0') ~ '^[0-9]{1,8}$'
			AND coalesce(e.value ->> 'stuck_slots', '0') ~ '^[0-9]{1,9}$'
			AND jsonb_typeof(coalesce(e.value -> 'stops_cron', 'false')) = 'boolean'
			AND jsonb_typeof(coalesce(e.value -> 'sessions', '{}')) = 'object'
			AND jsonb_typeof(coalesce(e.value -> 'missing_functions', '[]')) = 'array') IS NOT TRUE;
		IF NOT FOUND THEN
			RETURN;
		END IF;
	END IF;
	RAISE invalid_parameter_value USING
		MESSAGE = 'invalid subscriptions in a heartbeat',
		HINT = 'Pass an object like {"emails": {"slots": 2, "free_slots": 1, "tasks": ["17"]}}.';
END $$;

/*
 * Implement ruststream.heartbeat for the role "caller".  That is NULL in the plain edition, where the privileges on our
 * tables keep other roles out.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.store_heartbeat(
	host text, pid integer, started_at timestamptz, subscriptions jsonb, caller oid)
RETURNS integer
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $$
DECLARE
	now CONSTANT pg_catalog.timestamptz := clock_timestamp();
	one pg_catalog.record;
	accepted integer := 0;
	is_new boolean := false;
BEGIN
	PERFORM ruststream_internal.check_heartbeat(host, pid, started_at, subscriptions);
	FOR one IN
		SELECT s.id, e.value AS report, coalesce((e.value ->> 'rest_ms')::integer, 0) * interval '1 ms' AS rest
		FROM jsonb_each(subscriptions) AS e JOIN ruststream_internal.subscription AS s ON s.name = e.key
		WHERE caller IS NULL OR pg_has_role(caller, s.owner, 'USAGE')
	LOOP
		accepted := accepted + 1;
		DELETE FROM ruststream_internal.external_worker AS w
		WHERE w.subscription_id = one.id AND w.seen_at > now - interval '30 s'
			AND w.host = $1 AND w.pid = $2 AND w.started_at = $3;
		CONTINUE WHEN one.report = 'null';
		is_new := is_new OR NOT FOUND;
		INSERT INTO ruststream_internal.external_worker (
			subscription_id, seen_at, host, pid, started_at, slots, free_slots, running, tasks,
			session_pids, session_tasks, missing_functions, rest, stuck_slots, stops_cron)
		SELECT one.id, now + one.rest, host, pid, started_at, (one.report ->> 'slots')::integer,
			(one.report ->> 'free_slots')::integer, jsonb_array_length(one.report -> 'tasks'),
			ARRAY(SELECT jsonb_array_elements_text(one.report -> 'tasks') LIMIT 1000),
			array_agg(t.value::integer), array_agg(t.key),
			ARRAY(SELECT DISTINCT jsonb_array_elements_text(one.report -> 'missing_functions') LIMIT 100), one.rest,
			coalesce((one.report ->> 'stuck_slots')::integer, 0), one.report @> '{"stops_cron": true}'
		-- A pooler invents process ids, which can be any number.
		FROM (SELECT * FROM jsonb_each_text(one.report -> 'sessions') AS e WHERE e.value ~ '^[0-9]{1,9}$' LIMIT 1000)
			AS t;
	END LOOP;
	-- Delete the rows of crashed workers and of deleted subscriptions.  That reads all row versions, so do it only
	-- when the table has grown.
	IF is_new THEN
		DELETE FROM ruststream_internal.external_worker AS w WHERE w.ctid = ANY (ARRAY(
			SELECT o.ctid FROM ruststream_internal.external_worker AS o
			WHERE o.seen_at < now - interval '1 min' FOR UPDATE SKIP LOCKED));
	END IF;
	RETURN accepted;
END $$;

-- The heartbeats of the last minute that the caller may see.  Read them through heartbeats(), for its settings.
CREATE OR REPLACE VIEW ruststream_internal.visible_heartbeat WITH (security_barrier) AS
SELECT w.subscription_id, s.name AS subscription, w.host, w.pid, w.slots, w.free_slots, w.running,
	CASE WHEN s.is_member THEN w.tasks END AS tasks, w.started_at, w.seen_at - w.rest AS seen_at,
	w.seen_at > statement_timestamp() - interval '30 s' AS is_alive,
	w.session_pids, CASE WHEN s.is_member THEN w.session_tasks END AS session_tasks,
	CASE WHEN s.is_member THEN w.missing_functions END AS missing_functions, w.rest, w.xid,
	w.stuck_slots, w.stops_cron
FROM ruststream_internal.visible_subscription AS s
	CROSS JOIN LATERAL (
		SELECT o.*, o.xmin AS xid FROM ruststream_internal.external_worker AS o
		WHERE o.subscription_id = s.id AND o.seen_at > statement_timestamp() - interval '1 min'
		OFFSET 0) AS w
OFFSET 0;

CREATE OR REPLACE FUNCTION ruststream_internal.heartbeats()
RETURNS SETOF ruststream_internal.visible_heartbeat
LANGUAGE plpgsql STABLE ROWS 10
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $$
BEGIN
	RETURN QUERY SELECT * FROM ruststream_internal.visible_heartbeat;
END $$;

CREATE OR REPLACE VIEW ruststream.external_workers WITH (security_barrier) AS
SELECT h.subscription, ruststream_internal.readable(h.host) AS host, h.pid, h.slots, h.free_slots, h.running,
	CASE WHEN h.tasks IS NOT NULL THEN ARRAY(SELECT ruststream_internal.readable(unnest(h.tasks))) END AS tasks,
	h.started_at, h.seen_at
FROM ruststream_internal.heartbeats() AS h
WHERE h.is_alive;

COMMENT ON VIEW ruststream.external_workers IS 'one row per worker outside the server and subscription that it serves';

/*
 * Complete an answer of "why" from the heartbeats: name the worker of a running task, or say that all workers are full.
 * An answer has the cause, the explanation and the remedy.  Return other answers unchanged.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.name_workers(
	subscription_id integer, id text, cause text, explanation text, remedy text)
RETURNS text[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	worker pg_catalog.record;
BEGIN
	IF cause IN ('running', 'leased') THEN
		SELECT * INTO worker FROM ruststream_internal.heartbeats() AS h
		WHERE h.subscription_id = $1 AND id = ANY (h.tasks) ORDER BY h.seen_at DESC LIMIT 1;
		IF FOUND THEN
			explanation := format('%s Worker %s on host %s last reported the task at %s.',
				explanation, worker.pid, worker.host, date_trunc('second', worker.seen_at));
		END IF;
	-- For a SQL handler in the extension, "ready" means that one of the server's own workers is free.
	ELSIF cause = 'ready' AND (ruststream_internal.no_workers($1) = 'plain'
		OR EXISTS (SELECT FROM ruststream_internal.visible_subscription AS s WHERE s.id = $1 AND s.is_claimed))
	THEN
		SELECT * INTO worker FROM ruststream_internal.heartbeats() AS h
		WHERE h.subscription_id = $1 AND h.is_alive ORDER BY h.free_slots DESC, h.started_at LIMIT 1;
		IF worker.free_slots = 0 THEN
			cause := 'busy';
			explanation := format('Task %s is due, but all workers in ruststream.external_workers that serve '
				'subscription %s are full, such as worker %s on host %s. Start another worker, or raise %s.',
				id, worker.subscription, worker.pid, worker.host,
				CASE WHEN (SELECT s.is_claimed FROM ruststream_internal.visible_subscription AS s WHERE s.id = $1)
					THEN 'the worker''s concurrency (--workers for a program)'
					ELSE 'the subscription''s option workers, and --workers of ruststream work' END);
		END IF;
	END IF;
	RETURN ARRAY[cause, explanation, remedy];
END $$;
