/*
 * Handlers in any language: a worker claims rows, handles them and settles them through its own
 * connection.  Its writes and the end of the task are then one commit.
 *
 *	BEGIN; claim; SAVEPOINT; the handler's writes; settle; COMMIT
 *	if the handler fails: ROLLBACK TO SAVEPOINT; settle with failed(..); COMMIT
 */

-- Return a lease as text, because some drivers lose the microseconds of a timestamp.
CREATE FUNCTION ruststream.internal_lease_text(lease timestamptz)
RETURNS text
LANGUAGE sql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
SELECT (extract(epoch FROM date_trunc('second', lease))::bigint * 1000000 + extract(microseconds FROM lease)::bigint % 1000000)::text;
$$;

CREATE FUNCTION ruststream.internal_lease_of(lease text)
RETURNS timestamptz
LANGUAGE sql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
SELECT to_timestamp(0) + make_interval(secs => lease::bigint / 1000000) + lease::bigint % 1000000 * interval '1 us';
$$;

-- Return a payload as JSON.  Text that is not valid JSON becomes a string.
CREATE FUNCTION ruststream.internal_as_json(payload text)
RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN payload::jsonb;
EXCEPTION
	WHEN data_exception THEN
		RETURN to_jsonb(payload);
END $$;

CREATE FUNCTION ruststream.internal_claim(subscription text, max_rows integer)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
#variable_conflict use_column
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	form ruststream.form := ruststream.internal_form(queue);
	setting text := 'ruststream_session.claimed_' || s.id;
	refreshed text := 'ruststream_session.refreshed_' || s.id;
	-- The ids of the claimed rows, each with the other rows of its run.  SKIP LOCKED does not skip this transaction's
	-- own locks.
	claimed jsonb := coalesce(nullif(current_setting(setting, true), '')::jsonb, '{}');
	payload text := '(c.task).' || quote_ident(queue.payload_column);
	task record;
BEGIN
	IF form = 'advisory_lock' THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of queue %s cannot be claimed', ruststream.internal_label(queue.relation)),
			DETAIL = 'Its keys belong to a session, and a connection pooler can change the session between two transactions.',
			HINT = 'Use the row lock or the lease form.';
	ELSIF form = 'lease' AND ruststream.internal_coalesces(s) THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of subscription "%s" cannot be claimed', s.name),
			DETAIL = 'With "coalesce", several rows share a run, and a lease does not show which ones.',
			HINT = 'Use the row lock form, or subscribe without "coalesce".';
	ELSIF (queue.fifo OR queue.partition_key_column IS NOT NULL OR form = 'lease')
		AND current_setting('transaction_isolation') NOT IN ('read committed', 'read uncommitted')
	THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of queue %s can only be claimed at read committed', ruststream.internal_label(queue.relation)),
			HINT = 'Begin the transaction with BEGIN ISOLATION LEVEL READ COMMITTED.';
	END IF;
	IF s.paused OR NOT ruststream.internal_is_here(s.database, s.system_identifier)
		-- Otherwise, the run of a later row would include the rows of its key that are already claimed.
		OR ruststream.internal_coalesces(s) AND claimed <> '{}'
	THEN
		RETURN;
	END IF;
	-- This takes ten times as long as a claim, so do it once per second and session.
	IF coalesce(nullif(current_setting(refreshed, true), ''), '-infinity')::timestamptz < clock_timestamp() - interval '1 s' THEN
		PERFORM ruststream.internal_refresh(subscription);
		PERFORM set_config(refreshed, clock_timestamp()::text, false);
	END IF;
	FOR task IN EXECUTE format('SELECT c.id, c.attempt, c.lease, c.others, %s AS payload, %s AS headers, to_jsonb(c.task) AS task
			FROM ruststream.internal_claim_%s($1, $2, NULL, NULL) AS %s',
			CASE ruststream.internal_column_type(queue.relation, queue.payload_column)
				WHEN 'jsonb'::regtype THEN payload
				WHEN 'json'::regtype THEN payload || '::jsonb'
				WHEN 'bytea'::regtype THEN 'ruststream.internal_as_json(convert_from(' || payload || ', ''UTF8''))'
				WHEN 'text'::regtype THEN 'ruststream.internal_as_json(' || payload || ')'
				WHEN 'varchar'::regtype THEN 'ruststream.internal_as_json(' || payload || ')'
				ELSE coalesce('to_jsonb(' || payload || ')', 'NULL::jsonb') END,
			coalesce('(c.task).' || quote_ident(queue.headers_column) || '::jsonb', 'NULL::jsonb'),
			s.id, ruststream.internal_claimed_columns(s.queue))
		USING max_rows, ARRAY(SELECT jsonb_object_keys(claimed))
	LOOP
		claimed := claimed || jsonb_build_object(task.id, task.others);
		RETURN QUERY SELECT task.id, task.attempt::integer, task.payload, task.headers, task.task, ruststream.internal_lease_text(task.lease);
	END LOOP;
	IF form = 'row_lock' THEN
		PERFORM set_config(setting, claimed::text, true);
	END IF;
END $$;

-- Return the report for a claimed row, with the attempt that the row contains.
CREATE FUNCTION ruststream.internal_claimed(subscription text, id text, outcome ruststream.outcome, lease text)
RETURNS ruststream.internal_report
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	claimed jsonb := coalesce(nullif(current_setting('ruststream_session.claimed_' || s.id, true), '')::jsonb, '{}');
	report ruststream.internal_report;
BEGIN
	IF (queue.locked_until_column IS NOT NULL) <> (lease IS NOT NULL) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = CASE WHEN lease IS NULL THEN 'the row''s lease is missing' ELSE 'the rows of this queue have no lease' END,
			HINT = 'Pass the lease that ruststream.claim returned.';
	END IF;
	IF lease IS NULL AND NOT claimed ? id THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('row %s is not claimed by this transaction', id),
			HINT = 'Claim and settle in one transaction.';
	END IF;
	report.id := id;
	report.others := claimed ->> id;
	report.lease := ruststream.internal_lease_of(lease);
	report.answer := outcome;
	report.cause := 'answer';
	IF outcome.action LIKE 'failed%' THEN
		report.cause := 'error';
		report.state := coalesce(nullif(substr(outcome.action, 8), ''), 'P0001');
		report.message := outcome.reason;
	END IF;
	IF queue.attempt_column IS NOT NULL THEN
		EXECUTE format('SELECT greatest(q.%I, 1) FROM %s AS q WHERE q.%I = %L', queue.attempt_column,
			ruststream.internal_label(queue.relation), queue.id_column, id) INTO report.attempt;
	END IF;
	report.attempt := coalesce(report.attempt, 1) - CASE WHEN lease IS NULL THEN 0 ELSE 1 END;
	RETURN report;
END $$;

--- rs_sql_claim
LANGUAGE plpgsql
AS $$
DECLARE
	claimed ruststream.internal_row;
	rows ruststream.internal_row[];
BEGIN
	FOR id, attempt, payload, headers, "row", lease IN SELECT * FROM ruststream.internal_claim(subscription, max_rows) LOOP
		claimed.id := id;
		claimed.lease := ruststream.internal_lease_of(lease);
		rows := rows OPERATOR(pg_catalog.||) claimed;
		RETURN NEXT;
	END LOOP;
	IF claimed.lease IS NOT NULL THEN
		PERFORM ruststream.internal_stamp(ruststream.internal_subscription_found(subscription), rows);
	END IF;
END $$;

--- rs_sql_settle
LANGUAGE plpgsql
AS $$
DECLARE
	report ruststream.internal_report := ruststream.internal_claimed(subscription, id, outcome, lease);
	outcome text := ruststream.internal_conclude(subscription, report, false);
BEGIN
	IF outcome OPERATOR(pg_catalog.=) 'lost' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = pg_catalog.format('the lease of row %s is lost', id),
			DETAIL = 'Another worker has claimed the row, or its lease was changed.',
			HINT = 'Roll back, and claim again.';
	END IF;
	PERFORM ruststream.internal_count(subscription, pg_catalog.array_remove(ARRAY[outcome, report.cause], 'answer'), 0);
	-- Here, the worker can still undo the handler's writes and report the error.
	SET CONSTRAINTS ALL IMMEDIATE;
END $$;

--- rs_sql_extend
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	extended timestamptz := greatest(clock_timestamp() + s.lease, ruststream.internal_lease_of(lease) + interval '1 us');
	found_rows bigint;
BEGIN
	IF queue.locked_until_column IS NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = 'the rows of this queue have no lease', HINT = 'Leave out the lease. The rows are locked until the transaction ends.';
	END IF;
	EXECUTE format('UPDATE %s AS q SET %I = $1 WHERE q.%I = %L AND q.%2$I = $2', ruststream.internal_label(queue.relation),
		queue.locked_until_column, queue.id_column, id) USING extended, ruststream.internal_lease_of(lease);
	GET DIAGNOSTICS found_rows = ROW_COUNT;
	IF found_rows = 0 THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the lease of row %s is lost', id), HINT = 'Stop handling this row.';
	END IF;
	RETURN ruststream.internal_lease_text(extended);
END $$;

--- rs_sql_wait
LANGUAGE plpgsql
AS $$
DECLARE
	until timestamptz := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) timeout;
	is_due boolean;
BEGIN
	LOOP
		-- The claim is undone.
		is_due := EXISTS (SELECT FROM ruststream.claim(subscription));
		ROLLBACK;
		EXIT WHEN is_due OR pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) until;
		PERFORM pg_catalog.pg_sleep(0.1);
		COMMIT;
	END LOOP;
END $$;
