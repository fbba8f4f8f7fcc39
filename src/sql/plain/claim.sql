/*
 * Handlers in any language: a worker claims rows, handles them and settles them through its own
 * connection.  Its writes and the end of the task are then one commit.
 *
 *	BEGIN; claim; SAVEPOINT; the handler's writes; settle; COMMIT
 *	if the handler fails: ROLLBACK TO SAVEPOINT; settle with failed(..); COMMIT
 *
 * A session remembers the following for subscription N in configuration parameters, because a rollback to a
 * savepoint restores their values:
 *
 *	claimed_N	the rows of this transaction by id, each with its attempt and the other rows of its run; null if it is settled
 *	skipped_N	rows that have failed and are due again immediately, by id, each with the time until which claims skip it
 *	mark_N		the id and the priority after which the next claim begins, and when this mark expires
 *	checked_N	the time until which the generated functions count as current
 */

-- Return a lease as text, because some drivers lose the microseconds of a timestamp.
CREATE FUNCTION ruststream.internal_lease_text(lease timestamptz)
RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (extract(epoch FROM date_trunc('second', lease))::bigint * 1000000 + extract(microseconds FROM lease)::bigint % 1000000)::text;
END $$;

CREATE FUNCTION ruststream.internal_lease_of(lease text)
RETURNS timestamptz
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN to_timestamp(0) + make_interval(secs => lease::bigint / 1000000) + lease::bigint % 1000000 * interval '1 us';
END $$;

-- Convert a value to jsonb.  If that is impossible, return its text as a string, because an error would stop all claims.
CREATE FUNCTION ruststream.internal_as_json(value anyelement)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN CASE
		WHEN pg_typeof(value) = 'bytea'::regtype THEN convert_from(value::text::bytea, 'UTF8')::jsonb
		WHEN pg_typeof(value) = ANY ('{text,varchar}'::regtype[]) THEN value::text::jsonb
		ELSE to_jsonb(value) END;
EXCEPTION
	WHEN data_exception OR program_limit_exceeded THEN
		RETURN to_jsonb(value::text);
END $$;

-- Return the expression that reads a column of a claimed row as jsonb.
CREATE FUNCTION ruststream.internal_reading(queue ruststream.queue, of_row text, column_name name)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	type regtype := ruststream.internal_column_type(queue.relation, column_name);
BEGIN
	RETURN format(CASE WHEN type IS NULL THEN 'NULL::pg_catalog.jsonb' WHEN type = 'jsonb'::regtype THEN '%s.%I::pg_catalog.jsonb'
		ELSE 'ruststream.internal_as_json(%s.%I::%s)' END, of_row, column_name, ruststream.internal_type_text(type));
END $$;

CREATE FUNCTION ruststream.internal_recall(name text, subscription_id integer)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce(nullif(current_setting(concat('ruststream_session.', name, '_', subscription_id), true), ''), '{}');
END $$;

CREATE FUNCTION ruststream.internal_remember(name text, subscription_id integer, value jsonb)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN set_config(concat('ruststream_session.', name, '_', subscription_id), value::text, name = 'claimed');
END $$;

-- Let the commit wait for the disk.  The worker survives a crash of the server, so its lease must survive it, too.
CREATE FUNCTION ruststream.internal_flush_commit()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM set_config('synchronous_commit', 'local', true) WHERE current_setting('synchronous_commit') = 'off';
END $$;

-- Refuse queues and isolation levels with which a claim would not be safe.
CREATE FUNCTION ruststream.internal_check_claim(s ruststream.subscription, queue ruststream.queue, only_looks boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	form ruststream.form := ruststream.internal_form(queue);
BEGIN
	IF form = 'advisory_lock' THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of queue %s cannot be claimed', ruststream.internal_label(queue.relation)),
			DETAIL = 'The queue uses advisory locks, which belong to a session. A connection pooler can change the session between two transactions.',
			HINT = 'Use the row lock or the lease form.';
	ELSIF form = 'lease' AND ruststream.internal_coalesces(s) THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of subscription "%s" cannot be claimed', s.name),
			DETAIL = 'With coalescing, one handler call covers several rows, and a lease does not show which ones.',
			HINT = 'Use the row lock form, or subscribe without coalescing.';
	ELSIF form = 'row_lock' AND (queue.fifo OR queue.partition_key_column IS NOT NULL) AND queue.isolation = 'repeatable read' THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of queue %s cannot be claimed', ruststream.internal_label(queue.relation)),
			DETAIL = 'Claims in FIFO groups and partition keys need read committed, but the queue demands a higher isolation level.',
			HINT = 'Attach the queue again without isolation.';
	ELSIF (queue.fifo OR queue.partition_key_column IS NOT NULL OR form = 'lease')
		AND current_setting('transaction_isolation') NOT IN ('read committed', 'read uncommitted')
	THEN
		RAISE feature_not_supported USING
			MESSAGE = format('rows of queue %s can only be claimed at read committed', ruststream.internal_label(queue.relation)),
			HINT = 'Begin the transaction with BEGIN ISOLATION LEVEL READ COMMITTED.';
	ELSIF form = 'row_lock' AND queue.isolation = 'repeatable read' AND current_setting('transaction_isolation') LIKE 'read %' AND NOT only_looks THEN
		RAISE invalid_transaction_state USING
			MESSAGE = format('rows of queue %s must be claimed at repeatable read', ruststream.internal_label(queue.relation)),
			DETAIL = 'The queue was attached with this isolation level.',
			HINT = 'Use BEGIN ISOLATION LEVEL, or set default_transaction_isolation for the worker''s connections.';
	END IF;
END $$;

-- Lock rows that are due.  In the lease form, the caller writes their leases.  With only_looks, the caller only checks
-- for due rows, and commits immediately afterwards.
CREATE FUNCTION ruststream.internal_claim(subscription text, max_rows integer, only_looks boolean)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease timestamptz)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now timestamptz := clock_timestamp();
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	claimed jsonb := ruststream.internal_recall('claimed', s.id);
	mark jsonb := ruststream.internal_recall('mark', s.id);
	others text;
	next_id text;
	next_priority bigint;
BEGIN
	PERFORM ruststream.internal_require('max_rows', max_rows, 0), ruststream.internal_check_claim(s, queue, only_looks);
	IF NOT ruststream.internal_is_here(s.database, s.catalog, s.system_identifier) THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" waits for resume', subscription),
			DETAIL = 'It was made in another database, of which this is a copy.',
			HINT = 'Run SELECT ruststream.resume() to start all your copied subscriptions here.';
	ELSIF max_rows = 0 OR s.paused
		-- With coalescing, claim no more rows, because a later run would include rows of its key that are already claimed.
		OR ruststream.internal_coalesces(s) AND claimed <> '{}'
	THEN
		RETURN;
	END IF;
	-- internal_refresh takes ten times as long as a claim, so each session calls it at most once per second.
	IF (ruststream.internal_recall('checked', s.id) ->> 'until')::timestamptz BETWEEN now AND now + interval '1 s' IS NOT TRUE THEN
		PERFORM ruststream.internal_refresh(subscription), ruststream.internal_remember('checked', s.id, jsonb_build_object('until', now + interval '1 s'));
	END IF;
	-- Discard an expired mark, except with FIFO groups or partition keys, which need the mark to take turns.
	IF NOT queue.fifo AND queue.partition_key_column IS NULL AND (mark ->> 'until')::timestamptz NOT BETWEEN now AND now + interval '250 ms' THEN
		mark := '{}';
	END IF;
	now := clock_timestamp();
	FOR id, attempt, lease, others, next_id, next_priority, payload, headers, "row" IN EXECUTE format(
			'SELECT c.id, least(c.attempt, 2147483647)::integer, c.lease, c.others, c.next_id, c.next_priority, %s, %s, ruststream.internal_as_json(c.task)
			FROM ruststream.internal_claim_%s($1, $2, $3, $4) AS %s', ruststream.internal_reading(queue, '(c.task)', queue.payload_column),
			ruststream.internal_reading(queue, '(c.task)', queue.headers_column), s.id, ruststream.internal_claimed_columns(s.queue))
		-- SKIP LOCKED does not skip the rows that this transaction has locked.
		USING max_rows, ARRAY(SELECT jsonb_object_keys(claimed)
				UNION ALL SELECT k.key FROM jsonb_each_text(ruststream.internal_recall('skipped', s.id)) AS k WHERE k.value::timestamptz > now),
			mark ->> 'id', (mark ->> 'priority')::bigint
	LOOP
		claimed := claimed || jsonb_build_object(id, jsonb_build_object('attempt', attempt, 'others', others));
		RETURN NEXT;
	END LOOP;
	IF FOUND AND NOT only_looks THEN
		-- This lock shows ruststream.why that the session is a worker.
		PERFORM pg_try_advisory_xact_lock_shared(hashtextextended('ruststream.claim', 0));
		-- Claims from the front of the index step over all finished rows.  So keep the mark for ten times as
		-- long as such a claim took, but at most 250 ms.
		PERFORM ruststream.internal_remember('claimed', s.id, claimed), ruststream.internal_remember('mark', s.id, jsonb_build_object(
			'id', next_id, 'priority', next_priority,
			'until', coalesce((mark ->> 'until')::timestamptz, now + least((clock_timestamp() - now) * 10, '250 ms'))));
	END IF;
END $$;

-- Check the arguments of a settlement, and return the report of its row.
CREATE FUNCTION ruststream.internal_claimed(s ruststream.subscription, id text, outcome ruststream.outcome, lease text)
RETURNS ruststream.internal_report
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	claimed jsonb := ruststream.internal_recall('claimed', s.id);
	report ruststream.internal_report;
BEGIN
	IF id IS NULL OR outcome.action IS NULL THEN
		PERFORM ruststream.internal_require('id', id), ruststream.internal_require('outcome', outcome.action);
	ELSIF outcome.action NOT IN ('ack', 'retry', 'retry_after', 'discard', 'dead_letter') AND outcome.action NOT LIKE 'failed%' THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('unknown outcome "%s"', outcome.action), HINT = 'Use the functions that make an outcome, such as ruststream.ack().';
	ELSIF (queue.locked_until_column IS NOT NULL) <> (lease IS NOT NULL) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = CASE WHEN lease IS NULL THEN 'the row''s lease is missing' ELSE 'the rows of this queue have no lease' END,
			HINT = 'Pass the lease that ruststream.claim returned.';
	ELSIF lease IS NULL AND claimed ->> id IS NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format(CASE WHEN claimed ? id THEN 'row %s is settled already' ELSE 'row %s is not claimed by this transaction' END, id),
			HINT = 'Settle each row once, in the transaction that has claimed it.';
	END IF;
	PERFORM ruststream.internal_remember('claimed', s.id, claimed || jsonb_build_object(id, NULL));
	report.id := id;
	report.attempt := (claimed -> id ->> 'attempt')::bigint;
	report.others := claimed -> id ->> 'others';
	report.lease := ruststream.internal_lease_of(lease);
	report.answer := outcome;
	report.cause := 'answer';
	IF outcome.action LIKE 'failed%' THEN
		report.cause := 'error';
		report.state := coalesce(substring(outcome.action, '^failed (.{5})$'), 'P0001');
		report.message := outcome.reason;
	END IF;
	-- In the lease form, the claim has already incremented the attempt, so subtract 1.
	IF report.attempt IS NULL AND queue.attempt_column IS NOT NULL THEN
		EXECUTE format('SELECT q.%I - 1 FROM %s AS q WHERE q.%I = %L', queue.attempt_column,
			ruststream.internal_label(queue.relation), queue.id_column, id) INTO report.attempt;
	END IF;
	report.attempt := greatest(report.attempt, 1);
	RETURN report;
END $$;

-- After a settlement has left a row in the queue, make the next claim begin at the front of the index.
-- If the row could fail again immediately, make this session skip it for retry_delay.
CREATE FUNCTION ruststream.internal_note_returned(s ruststream.subscription, report ruststream.internal_report)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream.internal_remember('mark', s.id, ruststream.internal_recall('mark', s.id) || '{"until": "-infinity"}');
	IF report.skipped IS NOT NULL OR report.outcome = 'stuck' THEN
		PERFORM ruststream.internal_remember('skipped', s.id,
				coalesce(jsonb_object_agg(k.key, k.value), '{}') || jsonb_build_object(report.id, clock_timestamp() + s.retry_delay))
			FROM jsonb_each_text(ruststream.internal_recall('skipped', s.id)) AS k WHERE k.value::timestamptz > clock_timestamp();
	END IF;
END $$;

-- Implement extend.  This gets the caller's search path as an argument.
CREATE FUNCTION ruststream.internal_extend(path text, subscription text, id text, lease text)
RETURNS text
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
	PERFORM ruststream.internal_require('id', id), ruststream.internal_require('lease', lease);
	found_rows := ruststream.internal_execute(coalesce(s.search_path, path), format(
		'UPDATE %s AS q SET %I = ruststream.internal_lease_of(%L)
		WHERE q.%I OPERATOR(pg_catalog.=) %L AND q.%2$I OPERATOR(pg_catalog.=) ruststream.internal_lease_of(%6$L)',
		ruststream.internal_label(queue.relation), queue.locked_until_column, ruststream.internal_lease_text(extended), queue.id_column, id, lease));
	IF found_rows = 0 THEN
		RAISE SQLSTATE '55R01' USING
			MESSAGE = format('the lease of row %s is lost', id), HINT = 'Stop handling this row.';
	END IF;
	PERFORM ruststream.internal_flush_commit();
	RETURN ruststream.internal_lease_text(extended);
END $$;

CREATE FUNCTION ruststream.claim(subscription text, max_rows integer DEFAULT 1)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease text)
LANGUAGE plpgsql
AS $$
DECLARE
	path text := pg_catalog.current_setting('search_path');
	claimed ruststream.internal_row;
	rows ruststream.internal_row[];
BEGIN
	FOR id, attempt, payload, headers, "row", claimed.lease IN SELECT * FROM ruststream.internal_claim(subscription, max_rows, false) LOOP
		claimed.id := id;
		lease := ruststream.internal_lease_text(claimed.lease);
		rows := rows OPERATOR(pg_catalog.||) claimed;
		RETURN NEXT;
	END LOOP;
	IF lease IS NOT NULL THEN
		PERFORM ruststream.internal_stamp(ruststream.internal_subscription_found(subscription), rows), ruststream.internal_flush_commit();
		PERFORM pg_catalog.set_config('search_path', path, true);
	END IF;
END $$;

CREATE FUNCTION ruststream.settle(
	subscription text,
	id text,
	outcome ruststream.outcome DEFAULT ruststream.ack(),
	lease text DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	path text := pg_catalog.current_setting('search_path');
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	report ruststream.internal_report := ruststream.internal_claimed(s, id, outcome, lease);
BEGIN
	-- If an ack cannot be written, raise the error.  For other outcomes, catch it and retry the row later,
	-- because after an error the worker would only claim the same row again.
	IF outcome.action OPERATOR(pg_catalog.=) 'ack' THEN
		report.outcome := ruststream.internal_conclude(subscription, report, false);
	ELSE
		report := ruststream.internal_conclude_or_retry(subscription, report, false, may_set_aside => false);
		PERFORM ruststream.internal_note_returned(s, report);
	END IF;
	IF report.outcome OPERATOR(pg_catalog.=) 'lost' THEN
		RAISE SQLSTATE '55R01' USING
			MESSAGE = pg_catalog.format('the lease of row %s is lost', id),
			DETAIL = 'Another worker has claimed the row or a row of its group or key, or its lease was changed.',
			HINT = 'Roll back, and claim again.';
	END IF;
	-- The queue's triggers have run with the subscription's search path.
	PERFORM pg_catalog.set_config('search_path', path, true), ruststream.internal_count(subscription, ARRAY[report.outcome, report.cause], 0);
	-- Check deferred constraints now, while the worker can still undo the handler's writes and report the
	-- error.
	SET CONSTRAINTS ALL IMMEDIATE;
END $$;

CREATE FUNCTION ruststream.extend(subscription text, id text, lease text)
RETURNS text
LANGUAGE sql
AS $$
SELECT ruststream.internal_extend(pg_catalog.current_setting('search_path'), subscription, id, lease);
$$;

CREATE PROCEDURE ruststream.wait(subscription text, timeout interval)
LANGUAGE plpgsql
AS $$
DECLARE
	until timestamptz := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) timeout;
	is_due boolean;
BEGIN
	PERFORM ruststream.internal_require('timeout', timeout, interval '0');
	LOOP
		CALL ruststream.internal_end_transaction(false, 'read committed');
		is_due := EXISTS (SELECT FROM ruststream.internal_claim(subscription, 1, true));
		COMMIT;
		EXIT WHEN is_due OR pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) until;
		PERFORM pg_catalog.pg_sleep(0.1);
	END LOOP;
END $$;
