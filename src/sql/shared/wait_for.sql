/*
 * The check that wait_for repeats for a queue.  It reads the status, which also has the tasks on the nodes of Citus.
 */

/*
 * Return true if no task of a subscription is due or running.  "timeout" is NULL until it has passed.  This runs as
 * the caller.
 *
 * Errors: 42501 the caller does not see the subscription, 55000 the subscription cannot deliver, its tasks cannot be
 * counted, or the timeout has passed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_drained(subscription text, timeout interval)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s pg_catalog.record;
BEGIN
	SELECT o.state, o.explanation, o.ready, o.running, o.oldest, o.last_error, o.uncounted INTO s
		FROM ruststream_internal.full_status AS o WHERE o.subscription = $1;
	IF NOT FOUND THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('must be a member of the owner of subscription "%s"', subscription),
			HINT = 'Use a role that sees the subscription in ruststream.status.';
	ELSIF s.state IN ('paused', 'copied', 'broken') THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" is %s', subscription, concat_ws(': ', s.state, s.explanation)),
			HINT = CASE s.state WHEN 'broken' THEN 'Fix that cause. ruststream.status shows when it is gone.'
				ELSE format('Run SELECT ruststream.resume(%L).', subscription) END;
	ELSIF s.uncounted IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('cannot count the tasks of subscription "%s": %s', subscription, s.uncounted),
			HINT = 'Fix that cause, or poll the queue for the tasks that you expect.';
	-- The counts may stop before the first due task, but "oldest" does not.  In these states, some rows were not read.
	ELSIF s.ready = 0 AND s.running = 0 AND s.oldest IS NULL AND s.state NOT IN ('locked', 'unreachable') THEN
		RETURN true;
	ELSIF timeout IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" has not finished its tasks within %s', subscription, timeout),
			DETAIL = concat_ws(' ', format('Its state is %s.', concat_ws(': ', s.state, s.explanation)),
				'Tasks ready: ' || s.ready || ', running: ' || s.running || '.', 'Last error: ' || s.last_error),
			HINT = 'Check that a worker is running. Then ask ruststream.why about a task, or raise the timeout.';
	END IF;
	RETURN false;
END $$;
