/*
 * What ruststream.status and ruststream.why say about a subscription of on_change.
 */

-- Return the reason why a subscription may miss changes, followed by the remedy, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.change_problem(subscription_id integer)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	hint pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.log_check(subscription_id);
	RETURN ruststream_internal.log_lost(subscription_id) || '. Delete the results of keys that no longer exist, then call ruststream.refresh.';
EXCEPTION
	WHEN lock_not_available THEN
		RAISE;
	WHEN OTHERS THEN
		GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
		RETURN concat_ws('. ', SQLERRM, nullif(hint, ''));
END $$;

/*
 * Count the recorded rows and keys, for depth.  A key may be counted twice, and running keys are included.  An entry
 * for a whole source counts as one.  Read at most 10,000 entries per lane, but 100,000 of the bulk lane, whose entries are large.
 *
 * progress and time_left are about the entries that have a total.  Those of one result have the same time.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_depth(subscription_id integer, OUT ready bigint, OUT waiting bigint, OUT capped boolean,
	OUT oldest interval, OUT problem text, OUT progress double precision, OUT time_left interval)
RETURNS record
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	now CONSTANT pg_catalog.timestamptz := clock_timestamp();
	since pg_catalog.timestamptz;
	spent interval;
BEGIN
	problem := ruststream_internal.change_problem($1);
	WITH entry AS (
		SELECT l.lane, c.rows, c.due, c.total, c.is_whole, c.number = l.most AS is_last, l.lane <> 'failed' OR c.due <= now AS is_due
		FROM (VALUES ('live', 10000), ('rest', 10000), ('failed', 10000), ('bulk', 100000)) AS l (lane, most),
			LATERAL (SELECT greatest(o.rows, 1) AS rows, o.due, o.total, o.vals IS NULL AS is_whole, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS number
				FROM ruststream_internal.change AS o WHERE o.subscription_id = $1 AND o.lane = l.lane LIMIT l.most) AS c),
	result AS (
		SELECT e.due, greatest(max(e.total), sum(e.rows)) AS total, sum(e.rows) AS remaining FROM entry AS e WHERE e.total > 0 GROUP BY e.due)
	SELECT coalesce(sum(e.rows) FILTER (WHERE e.is_due), 0), count(*) FILTER (WHERE NOT e.is_due), coalesce(bool_or(e.is_last OR e.is_whole), false),
		min(e.due) FILTER (WHERE e.is_due AND isfinite(e.due)),
		CASE WHEN bool_or(e.is_last AND e.lane = 'bulk') THEN NULL WHEN bool_or(e.is_whole) THEN 0
			ELSE (SELECT 1 - sum(r.remaining) / sum(r.total) FROM result AS r) END,
		(SELECT now - min(r.due) FROM result AS r WHERE isfinite(r.due) AND r.due <= now)
		INTO ready, waiting, capped, since, progress, spent
		FROM entry AS e;
	oldest := now - least(since, CASE WHEN since IS NOT NULL THEN now END);
	-- At first, finding the keys has taken most of the time, so an estimate would be far too long.
	IF progress >= 0.01 OR progress > 0 AND spent > '10 s' THEN
		time_left := justify_hours(make_interval(secs => ceil(date_part('epoch', spent) * (1 - progress) / progress)));
	END IF;
END $$;

/*
 * Return the first 10,000 entries of each lane, for ruststream.why, and the time until which min_interval delays the live lane.
 * An entry that a run has taken gets the lane "running".  Entries behind a lane's first 100,000 rows, and the last
 * one, lose their values, so they stand for any key.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_peek(subscription_id integer, OUT entries ruststream_internal.change[], OUT live_after timestamptz)
RETURNS record
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
AS $$
SELECT ARRAY(
		SELECT ROW($1, CASE WHEN c.taker IN (SELECT k.transactionid FROM pg_locks AS k) THEN 'running' ELSE c.lane END, c.slice, c.due, NULL, c.cause,
			c.attempt, c.source_id, NULL, NULL, c.rows, CASE WHEN c.rows_before < 100000 AND c.number < 10000 THEN c.vals END, false)::ruststream_internal.change
		FROM unnest('{live, rest, bulk, failed}'::text[]) AS l (lane),
			LATERAL (SELECT o.*, o.xmax AS taker, sum(o.rows) OVER w - o.rows AS rows_before, row_number() OVER w AS number
				FROM ruststream_internal.change AS o WHERE o.subscription_id = $1 AND o.lane = l.lane
				WINDOW w AS (ORDER BY o.slice, o.due ROWS UNBOUNDED PRECEDING) LIMIT 10000) AS c),
	(SELECT max(l.live_at + s.min_interval) FROM ruststream_internal.subscription AS s JOIN ruststream_internal.slice AS l ON l.subscription_id = s.id WHERE s.id = $1);
$$;

/*
 * Return the entry with this key that runs first, and the number of rows before it in its lane.  entry is NULL if none
 * has the key.  The key is written as in ruststream.failure.  key_query returns it, for ruststream.refresh.
 *
 * Values of other types than the built-in ones are compared as texts, because their casts could run a user's code as the caller.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.find_key(types oid[], entries ruststream_internal.change[], key text,
	OUT entry ruststream_internal.change, OUT ahead bigint, OUT key_query text)
RETURNS record
LANGUAGE plpgsql
AS $$
DECLARE
	vals pg_catalog.text[] := ARRAY[key];
	compared pg_catalog.text[];
	literals pg_catalog.text;
	place integer;
BEGIN
	IF cardinality(types) > 1 THEN
		vals := CASE WHEN key LIKE '{%}' THEN key::text[] END;
	END IF;
	IF cardinality(vals) IS DISTINCT FROM cardinality(types) THEN
		RAISE invalid_parameter_value USING MESSAGE = format('the key has %s columns', cardinality(types)), HINT = 'Write it like an array: ''{1,a}''.';
	END IF;
	SELECT array_agg(c.type ORDER BY k.n), string_agg(format('%L::%s', k.value, c.type), ', ' ORDER BY k.n),
		'SELECT ' || string_agg(format('%L::%s', k.value, format_type(t.oid, -1)), ', ' ORDER BY k.n)
		INTO compared, literals, key_query
		FROM unnest(types, vals) WITH ORDINALITY AS k (type, value, n) JOIN pg_type AS t ON t.oid = k.type,
			LATERAL (SELECT CASE t.typnamespace WHEN 'pg_catalog'::regnamespace THEN format_type(t.oid, -1) ELSE 'text' END) AS c (type);
	EXECUTE format($find$
		SELECT e.ordinality FROM unnest($1) WITH ORDINALITY AS e
		WHERE CASE WHEN e.source_id IS NULL THEN EXISTS (SELECT FROM %s WHERE (%s) = (%s)) END
		ORDER BY array_position('{running, live, rest, bulk, failed}', e.lane), e.due LIMIT 1 $find$,
		ruststream_internal.unpack('e.vals', cardinality(types)), ruststream_internal.list('v.c%s::%s', cardinality(types), compared), literals)
		INTO place USING entries;
	entry := entries[place];
	SELECT coalesce(sum(e.rows), 0) INTO ahead FROM unnest(entries) WITH ORDINALITY AS e WHERE e.lane = entry.lane AND e.ordinality < place;
END $$;

-- Implement ruststream.why for a key of a subscription of on_change.
CREATE OR REPLACE FUNCTION ruststream_internal.why_key(queue regclass, task text, subscription text, key text,
	OUT explanation text, OUT cause text, OUT remedy text)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	id integer;
	log pg_catalog.record;
	status pg_catalog.record;
	hit pg_catalog.record;
	answer pg_catalog.text[];
BEGIN
	IF num_nonnulls(queue, task) > 0 OR num_nulls(subscription, key) > 0 THEN
		RAISE invalid_parameter_value USING MESSAGE = 'ruststream.why needs either a queue and an id, or a subscription and a key',
			HINT = 'For a key, write ruststream.why(subscription => ''name'', key => ''1'').';
	END IF;
	id := ruststream_internal.follower(subscription);
	SELECT * INTO log FROM ruststream_internal.log_peek(id);
	SELECT t.state, t.explanation INTO status FROM ruststream.status AS t WHERE t.subscription = $3;
	IF status.state IN ('copied', 'paused', 'locked', 'broken') THEN
		cause := CASE status.state WHEN 'locked' THEN 'table_locked' ELSE status.state END;
		explanation := format('Subscription %s is %s.', subscription, concat_ws(': ', status.state, rtrim(status.explanation, '.')));
		remedy := CASE WHEN cause IN ('copied', 'paused') THEN format('SELECT ruststream.resume(%L)', subscription) END;
		RETURN;
	END IF;
	SELECT * INTO hit FROM ruststream_internal.find_key(
		coalesce((ruststream_internal.log_derived(id)).run_types, ruststream_internal.key_types_of(ruststream_internal.function_of(id)), '{}')::oid[], log.entries, key);
	answer := CASE
		WHEN (hit.entry).lane = 'running' THEN ARRAY['running', format('A run has taken key %s.', key)]
		WHEN (hit.entry).lane = 'failed' AND (hit.entry).due > clock_timestamp() THEN ARRAY['failed',
			format('Key %s has failed%s. Attempt %s is due at %s.', key,
				(SELECT ': ' || f.message FROM ruststream.failure AS f WHERE f.subscription = $3
					AND f.id IN ((hit.entry).vals[1][1], ARRAY(SELECT unnest((hit.entry).vals))::text) ORDER BY f.at DESC LIMIT 1),
				(hit.entry).attempt, date_trunc('second', (hit.entry).due)),
			format('SELECT ruststream.refresh(%L, %L)', subscription, hit.key_query)]
		WHEN (hit.entry).lane IS NULL AND NOT EXISTS (SELECT FROM unnest(log.entries) AS e WHERE e.source_id IS NOT NULL OR e.vals IS NULL) THEN
			ARRAY['finished', format('No committed change waits for key %s.', key)]
		WHEN (hit.entry).lane IS NULL THEN ARRAY['unmapped',
			format('Key %s may be among waiting changes whose keys are not known here: a backfill, a refresh, or rows for a key_query.', key)]
		WHEN (hit.entry).lane = 'live' AND log.live_after > clock_timestamp() THEN ARRAY['min_interval',
			format('Key %s waits for min_interval, at most until %s.', key, date_trunc('second', log.live_after))]
		ELSE ARRAY['ready', format('Key %s waits among the %s, behind about %s rows and keys.', key,
			CASE (hit.entry).lane WHEN 'live' THEN 'live changes' WHEN 'bulk' THEN 'keys of large changes' ELSE 'keys that runs have put back' END, hit.ahead)]
	END;
	IF answer[1] IN ('unmapped', 'ready') AND status.state IN ('no_workers', 'unserved', 'workers_off', 'standby', 'no_slot') THEN
		answer := ARRAY[CASE status.state WHEN 'no_slot' THEN 'no_slot' ELSE 'no_workers' END,
			format('%s Subscription %s has no workers (%s).', answer[2], subscription, status.explanation),
			CASE WHEN status.state <> 'standby' THEN format('CALL ruststream.drain(%L)', subscription) END];
	END IF;
	cause := answer[1];
	explanation := answer[2];
	remedy := answer[3];
END $$;
