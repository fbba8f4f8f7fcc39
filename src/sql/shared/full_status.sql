/*
 * The view full_status, which declares each column of the status.  The head of views.sql has the rules for our views.
 *
 * The view collects the facts, because only a view reads our tables with their owner's privileges.  The functions of
 * status_rules.sql draw the conclusions.  Its parts must not be views: pg_dump follows each path of column dependencies
 * below a user's view, so each layer of views multiplies its time by the number of columns.
 */

/*
 * Combine full_status of the other nodes of Citus, for each subscription to a distributed queue.  "total" has the sum
 * of each number, and the most urgent state.  is_partial: some rows were not counted.  has_shards: this node has shards
 * of the queue, too.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.totals_of_nodes(OUT subscription_id integer, OUT total jsonb)
RETURNS SETOF record
LANGUAGE plpgsql ROWS 1
SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off
AS $$
BEGIN
	IF NOT ruststream_internal.adds_up_nodes() THEN
		RETURN;
	END IF;
	RETURN QUERY
	WITH s AS MATERIALIZED (TABLE ruststream_internal.visible_subscription),
	placed AS MATERIALIZED (SELECT * FROM ruststream_internal.nodes_of(ARRAY(SELECT s.queue FROM s))),
	answer AS MATERIALIZED (
		SELECT * FROM ruststream_internal.ask(
			(SELECT array_agg(DISTINCT p.node) FROM placed AS p WHERE p.node IS NOT NULL),
			'SELECT * FROM ruststream_internal.full_status '
				'LEFT JOIN ruststream_internal.digests() USING (subscription)'))
	SELECT s.id, (
		SELECT coalesce(jsonb_object_agg(c.key, c.sum), '{}')
		FROM (
			SELECT f.key, sum(f.value::numeric) FROM unnest(array_agg(e.value)) AS n (entry), jsonb_each(n.entry) AS f
			WHERE jsonb_typeof(f.value) = 'number' GROUP BY 1) AS c
	) || jsonb_build_object(
		'state', (array_agg(t.verdict[1] ORDER BY ruststream_internal.urgency(t.verdict[1]) DESC))[1],
		'explanation', (array_agg('node ' || a.node || ': ' || t.verdict[2]
			ORDER BY ruststream_internal.urgency(t.verdict[1]) DESC, a.node))[1],
		'is_partial', bool_or(r.capped IS NOT FALSE), 'oldest', max(r.oldest), 'last_error_at', max(r.last_error_at),
		'last_error', (array_agg(r.last_error ORDER BY r.last_error_at DESC NULLS LAST))[1],
		'has_shards', EXISTS (SELECT FROM placed AS h WHERE h.queue = s.queue AND h.node IS NULL))
	FROM s
		JOIN placed AS p ON p.queue = s.queue
		JOIN answer AS a ON a.node = p.node
		LEFT JOIN ruststream_internal.digests() AS own ON own.subscription = s.name
		LEFT JOIN LATERAL jsonb_array_elements(a.entries) AS e ON e.value ->> 'subscription' = s.name
		CROSS JOIN LATERAL jsonb_to_record(e.value) AS r (settings text, handler text, state text, explanation text,
			capped boolean, oldest interval, last_error text, last_error_at timestamptz)
		CROSS JOIN LATERAL (
			SELECT CASE
				WHEN a.code = '08006' THEN ARRAY['unreachable', a.message]
				-- Such a node would not notice a move, and would deliver the tasks of the old copy, too.
				WHEN a.node IN (SELECT n.nodename || ':' || n.nodeport FROM pg_dist_node AS n WHERE NOT n.hasmetadata)
					THEN ARRAY['broken',
						'it gets no metadata from Citus: run start_metadata_sync_to_node before you move a shard']
				WHEN a.entries IS NULL THEN ARRAY['broken', a.message]
				WHEN e.value IS NULL THEN ARRAY['broken', 'it lacks the subscription: subscribe again']
				WHEN r.settings <> own.settings
					THEN ARRAY['broken', 'its subscription has other settings: subscribe again']
				WHEN r.handler <> own.handler
					THEN ARRAY['broken', 'it runs another version of the handler: '
						'replace the handler with one that depends on no local object']
				ELSE ARRAY[r.state, r.explanation]
			END) AS t (verdict)
	GROUP BY s.id, s.queue;
END $$;

/*
 * The subscriptions whose dead-letter group can have the tasks of another group, because another subscription sends
 * its dead letters there, or reads that group.  The reader may not see that other subscription.
 */
CREATE OR REPLACE VIEW ruststream_internal.visible_contested WITH (security_barrier) AS
SELECT s.name
FROM ruststream_internal.visible_subscription AS s
WHERE s.dead_letter IS NOT NULL AND EXISTS (
	SELECT FROM ruststream_internal.subscription AS other
	WHERE other.queue = s.queue AND coalesce(other.group_name, other.name) <> s.group_name
		AND (other.dead_letter_group = s.dead_letter OR coalesce(other.group_name, other.name) IN (s.dead_letter, '*')))
OFFSET 0;

-- One row per subscription.  status and the views of statistics divide these columns.  Our programs read them here, to
-- count the rows only once.  A query for one subscription counts only its rows, so nothing in WITH may count rows.
CREATE OR REPLACE VIEW ruststream_internal.full_status WITH (security_barrier) AS
WITH stall AS MATERIALIZED (
	SELECT o.subscription_id, min(o.explanation) AS explanation FROM ruststream_internal.stalls() AS o GROUP BY 1),
-- A subscription has no row here if no heartbeat has come for a minute.
heard AS MATERIALIZED (
	SELECT o.subscription_id, count(*) FILTER (WHERE o.is_alive)::integer AS workers, max(o.rest) AS rest,
		max(age(o.xid)) FILTER (WHERE o.is_alive AND o.rest > '0') AS rest_xid_age,
		bool_or(o.is_alive AND o.stuck_slots > 0) AS has_stuck_slots
	FROM ruststream_internal.heartbeats() AS o GROUP BY 1),
contested AS MATERIALIZED (TABLE ruststream_internal.visible_contested),
retry_state AS MATERIALIZED (SELECT o AS state FROM ruststream_internal.view_retry_state AS o)
SELECT coalesce(s.name, orphan.name) AS subscription, coalesce(s.kind, 'change') AS kind, s.queue,
	coalesce(s.owner, orphan.owner) AS owner,
	overall.answer[1] AS state,
	ruststream_internal.status_explanation(s, verdict.answer, overall.answer, nodes.total,
		rate_limits => nullif(concat_ws(' and ', 'rate_limit of ' || options.rate_limit,
			'rate_limit_per_key of ' || options.rate_limit_per_key), '') || ' per ' || options.rate_period,
		ready => depth.ready, running => busy.running, dead => depth.dead, has_more_dead => cap.has_more_dead,
		dead_count => dead.count, redrive_call => queue_table.redrive_call, refusal => refused.explanation,
		suspects => suspects.text, uncounted => depth.uncounted, lacks_times => queue_table.lacks_times,
		floor_problem => queue_table.floor_problem, cascade_refusal => queue_table.cascade_refusal,
		failed_run => failed_run.explanation, retry_index => queue_table.retry_index) AS explanation,
	coalesce(counters.workers, 0) + coalesce(heard.workers, 0) + coalesce((nodes.total ->> 'workers')::integer, 0)
		AS workers,
	coalesce(s.workers, 0) AS workers_wanted,
	CASE WHEN depth.capped THEN depth.ready ELSE depth.ready - least(busy.running, depth.ready) END
		+ coalesce((nodes.total ->> 'ready')::bigint, 0) AS ready,
	depth.waiting + coalesce((nodes.total ->> 'waiting')::bigint, 0) AS waiting,
	busy.running + coalesce((nodes.total ->> 'running')::bigint, 0) AS running,
	depth.dead + coalesce((nodes.total ->> 'dead')::bigint, 0) AS dead,
	depth.capped OR (nodes.total ->> 'is_partial')::boolean IS TRUE AS capped,
	greatest(depth.oldest, (nodes.total ->> 'oldest')::interval) AS oldest,
	coalesce(counters.rate + (nodes.total ->> 'rate')::float8, counters.rate, (nodes.total ->> 'rate')::float8) AS rate,
	coalesce(counters.acked, 0) + coalesce((nodes.total ->> 'delivered')::bigint, 0) AS delivered,
	coalesce(counters.failed, 0) + coalesce((nodes.total ->> 'failed')::bigint, 0) AS failed,
	ruststream_internal.readable(
		CASE WHEN (nodes.total ->> 'last_error_at')::timestamptz > coalesce(last_failure.at, '-infinity')
			THEN nodes.total ->> 'last_error' ELSE last_failure.message END) AS last_error,
	greatest(last_failure.at, (nodes.total ->> 'last_error_at')::timestamptz) AS last_error_at,
	depth.progress,
	CASE WHEN NOT s.paused THEN depth.time_left END AS time_left,
	(runs.state).last_periodic_refresh_at,
	excused.rest, -- the part of a task's wait that a resting worker excuses
	overall.answer[1] IN ('ok', 'degraded', 'behind', 'paused', 'no_workers', 'standby') AS healthy,
	-- The reason why there are no counts, unless they are only missing during a lock.
	CASE WHEN depth.ready IS NULL AND depth.blocker IS NULL THEN depth.uncounted END AS uncounted
FROM ruststream_internal.visible_subscription AS s
	-- Add a row for the triggers of on_change that record for no subscription.  All its other facts are NULL.
	FULL JOIN (
		-- If a subscription has the name, add the table to keep it unique.
		SELECT concat(o.subscription, CASE
				WHEN o.subscription_id IS NOT NULL
					OR o.subscription IN (SELECT v.name FROM ruststream_internal.visible_subscription AS v)
				THEN ' on ' || o.relation END) AS name,
			min(pg_get_userbyid(o.owner))::name AS owner,
			format('the changes of %s are not recorded, because only the trigger exists. Call ruststream.derive or '
				'ruststream.on_change again, or drop the trigger. '
				'In the original database, ruststream.definitions() returns the calls.',
				string_agg(DISTINCT o.relation::text, ', ')) AS explanation
		FROM ruststream_internal.view_orphan AS o
		GROUP BY 1) AS orphan ON false
	LEFT JOIN ruststream_internal.subscription AS options ON options.id = s.id
	CROSS JOIN LATERAL ruststream_internal.no_workers(s.id) AS server (no_workers)
	LEFT JOIN ruststream_internal.counters() AS counters ON counters.subscription_id = s.id
	LEFT JOIN stall ON stall.subscription_id = s.id
	LEFT JOIN heard ON heard.subscription_id = s.id
	CROSS JOIN LATERAL ruststream_internal.depth(s.id) AS depth
	CROSS JOIN LATERAL (
		SELECT coalesce(sum(i.rows), 0)::bigint AS running,
			array_agg(i.row_id ORDER BY i.delivery_since) FILTER (WHERE s.is_member) AS ids,
			min(i.pid) FILTER (WHERE i.state = 'cancelled') AS cancelled_pid
		FROM ruststream_internal.workers() AS i
		WHERE i.subscription_id = s.id AND i.delivery_since IS NOT NULL) AS busy
	LEFT JOIN LATERAL (
		SELECT * FROM retry_state AS o
		WHERE s.kind IN ('change', 'view') AND (o.state).subscription_id = s.id
		OFFSET 0) AS runs ON true
	LEFT JOIN LATERAL (
		-- Without the group, the call would also repeat the dead tasks of other subscriptions.
		SELECT CASE
				WHEN q.group_column IS NULL THEN format('ruststream.redrive(%L)', s.queue)
				-- Only the user knows whose task such a row is, so redrive refuses to choose.
				WHEN q.headers_column IS NULL AND s.dead_letter IS NOT NULL
					AND (s.group_name = '*' OR s.name IN (TABLE contested))
				THEN format('ruststream.redrive(%L, ID, group_name => %s) for each task that came from that group',
					s.queue, coalesce(quote_literal(nullif(s.group_name, '*')), 'GROUP'))
				ELSE format('ruststream.redrive(%L, group_name => %L)', s.queue, s.group_name)
			END AS redrive_call,
			q.published_at_column IS NULL AND q.retry_after_column IS NULL AS lacks_times,
			q.locked_until_column IS NULL AND q.lock_key IS NULL AND NOT s.is_claimed AND options.batch_size IS NULL
				AND options.deliveries_per_commit = 1 AS can_share_commits,
			-- These subqueries run only once.  They usually save reading the catalogs for each queue.
			CASE WHEN s.kind = 'queue' AND (SELECT EXISTS (SELECT FROM pg_catalog.pg_publication))
				THEN ruststream_internal.identity_problem(q) END AS identity_problem,
			CASE WHEN server.no_workers IS DISTINCT FROM 'plain' THEN NULL
				WHEN (SELECT ruststream_internal.vacuum_blocker('1 s') IS NOT NULL)
				THEN ruststream_internal.floor_problem(q, least(options.max_wait, '1 min')) END AS floor_problem,
			-- The coordinator of Citus says this itself, so the answers of its nodes need not repeat it.
			CASE WHEN NOT (SELECT ruststream_internal.is_asked())
				THEN ruststream_internal.cascade_refusal(q) END AS cascade_refusal,
			CASE WHEN options.on_error IS DISTINCT FROM 'retry' OR NOT ruststream_internal.needs_retry_index(options, q)
					THEN NULL
				WHEN ruststream_internal.find_retry_index(q) IS NULL AND NOT ruststream_internal.is_asked()
				THEN ruststream_internal.index_remedy(q.relation, ruststream_internal.retry_index(q))
			END AS retry_index,
			-- Publishers use a queue's name, so their tasks go to the table that has taken it.
			(SELECT o.oid::regclass::text FROM pg_catalog.pg_class AS o
				WHERE o.relname = q.attached_as[2] AND o.relnamespace = to_regnamespace(quote_ident(q.attached_as[1]))
					AND o.oid <> s.queue AND o.relkind IN ('r', 'p')) AS successor
		FROM ruststream_internal.queue AS q
		WHERE q.relation = s.queue
		OFFSET 0) AS queue_table ON true
	LEFT JOIN LATERAL (
		-- A message can have a whole traceback, so show only its first line.
		SELECT regexp_replace(btrim(h.message, E'\r\n'), E'[\r\n].*', ' ..') AS message, h.at
		FROM ruststream_internal.failure_history AS h
		WHERE h.subscription_id = s.id AND s.is_member
		ORDER BY h.id DESC
		LIMIT 1) AS last_failure ON true
	LEFT JOIN LATERAL (
		SELECT CASE
			WHEN NOT s.is_member THEN 'a task cannot be claimed'
			WHEN count(*) OVER () = 1 THEN format('task %s cannot be claimed: %s', o.row_id, o.message)
			ELSE format('%s tasks cannot be claimed, such as task %s: %s', count(*) OVER (), o.row_id, o.message)
			END AS explanation
		FROM ruststream_internal.refused_row AS o
		WHERE o.subscription_id = s.id
		ORDER BY o.row_id
		LIMIT 1) AS refused ON true
	-- A schedule has one row for all its times, so depth() cannot see that the next time waits for an open run.
	LEFT JOIN LATERAL (
		SELECT clock_timestamp() - ruststream_internal.shown_next_time(
			o.schedule, o.time_zone, least(o.run_at, (
				-- While a run waits for the task of run_now, later times keep replacing it.  That task may repeat a
				-- time from long ago.
				SELECT min(greatest(p.run_at, o.ended_at)) FROM ruststream.schedule AS p
				WHERE p.name = o.name AND p.processed_at IS NULL AND p.delegated_run = p.run_at))) AS longest_wait,
			CASE WHEN o.attempt - busy.running > 3 THEN clock_timestamp() - o.run_at END AS stuck_age
		FROM ruststream.schedule AS o
		WHERE s.kind = 'schedule' AND o.id = s.name AND o.started_at > coalesce(o.ended_at, '-infinity')
		OFFSET 0) AS open_run ON true
	LEFT JOIN LATERAL (
		SELECT format('the run for %s %s: after the fix, run %s', o.run_at,
			CASE WHEN o.is_open THEN 'waits for a retry' ELSE 'has failed' END, o.remedy) AS explanation
		FROM ruststream_internal.failed_run AS o
		WHERE s.kind = 'schedule' AND o.name = s.name
		OFFSET 0) AS failed_run ON true
	-- In the plain edition, a task may wait for the next poll of a resting worker, which is no delay.  A long
	-- poll_interval also counts after the rest, because the worker then finds tasks that have waited for so long.
	CROSS JOIN LATERAL (
		SELECT CASE WHEN server.no_workers = 'plain' THEN greatest(heard.rest, '0',
			CASE WHEN s.kind = 'queue' AND options.poll_interval > '1 s' THEN options.poll_interval END,
			-- A worker learns of a new or resumed SQL handler only at its next poll, and has not reported it yet.
			-- So no wait counts while a rest lasts that began before the subscription's row was written.
			CASE WHEN heard.rest IS NULL AND NOT s.is_claimed
					AND age(options.xmin) BETWEEN 0 AND (SELECT max(o.rest_xid_age) FROM heard AS o)
				THEN greatest(depth.oldest, open_run.longest_wait) END)
			WHEN s.id IS NOT NULL THEN '0' END) AS excused (rest)
	-- A long backlog also sets "capped", although the dead tasks are all counted.
	CROSS JOIN LATERAL (SELECT depth.capped AND (depth.dead >= 10000 OR depth.ready + depth.waiting < 10000))
		AS cap (has_more_dead)
	CROSS JOIN LATERAL (SELECT concat(CASE WHEN cap.has_more_dead THEN 'at least ' END, depth.dead)) AS dead (count)
	CROSS JOIN LATERAL ruststream_internal.health_state(counters.is_failing, options.max_wait,
		-- depth() recognizes only the first task of a running batch.
		longest_wait => greatest(open_run.longest_wait,
			CASE WHEN depth.ready > busy.running OR depth.capped THEN depth.longest_wait END) - excused.rest,
		-- A standby, and a server that has not preloaded the library, cannot see the completions.
		idle => CASE WHEN server.no_workers IS DISTINCT FROM 'not_preloaded' AND NOT pg_is_in_recovery()
			THEN clock_timestamp() - coalesce(counters.progress_at, pg_postmaster_start_time())
				-- No task can complete during the wait that a rate limit imposes after a batch.
				- greatest(options.rate_period * coalesce(options.batch_size, 1) / options.rate_limit,
					options.rate_period / options.rate_limit_per_key, '0') END,
		-- If the count of the dead tasks has left out rows, those may be the subscription's own.
		has_dead => depth.dead > 0 OR depth.dead = 0 AND depth.uncounted IS NOT NULL OR 'failed' = (
			-- A schedule keeps no dead task, so its last result counts.  A run that will be retried has no result yet.
			SELECT o.result FROM ruststream_internal.schedule_run AS o
			WHERE s.kind = 'schedule' AND o.name = s.name AND o.result IN ('succeeded', 'failed') AND NOT EXISTS (
				SELECT FROM ruststream.schedule AS p
				WHERE p.id = o.row_id AND p.run_at = o.run_at AND p.processed_at IS NULL)
			ORDER BY o.number DESC LIMIT 1),
		stuck_age => coalesce(open_run.stuck_age, depth.stuck_age)) AS health (state)
	CROSS JOIN LATERAL ruststream_internal.status_verdict(s, s.queue::text, health.state,
		available => ruststream_internal.status_availability(s, s.queue::text, health.state,
			orphan => orphan.explanation, problem => depth.problem, broken => counters.broken, blocker => depth.blocker,
			stall => stall.explanation, identity_problem => queue_table.identity_problem,
			successor => queue_table.successor, no_workers => server.no_workers, lacks_slot => counters.lacks_slot,
			external_workers => heard.workers, served_at => counters.served_at, max_wait => options.max_wait,
			rest => excused.rest, ready => depth.ready, oldest => depth.oldest, uncounted => depth.uncounted,
			running => busy.running, cancelled_pid => busy.cancelled_pid, runs => runs.state),
		no_workers => server.no_workers, external_workers => heard.workers, max_wait => options.max_wait,
		ready => depth.ready, uncounted => depth.uncounted, longest_wait_id => depth.longest_wait_id,
		stuck_id => depth.stuck_id, running => busy.running, running_ids => busy.ids,
		cancelled_pid => busy.cancelled_pid, dead => depth.dead, dead_count => dead.count, dead_id => depth.dead_id,
		redrive_call => queue_table.redrive_call, refusal => refused.explanation,
		can_share_commits => queue_table.can_share_commits, next_run_wait => open_run.longest_wait,
		is_delegated => s.kind = 'schedule' AND s.name IN (
			SELECT o.name FROM ruststream.schedule AS o WHERE o.processed_at IS NULL AND o.delegated_run = o.run_at),
		-- A schedule never goes back, so it skips times after a clock that was ahead.  Ignore small corrections.
		postponed_until => (
			SELECT o.run_at FROM ruststream.schedule AS o
			WHERE s.kind = 'schedule' AND o.id = s.name AND o.run_at > ruststream_internal.shown_next_time(
				o.schedule, o.time_zone, clock_timestamp() + interval '5 min'))) AS judged (answer)
	CROSS JOIN LATERAL ruststream_internal.status_stuck(s.id, judged.answer, heard.has_stuck_slots) AS verdict (answer)
	-- One bad worker among good ones may cause no state, so a recent failure suffices.
	CROSS JOIN LATERAL (
		SELECT ruststream_internal.status_suspects(s.id, array_agg(h.at), array_agg(h.function), array_agg(h.worker))
		FROM (
			SELECT o.at, o.function, o.worker FROM ruststream_internal.failure_history AS o
			WHERE o.subscription_id = s.id AND s.is_member AND s.is_claimed
				AND (verdict.answer[1] = 'failing' OR last_failure.at > statement_timestamp() - interval '5 min')
			ORDER BY o.id DESC
			LIMIT 100) AS h) AS suspects (text)
	-- The server calls this function at most once per query, and only if the query selects a distributed queue.
	LEFT JOIN LATERAL (
		SELECT o.total, o.total ->> 'state' AS state FROM ruststream_internal.totals_of_nodes() AS o
		WHERE o.subscription_id = s.id
			AND to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL AND ruststream_internal.has_shards(s.queue)
		OFFSET 0) AS nodes ON true
	CROSS JOIN LATERAL (
		SELECT CASE
			WHEN nodes.state IS NULL THEN verdict.answer
			-- A coordinator without shards needs no workers.
			WHEN ruststream_internal.urgency(nodes.state) > ruststream_internal.urgency(verdict.answer[1])
				OR NOT (nodes.total ->> 'has_shards')::boolean AND verdict.answer[1] IN ('unserved', 'no_slot')
			THEN ARRAY[nodes.state, nodes.total ->> 'explanation']
			ELSE verdict.answer
		END AS answer) AS overall;
