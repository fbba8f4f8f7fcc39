/*
 * Request a run of a schedule, and repair a failed run without doing its work twice.
 *
 * A request for a time adds no run if a row of ruststream.schedule is going to run that time anyway.  It does not lock
 * the schedule's own row, because a running run could then not commit before the caller does.  Instead, concurrent
 * requests for one time compute the same id for the extra run, so only one of them can insert it.
 */

-- Return true if an open row of ruststream.schedule runs the time "at" without a further request.
CREATE OR REPLACE FUNCTION ruststream_internal.will_run(r ruststream.schedule, at timestamptz)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	unpaused pg_catalog.tstzmultirange :=
		multirange(tstzrange(NULL, least(clock_timestamp(), r.paused_at), '(]')) - r.pauses;
BEGIN
	IF r.schedule IS NULL OR at < r.run_at THEN
		RETURN at = r.run_at;
	ELSIF at = r.delegated_run THEN
		RETURN true;
	END IF;
	RETURN unpaused @> at
		AND at IN (r.run_at, ruststream_internal.shown_next_time(r.schedule, r.time_zone, at - interval '1 us'))
		-- Without catch_up, a later time that is due replaces this one.
		AND (r.catch_up OR NOT EXISTS (
			SELECT FROM unnest(unpaused * multirange(tstzrange(at, NULL, '()'))) AS later (times)
			WHERE later.times @> ruststream_internal.shown_next_time(r.schedule, r.time_zone, lower(later.times))));
END $$;

/*
 * Add an extra run for the time "at", and return true, unless a run has this id.  Delete the extra runs that had
 * finished before the request.  One that has finished since then may stem from a concurrent request for this time.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.add_run(name text, id text, at timestamptz, requested_at timestamptz)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	DELETE FROM ruststream.schedule AS r WHERE r.name = $1 AND r.processed_at < requested_at;
	INSERT INTO ruststream.schedule (id, name, catch_up, run_at, due) VALUES ($2, $1, false, at, requested_at)
	ON CONFLICT DO NOTHING;
	RETURN FOUND;
END $$;

-- Let the run for the time "at" start, unless it is running or has succeeded.  Return the result of run_now.
CREATE OR REPLACE FUNCTION ruststream_internal.request_time(name text, at timestamptz, requested_at timestamptz)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	run pg_catalog.record;
BEGIN
	-- One snapshot must show both the rows and the history, because a run can finish at any moment.
	SELECT o.id, o.delegated_run = at AS is_delegated,
		(SELECT l.result FROM ruststream_internal.last_run(o.id) AS l WHERE l.run_at = at) AS result,
		h.has_succeeded, h.is_running
	INTO run
	FROM (
		SELECT bool_or(x.result = 'succeeded'), bool_or(x.result = 'running')
		FROM ruststream_internal.schedule_run AS x WHERE x.name = $1 AND x.run_at = at) AS h (has_succeeded, is_running)
		LEFT JOIN ruststream.schedule AS o
			ON o.name = $1 AND o.processed_at IS NULL AND ruststream_internal.will_run(o, at);

	-- A run of a Node cron succeeds when it has enqueued its task.  Only its handler can see how that task has ended.
	-- A handler of version 0.4, which returns void, does not look.
	IF run.has_succeeded AND NOT EXISTS (
		SELECT FROM ruststream_internal.subscription AS s
		WHERE s.name = $1 AND starts_with(s.handler, 'ruststream_jobs.')
			AND NOT EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = s.handler_oid AND p.prorettype = 'void'::regtype))
	THEN
		RETURN 'succeeded';
	ELSIF run.is_running THEN
		RETURN 'running';
	-- Only the handler can make the retry of its task due.  It does that in an extra run, which then adds no task.
	ELSIF run.id IS NULL OR run.is_delegated AND run.result = 'failed' THEN
		IF ruststream_internal.add_run(name, ruststream_internal.single_run_id(name, at), at, requested_at)
			AND run.id IS NULL
		THEN
			RETURN 'added';
		END IF;
	ELSE
		UPDATE ruststream.schedule AS r SET due = requested_at
		WHERE r.id = run.id AND r.run_at = at AND r.due > requested_at;
	END IF;
	RETURN 'due';
END $$;

/*
 * Do the work of run_now, and return its result.  "at" is NULL if the caller has named no time.  The caller must own
 * our tables.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.request_run(name text, at timestamptz)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_paused boolean;
	own ruststream.schedule;
	now pg_catalog.timestamptz;
	result pg_catalog.text;
BEGIN
	SELECT s.paused INTO is_paused FROM ruststream_internal.subscription AS s WHERE s.name = $1 FOR KEY SHARE;
	IF NOT FOUND THEN
		RAISE undefined_object USING MESSAGE = format('schedule "%s" does not exist', name);
	END IF;
	now := clock_timestamp();
	IF at NOT BETWEEN 'epoch' AND now THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('schedule "%s" cannot repeat the time %s', name, at),
			DETAIL = 'The time must lie between 1970 and now.',
			HINT = 'Pass a run_at from the view ruststream.schedule_runs, or leave out the time.';
	END IF;

	SELECT * INTO own FROM ruststream.schedule AS r WHERE r.id = $1;
	IF at IS NOT NULL THEN
		result := ruststream_internal.request_time(name, at, now);
	ELSIF own.attempt = 1 OR own.run_at > own.paused_at
		OR (ruststream_internal.last_run(own.id)).result = 'running'
	THEN
		-- No retry waits.  All requests during one pause have the same id, and a copy's pause begins at -infinity.
		PERFORM ruststream_internal.add_run(name,
			ruststream_internal.single_run_id(name, greatest(coalesce(own.paused_at, now), 'epoch')), now, now);
		result := 'added';
	ELSIF ruststream_internal.will_run(own, own.run_at) THEN
		result := ruststream_internal.request_time(name, own.run_at, now);
	ELSE
		result := 'due'; -- a later time, which replaces the retry
	END IF;

	IF is_paused AND result IN ('added', 'due') THEN
		RAISE NOTICE object_not_in_prerequisite_state USING
			MESSAGE = format('schedule "%s" is paused, so the run waits', name),
			HINT = format('Run SELECT ruststream.resume(%L) to start it.', name);
	END IF;
	RETURN result;
END $$;
