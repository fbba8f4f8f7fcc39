/*
 * What ruststream.status and ruststream.why say about a subscription of on_change.
 */

-- Return the reason why a subscription may miss changes, followed by the remedy, or NULL.
CREATE OR REPLACE FUNCTION ruststream.internal_change_problem(subscription_id integer)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	hint text;
BEGIN
	PERFORM ruststream.internal_log_check(subscription_id);
	RETURN ruststream.internal_log_lost(subscription_id) || '. Delete the results of keys that no longer exist, then call ruststream.refresh.';
EXCEPTION
	WHEN lock_not_available THEN
		RAISE;
	WHEN OTHERS THEN
		GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
		RETURN concat_ws('. ', SQLERRM, nullif(hint, ''));
END $$;

/*
 * Count the recorded rows and keys, for internal_depth.  A key may be counted twice, and running keys are included.  An entry
 * for a whole source counts as one.  Read at most 10,000 entries per lane, but 100,000 of the bulk lane, whose entries are large.
 *
 * progress and time_left are about the entries that have a total.  Those of one result have the same time.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_log_depth(subscription_id integer, OUT ready bigint, OUT waiting bigint, OUT capped boolean,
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
	now CONSTANT timestamptz := clock_timestamp();
	since timestamptz;
	spent interval;
BEGIN
	problem := ruststream.internal_change_problem($1);
	WITH entry AS (
		SELECT l.lane, c.rows, c.due, c.total, c.is_whole, c.number = l.most AS is_last, l.lane <> 'failed' OR c.due <= now AS is_due
		FROM (VALUES ('live', 10000), ('rest', 10000), ('failed', 10000), ('bulk', 100000)) AS l (lane, most),
			LATERAL (SELECT greatest(o.rows, 1) AS rows, o.due, o.total, o.vals IS NULL AS is_whole, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS number
				FROM ruststream.change AS o WHERE o.subscription_id = $1 AND o.lane = l.lane LIMIT l.most) AS c),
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
	time_left := justify_hours(make_interval(secs => ceil(date_part('epoch', spent) * (1 - progress) / nullif(progress, 0))));
END $$;
