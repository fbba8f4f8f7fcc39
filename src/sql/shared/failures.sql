/*
 * Read the failures of single tasks, without reading the whole history of their subscription.
 */

-- Return the failures of a task.  OFFSET 0 keeps the planner from choosing the index of the subscriptions.
CREATE OR REPLACE FUNCTION ruststream_internal.failures_of(subscription_id integer, row_id text)
RETURNS SETOF ruststream_internal.failure_history
LANGUAGE plpgsql STABLE ROWS 1
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
BEGIN
	RETURN QUERY SELECT *
		FROM (SELECT * FROM ruststream_internal.failure_history AS h WHERE h.row_id = $2 OFFSET 0) AS f
		WHERE f.subscription_id = $1;
END $$;

-- Return the attempts of these tasks that have lost their lease, or NULL.  "at" is a Unix time.
CREATE OR REPLACE FUNCTION ruststream_internal.lost_attempts_of(subscription_id integer, ids text[])
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
	RETURN (SELECT jsonb_agg(jsonb_build_object(
			'id', t.id, 'attempt', f.attempt, 'worker', f.worker, 'at', extract(epoch FROM f.at)))
		FROM unnest(ids) AS t (id), ruststream_internal.failures_of($1, t.id) AS f WHERE f.sqlstate = '55R01');
END $$;
