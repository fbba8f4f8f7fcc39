/*
 * Find the failed run of a schedule, and its remedy, for the status and for "why".
 */

/*
 * The run that each schedule needs to have repaired: the newest run with a result, if it has failed.  is_open is true
 * if a further attempt follows.  The remedy names the time, because that attempt can succeed before the call.
 */
CREATE OR REPLACE VIEW ruststream_internal.failed_run WITH (security_barrier) AS
SELECT own.name, r.run_at, o.id IS NOT NULL AS is_open,
	format('SELECT ruststream.run_now(%L, at => %L)', own.name, to_json(r.run_at) #>> '{}') AS remedy
FROM ruststream.schedule AS own
	CROSS JOIN LATERAL (
		SELECT * FROM ruststream_internal.schedule_run AS x
		WHERE x.name = own.name AND x.result IN ('succeeded', 'failed')
			-- The repetition of an earlier time must not hide a waiting retry.
			AND (x.run_at = own.run_at OR own.attempt = 1 OR own.due <= now())
		ORDER BY x.number DESC
		LIMIT 1) AS r
	LEFT JOIN ruststream.schedule AS o
		ON o.id = r.row_id AND o.run_at = r.run_at AND o.processed_at IS NULL AND o.started_at IS NOT NULL
WHERE own.id = own.name AND r.result = 'failed';

/*
 * Return the explanation and the remedy of "why" for a row of ruststream.schedule that is not due.  A schedule that
 * only waits for its next time has no remedy, because a further run would repeat the work of a repaired one.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.explain_schedule(id text, failure text)
RETURNS text[]
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE
	WHEN r.delegated_run = r.run_at AND f.is_open IS NOT TRUE THEN
		ARRAY[format('The run for %s waits for its task to finish.', r.run_at), NULL]
	WHEN r.delegated_run = r.run_at THEN
		ARRAY[format('The task of the run for %s waits for a retry.%s', r.run_at, failure), f.remedy]
	WHEN r.started_at > coalesce(r.ended_at, '-infinity') AND r.run_at <= r.started_at THEN
		ARRAY[format('The run for %s waits for its next attempt at %s.%s', r.run_at, t.due, failure),
			format('SELECT ruststream.run_now(%L, at => %L)', r.name, to_json(r.run_at) #>> '{}')]
	WHEN f.run_at IS NOT NULL THEN
		ARRAY[format('The run for %s has failed, and the next run is not due until %s.%s', f.run_at, t.due, failure),
			f.remedy]
	ELSE ARRAY[format('The next run is not due until %s.', t.due), NULL] END
FROM ruststream.schedule AS r
	CROSS JOIN date_trunc('second', r.due) AS t (due)
	LEFT JOIN ruststream_internal.failed_run AS f ON f.name = r.name
WHERE r.id = $1;
$$;
