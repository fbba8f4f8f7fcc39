/*
 * Decide whether a cancel or a timeout is the failure of the task that it interrupts.
 *
 * PL/pgSQL cannot start a timer.  The only one is the statement_timeout of the whole CALL, which fires once.  So an
 * interruption also ends the CALL, after the task has been settled.
 *
 * Twin: src/backend/delivery/interrupt.c
 */

-- Return the statement_timeout of the session, or NULL if there is none.
CREATE OR REPLACE FUNCTION ruststream_internal.statement_timer()
RETURNS interval
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN make_interval(secs => extract(epoch FROM nullif(current_setting('statement_timeout')::interval, '0')));
END $$;

/*
 * Return true if an interruption costs a task no attempt, because the worker shuts down, or because the task did not
 * get its time.  "began" is the start of the task's handler.
 *
 * A task that is really too slow must not be excused for ever.  So the first task of a CALL has no excuse, and after a
 * free start, half of the timer must suffice.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_excused(
	state ruststream_internal.state, s ruststream_internal.subscription, d ruststream_internal.delivery,
	began timestamptz)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	had_free_start boolean := coalesce(state.transients ? d.id, false);
	-- The timer can start a little before statement_timestamp().
	has_timed_out boolean := clock_timestamp() - statement_timestamp() >= state.timer * 0.9;
BEGIN
	IF d.is_overdue THEN
		RETURN false;
	ELSIF NOT pg_try_advisory_xact_lock_shared(state.stop_key) THEN
		RETURN true;
	ELSIF has_timed_out IS NOT TRUE THEN
		RETURN false;
	-- Our own work has taken longer than the margin of set_timer(), as it can in a new session.
	ELSIF state.stop_key IS NOT NULL AND s.timeout IS NOT NULL THEN
		RETURN NOT had_free_start;
	END IF;
	RETURN state.has_earlier_tasks
		AND began - statement_timestamp() > state.timer * CASE WHEN had_free_start THEN 0.5 ELSE 0.1 END;
END $$;

/*
 * Return the state after an error of a delivery.  If the error is an interruption, the state ends the CALL, and says
 * whether the task is excused.  is_first is false for the later deliveries of a shared commit.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.note_interruption(
	state ruststream_internal.state, s ruststream_internal.subscription, d ruststream_internal.delivery,
	error ruststream_internal.error, began timestamptz, is_first boolean)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.is_cancel(error) THEN
		-- PostgreSQL signals the process and then its group.  A late second signal must not abort the settlement.
		BEGIN
			PERFORM pg_sleep(0.02);
		EXCEPTION
			WHEN query_canceled THEN
				NULL;
		END;
		state.error := error;
		state.has_earlier_tasks := state.has_earlier_tasks OR NOT is_first;
		state.is_excused := ruststream_internal.is_excused(state, s, d, began);
	END IF;
	RETURN state;
END $$;

/*
 * Return the state after the error of a claim.  If the claim has used up a worker's timer, each later claim may do the
 * same, and no task would show that.  So give the state an error that end_slice() reports as a problem.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.note_slow_claim(
	state ruststream_internal.state, s ruststream_internal.subscription)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.is_cancel(state.error) AND (state.is_work OR state.stop_key IS NOT NULL)
		AND clock_timestamp() - statement_timestamp() >= state.timer * 0.9
		AND clock_timestamp() - transaction_timestamp() >= state.timer * 0.4
	THEN
		state.slow_claims := coalesce(state.slow_claims, 0) + 1;
		state.error.message := format('a claim takes longer than %s, so look for a lock that it waits for, '
			'or raise that setting',
			CASE WHEN state.stop_key IS NOT NULL AND s.timeout IS NOT NULL
				THEN format('timeout (%s)', s.timeout) ELSE format('statement_timeout (%s)', state.timer) END);
	ELSE
		state.slow_claims := NULL;
	END IF;
	RETURN state;
END $$;

/*
 * Let status show that a claim was too slow, and return the state with the error that the CALL should raise, if any.
 * A drain gives up only after three such claims, because the first claim of a session is slower than the others.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.report_slow_claim(state ruststream_internal.state)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := (
		SELECT o FROM ruststream_internal.subscription AS o WHERE o.id = state.subscription_id);
	problem pg_catalog.text := (state.error).message;
BEGIN
	IF s.id IS NOT NULL THEN
		PERFORM ruststream_internal.remember(s.id, 'problem', problem);
		state := ruststream_internal.warn(state, s, '01R02',
			format('subscription "%s" cannot deliver: %s', s.name, problem));
	END IF;
	state.broken_at := clock_timestamp();
	IF state.slow_claims >= 3 THEN
		state.error.code := '55000'; -- a worker would repeat its drain after 57014
	-- Only work must raise the error, because it would continue without a timer.
	ELSIF state.stop_key IS NOT NULL THEN
		state.error := NULL;
	END IF;
	RETURN state;
END $$;

/*
 * Return the deliveries of a handler that has exceeded its timeout, with that as their error.  Only a worker, which has
 * a stop_key, sets the timer from that timeout.  In other sessions, the handler runs on until something else stops it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fail_overdue(
	state ruststream_internal.state, s ruststream_internal.subscription, deliveries ruststream_internal.delivery[])
RETURNS ruststream_internal.delivery[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	d ruststream_internal.delivery;
BEGIN
	FOR i IN 1 .. cardinality(deliveries) LOOP
		d := deliveries[i];
		CONTINUE WHEN d.is_overdue IS NOT TRUE;
		d.error := ROW('57014',
			format('the handler %s its timeout of %s ms',
				CASE WHEN state.stop_key IS NULL THEN 'has exceeded' ELSE 'was cancelled after' END,
				ceil(ruststream_internal.seconds(s.timeout) * 1000)),
			CASE (d.error).code
				WHEN '57014' THEN
					CASE WHEN state.stop_key IS NULL THEN 'The handler ran until this error: ' || (d.error).message END
				WHEN 'RS000' THEN 'The handler has returned too late, so its writes were undone.'
				ELSE 'The handler''s own error: ' || (d.error).message END,
			format('Raise the timeout with ruststream.alter_subscription(%L, timeout => ..).', s.name)
				|| CASE WHEN state.stop_key IS NULL AND state.timer IS NOT NULL
					THEN format(' Keep statement_timeout (%s) above it.', state.timer) ELSE '' END,
			(d.error).context);
		deliveries[i] := d;
	END LOOP;
	RETURN deliveries;
END $$;
