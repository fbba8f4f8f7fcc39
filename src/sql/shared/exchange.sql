/*
 * ruststream.exchange: one round of a worker outside the server.  It applies the worker's reports, and claims more
 * tasks.  exchange_reports.sql and exchange_claim.sql have these two halves, with all rules about attempts.
 *
 * The three files run as the caller, and reach tasks only through ack_many, settle, extend, release and claim.  So
 * they need no privilege, and work in both editions.  Those functions run the triggers of a queue under the search
 * path that they find, so each call of them gets the caller's "path" back.  A function that does so resolves no
 * unqualified name afterwards, and its SET clause restores our path.
 */

/*
 * Return the settings that a round needs.
 *
 * Errors: those of claim, 22023 the queue has no leases.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.exchange_settings(subscription text)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	settings pg_catalog.jsonb;
	owner pg_catalog.name;
BEGIN
	SELECT s.queue_settings || jsonb_build_object(
		'max_attempts', s.max_attempts,
		'queue_hash', ruststream_internal.queue_hash(s.queue),
		'workers_per_key', s.workers_per_key,
		'lease_ms', floor(extract(epoch FROM s.lease) * 1000),
		-- The server grants a claim of any size, so take at most one second of a rate limit.
		'burst', ceil(s.rate_limit / extract(epoch FROM s.rate_period)),
		'is_limited', s.rate_limit IS NOT NULL OR s.rate_limit_per_key IS NOT NULL,
		'is_ordered', s.queue_settings -> 'fifo' = 'true' OR s.queue_settings ? 'partition_key_column'),
		s.owner
	INTO settings, owner
	FROM ruststream_internal.round_subscription(subscription) AS s;
	-- These errors concern the whole call.  Let claim raise them now, or each task would seem to have failed.
	IF pg_has_role(owner, 'USAGE') IS NOT TRUE OR current_setting('transaction_read_only')::boolean
		OR current_setting('transaction_isolation') <> 'read committed'
	THEN
		PERFORM ruststream.claim(subscription, 0);
	END IF;
	IF settings ->> 'locked_until_column' IS NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('the queue of subscription "%s" has no leases', subscription),
			HINT = 'Create the queue with form => ''lease'', or use ruststream.claim and ruststream.settle.';
	END IF;
	RETURN settings;
END $$;

-- Implement exchange.
CREATE OR REPLACE FUNCTION ruststream_internal.exchange(
	path text, subscription text, reports json, free integer, ahead integer, running text[], is_atomic boolean)
RETURNS json
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	settings pg_catalog.jsonb;
	results pg_catalog.json[] := '{}';
	claimed pg_catalog.record;
	tasks pg_catalog.json[] := '{}';
	is_alone boolean := false;
	needs_slot boolean := false;
	wait_ms bigint;
	error pg_catalog.json;
BEGIN
	IF num_nulls(subscription, reports, free, ahead, running, is_atomic) > 0 THEN
		RAISE null_value_not_allowed USING
			MESSAGE = 'the arguments of ruststream.exchange must not be null',
			HINT = 'Leave out an argument to get its default.';
	ELSIF free < 0 OR ahead < 0 THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'free and ahead must not be negative', HINT = 'Pass 0 to claim nothing.';
	ELSIF is_atomic AND (free > 0 OR ahead > 0) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'an atomic exchange cannot claim', HINT = 'Leave out free and ahead.';
	ELSIF is_atomic THEN
		RETURN json_build_object('results',
			ruststream_internal.ack_all(path, subscription, ruststream_internal.read_reports(reports)));
	END IF;

	settings := ruststream_internal.exchange_settings(subscription);
	-- The reports come first, so that the claim finds the next tasks of their keys, and no lease that they renew.
	results := ruststream_internal.apply_reports(
		path, subscription, (settings ->> 'max_attempts')::integer, ruststream_internal.read_reports(reports));
	IF free > 0 OR ahead > 0 THEN
		BEGIN
			-- If a report has used up the statement_timeout, nothing would limit the claim.
			IF to_jsonb(results) @> '[{"sqlstate": "57014"}]' THEN
				RAISE query_canceled USING MESSAGE = 'the statement was cancelled before its claim';
			END IF;
			claimed := ruststream_internal.claim_round(path, subscription, settings, free, ahead, running);
			wait_ms := 0;
			IF claimed.is_empty THEN
				-- If a task looks due although the claim has skipped it, the worker must not spin.
				wait_ms := coalesce(nullif(ruststream_internal.milliseconds_to_due(path, subscription), 0), 10);
			END IF;
			tasks := claimed.tasks;
			is_alone := claimed.is_alone;
			needs_slot := claimed.needs_slot;
		EXCEPTION
			-- A statement_timeout must not undo the reports either.  The call returns immediately afterwards.
			WHEN OTHERS OR assert_failure OR query_canceled THEN
				error := json_build_object('sqlstate', SQLSTATE, 'message', SQLERRM);
				wait_ms := 1000;
		END;
	END IF;
	RETURN json_build_object('results', results, 'tasks', tasks, 'lease_ms', settings -> 'lease_ms',
		'workers_per_key', settings -> 'workers_per_key', 'alone', is_alone, 'needs_slot', needs_slot,
		'wait_ms', wait_ms, 'error', error);
END $$;

/*
 * exchange: apply a worker's reports about its leased tasks, and claim up to "free" tasks that can start now, and up to
 * "ahead" that would wait.  With "atomic", only ack, and raise an error unless all acks succeed.
 * docs/sql/delivering.md describes the reports and the result.
 * Errors: 42704 no such subscription, 42501 not a member of its owner, 25006 read-only, 0A000 the isolation level is
 * above read committed, 22004 a null, 22023 an invalid argument, or the queue has no leases.
 */
CREATE OR REPLACE FUNCTION ruststream.exchange(
	subscription text,
	reports json DEFAULT '[]',
	free integer DEFAULT 0,
	ahead integer DEFAULT 0,
	running text[] DEFAULT '{}',
	atomic boolean DEFAULT false)
RETURNS json
LANGUAGE sql
AS $$
SELECT ruststream_internal.exchange(pg_catalog.current_setting('search_path'), $1, $2, $3, $4, $5, $6);
$$;
