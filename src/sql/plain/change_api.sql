/*
 * refresh, run_pending and wait_for.  extension/change.sql describes them.
 */

CREATE OR REPLACE FUNCTION ruststream_internal.refresh(id integer, key_query text, path text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	plan ruststream_internal.plan;
BEGIN
	PERFORM ruststream_internal.flush_changes(), ruststream_internal.follow(id);
	plan := ruststream_internal.make_plan(id);
	IF key_query IS NULL THEN
		PERFORM ruststream_internal.refresh_all(id);
		RETURN;
	ELSIF plan.key_types::text LIKE '%.%' THEN -- only the name of a built-in type has no schema here
		PERFORM ruststream_internal.refuse_superuser();
	END IF;
	key_query := rtrim(key_query, E'; \t\r\n');
	plan.settings := jsonb_build_object('search_path', path);
	PERFORM ruststream_internal.check_key_query(plan, NULL, key_query);
	PERFORM ruststream_internal.log_keys(plan,
		ruststream_internal.keys_in(plan, ruststream_internal.wrap_query(NULL, key_query)));
END $$;

CREATE OR REPLACE FUNCTION ruststream.refresh(subscription text, key_query text DEFAULT NULL)
RETURNS void
LANGUAGE sql
AS $$
SELECT ruststream_internal.refresh(ruststream_internal.follower(subscription), key_query,
	pg_catalog.current_setting('search_path'));
$$;

-- Workers wait until the caller's transaction ends, so the entries that these runs delete need no second run.
CREATE OR REPLACE FUNCTION ruststream.run_pending(subscription text DEFAULT NULL)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	named integer;
	plans ruststream_internal.plan[] := '{}';
	plan ruststream_internal.plan;
	id integer;
	keys bigint := 0;
	has_run boolean := true;
BEGIN
	IF current_setting('transaction_isolation') NOT LIKE 'read %' THEN
		RAISE feature_not_supported USING MESSAGE = 'ruststream.run_pending needs the isolation level read committed',
			DETAIL = 'With an older snapshot, the function could overwrite a newer result.',
			HINT = 'Use BEGIN ISOLATION LEVEL READ COMMITTED.';
	ELSIF current_setting('ruststream_session.cause', true) <> '' THEN
		RAISE object_not_in_prerequisite_state USING MESSAGE = 'ruststream.run_pending cannot be called by a run',
			HINT = 'Remove the call. Workers handle the changes that a function causes.';
	ELSIF current_user <> (SELECT pg_get_userbyid(a.usesysid) FROM pg_stat_get_activity(pg_backend_pid()) AS a) THEN
		RAISE insufficient_privilege USING MESSAGE = 'ruststream.run_pending cannot be called after a change of role',
			DETAIL = 'The function could switch back to the role that has logged in.',
			HINT = 'Connect as the owner of the subscription, without SET ROLE.';
	END IF;
	PERFORM ruststream_internal.flush_changes(), ruststream_internal.refuse_orphans(subscription);
	named := CASE WHEN subscription IS NOT NULL THEN ruststream_internal.follower(subscription) END;
	-- is_own includes the owner's members, but a superuser must not run the owner's code.
	FOR id IN SELECT s.id FROM ruststream_internal.visible_subscription AS s
		WHERE s.queue = 'ruststream_internal.change'::regclass AND s.is_own AND s.id = coalesce(named, s.id)
			AND (s.owner = current_user OR NOT ruststream_internal.may_be_superuser(current_user))
		ORDER BY s.id
	LOOP
		PERFORM ruststream_internal.lock_sources(id, true), ruststream_internal.stop_runs(id);
		PERFORM ruststream_internal.follow(id);
		plans := plans || ruststream_internal.make_plan(id);
	END LOOP;
	IF named IS NOT NULL AND cardinality(plans) = 0 THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be the owner of subscription "%s"', subscription),
			DETAIL = 'Its function runs as the caller.', HINT = 'Connect as its owner.';
	END IF;
	WHILE has_run LOOP
		has_run := false;
		FOREACH plan IN ARRAY plans LOOP
			CONTINUE WHEN NOT ruststream_internal.has_work(plan.subscription_id, true);
			keys := keys + coalesce((ruststream_internal.run_once(plan, true, 0)).done, 0);
			has_run := true;
		END LOOP;
	END LOOP;
	RETURN keys;
END $$;

-- A procedure that commits cannot have a SET clause, so this one qualifies all names.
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
	IF NOT pg_catalog.current_setting('transaction_read_only')::boolean THEN
		PERFORM ruststream_internal.forget_sources();
	END IF;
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
				PERFORM ruststream_internal.explain_wait(awaited,
					CASE WHEN pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) deadline THEN timeout END);
				explain_at := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) '250 ms';
			END IF;
			-- pg_sleep holds a snapshot, so sleep only briefly.
			CALL ruststream_internal.end_transaction(false, 'read committed');
			PERFORM pg_catalog.pg_sleep(0.01);
		END LOOP;
	END LOOP;
END $$;
