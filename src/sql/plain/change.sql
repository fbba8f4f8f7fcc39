/*
 * The parts of on_change that each edition has in its own way, except for record.sql.  The others are in shared/.
 */

-- Do nothing, because ruststream.work polls.
CREATE OR REPLACE FUNCTION ruststream_internal.wake_runs(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
END $$;

-- Bring the log up to date.  record_change writes each change immediately, but no event trigger reports a dropped source.
CREATE OR REPLACE FUNCTION ruststream_internal.flush_changes()
RETURNS void
LANGUAGE sql
AS 'SELECT ruststream_internal.forget_sources()';

-- Execute DDL for a table.  Refuse a superuser for a partitioned table of an ordinary role, because opening it evaluates its key.
CREATE OR REPLACE FUNCTION ruststream_internal.alter_table(relation regclass, statement text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.check_caller(ARRAY[relation]) FROM pg_partitioned_table AS p WHERE p.partrelid = relation AND statement NOT LIKE 'DROP %';
	EXECUTE statement;
END $$;

-- Check a subscription's settings and privileges, and return its function.
CREATE OR REPLACE FUNCTION ruststream_internal.function_of(subscription_id integer)
RETURNS oid
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := (SELECT o FROM ruststream_internal.subscription AS o WHERE o.id = subscription_id);
BEGIN
	IF s.id IS NULL THEN
		RAISE undefined_object USING MESSAGE = format('subscription %s of ruststream.on_change does not exist', subscription_id),
			HINT = 'Look up the name in the view ruststream.status.';
	END IF;
	PERFORM ruststream_internal.refuse_copied(s);
	s.handler_oid := ruststream_internal.handler_of(s);
	PERFORM ruststream_internal.check_deliverable(s, NULL);
	RETURN s.handler_oid;
END $$;

-- Raise a transient error if one of these objects has lost its name.  Only C can check a statement after it was parsed.
CREATE OR REPLACE FUNCTION ruststream_internal.require_names(named ruststream_internal.named_objects)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.names_of(named) <> named.names THEN
		RAISE serialization_failure USING MESSAGE = 'a name has changed its meaning', HINT = 'Repeat the transaction.',
			DETAIL = 'An object or its schema was renamed or replaced during the run.';
	END IF;
END $$;

-- Open a cursor for a query, with the next three arguments.  This runs with the subscription's search path.
CREATE OR REPLACE FUNCTION ruststream_internal.open_mapping(statement text, entries ruststream_internal.change[],
	slice integer, skipped integer, is_small boolean, named ruststream_internal.named_objects)
RETURNS refcursor
LANGUAGE plpgsql
AS $$
DECLARE
	mapping pg_catalog.refcursor;
BEGIN
	PERFORM ruststream_internal.require_names(named);
	OPEN mapping NO SCROLL FOR EXECUTE statement USING entries, slice, skipped;
	RETURN mapping;
END $$;

/*
 * Execute the statement that calls a run's function for these keys.  No subscription of this edition has a timeout.
 * Instead, a cancel of the session counts as one, so that a key whose function hangs does not stop each CALL.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.call_function(statement text, keys text[], path text, timeout interval,
	named ruststream_internal.named_objects)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	names CONSTANT pg_catalog.text[] := '{session_authorization, role, default_transaction_isolation, default_transaction_read_only}';
	settings pg_catalog.text[] := ARRAY(SELECT current_setting(n) FROM unnest(names) AS n);
BEGIN
	PERFORM ruststream_internal.require_names(named);
	PERFORM set_config('search_path', path, true);
	EXECUTE statement USING keys;
	-- Restore the settings on which later steps rely.  The function's SET would outlast the SET clauses of our functions.
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	FOR i IN 1 .. 4 LOOP
		IF current_setting(names[i]) <> settings[i] THEN
			PERFORM set_config(names[i], settings[i], false);
		END IF;
	END LOOP;
	PERFORM ruststream_internal.citus_fence();
EXCEPTION
	WHEN query_canceled THEN
		RAISE query_canceled USING MESSAGE = 'the handler was cancelled', DETAIL = SQLERRM;
END $$;

-- Lock a subscription's sources, which its function will most likely read.  Error: 55P03 if "waits" is false.
CREATE OR REPLACE FUNCTION ruststream_internal.lock_sources(subscription_id integer, waits boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tables pg_catalog.text := (SELECT string_agg(t.relation::text, ', ' ORDER BY t.n)
		FROM ruststream_internal.subscription AS s, unnest(ruststream_internal.tables_of(s)) WITH ORDINALITY AS t (relation, n) JOIN pg_class AS c ON c.oid = t.relation
		WHERE s.id = $1);
BEGIN
	IF tables IS NOT NULL THEN
		EXECUTE format('LOCK %s IN ACCESS SHARE MODE%s', tables, CASE WHEN NOT waits THEN ' NOWAIT' END);
	END IF;
EXCEPTION
	WHEN syntax_error_or_access_rule_violation OR invalid_schema_name THEN
		NULL; -- log_check explains a table that has another owner
END $$;

/*
 * Compare the sources of all subscriptions with the catalog.  Return the time at which ruststream.work should do so again.
 * Each turn compares its own sources, so an idle work spends at most half a percent of its time here.  But it waits at most
 * a minute, because one comparison can be slow on a busy machine.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_all()
RETURNS timestamptz
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1 ms'
AS $$
DECLARE
	began pg_catalog.timestamptz := clock_timestamp();
	id integer;
BEGIN
	FOR id IN SELECT s.id FROM ruststream_internal.subscription AS s WHERE s.queue = 'ruststream_internal.change'::regclass ORDER BY s.id LOOP
		BEGIN
			PERFORM ruststream_internal.forget_sources(), ruststream_internal.log_follow(id);
		EXCEPTION
			WHEN OTHERS THEN
				NULL; -- the subscription's next turn tries again, and reports the cause
		END;
	END LOOP;
	RETURN clock_timestamp() + least(greatest((clock_timestamp() - began) * 200, '1 s'), '1 min');
END $$;

-- Return true if ruststream.work should give a subscription a turn.
CREATE OR REPLACE FUNCTION ruststream_internal.look_for_run(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane IN ('live', 'rest', 'bulk'))
		OR EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane = 'failed' AND c.due <= (SELECT clock_timestamp()));
END $$;

-- Do one run for work or drain, in the current transaction.  The caller has found the subscription's check current.
CREATE OR REPLACE FUNCTION ruststream_internal.do_run(state ruststream_internal.state)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	checked pg_catalog.text := ruststream_internal.recall(state.subscription_id, 'checked');
	run ruststream_internal.run;
	outcome pg_catalog.record;
	cancel ruststream_internal.error;
BEGIN
	IF checked IS DISTINCT FROM state.watched THEN
		PERFORM ruststream_internal.forget_sources(), ruststream_internal.follow(state.subscription_id);
		state.watched := checked;
		-- Commit what they have written, because the check may fail, and because a run must not lock the rows of sources.
		IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
			RETURN state;
		END IF;
	END IF;
	IF checked IS DISTINCT FROM state.planned THEN
		state.plan := ruststream_internal.make_plan(state.subscription_id);
		state.planned := checked;
	ELSIF NOT state.has_claimed THEN
		PERFORM ruststream_internal.log_check(state.subscription_id);
	END IF;
	run := ruststream_internal.log_take(state.subscription_id);
	IF run.entries IS NULL THEN
		state.is_idle := run.is_resliced IS NOT TRUE;
		state.has_claimed := state.is_idle;
		RETURN state;
	END IF;
	outcome := ruststream_internal.run_keys(state.plan, run);
	state.has_claimed := true;
	state.acked := coalesce(state.acked, 0) + outcome.done;
	state.remaining := state.remaining - outcome.done - outcome.has_failed::integer;
	IF outcome.has_failed THEN
		state.events := state.events || '{deliveries, failed}'::text[];
	END IF;
	cancel.code := (outcome.error).sqlstate;
	cancel.message := (outcome.error).detail;
	IF ruststream_internal.is_cancel(cancel) THEN
		state.error := cancel;
	END IF;
	RETURN state;
END $$;

-- See extension/change.sql.  A procedure that commits cannot have a SET clause, so this one qualifies all names.
CREATE OR REPLACE PROCEDURE ruststream.wait_for(subscription text DEFAULT NULL, timeout interval DEFAULT '10 s')
LANGUAGE plpgsql
AS $$
DECLARE
	explain_at pg_catalog.timestamptz := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) '250 ms';
	deadline pg_catalog.timestamptz;
	ids integer[];
	horizon pg_catalog.xid8;
	awaited pg_catalog.text;
BEGIN
	CALL ruststream_internal.refuse_block('wait_for');
	PERFORM ruststream_internal.require('timeout', timeout);
	deadline := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) ruststream_internal.duration('timeout', timeout);
	CALL ruststream_internal.end_transaction(false, 'read committed');
	PERFORM ruststream_internal.forget_sources() WHERE NOT pg_catalog.current_setting('transaction_read_only')::boolean;
	ids := ruststream_internal.awaited(subscription);
	PERFORM ruststream_internal.check_awaited(ids);
	-- Read the horizon after the check, which may have asked for a refresh.
	CALL ruststream_internal.end_transaction(false, 'read committed');
	-- first_awaited says why there are several horizons.
	FOR link IN 1 .. pg_catalog.cardinality(ids) LOOP
		horizon := pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot());
		LOOP
			awaited := ruststream_internal.first_awaited(ids, horizon);
			EXIT WHEN awaited IS NULL;
			IF pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) LEAST(deadline, explain_at) THEN
				PERFORM ruststream_internal.explain_wait(awaited, CASE WHEN pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) deadline THEN timeout END);
				explain_at := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) '250 ms';
			END IF;
			-- pg_sleep holds a snapshot, so sleep only briefly.
			CALL ruststream_internal.end_transaction(false, 'read committed');
			PERFORM pg_catalog.pg_sleep(0.01);
		END LOOP;
	END LOOP;
END $$;
