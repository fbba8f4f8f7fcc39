/*
 * The state that a delivering session keeps for a subscription between its transactions.
 */

/*
 * The state that a session keeps for a subscription between its transactions.
 *
 *	skipped, skipped_until	rows that are skipped until a time, because they cannot be delayed or settled
 *	single_rows			the number of rows to claim one at a time, after a shared transaction has failed
 *	last_id, ..			where the next claim may continue; "looks" counts such claims
 *	transients			consecutive transient failures, by id
 *	words, acked		counts that have not been added to the counters yet
 *	survives_errors		an error of a claim does not end the CALL; "broken_at" is the time of the last one
 */
CREATE TYPE ruststream.internal_state AS (
	subscription text,
	next_rows integer,
	single_rows integer,
	remaining bigint,
	skipped text[],
	skipped_until timestamptz[],
	last_id text,
	last_priority bigint,
	looks integer,
	transients jsonb,
	words text[],
	acked bigint,
	is_empty boolean,
	is_undone boolean,
	is_at_fault boolean,
	is_over boolean,
	canceled text,
	survives_errors boolean,
	broken_at timestamptz
);

-- Refuse to run a handler in a session that is not the owner's.
CREATE FUNCTION ruststream.internal_require_session(s ruststream.subscription, begins boolean)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF s.owner <> ruststream.internal_caller() THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('only its owner, %s, can deliver for subscription "%s"', s.owner_name, s.name),
			HINT = 'Connect as that role.';
	-- After SET ROLE or SET SESSION AUTHORIZATION, a handler could switch back to the session's login role.
	ELSIF begins AND s.owner <> (SELECT a.usesysid FROM pg_stat_get_activity(pg_backend_pid()) AS a) THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('only a session of its owner, %s, can deliver for subscription "%s"', s.owner_name, s.name),
			DETAIL = 'A handler could switch back to the session''s login role.',
			HINT = 'Connect as that role.';
	ELSIF s.handler_oid = 0 THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" has no handler', s.name),
			HINT = 'Claim its rows with ruststream.claim.';
	END IF;
END $$;

/*
 * If the state is NULL, prepare this session to deliver for a subscription.  Otherwise, add the
 * finished deliveries to the counters.  Then check whether the session may continue.
 */
CREATE FUNCTION ruststream.internal_turn(
	state ruststream.internal_state, subscription text, max_deliveries bigint DEFAULT NULL)
RETURNS ruststream.internal_state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_of(subscription);
BEGIN
	IF s.id IS NULL AND state.subscription IS NOT NULL THEN
		state.is_over := true;
		RETURN state;
	END IF;
	s := ruststream.internal_subscription_found(subscription);
	PERFORM ruststream.internal_require_session(s, state.subscription IS NULL);
	IF state.subscription IS NULL THEN
		state := ROW(subscription, least(coalesce(s.batch_size, s.deliveries_per_commit), max_deliveries), 0, max_deliveries, '{}', '{}',
			NULL, NULL, 0, '{}', '{}', 0, false, false, false, false, NULL, false, NULL);
	ELSIF state.acked > 0 OR state.words <> '{}' THEN
		PERFORM ruststream.internal_count(subscription, state.words, state.acked);
		state.acked := 0;
		state.words := '{}';
	END IF;
	state.is_over := coalesce(state.remaining <= 0, false) OR s.paused OR NOT ruststream.internal_is_here(s.database, s.catalog, s.system_identifier);
	IF NOT state.is_over THEN
		PERFORM ruststream.internal_refresh(subscription);
		IF s.source IS NOT NULL THEN
			PERFORM ruststream.internal_follow(s);
		END IF;
	END IF;
	RETURN state;
END $$;

/*
 * Update the state from a transaction's report before the transaction ends, and choose the next step.  A NULL report
 * means that no row was claimed.
 *
 * A row that failed without a delay is due again immediately, so this session skips it for a while.
 */
CREATE FUNCTION ruststream.internal_note(
	state ruststream.internal_state, report ruststream.internal_report, max_rows integer, retry_delay interval)
RETURNS ruststream.internal_state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now timestamptz := clock_timestamp();
	failures integer;
	skipped_before integer;
BEGIN
	state.is_at_fault := false;
	state.is_undone := coalesce(report.status IN ('transient', 'failed', 'at_fault'), false);
	state.canceled := CASE WHEN report.state = '57014' THEN report.message END;
	IF state.is_undone THEN
		state.last_id := NULL;
		state.is_empty := false;
		IF report.id IS NULL THEN
			-- The claim itself has failed, because another session changed a row after our snapshot.
			state.words := state.words || 'transient'::text;
			RETURN state;
		ELSIF report.status = 'at_fault' THEN
			state.is_at_fault := true;
			state.single_rows := report.deliveries - 1;
		ELSIF report.deliveries > 1 THEN
			state.single_rows := report.deliveries;
		ELSIF ruststream.internal_is_transient(report.state) THEN
			state.words := state.words || 'transient'::text;
			failures := coalesce((state.transients ->> report.id)::integer, 0) + 1;
			state.transients := state.transients || jsonb_build_object(report.id, failures);
			state.is_at_fault := failures >= 10;
		ELSE
			state.is_at_fault := true;
		END IF;
		state.next_rows := 1;
		RETURN state;
	END IF;

	report.deliveries := coalesce(report.deliveries, 0);
	state.is_empty := report.deliveries = 0;
	state.words := state.words || report.outcomes;
	state.acked := state.acked + coalesce(report.acked, 0);
	state.remaining := state.remaining - report.deliveries;
	state.is_over := coalesce(state.remaining <= 0, false);
	state.single_rows := greatest(state.single_rows - report.deliveries, 0);
	IF state.transients <> '{}' THEN
		state.transients := state.transients - report.id;
	END IF;
	IF report.skipped IS NOT NULL THEN
		state.skipped := state.skipped || report.skipped;
		state.skipped_until := state.skipped_until || array_fill(now + retry_delay, ARRAY[cardinality(report.skipped)]);
	END IF;
	IF state.skipped <> '{}' THEN
		skipped_before := cardinality(state.skipped);
		SELECT coalesce(array_agg(h.id), '{}'), coalesce(array_agg(h.until), '{}') INTO state.skipped, state.skipped_until
			FROM unnest(state.skipped, state.skipped_until) AS h (id, until) WHERE h.until > now;
		state.is_empty := state.is_empty AND cardinality(state.skipped) = skipped_before;
	END IF;
	-- Every tenth claim begins at the front, where rows may have appeared meanwhile.
	state.looks := (state.looks + 1) % 10;
	state.last_id := CASE WHEN state.looks > 0 THEN report.last_id END;
	state.last_priority := report.last_priority;
	state.next_rows := least(CASE WHEN state.single_rows > 0 THEN 1 ELSE max_rows END, state.remaining);
	RETURN state;
END $$;

-- Update the state after a claim has failed.  Warn once per CALL.
CREATE FUNCTION ruststream.internal_broken(state ruststream.internal_state, message text)
RETURNS ruststream.internal_state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF state.broken_at IS NULL THEN
		RAISE WARNING 'subscription "%" cannot deliver: %', state.subscription, message;
	END IF;
	state.broken_at := clock_timestamp();
	RETURN state;
END $$;

-- Update the state after a row was settled in a transaction of its own, or was lost to another session.
CREATE FUNCTION ruststream.internal_settled(state ruststream.internal_state, report ruststream.internal_report, retry_delay interval)
RETURNS ruststream.internal_state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF report.outcome = 'lost' THEN
		report.cause := 'lease_lost';
		report.state := '55R01';
		report.message := format('the claim on row %s was lost before the delivery was settled', report.id);
		report.detail := 'Another session had claimed the row, or the handler changed its lease. Nothing of this delivery is kept.';
		report.hint := 'Give the subscription a longer lease, because this edition does not extend it while a handler runs.';
		report.context := NULL;
		PERFORM ruststream.internal_record(state.subscription, report);
	ELSIF report.outcome = 'stuck' OR report.id = ANY (report.skipped) THEN
		state.skipped := state.skipped || report.id;
		state.skipped_until := state.skipped_until || CASE report.outcome WHEN 'stuck' THEN 'infinity' ELSE clock_timestamp() + retry_delay END;
	END IF;
	IF report.cause <> 'transient' THEN
		state.transients := state.transients - report.id;
		state.words := state.words || ARRAY[report.outcome, report.cause];
		state.remaining := state.remaining - 1;
		state.is_over := coalesce(state.remaining <= 0, false);
	END IF;
	RETURN state;
END $$;

/*
 * Return the seconds to wait for a row that this session skips: 0 to continue immediately, or
 * NULL if nothing is due.
 */
CREATE FUNCTION ruststream.internal_wait(state ruststream.internal_state)
RETURNS double precision
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE
	WHEN state.is_over THEN NULL
	WHEN NOT state.is_empty THEN 0
	ELSE (SELECT min(greatest(0, least(0.1, extract(epoch FROM h.until - clock_timestamp()))))
		  FROM unnest(state.skipped_until) AS h (until) WHERE h.until < 'infinity')
END;
$$;
