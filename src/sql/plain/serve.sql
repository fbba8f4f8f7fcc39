/*
 * The calls of "ruststream work" and of the Python worker.  Such a worker has one poller, which calls due_handlers, and
 * a pool of sessions, each of which calls serve for one time slice of one subscription.
 */

/*
 * Return the subscriptions and schedules whose SQL handlers the caller should run: those in "names", or if that is NULL
 * all that want workers.  "workers" is the most sessions that one may have.  is_due is true if a time slice may find
 * work.  Errors: 25006 on a read-only server.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.due_handlers(
	names text[], path text DEFAULT pg_catalog.current_setting('search_path'))
RETURNS TABLE (name text, workers integer, is_due boolean, has_timeout boolean, poll_interval_ms integer)
LANGUAGE plpgsql ROWS 10
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.refuse_read_only('work'), ruststream_internal.check_caller(NULL);
	-- Wait for an upgrade here, because a poll waits for no lock.
	LOCK ruststream_internal.subscription, ruststream_internal.memo IN ACCESS SHARE MODE;
	RETURN QUERY
	SELECT s.name, greatest(s.workers, 1), s.id = ANY (p.due), s.timeout IS NOT NULL,
		ceil(ruststream_internal.seconds(least(s.poll_interval, '1 s')) * 1000)::integer
	FROM ruststream_internal.poll(path, names, NULL) AS p
		JOIN ruststream_internal.subscription AS s ON s.id = ANY (p.served);
END $$;

/*
 * Set the session's statement_timeout for the next call of serve, because a CALL cannot start a timer for itself.  The
 * worker sends BEGIN, this call, COMMIT and serve in one pipeline, so that a pooler gives all of them to one session.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.set_timer(subscription text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	timeout interval := (ruststream_internal.subscription_found(subscription)).timeout;
BEGIN
	IF timeout IS NOT NULL THEN
		PERFORM set_config('statement_timeout',
			least(ceil(ruststream_internal.seconds(timeout) * 1000) + 500, 2147483647)::text, false);
	END IF;
END $$;

/*
 * Run one time slice of a subscription.  Return in wait_ms how long the subscription needs no further slice, which is 0
 * if tasks may be left.  A worker that shuts down holds the advisory lock stop_key in another session while it cancels
 * this call, so that the task loses no attempt.  Errors: 57014 after a cancel or a timeout.
 */
CREATE OR REPLACE PROCEDURE ruststream_internal.serve(subscription text, stop_key bigint, INOUT wait_ms integer)
LANGUAGE plpgsql
AS $$
DECLARE
	state ruststream_internal.state;
BEGIN
	RESET statement_timeout;
	COMMIT;
	PERFORM ruststream_internal.check_caller(NULL);
	state := ruststream_internal.new_state(
		(ruststream_internal.subscription_found(subscription)).id, true, pg_catalog.current_setting('search_path'));
	CALL ruststream_internal.run_slice(state, pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) '100 ms');
	wait_ms := CASE WHEN state.broken_at IS NOT NULL THEN 1000
		WHEN state.is_idle AND NOT state.has_delivered THEN 100 ELSE 0 END;
END $$;
