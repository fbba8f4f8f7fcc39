/*
 * The rules of the status: which state and explanation follow from the facts about a subscription.
 *
 * full_status.sql passes the facts, because these functions run as the reader, who cannot read our tables.  Tables are
 * passed as texts, because their names depend on the reader's search_path.  No argument may have the type record: the
 * session would keep the plans for its first caller's types, and run that caller's casts under another role.
 *
 * An *answer* is an array of a state and, if there is one, its explanation.
 *
 * Twin: src/core/health.c
 */

/*
 * Return failing, stalled, behind, degraded or NULL, by the rule of core/health.c.  "idle" is the time since the last
 * completion.  The other times are those of depth().  An unknown fact is NULL, and causes no state.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.health_state(
	is_failing boolean, max_wait interval, longest_wait interval, idle interval, has_dead boolean, stuck_age interval)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN CASE
		WHEN is_failing THEN 'failing'
		WHEN longest_wait >= max_wait AND idle >= max_wait THEN 'stalled'
		WHEN longest_wait >= max_wait THEN 'behind'
		WHEN has_dead OR stuck_age > max_wait THEN 'degraded'
	END;
END $$;

-- Return the answer "ok" if a subscription can deliver, or else the obstacle.
CREATE OR REPLACE FUNCTION ruststream_internal.status_availability(
	s ruststream_internal.visible_subscription, queue text, health text, orphan text, problem text, broken text,
	blocker text, stall text, identity_problem text, successor text, no_workers text, lacks_slot boolean,
	external_workers integer, served_at timestamptz, max_wait interval, rest interval, ready bigint, oldest interval,
	uncounted text, running bigint, cancelled_pid integer, runs ruststream_internal.view_retry_state)
RETURNS text[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	-- A max_wait above the default allows for workers that run only now and then.
	patience CONSTANT interval := CASE WHEN max_wait > '5 min' THEN max_wait ELSE '1 min' END;
BEGIN
	RETURN CASE
		WHEN orphan IS NOT NULL THEN ARRAY['broken', orphan]
		WHEN s.is_reassigned THEN
			ARRAY['paused', 'REASSIGN OWNED gave it to a new owner: review its code, then resume it by name']
		WHEN s.copied AND s.is_member AND problem IS NOT NULL THEN
			ARRAY['copied', 'it cannot be resumed here, because ' || problem]
		WHEN s.copied THEN ARRAY['copied', 'it was made in another database: resume it to start it here']
		WHEN s.paused THEN ARRAY['paused']
		WHEN blocker IS NOT NULL THEN ARRAY['locked', blocker]
		WHEN problem IS NOT NULL OR broken IS NOT NULL THEN
			ARRAY['broken',
				CASE WHEN s.is_member THEN coalesce(problem, broken) ELSE 'its owner can see the reason' END]
		WHEN identity_problem IS NOT NULL THEN ARRAY['broken', identity_problem]
		WHEN successor IS NOT NULL THEN
			ARRAY['broken', format('table %1$s has taken the name of its queue %2$s: move the remaining tasks, '
				'unsubscribe, attach %1$s, recreate the handler if it takes the row type, and subscribe; '
				'or attach %2$s again to keep it',
				successor, queue)]
		WHEN stall IS NOT NULL THEN ARRAY['locked', stall]
		WHEN runs.waits >= 3 THEN
			ARRAY['locked', 'its runs keep failing to get a lock that another session holds (see pg_locks)']
		WHEN runs.is_stopped THEN
			ARRAY['failing', 'a run that cannot be split has failed, so the result stays as it was '
				|| '(fix what last_error says, then resume)']
		WHEN lacks_slot AND ready IS DISTINCT FROM 0 THEN
			ARRAY['no_slot', concat('all workers that its owner may use are busy',
				CASE WHEN s.kind <> 'queue' THEN ' or reserved' END,
				': raise max_worker_processes or ruststream.max_workers')]
		WHEN s.quarantined > 0 THEN
			ARRAY['quarantined',
				'rows quarantined: ' || s.quarantined || ' (fix what ruststream.failure says, then resume)']
		-- A standby, and a server that has not preloaded the library, cannot see the workers.
		WHEN (s.is_claimed OR no_workers = 'plain' AND s.workers > 0)
			AND no_workers IS DISTINCT FROM 'not_preloaded' AND NOT pg_is_in_recovery()
			AND oldest > patience + rest AND runs.is_in_backoff IS NOT TRUE AND running = 0
			AND clock_timestamp() - greatest(served_at, 'epoch') > patience
			AND external_workers IS NULL AND cancelled_pid IS NULL
		THEN ARRAY['unserved', 'tasks are due, but no worker has asked for them for '
			|| CASE patience WHEN '1 min' THEN 'a minute' ELSE 'max_wait (' || max_wait || ')' END || ': start '
			|| CASE WHEN s.is_claimed THEN 'a worker that calls ruststream.claim'
				ELSE 'a session that calls ruststream.work' END]
		WHEN runs.failures >= 3 AND s.workers > 0 AND coalesce(no_workers, 'plain') = 'plain' THEN
			ARRAY['failing', 'keys keep failing, and wait longer each time '
				|| '(fix what ruststream.failure says, then resume)']
		WHEN health = 'failing' AND (s.workers = 0 OR coalesce(no_workers, 'plain') = 'plain') THEN
			ARRAY['failing', 'tasks keep failing or being retried: fix the cause, then resume']
		-- A standby cannot read an unlogged queue, so it knows nothing about the tasks.
		WHEN uncounted IS NOT NULL AND ready IS NULL AND pg_is_in_recovery() THEN
			ARRAY['standby', 'workers run on the primary']
		WHEN s.is_claimed THEN ARRAY['ok', 'served by ruststream.claim']
		WHEN s.workers = 0 THEN ARRAY['no_workers', 'workers are set to 0']
		WHEN no_workers = 'plain' THEN ARRAY['ok', 'served by ruststream.work']
		WHEN no_workers = 'standby' THEN ARRAY['standby', 'workers run on the primary']
		WHEN no_workers = 'not_preloaded' THEN
			ARRAY['unserved', concat('add ruststream',
				CASE WHEN s.kind IN ('change', 'view') THEN ' and ruststream_derive' END,
				' to shared_preload_libraries')]
		WHEN no_workers = 'off' THEN ARRAY['unserved', 'the setting ruststream.workers is off']
		WHEN no_workers = 'no_supervisor' THEN
			ARRAY['no_slot', 'no process is free for the supervisor: raise max_worker_processes']
		WHEN no_workers = 'too_many' THEN
			ARRAY['no_slot', 'its owner or the server has too many subscriptions: delete some']
		WHEN runs.cooldown_until > clock_timestamp() AND ready > 0 THEN
			ARRAY['ok', 'in a cooldown until ' || to_char(runs.cooldown_until, 'HH24:MI:SS')]
		ELSE ARRAY['ok']
	END;
END $$;

-- Return the answer for this node: whether a subscription that is available also keeps up.
CREATE OR REPLACE FUNCTION ruststream_internal.status_verdict(
	s ruststream_internal.visible_subscription, queue text, health text, available text[], no_workers text,
	external_workers integer, max_wait interval, ready bigint, uncounted text, longest_wait_id text, stuck_id text,
	running bigint, running_ids text[], cancelled_pid integer, dead bigint, dead_count text, dead_id text,
	redrive_call text, refusal text, can_share_commits boolean, next_run_wait interval, is_delegated boolean,
	postponed_until timestamptz)
RETURNS text[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	waiting_id pg_catalog.text;
	wait_text pg_catalog.text;
	why_call pg_catalog.text;
	missing pg_catalog.text;
BEGIN
	-- A view gets none of the further states, because it may lag on purpose.
	IF available[1] <> 'ok' OR s.kind IN ('change', 'view') THEN
		RETURN available;
	ELSIF health IN ('stalled', 'behind') THEN
		-- In a long queue, a running task stands for the unread tasks behind it.
		waiting_id := CASE WHEN (longest_wait_id = ANY (running_ids)) IS NOT TRUE THEN longest_wait_id END;
		wait_text := CASE WHEN s.kind = 'schedule' THEN 'the next run' ELSE coalesce('task ' || waiting_id, 'a task')
			END || ' has waited longer than max_wait (' || max_wait || ')';
		why_call := format('SELECT * FROM ruststream.why(%L%s)', queue, ', ' || quote_literal(
			CASE WHEN s.kind = 'schedule' THEN coalesce(longest_wait_id, s.name) ELSE waiting_id END));
		missing := CASE WHEN external_workers > 0 THEN ruststream_internal.missing_function(s.id) END;
	END IF;
	RETURN CASE
		-- Without counts, we would notice neither overdue nor dead tasks.  status_explanation adds the reason.
		WHEN uncounted IS NOT NULL AND ready IS NULL THEN ARRAY['unknown']
		WHEN missing IS NOT NULL THEN ARRAY[health, wait_text || ', and ' || missing]
		WHEN health = 'stalled' THEN
			ARRAY['stalled', wait_text || ', and none has completed meanwhile' || CASE
				WHEN cancelled_pid IS NOT NULL THEN
					format('; process %s still runs a cancelled task: interrupt it with pg_cancel_backend',
						cancelled_pid)
				WHEN running = 0 AND next_run_wait IS NULL THEN format(': run %s, or raise max_wait', why_call)
				ELSE format('; %s: raise max_wait to allow that, %s',
					CASE WHEN s.kind = 'schedule' THEN 'the previous run has not ended'
						ELSE coalesce('task ' || running_ids[1] || ' has run longest', 'a task is still running')
					END,
					CASE
						WHEN s.is_claimed THEN 'set the worker''s timeout to limit it, or cancel it'
						WHEN is_delegated THEN format('or cancel the open task if it hangs: see SELECT t.id, w.* '
							'FROM ruststream_tasks.task AS t, ruststream.why(%L, t.id) AS w '
							'WHERE t.partition_key = %L AND t.processed_at IS NULL',
							'ruststream_tasks.task', s.name)
						WHEN no_workers IS DISTINCT FROM 'plain' THEN 'set timeout to limit it, or cancel it'
						-- The plain edition's cancel interrupts nothing, and refuses schedules.
						WHEN s.kind = 'schedule' THEN 'set timeout to limit it, or interrupt its worker'
						-- Without the pause, a worker could take the interrupted task again before the cancel.
						ELSE 'set timeout to limit it, or pause, interrupt its worker, cancel the task, and resume'
					END) END]
		WHEN health = 'behind' THEN
			ARRAY['behind', concat(wait_text, ': run ', why_call, ', or raise max_wait',
				-- The runs of a schedule never overlap, so more workers would not help them.
				CASE WHEN s.kind = 'queue' THEN concat('; to catch up, ',
					CASE WHEN s.is_claimed OR no_workers = 'plain' THEN 'start more workers'
						ELSE 'allow more workers with alter_subscription' END,
					CASE WHEN can_share_commits
						THEN ', or let short tasks share commits with deliveries_per_commit' END) END,
				'; ' || ruststream_internal.vacuum_blocker(least(max_wait, '1 min')))]
		WHEN postponed_until IS NOT NULL THEN
			ARRAY['degraded', format('its last run or change lies in the future, so it skips all times before %s: '
				'if the clock is correct now, pause and resume it', postponed_until)]
		WHEN refusal IS NOT NULL AND health IS NULL THEN ARRAY['degraded', refusal]
		WHEN health = 'degraded' AND dead > 1 THEN
			ARRAY['degraded', concat(dead_count, ' tasks are dead', ', such as task ' || dead_id,
				format(': fix the cause and call %s, or cancel them', redrive_call))]
		WHEN health = 'degraded' AND dead > 0 THEN
			ARRAY['degraded', concat(coalesce('task ' || dead_id, 'a task'), ' is dead',
				format(': fix the cause and call %s, or cancel it', redrive_call))]
		WHEN health = 'degraded' AND dead = 0 AND uncounted IS NOT NULL THEN
			ARRAY['degraded', 'it may have dead tasks']
		WHEN health = 'degraded' AND s.kind = 'schedule' THEN
			ARRAY['degraded', 'the last run has not succeeded']
		WHEN health = 'degraded' THEN
			ARRAY['degraded', coalesce('task ' || stuck_id, 'a task')
				|| ' is unfinished after three attempts: fix what ruststream.failure says, or cancel it']
		WHEN pg_is_in_recovery() THEN ARRAY['standby', 'workers run on the primary']
		ELSE available
	END;
END $$;

/*
 * Return the answer, amended if workers report functions that still run after their timeout or cancel.  Neither a
 * timeout nor a cancel would help then, so this remedy replaces the usual one for "stalled".
 */
CREATE OR REPLACE FUNCTION ruststream_internal.status_stuck(
	subscription_id integer, answer text[], has_stuck_slots boolean)
RETURNS text[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	worst pg_catalog.record;
	explanation pg_catalog.text;
BEGIN
	IF has_stuck_slots IS NOT TRUE THEN
		RETURN answer;
	END IF;
	SELECT h.host, h.pid, h.slots, h.stuck_slots, h.stops_cron, h.tasks[1] AS task,
		h.stops_cron OR bool_and(h.stuck_slots >= h.slots) OVER () AS is_stopped
	INTO worst
	FROM ruststream_internal.heartbeats() AS h WHERE h.subscription_id = $1 AND h.is_alive
	ORDER BY h.stops_cron DESC, h.stuck_slots DESC, h.started_at
	LIMIT 1;
	IF (worst.stuck_slots > 0) IS NOT TRUE THEN
		RETURN answer;
	END IF;
	explanation := format('functions that ignore their signal still run after a timeout or cancel%s, and keep %s of %s '
		'slots in worker %s on host %s%s: restart that worker, and let its functions return when their signal aborts',
		', such as that of task ' || worst.task, worst.stuck_slots, worst.slots, worst.pid, worst.host,
		CASE WHEN worst.stops_cron THEN ', which stops the cron' END);
	RETURN CASE
		WHEN answer[1] = 'stalled' OR worst.is_stopped AND answer[1] IN ('ok', 'degraded', 'behind')
			THEN ARRAY['stalled', explanation]
		WHEN answer[1] = 'ok' THEN ARRAY['degraded', explanation]
		ELSE ARRAY[answer[1], concat_ws('; ', answer[2], explanation)]
	END;
END $$;

-- Name the function and the worker that have most of these failures, among those within five minutes of the newest.
CREATE OR REPLACE FUNCTION ruststream_internal.status_suspects(
	subscription_id integer, times timestamptz[], functions text[], workers text[])
RETURNS text
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (
		WITH recent AS (
			SELECT n.function, n.worker, count(*) OVER () AS total
			FROM unnest(times, functions, workers) AS n (at, function, worker)
			WHERE n.at > (SELECT max(o.at) FROM unnest(times) AS o (at)) - interval '5 min'),
		source (name, failures, total) AS (
			SELECT 'function ' || ruststream_internal.readable(r.function, 200), count(*), r.total FROM recent AS r
			GROUP BY r.function, r.total
			HAVING 2 * count(*) > r.total
			UNION ALL
			-- A single worker always has all failures, and one of two equal workers usually has more than half.
			SELECT 'worker ' || r.worker, count(*), r.total FROM recent AS r
			GROUP BY r.worker, r.total
			HAVING 3 * count(*) > 2 * r.total AND EXISTS (
				SELECT FROM ruststream_internal.heartbeats() AS w
				WHERE w.subscription_id = $1 AND w.is_alive AND w.host || ':' || w.pid <> r.worker))
		SELECT string_agg(format('%s has %s of the last %s failures', o.name, o.failures, o.total),
			'; ' ORDER BY o.name)
		FROM source AS o
		WHERE o.name IS NOT NULL AND o.failures >= 3);
END $$;

-- Return the explanation of the answer "overall", and further remarks.  "nodes" is the total of totals_of_nodes.
CREATE OR REPLACE FUNCTION ruststream_internal.status_explanation(
	s ruststream_internal.visible_subscription, verdict text[], overall text[], nodes jsonb, rate_limits text,
	ready bigint, running bigint, dead bigint, has_more_dead boolean, dead_count text, redrive_call text,
	refusal text, suspects text, uncounted text, lacks_times boolean, floor_problem text, cascade_refusal text,
	failed_run text, retry_index text)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dead_elsewhere CONSTANT bigint := (nodes ->> 'dead')::bigint;
BEGIN
	RETURN ruststream_internal.readable(nullif(concat_ws('; ',
		CASE
			WHEN rate_limits IS NULL OR (ready > running) IS NOT TRUE THEN overall[2]
			WHEN overall[1] = 'ok' THEN rate_limits
			WHEN overall[1] IN ('stalled', 'behind', 'degraded') AND overall = verdict
				THEN concat(rate_limits, '; ', overall[2])
			ELSE overall[2]
		END,
		CASE WHEN rate_limits IS NOT NULL AND ruststream_internal.lacks_key_room(s.id)
			THEN 'no room for a further key: too many keys are throttled, so tasks of other keys may wait; '
				'raise rate_limit_per_key, or use fewer keys' END,
		CASE WHEN overall = verdict AND overall[1] IN ('failing', 'stalled', 'behind') AND dead > 0
			THEN dead_count || CASE dead WHEN 1 THEN ' task is dead' ELSE ' tasks are dead' END
				|| ': after the fix, call ' || redrive_call END,
		-- With Citus, the text so far counts the dead tasks of only one node.
		CASE WHEN overall[1] IN ('failing', 'stalled', 'behind', 'degraded') AND dead + dead_elsewhere > 0
			THEN concat('on all nodes together, ',
				CASE WHEN has_more_dead OR nodes -> 'is_partial' = 'true' AND dead_elsewhere >= 10000
					THEN 'at least ' END,
				dead + dead_elsewhere,
				CASE dead + dead_elsewhere WHEN 1 THEN ' task is dead' ELSE ' tasks are dead' END) END,
		CASE WHEN overall[2] IS DISTINCT FROM refusal THEN refusal END,
		failed_run,
		suspects,
		'not counted: ' || uncounted,
		-- Without a time, these states stay the same however long the tasks wait.
		CASE WHEN lacks_times AND s.kind = 'queue' AND ready > running AND overall[1] = 'ok'
				AND NOT ruststream_internal.is_asked()
			THEN 'tasks have no age, so a backlog causes no state: attach the table with a published_at_column' END,
		floor_problem,
		'the backoff of a failed task is kept only in memory: run ' || retry_index,
		'not pruned: ' || cascade_refusal), ''), 10000);
END $$;
