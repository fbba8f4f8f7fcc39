/*
 * refresh, run_pending, and what each edition's wait_for needs.
 */

-- Return the id of a subscription of on_change, which any role may ask for.  Errors: 42704, 42809.
CREATE OR REPLACE FUNCTION ruststream_internal.follower(subscription text, OUT id integer)
RETURNS integer
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue pg_catalog.regclass;
BEGIN
	SELECT s.id, s.queue INTO id, queue FROM ruststream_internal.subscription AS s WHERE s.name = subscription;
	IF id IS NULL THEN
		RAISE undefined_object USING
			MESSAGE = format('subscription "%s" does not exist', subscription), HINT = 'Look up the name in the view ruststream.status.';
	ELSIF queue <> 'ruststream_internal.change'::regclass THEN
		RAISE wrong_object_type USING
			MESSAGE = format('subscription "%s" does not follow the changes of a table', subscription),
			HINT = 'Name a subscription that ruststream.on_change has created.';
	END IF;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.refresh(id integer, key_query text, path text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	plan ruststream_internal.plan;
	slice ruststream_internal.slice;
	model ruststream_internal.change;
	portion pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.flush_changes(), ruststream_internal.log_follow(id);
	IF key_query IS NULL THEN
		PERFORM ruststream_internal.function_of(id), ruststream_internal.log_check(id);
		PERFORM ruststream_internal.log_refresh(id, NULL), ruststream_internal.log_forgive(id);
		RETURN;
	END IF;
	plan := ruststream_internal.make_plan(id);
	-- Only the name of a built-in type has no schema here.
	PERFORM ruststream_internal.refuse_superuser(id) WHERE plan.key_types::text LIKE '%.%';
	key_query := rtrim(key_query, E'; \t\r\n');
	plan.settings := jsonb_build_object('search_path', path);
	PERFORM ruststream_internal.check_key_query(plan, NULL, key_query);
	SELECT 0, 1, 1000, 'bulk', clock_timestamp() INTO slice.number, slice.slices, slice.size, model.lane, model.due;
	FOR portion IN SELECT * FROM ruststream_internal.portions(plan, ruststream_internal.queried_keys(plan, NULL, key_query, 'pg_catalog.pg_current_xact_id()'), '{}', slice) LOOP
		portion.slice := -1;
		model.total := portion.total;
		PERFORM ruststream_internal.put_portion(id, portion, model);
	END LOOP;
END $$;

/*
 * refresh: handle keys again, behind the live changes.
 *
 *	key_query	a query that returns the keys; it runs now, as the caller.  NULL: all keys of all sources.  That also
 *				ends the state "broken" after keys may have vanished unrecorded, and drops the rows for which
 *				a source's key_query keeps failing
 *
 * Only members of the subscription's owner may call it.  Errors: 42704 no such subscription, 42809 it does not follow
 * tables, 42501, 42804 the query does not return the key, and the reason if the subscription is broken.
 */
CREATE OR REPLACE FUNCTION ruststream.refresh(subscription text, key_query text DEFAULT NULL)
RETURNS void
LANGUAGE sql
AS $$
SELECT ruststream_internal.refresh(ruststream_internal.follower(subscription), key_query, pg_catalog.current_setting('search_path'));
$$;

/*
 * run_pending: handle the waiting changes now, in the caller's transaction, including that transaction's own.  It is
 * meant for tests.  An error of the function is raised.  Workers wait for the subscription until the transaction ends,
 * and then handle its changes again.
 *
 *	subscription	includes the caller's derived tables that it reads; NULL: all of the caller's subscriptions of on_change and
 *					derive, until they cause no more changes
 *
 * Returns the number of keys.  Errors: 42704 no such subscription, 42809 it does not follow tables, 42501 not connected as its owner,
 * 0A000 not at read committed, 55000 it was copied or is called by a run, and the reason if it is broken.
 */
CREATE OR REPLACE FUNCTION ruststream.run_pending(subscription text DEFAULT NULL)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	named integer := CASE WHEN subscription IS NOT NULL THEN ruststream_internal.follower(subscription) END;
	chain integer[] := named || ruststream_internal.upstream(named);
	plans ruststream_internal.plan[] := '{}';
	plan ruststream_internal.plan;
	run ruststream_internal.run;
	id integer;
	keys bigint := 0;
	has_run boolean := true;
BEGIN
	IF current_setting('transaction_isolation') NOT LIKE 'read %' THEN
		RAISE feature_not_supported USING MESSAGE = 'ruststream.run_pending needs the isolation level read committed',
			DETAIL = 'With an older snapshot, the function could overwrite a newer result.', HINT = 'Use BEGIN ISOLATION LEVEL READ COMMITTED.';
	ELSIF current_setting('ruststream_session.cause', true) <> '' THEN
		RAISE object_not_in_prerequisite_state USING MESSAGE = 'ruststream.run_pending cannot be called by a run',
			HINT = 'Remove the call. Workers handle the changes that a function causes.';
	ELSIF current_user <> (SELECT pg_get_userbyid(a.usesysid) FROM pg_stat_get_activity(pg_backend_pid()) AS a) THEN
		RAISE insufficient_privilege USING MESSAGE = 'ruststream.run_pending cannot be called after a change of role',
			DETAIL = 'The function could switch back to the role that has logged in.', HINT = 'Connect as the owner of the subscription, without SET ROLE.';
	END IF;
	PERFORM ruststream_internal.flush_changes();
	-- In the plain edition, is_own includes the owner's members.  A superuser must not run the owner's code.
	FOR id IN SELECT s.id FROM ruststream_internal.visible_subscription AS s
		WHERE s.queue = 'ruststream_internal.change'::regclass AND s.is_own AND (named IS NULL OR s.id = ANY (chain))
			AND (s.owner = current_user OR NOT EXISTS (SELECT FROM pg_roles AS r WHERE r.rolsuper AND pg_has_role(r.oid, 'MEMBER')))
		ORDER BY s.id
	LOOP
		PERFORM ruststream_internal.follow(id);
		plans := plans || ruststream_internal.make_plan(id);
	END LOOP;
	IF named <> ALL (ARRAY(SELECT p.subscription_id FROM unnest(plans) AS p)) AND named IS NOT NULL THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be the owner of subscription "%s"', subscription),
			DETAIL = 'Its function runs as the caller.', HINT = 'Connect as its owner.';
	END IF;
	WHILE has_run LOOP
		has_run := false;
		FOREACH plan IN ARRAY plans LOOP
			run := ruststream_internal.log_take_inline(plan.subscription_id);
			CONTINUE WHEN run.entries IS NULL;
			keys := keys + (SELECT r.done FROM ruststream_internal.run_keys(plan, run) AS r);
			has_run := true;
		END LOOP;
	END LOOP;
	RETURN keys;
END $$;

-- Return the subscriptions for which wait_for waits.  Check the functions of those that the caller may look into.
CREATE OR REPLACE FUNCTION ruststream_internal.awaited(subscription text)
RETURNS integer[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	named integer := CASE WHEN subscription IS NOT NULL THEN ruststream_internal.follower(subscription) END;
	ids integer[] := array_remove(named || ruststream_internal.upstream(named), NULL);
	s pg_catalog.record;
BEGIN
	FOR s IN SELECT v.id, v.name, v.paused, v.copied FROM ruststream_internal.visible_subscription AS v
		WHERE v.queue = 'ruststream_internal.change'::regclass AND v.is_member AND (named IS NULL OR v.id = ANY (ids))
	LOOP
		ids := array_remove(ids, s.id) || s.id;
		BEGIN
			PERFORM ruststream_internal.function_of(s.id) WHERE NOT s.copied;
		EXCEPTION
			WHEN OTHERS THEN
				PERFORM ruststream_internal.refuse_wait(s.name, 'broken', SQLERRM);
		END;
	END LOOP;
	RETURN ids;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.refuse_wait(subscription text, state text, reason text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE object_not_in_prerequisite_state USING MESSAGE = format('subscription "%s" is %s', subscription, concat_ws(': ', state, reason)),
		HINT = CASE state WHEN 'broken' THEN 'Fix that cause. ruststream.status shows when it is gone.'
			ELSE format('Run SELECT ruststream.resume(%L).', subscription) END;
END $$;

-- Raise an error if a subscription is paused, or may lack changes.  This must run as the owner of our tables.
CREATE OR REPLACE FUNCTION ruststream_internal.check_awaited(ids integer[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription;
	problem pg_catalog.text;
BEGIN
	FOR s IN SELECT * FROM ruststream_internal.subscription AS o WHERE o.id = ANY (ids) ORDER BY o.id LOOP
		PERFORM ruststream_internal.refuse_wait(s.name, 'copied', NULL) WHERE NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier);
		PERFORM ruststream_internal.refuse_wait(s.name, 'paused', NULL) WHERE s.paused;
		LOOP
			BEGIN
				PERFORM ruststream_internal.log_follow(s.id) WHERE NOT current_setting('transaction_read_only')::boolean;
				PERFORM ruststream_internal.log_check(s.id);
				problem := ruststream_internal.log_lost(s.id) || '; delete what is stale, then call ruststream.refresh';
			EXCEPTION
				WHEN deadlock_detected THEN
					CONTINUE; -- with DDL, or with another session's look
				WHEN OTHERS THEN
					problem := SQLERRM;
			END;
			EXIT;
		END LOOP;
		PERFORM ruststream_internal.refuse_wait(s.name, 'broken', problem) WHERE problem IS NOT NULL;
	END LOOP;
END $$;

/*
 * Return the name of one of these subscriptions that has an entry whose cause is older than "horizon", or NULL.
 *
 * All transactions that had committed when wait_for began are older than its horizon.  What a run makes from an entry keeps
 * the cause.  One snapshot covers all subscriptions, because a run may move a cause from one to another.
 *
 * But the run for a later change of a key may do the work of an awaited one, and pass on its own, newer cause.  So when
 * nothing is left, wait_for takes a new horizon, once for each further link that a chain of these subscriptions can have.
 *
 * This must run as the owner of our tables.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.first_awaited(ids integer[], horizon xid8)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
AS $$
BEGIN
	RETURN (SELECT s.name FROM ruststream_internal.subscription AS s,
			LATERAL (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = s.id AND c.cause < horizon LIMIT 1) AS e
		WHERE s.id = ANY (ids) LIMIT 1);
END $$;

-- Raise an error if the subscription cannot run, or if "timeout" is not NULL, which means that it has passed.
CREATE OR REPLACE FUNCTION ruststream_internal.explain_wait(subscription text, timeout interval)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s pg_catalog.record;
	failure pg_catalog.text;
BEGIN
	SELECT t.state, t.explanation INTO s FROM ruststream.status AS t WHERE t.subscription = $1;
	-- A worker's report may be about a cause that has just been fixed, so it counts only at the timeout.
	PERFORM ruststream_internal.refuse_wait(subscription, s.state, s.explanation) WHERE s.state = 'paused'
		OR s.state = 'broken' AND (timeout IS NOT NULL OR (ruststream_internal.depth(ruststream_internal.follower(subscription))).problem IS NOT NULL);
	IF timeout IS NOT NULL THEN
		SELECT ' ' || CASE WHEN v.is_member THEN ruststream_internal.log_failure(v.id) END INTO failure
			FROM ruststream_internal.visible_subscription AS v WHERE v.name = $1;
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" has not handled all changes within %s', subscription, timeout),
			DETAIL = concat('Its state is ', coalesce('"' || s.state || '"', 'not shown to this role'), ': ' || s.explanation, '.', failure),
			HINT = 'Look for the reason in ruststream.status and ruststream.failure, or wait longer.';
	END IF;
END $$;
