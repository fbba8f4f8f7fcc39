/*
 * The delivery loop, its row lock form, and the procedures drain and work.
 */

-- End the transaction, and set the isolation level of the next one before any other statement runs.
CREATE PROCEDURE ruststream.internal_end_transaction(undo boolean, level text)
LANGUAGE plpgsql
AS $$
BEGIN
	IF undo THEN
		ROLLBACK;
	END IF;
	IF level OPERATOR(pg_catalog.=) 'repeatable read' THEN
		COMMIT;
		SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;
	ELSE
		COMMIT;
		SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
	END IF;
END $$;

/*
 * Deliver until nothing is due, or until the given time.  A procedure that commits cannot have a
 * SET clause, so this one qualifies its operators.
 */
CREATE PROCEDURE ruststream.internal_run(INOUT state ruststream.internal_state, until timestamptz)
LANGUAGE plpgsql
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_of(state.subscription);
	queue ruststream.queue := ruststream.internal_queue_of(s.queue);
	level text := COALESCE(queue.isolation, pg_catalog.current_setting('default_transaction_isolation'));
	trace boolean := ruststream.internal_is_traced();
BEGIN
	IF queue.locked_until_column IS NOT NULL OR queue.lock_key IS NOT NULL THEN
		CALL ruststream.internal_run_apart(state, until, s, level, trace);
	ELSIF s.id IS NOT NULL THEN
		CALL ruststream.internal_run_together(state, until, s, level, trace);
	END IF;
	state := ruststream.internal_turn(state, state.subscription);
	COMMIT;
	-- A statement_timeout does not fire a second time, so the session must not continue.
	IF state.canceled IS NOT NULL THEN
		RAISE query_canceled USING MESSAGE = state.canceled,
			DETAIL = 'The running delivery counts as failed.';
	END IF;
END $$;

-- Return the statement that claims rows of a subscription, as an array.
CREATE FUNCTION ruststream.internal_claiming(s ruststream.subscription)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('SELECT pg_catalog.array_agg(ROW(c.id, c.attempt, c.lease, c.lock_key, c.guard_key, c.others, c.next_id, c.next_priority)::ruststream.internal_row)
	FROM ruststream.internal_claim_%s($1, $2, $3, $4) AS %s', s.id, ruststream.internal_claimed_columns(s.queue));
$$;

/*
 * Deliver in the row lock form, in which the rows of one claim share a transaction.  If it fails
 * outside a handler, deliver the same number of rows one at a time, to find the row that caused
 * the failure.
 */
CREATE PROCEDURE ruststream.internal_run_together(INOUT state ruststream.internal_state, until timestamptz,
	s ruststream.subscription, level text, trace boolean)
LANGUAGE plpgsql
AS $$
DECLARE
	deliver text := CASE WHEN s.batch_size IS NULL
		THEN pg_catalog.format('SELECT * FROM ruststream.internal_deliver_%s($1, $2, $3, $4, $5, $6)', s.id)
		ELSE pg_catalog.format('SELECT * FROM ruststream.internal_deliver_batch(%L, $1, $3, $6)', s.name) END;
	report ruststream.internal_report;
BEGIN
	CALL ruststream.internal_end_transaction(false, level);
	LOOP
		EXIT WHEN state.is_over;
		trace := trace AND ruststream.internal_trace('BEGIN');
		EXECUTE deliver INTO report
			USING state.next_rows, s.max_commit_wait, state.skipped, state.last_id, state.last_priority, trace;
		state := ruststream.internal_note(state, report, COALESCE(s.batch_size, s.deliveries_per_commit), s.retry_delay);
		trace := trace AND ruststream.internal_trace(CASE WHEN state.is_undone THEN 'ROLLBACK' ELSE 'COMMIT' END);
		IF state.is_at_fault THEN
			CALL ruststream.internal_end_transaction(true, 'read committed');
			CALL ruststream.internal_settle_apart(state, report, s.retry_delay, trace, level);
		ELSIF state.is_undone THEN
			ROLLBACK AND CHAIN;
		ELSE
			COMMIT AND CHAIN;
		END IF;
		EXIT WHEN state.is_empty OR state.canceled IS NOT NULL OR pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) until;
	END LOOP;
END $$;

-- Deliver the rows of one claim to a batch handler, and settle them.
CREATE FUNCTION ruststream.internal_deliver_batch(subscription text, max_rows integer, skipped_ids text[], trace boolean)
RETURNS ruststream.internal_report
LANGUAGE plpgsql
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	rows ruststream.internal_row[];
	report ruststream.internal_report;
BEGIN
	EXECUTE ruststream.internal_claiming(s) INTO rows USING max_rows, skipped_ids, NULL::text, NULL::bigint;
	trace := trace AND ruststream.internal_trace(pg_catalog.concat('CLAIM ', COALESCE(pg_catalog.cardinality(rows), 0)));
	IF rows IS NULL THEN
		RETURN NULL;
	END IF;
	trace := trace AND ruststream.internal_trace('SAVEPOINT ruststream_claim');
	EXECUTE pg_catalog.format('SELECT * FROM ruststream.internal_handle_%s($1, $2)', s.id) INTO report USING rows, trace;
	IF report.status OPERATOR(pg_catalog.=) 'transient' THEN
		RETURN report;
	ELSIF report.cause OPERATOR(pg_catalog.<>) 'answer' THEN
		trace := trace AND ruststream.internal_trace('ROLLBACK TO SAVEPOINT ruststream_claim');
	END IF;
	RETURN ruststream.internal_settle_here(subscription, rows, report, trace);
EXCEPTION
	WHEN serialization_failure OR deadlock_detected THEN
		report.status := 'transient';
		RETURN report;
END $$;

-- Return the report for one row of a batch.
CREATE FUNCTION ruststream.internal_report_of(report ruststream.internal_report, claimed ruststream.internal_row, i integer)
RETURNS ruststream.internal_report
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	report.id := claimed.id;
	report.attempt := claimed.attempt;
	report.lease := claimed.lease;
	report.others := claimed.others;
	report.answer := report.answers[i];
	RETURN report;
END $$;

/*
 * Settle rows in the transaction that has their handler's writes.  The report's status is then
 *
 *	settled		commit
 *	lost		roll back: another session has the row, or the handler has unlocked its key
 *	failed		roll back: there was a serialization failure or deadlock
 *	at_fault	roll back: the row that the report names cannot be settled
 */
CREATE FUNCTION ruststream.internal_settle_here(
	subscription text, rows ruststream.internal_row[], report ruststream.internal_report, trace boolean)
RETURNS ruststream.internal_report
LANGUAGE plpgsql
AS $$
BEGIN
	FOR i IN 1 .. pg_catalog.cardinality(rows) LOOP
		report := ruststream.internal_try_conclude(subscription, ruststream.internal_report_of(report, rows[i], i), trace);
		IF report.outcome IS NULL THEN
			report.status := CASE WHEN ruststream.internal_is_transient(report.state) THEN 'failed' ELSE 'at_fault' END;
			RETURN report;
		ELSIF report.outcome OPERATOR(pg_catalog.=) 'lost' OR NOT ruststream.internal_holds(rows[i].lock_key) THEN
			report.status := 'lost';
			RETURN report;
		END IF;
	END LOOP;
	report.status := 'settled';
	RETURN report;
END $$;

-- Settle a row in a transaction of its own.
CREATE PROCEDURE ruststream.internal_settle_apart(INOUT state ruststream.internal_state, report ruststream.internal_report,
	retry_delay interval, trace boolean, next_level text)
LANGUAGE plpgsql
AS $$
BEGIN
	trace := trace AND ruststream.internal_trace('BEGIN');
	IF report.status OPERATOR(pg_catalog.=) 'lost' THEN
		report.outcome := 'lost';
	ELSE
		IF report.status OPERATOR(pg_catalog.=) ANY (ARRAY['failed', 'at_fault']) THEN
			report.cause := 'settle_error';
		END IF;
		report := ruststream.internal_conclude_or_retry(state.subscription, report, trace, may_set_aside => true);
	END IF;
	state := ruststream.internal_settled(state, report, retry_delay);
	trace := trace AND ruststream.internal_trace('COMMIT');
	CALL ruststream.internal_end_transaction(false, next_level);
END $$;

-- Report a step of a delivery.  Tests replace this function to stop a delivery there.
CREATE FUNCTION ruststream.internal_trace(step text)
RETURNS boolean
LANGUAGE plpgsql
AS $$
BEGIN
	RAISE NOTICE '%', step;
	RETURN true;
END $$;

CREATE FUNCTION ruststream.internal_is_traced()
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(nullif(current_setting('ruststream.trace', true), '')::boolean, false);
$$;

/*
 * Return the states of the subscriptions that this session serves.  Reuse the existing states.
 *
 * The row lock form does not catch an error of a claim, so try an empty claim here.  If it fails, leave the
 * subscription out, so that the others continue.
 */
CREATE FUNCTION ruststream.internal_turns(states ruststream.internal_state[])
RETURNS ruststream.internal_state[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription;
	state ruststream.internal_state;
	result ruststream.internal_state[] := '{}';
BEGIN
	FOR s IN SELECT * FROM ruststream.internal_known_subscriptions() AS k
		WHERE k.owner = ruststream.internal_caller() AND k.workers > 0 AND k.handler_oid <> 0 AND NOT k.paused
			AND ruststream.internal_is_here(k.database, k.catalog, k.system_identifier) AND EXISTS (SELECT FROM pg_class AS c WHERE c.oid = k.queue)
		ORDER BY k.name
	LOOP
		PERFORM ruststream.internal_require_session(s, true);
		BEGIN
			state := ruststream.internal_turn((SELECT o FROM unnest(states) AS o WHERE o.subscription = s.name), s.name);
			EXECUTE ruststream.internal_claiming(s) USING 0, state.skipped, NULL::text, NULL::bigint;
			state.survives_errors := true;
			result := result || state;
		EXCEPTION
			WHEN OTHERS THEN
				-- Warn once per CALL.
				IF states IS NULL OR s.name IN (SELECT o.subscription FROM unnest(states) AS o) THEN
					RAISE WARNING 'subscription "%" cannot deliver: %', s.name, SQLERRM;
				END IF;
		END;
	END LOOP;
	RETURN result;
END $$;

CREATE PROCEDURE ruststream.drain(subscription text, max_deliveries bigint DEFAULT NULL)
LANGUAGE plpgsql
AS $$
DECLARE
	state ruststream.internal_state := ruststream.internal_turn(NULL, subscription, max_deliveries);
	wait double precision;
BEGIN
	PERFORM ruststream.internal_require('max_deliveries', COALESCE(max_deliveries, 0), 0);
	LOOP
		CALL ruststream.internal_run(state, pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) '1 s');
		wait := ruststream.internal_wait(state);
		COMMIT;
		EXIT WHEN wait IS NULL;
		PERFORM pg_catalog.pg_sleep(wait);
		COMMIT;
	END LOOP;
END $$;

CREATE PROCEDURE ruststream.work(duration interval)
LANGUAGE plpgsql
AS $$
DECLARE
	until timestamptz := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) duration;
	states ruststream.internal_state[];
	state ruststream.internal_state;
	looked timestamptz;
	is_idle boolean;
BEGIN
	PERFORM ruststream.internal_require('duration', duration, interval '0');
	LOOP
		-- Subscriptions may have been added, deleted, paused or resumed.
		IF looked IS NULL OR pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) looked OPERATOR(pg_catalog.>) '1 s' THEN
			states := ruststream.internal_turns(states);
			looked := pg_catalog.clock_timestamp();
		END IF;
		is_idle := true;
		FOR i IN 1 .. pg_catalog.cardinality(states) LOOP
			state := states[i];
			CONTINUE WHEN state.broken_at OPERATOR(pg_catalog.>) looked;
			CALL ruststream.internal_run(state, pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) '100 ms');
			states[i] := state;
			is_idle := is_idle AND (state.is_empty OR state.is_over);
		END LOOP;
		COMMIT;
		EXIT WHEN pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) until;
		-- pg_sleep holds a snapshot, so sleep only briefly.
		IF is_idle THEN
			PERFORM pg_catalog.pg_sleep(0.1);
			COMMIT;
		END IF;
	END LOOP;
END $$;

CREATE FUNCTION ruststream.delivery()
RETURNS ruststream.delivery
LANGUAGE sql
AS $$
SELECT NULLIF(pg_catalog.current_setting('ruststream_session.delivery', true), '')::ruststream.delivery;
$$;

CREATE FUNCTION ruststream.attempt()
RETURNS integer
LANGUAGE sql
AS $$
SELECT (NULLIF(pg_catalog.current_setting('ruststream_session.delivery', true), '')::ruststream.delivery).attempt;
$$;
