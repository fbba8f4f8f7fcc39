/*
 * The measured metrics of derived tables.
 */

-- Return the metrics of this database's subscriptions, from shared memory.
CREATE OR REPLACE FUNCTION ruststream_internal.view_metrics()
RETURNS TABLE (subscription_id integer, runs bigint, full_refreshes bigint, reason text, changes bigint,
	rows_written bigint, total_time interval, busy double precision)
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_view_metrics';

/*
 * The state of each target whose subscription the user sees.  The lag is 0 if no change waits.  It is NULL if the log
 * could not be read, or if changes may be missing from an empty log.
 */
CREATE OR REPLACE VIEW ruststream_internal.target_state WITH (security_barrier) AS
WITH named AS MATERIALIZED (SELECT v.name, v.target FROM ruststream_internal.visible_subscription AS v)
SELECT (SELECT n.target FROM named AS n WHERE n.name = s.subscription) AS target,
	s.subscription, s.state,
	coalesce(s.oldest, CASE WHEN s.ready = 0 AND s.state <> 'broken' THEN interval '0' END) AS lag,
	s.progress, s.time_left, s.last_periodic_refresh_at
FROM ruststream_internal.full_status AS s
WHERE s.kind IN ('change', 'view');

-- Return the state and the lag of a target.  state_for_reader calls this as the extension's owner.
CREATE OR REPLACE FUNCTION ruststream_internal.state_of_target(target regclass, OUT state text, OUT lag interval)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	wanted CONSTANT pg_catalog.text := (
		SELECT v.name FROM ruststream_internal.visible_subscription AS v WHERE v.target = $1);
BEGIN
	SELECT t.state, t.lag INTO state, lag FROM ruststream_internal.target_state AS t WHERE t.subscription = wanted;
END $$;

-- Return the same if the caller may select from the target, and otherwise NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.state_for_reader(target regclass, OUT state text, OUT lag interval)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_state_for_reader';

-- One row per target.  A mere reader gets no counts, because they tell about rows that the view or a policy hides.
CREATE OR REPLACE VIEW ruststream.stat_view WITH (security_barrier) AS
WITH seen AS MATERIALIZED (TABLE ruststream_internal.target_state)
SELECT d.target, s.state, s.lag,
	coalesce(f.runs, 0) AS runs,
	coalesce(f.full_refreshes, 0) AS full_refreshes,
	f.reason AS last_full_refresh_reason,
	coalesce(f.changes, 0) AS changes,
	coalesce(f.rows_written, 0) AS rows_written,
	coalesce(f.total_time, '0') AS total_time,
	coalesce(f.busy, 0) AS busy,
	s.progress, s.time_left, s.last_periodic_refresh_at
FROM seen AS s
	JOIN ruststream_internal.derived AS d ON d.target = s.target
	LEFT JOIN ruststream_internal.view_metrics() AS f ON f.subscription_id = d.subscription_id
UNION ALL
SELECT d.target, r.state, r.lag, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
FROM ruststream_internal.derived AS d
	CROSS JOIN LATERAL ruststream_internal.state_for_reader(d.target) AS r
WHERE d.subscription_id NOT IN (SELECT v.id FROM ruststream_internal.visible_subscription AS v)
	AND r.state IS NOT NULL;
