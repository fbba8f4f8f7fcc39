/*
 * The templates of the functions that call a handler.  generate.sql fills them in.
 */

/*
 * Return the code that calls the handler with the row "task" in a savepoint.  If the handler
 * returns an outcome, the code sets report.cause to "answer", and keeps or undoes the writes
 * accordingly.  If the handler fails, the code stores the error in the report.
 */
CREATE FUNCTION ruststream.internal_handler_source()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $template$
		report.cause := 'decode_error';
		-- Times in JSON do not depend on DateStyle.
		ignored := pg_catalog.set_config('ruststream_session.delivery', ROW({name}, {queue}, report.id, LEAST(report.attempt, 2147483647),
			{headers}, pg_catalog.to_json(pg_catalog.clock_timestamp()), pg_catalog.to_json(report.lease))::pg_catalog.text, true);
		{mark_key}
		BEGIN
			input := {input};
			report.cause := 'error';
			trace := trace AND ruststream.internal_trace('HANDLER');
			{call}
			report.answer := answer;
			IF answer.action IS NULL THEN
				RAISE null_value_not_allowed USING MESSAGE = 'the handler returned NULL',
					HINT = 'Return ruststream.ack() if the task is done.';
			END IF;
			-- The constraints stay immediate for the rest of the transaction.
			IF is_first THEN
				SET CONSTRAINTS ALL IMMEDIATE;
			END IF;
			report.cause := 'answer';
			IF {transactional} AND answer.action OPERATOR(pg_catalog.<>) 'ack' THEN
				RAISE SQLSTATE 'RS000';
			END IF;
			is_first := false;
		EXCEPTION
			WHEN OTHERS OR assert_failure OR query_canceled THEN
				-- Ignore the error above, which only undoes the writes.  A handler may raise the same SQLSTATE, so check the cause too.
				IF report.cause OPERATOR(pg_catalog.<>) 'answer' OR SQLSTATE OPERATOR(pg_catalog.<>) 'RS000' THEN
					{take_error}
				END IF;
		END;
		-- A serialization failure or deadlock may have left the transaction without its locks.
		IF report.cause OPERATOR(pg_catalog.<>) 'answer' AND ruststream.internal_is_transient(report.state) THEN
			report.status := 'transient';
			RETURN report;
		END IF;
$template$;
$$;

/*
 * Return the body of internal_deliver_N, of the row lock form: deliver up to max_rows rows of one claim,
 * each in a savepoint.  Each row is settled before the next handler runs, because that handler may read the
 * queue, or publish a task with the same id.  The status in the report tells the caller how to continue:
 *
 *	delivered	commit and continue
 *	transient	roll back, and claim again
 *	failed		roll back: a row cannot be settled
 *
 * It runs with the handler's search path, so its expressions name their operators in full.
 */
CREATE FUNCTION ruststream.internal_deliver_source()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $template$
DECLARE
	report ruststream.internal_report;
	claimed record;
	task {table};
	input {input_type};
	answer ruststream.outcome;
	acked pg_catalog.text[];
	relation pg_catalog.oid := 0;
	settled pg_catalog.int8;
	ended pg_catalog.int8;
	is_first pg_catalog.bool := true;
	postponed pg_catalog.int4 := 0;
	started pg_catalog.timestamptz := pg_catalog.clock_timestamp();
	seqscan pg_catalog.text;
	planning pg_catalog.text;
	ignored pg_catalog.text;
BEGIN
	report.deliveries := 0;
	IF {search_path} IS NOT NULL THEN
		ignored := pg_catalog.set_config('search_path', {search_path}, true);
	END IF;
	FOR claimed IN SELECT * FROM ruststream.internal_claim_{subscription}(max_rows, skipped_ids, last_id, last_priority) AS {claimed} LOOP
		-- Each partition has its own number of changes.
		IF claimed.relation OPERATOR(pg_catalog.<>) relation THEN
			relation := claimed.relation;
			settled := 0;
		END IF;
		-- If a handler has changed rows of the queue, stop, so that the next claim reads their new versions.
		EXIT WHEN ruststream.internal_changes(claimed.relation) OPERATOR(pg_catalog.-) claimed.changes OPERATOR(pg_catalog.<>) settled;
		task := claimed.task;
		report.status := 'delivered';
		report.deliveries := report.deliveries OPERATOR(pg_catalog.+) 1;
		report.id := claimed.id;
		report.attempt := claimed.attempt;
		report.others := claimed.others;
		trace := trace AND ruststream.internal_trace('CLAIM 1') AND ruststream.internal_trace('SAVEPOINT ruststream_claim');
$template$ || ruststream.internal_handler_source() || $template$
		IF report.cause OPERATOR(pg_catalog.=) 'answer' AND answer.action OPERATOR(pg_catalog.=) 'ack' THEN
			report.acked := COALESCE(report.acked, 0) OPERATOR(pg_catalog.+) 1;
			trace := trace AND ruststream.internal_trace('SETTLE ack');
			-- Ending the row by its ctid is cheapest.  But for a table or partition of a few pages, PostgreSQL would
			-- plan a sequential scan, and keep that plan while the table grows.
			ended := 0;
			IF claimed.version OPERATOR(pg_catalog.>) '(20,0)' AND relation OPERATOR(pg_catalog.=) '{queue}' AND claimed.others IS NULL THEN
				{end_rows} WHERE q.ctid OPERATOR(pg_catalog.=) claimed.version AND {id} OPERATOR(pg_catalog.=) claimed.id::{id_type};
				GET DIAGNOSTICS ended = ROW_COUNT;
			END IF;
			-- Otherwise use the ids, and plan the statement once, as if the table were large.
			IF ended OPERATOR(pg_catalog.=) 0 THEN
				acked := pg_catalog.array_append(claimed.others::pg_catalog.text[], claimed.id);
				seqscan := pg_catalog.current_setting('enable_seqscan');
				ignored := pg_catalog.set_config('enable_seqscan', 'off', true);
				planning := pg_catalog.current_setting('plan_cache_mode');
				ignored := pg_catalog.set_config('plan_cache_mode', 'force_generic_plan', true);
				{end_rows} WHERE {id} OPERATOR(pg_catalog.=) ANY (acked::{id_type}[]){unprocessed};
				GET DIAGNOSTICS ended = ROW_COUNT;
				-- A handler may have ended its own row.
				IF ended OPERATOR(pg_catalog.<) pg_catalog.cardinality(acked) THEN
					PERFORM FROM {table} AS q WHERE {id} OPERATOR(pg_catalog.=) ANY (acked::{id_type}[]){unprocessed};
					IF FOUND THEN
						RAISE object_not_in_prerequisite_state USING MESSAGE = 'the settlement of an acked row changed nothing',
							HINT = 'Check whether a trigger or a row-level security policy keeps the owner from ending the row.';
					END IF;
				END IF;
				ignored := pg_catalog.set_config('enable_seqscan', seqscan, true);
				ignored := pg_catalog.set_config('plan_cache_mode', planning, true);
				-- The other rows of a run may be in other partitions, so do not count them for this one.
				IF relation OPERATOR(pg_catalog.<>) '{queue}' THEN
					ended := LEAST(ended, 1);
				END IF;
			END IF;
			settled := settled OPERATOR(pg_catalog.+) ended;
			CONTINUE WHEN pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) started OPERATOR(pg_catalog.<) max_wait;
			EXIT;
		END IF;

		IF {transactional} OR report.cause OPERATOR(pg_catalog.<>) 'answer' THEN
			trace := trace AND ruststream.internal_trace('ROLLBACK TO SAVEPOINT ruststream_claim');
		END IF;
		IF ruststream.internal_may_need_deferral(report) THEN
			postponed := 1;
			EXIT;
		END IF;
		-- Count only the settlement's changes, because those of a handler that is not transactional have stayed.
		settled := settled OPERATOR(pg_catalog.-) ruststream.internal_changes(relation);
		report := ruststream.internal_try_conclude({name}, report, trace);
		IF report.outcome IS NULL THEN
			RETURN report;
		END IF;
		settled := settled OPERATOR(pg_catalog.+) ruststream.internal_changes(relation);
		-- Stop after a cancel.  Also stop after a retry, because that row must be delivered next.
		EXIT WHEN report.state OPERATOR(pg_catalog.=) '57014' OR report.outcome OPERATOR(pg_catalog.=) 'retry'
			OR pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) started OPERATOR(pg_catalog.>=) max_wait;
	END LOOP;

	IF report.deliveries OPERATOR(pg_catalog.=) 0 THEN
		trace := trace AND ruststream.internal_trace('CLAIM 0');
	END IF;
	IF report.acked IS NOT NULL THEN
		SET CONSTRAINTS ALL IMMEDIATE;
		-- If all rows of this claim have ended, the next claim may continue after them.
		IF report.acked OPERATOR(pg_catalog.=) report.deliveries AND report.id OPERATOR(pg_catalog.=) claimed.id THEN
			report.last_id := claimed.next_id;
			report.last_priority := claimed.next_priority;
		END IF;
	END IF;
	report.deliveries := report.deliveries OPERATOR(pg_catalog.-) postponed;
	RETURN report;
EXCEPTION
	-- Catch errors of the acks.  They must share this subtransaction with the claim.  Otherwise, each row would get a
	-- multixact, and later claims could not mark its index entry as dead.
	WHEN OTHERS OR assert_failure OR query_canceled THEN
		-- At repeatable read, the claim can have a transient failure.
		IF report.acked IS NULL AND NOT ruststream.internal_is_transient(SQLSTATE) THEN
			RAISE;
		END IF;
		{take_error}
		report.status := 'failed';
		RETURN report;
END $template$;
$$;

/*
 * Return the body of internal_handle_N: call the handler with rows that are claimed already, and leave their settlement
 * to the caller.  The report's status is "delivered" or "transient".
 */
CREATE FUNCTION ruststream.internal_handle_source()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $template$
DECLARE
	report ruststream.internal_report;
	claimed ruststream.internal_row;
	task {table};
	tasks {table}[];
	deliveries ruststream.delivery[];
	input {input_type};
	answer ruststream.outcome;
	is_first pg_catalog.bool := true;
	ignored pg_catalog.text;
BEGIN
	report.status := 'delivered';
	report.deliveries := pg_catalog.cardinality(rows);
	IF {search_path} IS NOT NULL THEN
		ignored := pg_catalog.set_config('search_path', {search_path}, true);
	END IF;
	FOREACH claimed IN ARRAY rows LOOP
		EXECUTE {read_row} INTO task USING claimed.id;
		{before_claim}
		tasks := tasks OPERATOR(pg_catalog.||) task;
		deliveries := deliveries OPERATOR(pg_catalog.||) ROW({name}, {queue}, claimed.id, LEAST(claimed.attempt, 2147483647), {headers},
			pg_catalog.clock_timestamp(), claimed.lease)::ruststream.delivery;
	END LOOP;
	claimed := rows[1];
	task := tasks[1];
	report.id := claimed.id;
	report.attempt := claimed.attempt;
	report.lease := claimed.lease;
$template$ || ruststream.internal_handler_source() || $template$
	IF report.answers IS NULL THEN
		report.answers := pg_catalog.array_fill(report.answer, ARRAY[report.deliveries]);
	END IF;
	RETURN report;
END $template$;
$$;

-- Return ack if a batch handler has returned an outcome for each row.  Otherwise, raise an error.
CREATE FUNCTION ruststream.internal_check_answers(answers ruststream.outcome[], expected integer)
RETURNS ruststream.outcome
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF answers IS NULL OR array_ndims(answers) <> 1 OR cardinality(answers) <> expected
		OR EXISTS (SELECT FROM unnest(answers) AS a WHERE a.action IS NULL)
	THEN
		RAISE array_subscript_error USING
			MESSAGE = format('the handler did not return an outcome for each of its %s rows', expected),
			HINT = 'Return one outcome for each row, in the order of the rows.';
	END IF;
	RETURN ruststream.ack();
END $$;
