/*
 * Settle a row after any result of its handler other than a simple ack.
 */

-- The metadata of a claimed row.  With coalescing, one handler call (a "run") covers several rows.  The handler
-- receives the newest row, and "others" has the ids of the older rows.
CREATE TYPE ruststream.internal_row AS (
	id text,
	attempt bigint,
	lease timestamptz,
	lock_key text,
	guard_key text,
	others text,
	next_id text,
	next_priority bigint
);

/*
 * The result of one transaction, as reported by internal_deliver_N and internal_handle_N, the functions generated for
 * subscription N.  The fields from "id" to "context" describe the transaction's last delivery.
 *
 * "cause" is 'answer' if the handler returned an outcome, and otherwise 'error', 'decode_error', 'settle_error' or
 * 'transient'.  It changes to 'stays' if the row cannot move to its dead-letter destination.
 *
 * "skipped" lists failed rows that are due again immediately.  "others" has the ids of a run's older rows, as an array
 * literal.  "handler_error" keeps the handler's error message if the settlement fails too.
 */
CREATE TYPE ruststream.internal_report AS (
	status text,
	deliveries integer,
	acked integer,
	outcomes text[],
	outcome text,
	id text,
	attempt bigint,
	others text,
	lease timestamptz,
	answer ruststream.outcome,
	answers ruststream.outcome[],
	cause text,
	state text,
	message text,
	detail text,
	hint text,
	context text,
	handler_error text,
	skipped text[],
	last_id text,
	last_priority bigint
);

/*
 * The statements that settle a row, and the report for the failure history.  "of_others" is the statement that
 * settles the older rows of a run.
 *
 * One of "statements" may turn out to change no row.  In the lease form, this means that the lease is lost.  In the
 * other forms, it is an error if must_change is true, or if the query in "unsettled" still finds the row.
 */
CREATE TYPE ruststream.internal_settlement AS (
	outcome text,
	statements text[],
	must_change boolean,
	unsettled text,
	of_others text,
	report ruststream.internal_report,
	search_path text
);

-- Record a failure, or the reason that a handler gave.  Keep the newest 1,000 records per subscription.
CREATE FUNCTION ruststream.internal_record(
	subscription text, report ruststream.internal_report, caller ruststream.internal_role DEFAULT current_user)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription, caller);
	recorded bigint;
BEGIN
	INSERT INTO ruststream.failure_history
		(at, subscription_id, subscription, queue, row_id, attempt, sqlstate, message, detail, hint, context)
	VALUES (clock_timestamp(), s.id, s.name, s.queue, report.id, report.attempt, coalesce(report.state, '00000'),
		left(report.message, 8192), left(nullif(report.detail, ''), 8192), left(nullif(report.hint, ''), 8192),
		left(nullif(report.context, ''), 8192))
	RETURNING id INTO recorded;
	IF recorded % 100 = 0 THEN
		DELETE FROM ruststream.failure_history AS f WHERE f.id = ANY (ARRAY(
			SELECT o.id FROM ruststream.failure_history AS o
			WHERE o.subscription_id = s.id AND o.id < (
				SELECT h.id FROM ruststream.failure_history AS h WHERE h.subscription_id = s.id
				ORDER BY h.id DESC OFFSET 999 LIMIT 1)
			FOR UPDATE SKIP LOCKED));
	END IF;
END $$;

-- Return true for a serialization failure or a deadlock.
CREATE FUNCTION ruststream.internal_is_transient(state text)
RETURNS boolean
LANGUAGE sql IMMUTABLE
AS $$
SELECT state OPERATOR(pg_catalog.=) ANY (ARRAY['40001', '40P01']);
$$;

/*
 * Return true if a handler's error may come from a constraint that should have been deferred.  If deliveries share a
 * transaction, an earlier delivery may have made all constraints immediate, and later handlers can fail because of
 * that.  The caller then leaves the failed row unchanged, and the next transaction delivers it again.
 *
 * If the database has a deferred constraint trigger, suspect every error except a cancel, because such a trigger can
 * raise any SQLSTATE.
 */
CREATE FUNCTION ruststream.internal_may_need_deferral(report ruststream.internal_report)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN report.deliveries > 1 AND report.cause = 'error' AND report.state <> '57014' AND EXISTS (
		SELECT FROM pg_constraint AS c WHERE c.condeferred AND (c.contype = 't' OR report.state IN ('23503', '23505', '23P01')));
END $$;

-- Return the delay before a row's next attempt.
CREATE FUNCTION ruststream.internal_backoff(s ruststream.subscription, attempt bigint)
RETURNS interval
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN make_interval(secs => (1 - random() / 4) * least(extract(epoch FROM s.max_retry_delay)::float8,
		extract(epoch FROM s.retry_delay)::float8 * CASE s.backoff
			WHEN 'linear' THEN attempt
			WHEN 'exponential' THEN 2.0::float8 ^ least(attempt - 1, 100)
			ELSE 1 END));
END $$;

/*
 * Decide how to settle a row.  report.cause says whether the handler returned an outcome, an error occurred, or an
 * earlier settlement failed.  After a failed settlement, the row is tried again whatever on_error says, because the
 * error was not the handler's.
 */
CREATE FUNCTION ruststream.internal_decide(subscription text, report ruststream.internal_report)
RETURNS ruststream.internal_settlement
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET DateStyle = ISO -- other styles write ambiguous names of time zones into the statements
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	has_dead_letter boolean := s.dead_letter_group IS NOT NULL OR s.dead_letter_table IS NOT NULL;
	try_again text := CASE WHEN queue.retry_after_column IS NULL THEN 'retry' ELSE 'retry_after' END;
	answer ruststream.outcome := report.answer;
	outcome text;
	delay interval;
	until timestamptz;
BEGIN
	outcome := CASE report.cause
		WHEN 'answer' THEN answer.action
		WHEN 'error' THEN coalesce(s.on_error, try_again)
		WHEN 'decode_error' THEN coalesce(s.on_decode_error, CASE WHEN has_dead_letter THEN 'dead_letter' END, try_again)
		WHEN 'transient' THEN 'retry'
		-- The settlement has failed.  With on_error = retry, the row must keep its place in its FIFO group.
		ELSE CASE s.on_error WHEN 'retry' THEN 'retry' ELSE try_again END END;
	IF outcome = 'dead_letter' AND NOT has_dead_letter THEN
		outcome := coalesce(s.on_error, try_again);
		report.cause := 'error';
		report.state := '55000';
		report.message := format('subscription "%s" has no dead-letter destination', s.name);
		report.detail := 'The handler''s reason: ' || answer.reason;
		report.hint := format('Set a destination with ruststream.alter_subscription(%L, dead_letter => ..).', s.name);
	END IF;
	IF outcome IN ('retry', 'retry_after') AND report.attempt >= s.max_attempts AND report.cause NOT IN ('stays', 'transient') THEN
		outcome := 'dead_letter';
	END IF;
	IF outcome = 'retry_after' AND queue.retry_after_column IS NULL THEN
		outcome := 'retry';
		IF report.cause = 'answer' THEN
			RAISE WARNING 'row % is retried immediately: queue % has no retry_after column', report.id, ruststream.internal_label(queue.relation)
				USING HINT = 'Attach the queue with retry_after_column to delay its rows.';
		END IF;
	ELSIF outcome = 'retry_after' THEN
		delay := coalesce(CASE WHEN report.cause = 'answer' THEN answer.delay END, ruststream.internal_backoff(s, report.attempt));
	ELSIF outcome IS NULL OR outcome NOT IN ('ack', 'retry', 'discard', 'dead_letter') THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('there is no outcome "%s"', outcome),
			HINT = 'Use the functions that make an outcome, such as ruststream.ack().';
	END IF;
	-- A run can include rows that an earlier attempt has delayed.  An immediate retry must make these rows due, too.
	until := clock_timestamp() + coalesce(delay, CASE WHEN report.others IS NOT NULL AND outcome = 'retry' THEN interval '0' END);
	IF report.cause = 'answer' THEN
		report.state := NULL;
		report.message := answer.reason;
		report.context := 'answered ' || answer.action;
	ELSIF report.cause = 'transient' THEN
		report.message := NULL;
	END IF;
	RETURN ROW(outcome, ruststream.internal_settling(s, queue, report, outcome, until),
		coalesce(s.transactional, true) AND outcome <> 'ack',
		concat(format('SELECT FROM %s AS q WHERE q.%I OPERATOR(pg_catalog.=) %L', ruststream.internal_label(queue.relation),
			queue.id_column, report.id), ' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL'),
		ruststream.internal_settling_others(queue, report, outcome, until), report, s.search_path);
END $$;

/*
 * Return the statement that ends or delays a run's older rows in the same way as its newest row.  The statement skips
 * locked and leased rows, because another session may have taken them after our lease expired.
 */
CREATE FUNCTION ruststream.internal_settling_others(
	queue ruststream.queue, report ruststream.internal_report, outcome text, until timestamptz)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT format('%1$s WHERE q.%2$I OPERATOR(pg_catalog.=) ANY (ARRAY(
				SELECT o.%2$I FROM %3$s AS o WHERE o.%2$I OPERATOR(pg_catalog.=) ANY (%4$L::%5$s[])%6$s FOR UPDATE SKIP LOCKED))',
			CASE WHEN outcome LIKE 'retry%' THEN format('UPDATE %s AS q SET %I = %L, %I = %L', label, queue.retry_after_column, until,
				queue.attempt_column, report.attempt + 1) ELSE ruststream.internal_ending(queue) END,
			queue.id_column, label, report.others, ruststream.internal_type_name(queue, queue.id_column),
			' AND (o.' || quote_ident(queue.locked_until_column) || ' OPERATOR(pg_catalog.>) pg_catalog.clock_timestamp()) IS NOT TRUE')
		FROM ruststream.internal_label(queue.relation) AS label
		WHERE report.others IS NOT NULL);
END $$;

-- Return the statements that write an outcome into the row.
CREATE FUNCTION ruststream.internal_settling(
	s ruststream.subscription, queue ruststream.queue, report ruststream.internal_report, outcome text, until timestamptz)
RETURNS text[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now timestamptz := clock_timestamp();
	label text := ruststream.internal_label(queue.relation);
	attempt text := quote_ident(queue.attempt_column);
	processed_at text := quote_ident(queue.processed_at_column);
	locked_until text := quote_ident(queue.locked_until_column);
	this_row text := concat(format(' WHERE q.%I OPERATOR(pg_catalog.=) %L', queue.id_column, report.id),
		' AND q.' || locked_until || ' OPERATOR(pg_catalog.=) ' || quote_literal(report.lease));
	assignments text[];
	headers text;
	columns text;
	moved text;
BEGIN
	IF outcome = 'dead_letter' THEN
		headers := ruststream.internal_headers_with(queue, jsonb_strip_nulls(jsonb_build_object(
			'ruststream-origin-queue', label, 'ruststream-origin-subscription', s.name,
			'ruststream-reason', left(report.message, 1024), 'ruststream-sqlstate', report.state,
			'ruststream-dead-lettered-at', to_jsonb(now AT TIME ZONE 'UTC') #>> '{}' || '+00:00')));
		IF s.dead_letter_table IS NOT NULL THEN
			SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum),
					string_agg(CASE a.attname WHEN queue.headers_column THEN headers WHEN queue.locked_until_column THEN 'NULL'
						ELSE 'q.' || quote_ident(a.attname) END, ', ' ORDER BY a.attnum)
				INTO columns, moved
				FROM pg_attribute AS a
				WHERE a.attrelid = queue.relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '';
			RETURN ARRAY[format('INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE SELECT %s FROM %s AS q',
					ruststream.internal_label(s.dead_letter_table), columns, moved, label) || this_row,
				format('DELETE FROM %s AS q', label) || this_row];
		END IF;
		assignments := ARRAY[format('%I = %L', queue.group_column, s.dead_letter_group),
			quote_ident(queue.headers_column) || ' = ' || headers];
	ELSIF outcome IN ('ack', 'discard') AND processed_at IS NULL THEN
		RETURN ARRAY[format('DELETE FROM %s AS q', label) || this_row];
	ELSIF outcome IN ('ack', 'discard') THEN
		assignments := ARRAY[processed_at || ' = ' || quote_literal(now)];
	ELSE
		-- In the other forms the claim has counted the attempt.
		assignments := ARRAY[quote_ident(queue.retry_after_column) || ' = ' || quote_literal(until),
			CASE WHEN ruststream.internal_form(queue) = 'row_lock'
				THEN attempt || ' = GREATEST(q.' || attempt || ', 1) OPERATOR(pg_catalog.+) 1' END];
	END IF;
	assignments := array_remove(assignments || (locked_until || ' = NULL'), NULL);
	RETURN CASE WHEN assignments = '{}' THEN '{}'
		ELSE ARRAY[format('UPDATE %s AS q SET %s', label, array_to_string(assignments, ', ')) || this_row] END;
END $$;

-- Return an expression that adds a dead letter's headers to those of row "q", or NULL if the queue has no headers.
CREATE FUNCTION ruststream.internal_headers_with(queue ruststream.queue, origin jsonb)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('ruststream.internal_change_headers(q.%I::pg_catalog.json, NULL, (%L::pg_catalog.jsonb%s)::pg_catalog.json)::%s',
	queue.headers_column, origin,
	' OPERATOR(pg_catalog.||) pg_catalog.jsonb_build_object(''ruststream-origin-group'', q.' || quote_ident(queue.group_column) || ')',
	ruststream.internal_type_name(queue, queue.headers_column))
WHERE queue.headers_column IS NOT NULL;
$$;

/*
 * Return true if another session has claimed a row of the same FIFO group or partition key, or is about to.
 * This can happen after our lease has expired, without any change to our row.
 *
 * If the lease has expired, try to take the advisory lock of the group or key.  Return true if another session holds
 * that lock, or if a row of the group or key has a live lease.  Otherwise our lock blocks new claims of the group or
 * key until this transaction ends.
 */
CREATE FUNCTION ruststream.internal_series_is_lost(subscription text, report ruststream.internal_report)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream.queue;
	series_column name;
	series text;
	is_lost boolean;
BEGIN
	IF report.lease > clock_timestamp() IS NOT FALSE THEN
		RETURN false;
	END IF;
	queue := ruststream.internal_queue_found((ruststream.internal_subscription_found(subscription)).queue);
	series_column := CASE WHEN queue.fifo THEN queue.group_column ELSE queue.partition_key_column END;
	IF series_column IS NULL THEN
		RETURN false;
	END IF;
	EXECUTE format('SELECT q.%I::text FROM %s AS q WHERE q.%I = %L', series_column, ruststream.internal_label(queue.relation),
		queue.id_column, report.id) INTO series;
	IF EXISTS (SELECT FROM unnest(ruststream.internal_guards(queue)) AS g (name)
		WHERE NOT pg_try_advisory_xact_lock(hashtextextended(g.name || series, 0)))
	THEN
		RETURN true;
	END IF;
	EXECUTE format('SELECT EXISTS (SELECT FROM %s AS q WHERE q.%I = %L AND q.%I > clock_timestamp())', ruststream.internal_label(queue.relation),
		series_column, series, queue.locked_until_column) INTO is_lost;
	RETURN is_lost;
END $$;

/*
 * Settle a row in the current transaction, and return the outcome.  The caller must catch errors.  If
 * the row now has another lease, change nothing and return "lost".  The table's triggers run with the
 * handler's search path.
 */
CREATE FUNCTION ruststream.internal_conclude(subscription text, report ruststream.internal_report, trace boolean)
RETURNS text
LANGUAGE plpgsql
AS $$
DECLARE
	settlement ruststream.internal_settlement := ruststream.internal_decide(subscription, report);
	statement text;
	changed bigint;
BEGIN
	trace := trace AND ruststream.internal_trace(pg_catalog.concat('SETTLE ', settlement.outcome));
	IF ruststream.internal_series_is_lost(subscription, report) THEN
		RETURN 'lost';
	END IF;
	IF settlement.search_path IS NOT NULL THEN
		PERFORM pg_catalog.set_config('search_path', settlement.search_path, true);
	END IF;
	FOREACH statement IN ARRAY settlement.statements LOOP
		EXECUTE statement;
		GET DIAGNOSTICS changed = ROW_COUNT;
		IF changed OPERATOR(pg_catalog.=) 0 AND report.lease IS NOT NULL THEN
			RETURN 'lost';
		END IF;
		IF changed OPERATOR(pg_catalog.=) 0 AND NOT settlement.must_change THEN
			EXECUTE settlement.unsettled;
			GET DIAGNOSTICS changed = ROW_COUNT;
			settlement.must_change := changed OPERATOR(pg_catalog.>) 0;
			changed := 0;
		END IF;
		IF changed OPERATOR(pg_catalog.=) 0 AND settlement.must_change THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = pg_catalog.format('the settlement of row %s changed nothing', report.id),
				HINT = 'Check whether a trigger or a row-level security policy keeps the owner from ending or changing the row.';
		END IF;
	END LOOP;
	IF settlement.of_others IS NOT NULL THEN
		EXECUTE settlement.of_others;
	END IF;
	IF (settlement.report).message IS NOT NULL THEN
		PERFORM ruststream.internal_record(subscription, settlement.report);
	END IF;
	RETURN settlement.outcome;
END $$;

/*
 * Settle a row in a subtransaction, and add the outcome to the report.  If the settlement fails, store its error in
 * the report, and set report.outcome to NULL and report.status to 'failed'.
 */
CREATE FUNCTION ruststream.internal_try_conclude(subscription text, report ruststream.internal_report, trace boolean)
RETURNS ruststream.internal_report
LANGUAGE plpgsql
AS $$
BEGIN
	report.outcome := ruststream.internal_conclude(subscription, report, trace);
	SET CONSTRAINTS ALL IMMEDIATE;
	report.outcomes := report.outcomes OPERATOR(pg_catalog.||) ARRAY[report.outcome, report.cause];
	IF report.outcome OPERATOR(pg_catalog.=) 'retry' AND report.cause OPERATOR(pg_catalog.<>) ALL (ARRAY['answer', 'transient']) THEN
		report.skipped := report.skipped OPERATOR(pg_catalog.||) report.id;
	END IF;
	RETURN report;
EXCEPTION
	WHEN OTHERS OR assert_failure OR query_canceled THEN
		IF report.cause OPERATOR(pg_catalog.=) ANY (ARRAY['error', 'decode_error']) THEN
			report.handler_error := report.message;
		END IF;
		GET STACKED DIAGNOSTICS report.state = RETURNED_SQLSTATE, report.message = MESSAGE_TEXT,
			report.detail = PG_EXCEPTION_DETAIL, report.hint = PG_EXCEPTION_HINT, report.context = PG_EXCEPTION_CONTEXT;
		report.outcome := NULL;
		report.status := 'failed';
		RETURN report;
END $$;

/*
 * Set aside a row that could not become a dead letter at max_attempts.  Also set aside the other rows of its run.
 * Claims then skip these rows until ruststream.resume.  Return false if the error may be temporary, if too many rows
 * are set aside already, or if another session has taken the row.  src/backend/delivery/give_up.c has the same rules.
 */
CREATE FUNCTION ruststream.internal_set_aside(subscription text, report ruststream.internal_report)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	locked ruststream.internal_row;
BEGIN
	IF report.attempt >= s.max_attempts IS NOT TRUE OR cardinality(s.set_aside) >= 1000
		OR report.state ~ '^(53|57|58|55P03)' OR ruststream.internal_is_transient(report.state)
	THEN
		RETURN false;
	END IF;
	EXECUTE ruststream.internal_locking(s) INTO locked.id, locked.attempt USING report.id;
	IF locked.id IS NULL THEN
		RETURN false;
	END IF;
	s := ruststream.internal_subscription_locked(subscription);
	s.set_aside := ARRAY(SELECT DISTINCT unnest(s.set_aside || report.id || report.others::text[]));
	report.detail := concat_ws(' ', 'The row is set aside: no worker claims it any more.', nullif(report.detail, ''),
		'The delivery had failed before: ' || report.handler_error);
	report.hint := format('Fix the cause, then SELECT ruststream.resume(%L).', subscription);
	PERFORM ruststream.internal_store_subscription(s), ruststream.internal_record(subscription, report);
	RAISE WARNING 'row % of subscription "%" is set aside: %', report.id, subscription, report.message USING HINT = report.hint;
	RETURN true;
EXCEPTION
	WHEN deadlock_detected OR lock_not_available OR insufficient_privilege THEN
		RETURN false;
END $$;

/*
 * Settle a row in a transaction that contains no writes of its handler.  The settlement can fail, for example because
 * the dead-letter table already has the id.  In that case, set the row aside or settle it as a retry.  If the retry
 * cannot be written either, the outcome is 'stuck'.
 */
CREATE FUNCTION ruststream.internal_conclude_or_retry(subscription text, report ruststream.internal_report, trace boolean, may_set_aside boolean)
RETURNS ruststream.internal_report
LANGUAGE plpgsql
AS $$
BEGIN
	LOOP
		report := ruststream.internal_try_conclude(subscription, report, trace);
		EXIT WHEN report.outcome IS NOT NULL;
		IF report.state OPERATOR(pg_catalog.=) '57014' THEN
			RAISE query_canceled USING MESSAGE = report.message;
		END IF;
		trace := trace AND ruststream.internal_trace('ROLLBACK') AND ruststream.internal_trace('BEGIN');
		IF report.cause OPERATOR(pg_catalog.=) 'stays' THEN
			RAISE WARNING 'row % of subscription "%" cannot be settled: %', report.id, subscription, report.message
				USING HINT = 'Fix the reported cause. This session skips the row.';
			PERFORM ruststream.internal_record(subscription, report);
			report.outcome := 'stuck';
			EXIT;
		ELSIF may_set_aside AND report.cause OPERATOR(pg_catalog.=) 'settle_error' AND ruststream.internal_set_aside(subscription, report) THEN
			report.outcome := 'retry';
			EXIT;
		END IF;
		report.cause := CASE WHEN report.cause OPERATOR(pg_catalog.=) 'settle_error' THEN 'stays' ELSE 'settle_error' END;
	END LOOP;
	RETURN report;
END $$;
