/*
 * The first half of ruststream.exchange: apply a worker's reports.  exchange.sql explains the argument "path".
 */

-- Return a JSON text in which "?" replaces each escape that jsonb refuses in this database.
CREATE OR REPLACE FUNCTION ruststream_internal.without_unstorable(document text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	high CONSTANT pg_catalog.text := E'\\\\ud[89ab]..';
	low CONSTANT pg_catalog.text := E'\\\\ud[c-f]..';
	escaped pg_catalog.text;
BEGIN
	-- After this, each backslash begins an escape.
	document := replace(document, E'\\\\', E'\\u005c');
	document := regexp_replace(document, format('%1$s(?!%2$s)|(?<!%1$s)%2$s', high, low), '?', 'gi');
	FOR escaped IN SELECT DISTINCT m[1] FROM regexp_matches(document, high || low || E'|\\\\u....', 'gi') AS m LOOP
		BEGIN
			PERFORM format('"%s"', escaped)::jsonb;
		EXCEPTION
			WHEN data_exception OR feature_not_supported OR syntax_error THEN
				document := replace(document, escaped, '?');
		END;
	END LOOP;
	RETURN document;
END $$;

/*
 * Check the reports, and return them as jsonb.  They arrive as json, because an error's message can have any character,
 * and one such report must not fail the others.
 *
 * Errors: 22023 they are no array, or a report lacks a required field.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.read_reports(reports json)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	list pg_catalog.jsonb;
	complete pg_catalog.jsonb; -- one element for each report that has all required fields
BEGIN
	BEGIN
		list := reports::jsonb;
	EXCEPTION
		WHEN data_exception OR feature_not_supported OR syntax_error THEN
			list := ruststream_internal.without_unstorable(reports::text)::jsonb;
	END;
	complete := jsonb_path_query_array(list,
		'strict $[*] ? (@.id.type() == "string" && @.lease.type() == "string" && @.action.type() == "string").action',
		silent => true);
	IF (CASE jsonb_typeof(list) WHEN 'array' THEN jsonb_array_length(list) END)
		IS DISTINCT FROM jsonb_array_length(complete)
	THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'reports must be an array of objects with the strings "id", "lease" and "action"',
			HINT = 'Pass reports such as [{"id": "7", "lease": "1893456000000000", "action": "ack"}].';
	END IF;
	RETURN list;
END $$;

/*
 * Ack the tasks that are reported as successful, unless they are lost or locked.  Return the acked ids, in their order.
 * Skip repeated reports, because one of them may have made this statement time out.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.ack_reported(path text, subscription text, reports jsonb)
RETURNS text[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '10 ms'
AS $$
DECLARE
	ids pg_catalog.text[];
	leases pg_catalog.text[];
BEGIN
	SELECT array_agg(r ->> 'id'), array_agg(r ->> 'lease') INTO ids, leases
	FROM jsonb_array_elements(reports) AS r WHERE r ->> 'action' = 'ack' AND (r -> 'tries' > '1') IS NOT TRUE;
	IF ids IS NULL THEN
		RETURN '{}';
	END IF;
	path := set_config('search_path', path, true);
	RETURN ruststream.ack_many(subscription, ids, leases);
END $$;

/*
 * Make the change that a report asks for, and return the lease after an extension.  The operation is extend, unstarted,
 * or the action of an outcome.  Errors: those of the called function.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.write_report(path text, subscription text, operation text, report jsonb)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	id pg_catalog.text := report ->> 'id';
	lease pg_catalog.text := report ->> 'lease';
	outcome ruststream.outcome;
	delay interval;
	extended pg_catalog.text;
BEGIN
	IF operation IN ('extend', 'unstarted') THEN
		delay := coalesce(report ->> 'delay', '0');
		path := set_config('search_path', path, true);
		IF operation OPERATOR(pg_catalog.=) 'extend' THEN
			extended := ruststream.extend(subscription, id, lease);
		ELSE
			PERFORM ruststream.release(subscription, id, lease, delay);
		END IF;
		-- At the commit, a violation would undo the whole round.  So check the constraints now, as settle does, and
		-- defer them again for the triggers of the later reports and the claim.
		SET CONSTRAINTS ALL IMMEDIATE;
		SET CONSTRAINTS ALL DEFERRED;
		RETURN extended;
	ELSIF operation = 'ack' THEN
		outcome := ruststream.ack();
	ELSE
		outcome := jsonb_populate_record(outcome, report);
		outcome := ruststream.failed(outcome.reason, outcome.sqlstate, outcome.detail, outcome.delay, outcome.worker,
			outcome.duration, outcome.function);
		outcome.action := operation;
	END IF;
	path := set_config('search_path', path, true);
	PERFORM ruststream.settle(subscription, id, outcome, lease);
	RETURN NULL;
END $$;

-- Apply one report, and return its result.  An error undoes only this report.
CREATE OR REPLACE FUNCTION ruststream_internal.apply_report(
	path text, subscription text, max_attempts integer, report jsonb)
RETURNS json
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	conflicts CONSTANT pg_catalog.text[] := '{40001,40P01}';
	operation pg_catalog.text := report ->> 'action';
	status pg_catalog.text := 'done';
	-- The tenth conflict is a failure, so that a task cannot be repeated for ever.
	may_repeat boolean := (report -> 'tries' >= '10') IS NOT TRUE;
	-- A rollback cannot undo a handler outside the server, so with one attempt it must not start again.
	may_restart boolean := max_attempts IS DISTINCT FROM 1;
	lease pg_catalog.text;
	code pg_catalog.text;
	message pg_catalog.text;
	began pg_catalog.timestamptz := pg_catalog.clock_timestamp();
BEGIN
	IF operation = 'extend' THEN
		status := 'extended';
	ELSIF operation = 'failed' AND report ->> 'sqlstate' = ANY (conflicts) AND may_repeat AND may_restart THEN
		operation := 'extend';
		status := 'repeat';
	ELSIF operation = 'interrupted' AND may_restart THEN
		operation := 'unstarted';
	ELSIF operation = 'interrupted' THEN
		operation := 'failed';
		report := '{"reason": "the worker was stopped"}' || jsonb_strip_nulls(report);
	END IF;

	BEGIN
		lease := ruststream_internal.write_report(path, subscription, operation, report);
		RETURN json_strip_nulls(json_build_object('status', status, 'lease', lease));
	EXCEPTION
		WHEN OTHERS OR assert_failure OR query_canceled THEN
			GET STACKED DIAGNOSTICS code = RETURNED_SQLSTATE, message = MESSAGE_TEXT;
	END;

	IF code = '55P03' OR code = ANY (conflicts) AND may_repeat OR status = 'extended' AND code <> '55R01' THEN
		status := 'again';
	-- A statement_timeout is the task's failure only if its report has taken most of the time.
	ELSIF code = '57014' AND clock_timestamp() - began < began - statement_timestamp() THEN
		status := 'again';
	-- If an earlier try has committed without an answer, its lease looks like one that the handler has cleared.
	ELSIF code = '55R01'
		AND (operation IN ('unstarted', 'failed') OR status = 'extended' OR report -> 'tries' > '1')
	THEN
		status := 'lost';
	ELSIF operation = 'unstarted' THEN
		status := 'error';
	ELSE
		-- The error is the task's failure.  After a lost lease, settle accepts it only if the handler is the cause.
		BEGIN
			PERFORM ruststream_internal.write_report(path, subscription, 'failed',
				report - '{delay,detail}'::text[] || jsonb_build_object('reason', message, 'sqlstate', code));
			status := 'refused';
		EXCEPTION
			WHEN SQLSTATE '55R01' THEN
				status := 'lost';
			WHEN lock_not_available THEN
				status := 'again';
			WHEN OTHERS OR assert_failure THEN
				status := 'error';
		END;
	END IF;
	RETURN json_build_object('status', status, 'sqlstate', code, 'message', message);
END $$;

/*
 * Apply all reports, and return a result for each.  A locked row must not delay the other tasks for long.
 *
 * If a statement_timeout failed the call, the worker would send the same slow report for ever.  So catch it, but apply
 * no further report, because the timeout fires only once.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.apply_reports(
	path text, subscription text, max_attempts integer, reports jsonb)
RETURNS json[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '10 ms'
AS $$
DECLARE
	results pg_catalog.json[] := array_fill('{"status":"done"}'::json, ARRAY[jsonb_array_length(reports)]);
	acked pg_catalog.text[] := '{}';
	next_acked integer := 1;
	report pg_catalog.jsonb;
	postponed pg_catalog.json; -- after a timeout, the result of the remaining reports
BEGIN
	IF reports = '[]' THEN
		RETURN results;
	END IF;
	BEGIN
		acked := ruststream_internal.ack_reported(path, subscription, reports);
	EXCEPTION
		WHEN query_canceled THEN
			postponed := json_build_object('status', 'again', 'sqlstate', SQLSTATE, 'message', SQLERRM);
		WHEN OTHERS OR assert_failure THEN
			NULL; -- The loop finds the task that has caused the error.
	END;
	IF cardinality(acked) = cardinality(results) THEN
		RETURN results;
	END IF;
	FOR i IN 1 .. cardinality(results) LOOP
		report := reports -> (i - 1);
		IF report ->> 'action' = 'ack' AND report ->> 'id' = acked[next_acked] THEN
			next_acked := next_acked + 1;
			CONTINUE;
		ELSIF postponed IS NOT NULL THEN
			results[i] := postponed;
			CONTINUE;
		END IF;
		results[i] := ruststream_internal.apply_report(path, subscription, max_attempts, report);
		-- If the whole table is locked, the waits of hundreds of reports would add up.
		IF results[i] ->> 'sqlstate' = '55P03' THEN
			PERFORM set_config('lock_timeout', '1 ms', true);
		ELSIF results[i] ->> 'sqlstate' = '57014' THEN
			postponed := results[i]::jsonb || '{"status": "again"}';
		END IF;
	END LOOP;
	RETURN results;
END $$;

/*
 * Ack all reported tasks in the caller's transaction, and return a result for each.  Wait for a locked row only if no
 * other task would wait too.
 *
 * Errors: those of settle, 22023 a report is no ack.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.ack_all(path text, subscription text, reports jsonb)
RETURNS json[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	total integer := jsonb_array_length(reports);
	acked pg_catalog.text[];
	skipped pg_catalog.jsonb;
	lock_timeout pg_catalog.text;
BEGIN
	IF reports @? 'strict $[*] ? (@.action != "ack")' THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'an atomic exchange can only ack',
			HINT = 'Roll back, and send the other reports without "atomic".';
	ELSIF total = 1 THEN
		PERFORM ruststream_internal.write_report(path, subscription, 'ack', reports -> 0);
	ELSE
		acked := ruststream_internal.ack_reported(path, subscription, reports);
		IF cardinality(acked) < total THEN
			lock_timeout := current_setting('lock_timeout');
			PERFORM set_config('lock_timeout', '10 ms', true);
			-- settle tells a lost lease from a lock.  ack_many keeps the order, so walk through both lists.
			FOR skipped IN SELECT jsonb_array_elements(reports) LOOP
				IF skipped ->> 'id' = acked[1] THEN
					acked := acked[2:];
				ELSE
					PERFORM ruststream_internal.write_report(path, subscription, 'ack', skipped);
				END IF;
			END LOOP;
			PERFORM set_config('lock_timeout', lock_timeout, true);
		END IF;
	END IF;
	RETURN array_fill('{"status":"done"}'::json, ARRAY[total]);
END $$;
