/*
 * The steps of wait_for.
 */

CREATE OR REPLACE FUNCTION ruststream_internal.refuse_wait(subscription text, state text, reason text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	shown pg_catalog.text := ruststream_internal.unambiguous_name(subscription);
BEGIN
	RAISE object_not_in_prerequisite_state USING
		MESSAGE = format('subscription "%s" is %s', shown, concat_ws(': ', state, reason)),
		HINT = CASE state WHEN 'broken' THEN 'Fix that cause. ruststream.status shows when it is gone.'
			ELSE format('Run SELECT ruststream.resume(%L).', shown) END;
END $$;

-- Return true if a subscription has a source or a target.  Any role may ask for that.
CREATE OR REPLACE FUNCTION ruststream_internal.has_tables(subscription_id integer)
RETURNS boolean
LANGUAGE sql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (SELECT FROM ruststream_internal.source AS s WHERE s.subscription_id = $1)
	OR EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1);
$$;

-- Return the subscriptions for which wait_for waits.  This runs as the caller, and checks the caller's functions.
CREATE OR REPLACE FUNCTION ruststream_internal.awaited(subscription text)
RETURNS integer[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	ids integer[] := '{}';
	s pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.refuse_orphans(subscription);
	IF subscription IS NOT NULL THEN
		ids := ARRAY[ruststream_internal.follower(subscription)];
		ids := ids || ruststream_internal.upstream(ids[1]);
	END IF;
	FOR s IN SELECT v.id, v.label AS name, v.copied FROM ruststream_internal.visible_subscription AS v
		WHERE v.kind IN ('change', 'view') AND v.is_member AND ($1 IS NULL OR v.id = ANY (ids))
			-- A role needs no privilege to subscribe without a table.  That must not fail a superuser's call.
			AND ($1 IS NOT NULL OR v.is_own OR ruststream_internal.has_tables(v.id))
	LOOP
		ids := array_remove(ids, s.id) || s.id;
		CONTINUE WHEN s.copied;
		BEGIN
			PERFORM ruststream_internal.function_of(s.id);
		EXCEPTION
			WHEN OTHERS THEN
				PERFORM ruststream_internal.refuse_wait(s.name, 'broken', SQLERRM);
		END;
	END LOOP;
	RETURN ids;
END $$;

-- Raise an error if a subscription is paused, or may lack changes.  Only members of its owner get the reason.
CREATE OR REPLACE FUNCTION ruststream_internal.check_awaited(ids integer[], caller oid)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription;
	problem pg_catalog.text;
BEGIN
	FOR s IN SELECT * FROM ruststream_internal.subscription AS o WHERE o.id = ANY (ids) ORDER BY o.id LOOP
		IF NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) THEN
			PERFORM ruststream_internal.refuse_wait(s.name, 'copied', NULL);
		ELSIF s.paused THEN
			PERFORM ruststream_internal.refuse_wait(s.name, 'paused', NULL);
		END IF;
		LOOP
			BEGIN
				IF NOT current_setting('transaction_read_only')::boolean THEN
					PERFORM ruststream_internal.follow(s.id);
				END IF;
				PERFORM ruststream_internal.check_sources(s.id);
				problem := coalesce(
					ruststream_internal.first_loss(s.id) || '; delete what is stale, then call ruststream.refresh',
					ruststream_internal.replication_problem(s.id));
			EXCEPTION
				WHEN deadlock_detected THEN
					CONTINUE; -- with DDL, or with another session's look
				WHEN OTHERS THEN
					problem := SQLERRM;
			END;
			EXIT;
		END LOOP;
		IF problem IS NOT NULL THEN
			PERFORM ruststream_internal.refuse_wait(s.name, 'broken',
				CASE WHEN pg_has_role(caller, s.owner, 'USAGE') THEN problem ELSE 'its owner can see the reason' END);
		END IF;
	END LOOP;
END $$;

/*
 * Return the name of one of these subscriptions that has a loss, or work that originated before "horizon", or NULL.
 *
 * All transactions that had committed when wait_for began are older than its horizon.  The work that a run makes from
 * an entry keeps the origin_xid.  One snapshot covers all subscriptions, because a run may move work to another one.
 *
 * But the run for a later change of a key may do the work of an awaited one, and pass on a newer origin_xid.  So when
 * nothing is left, wait_for takes a new horizon, once for each further link that a chain of them can have.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.first_awaited(ids integer[], horizon xid8)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN (SELECT s.name FROM ruststream_internal.subscription AS s, LATERAL (
			SELECT FROM ruststream_internal.progress AS p
			WHERE p.subscription_id = s.id AND least(p.refresh_origin_xid, p.next_origin_xid) < horizon
			UNION ALL SELECT FROM ruststream_internal.change AS c
			WHERE c.subscription_id = s.id AND c.origin_xid < horizon
			UNION ALL SELECT FROM ruststream_internal.waiting AS w
			WHERE w.subscription_id = s.id AND w.origin_xid < horizon
			UNION ALL SELECT FROM ruststream_internal.loss AS l WHERE l.subscription_id = s.id
			LIMIT 1) AS e
		WHERE s.id = ANY (ids) LIMIT 1);
END $$;

-- Raise an error if the subscription cannot run, or if "timeout" is not NULL and so has passed.  Runs as the caller.
CREATE OR REPLACE FUNCTION ruststream_internal.explain_wait(subscription text, timeout interval)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	id integer := ruststream_internal.follower(subscription);
	shown pg_catalog.text := (
		SELECT v.name FROM ruststream_internal.visible_subscription AS v WHERE v.label = subscription);
	s pg_catalog.record;
BEGIN
	SELECT t.state, t.explanation INTO s
	FROM ruststream_internal.full_status AS t WHERE t.subscription = shown;
	-- A worker's report may be about a cause that has just been fixed, so it counts only at the timeout.
	IF s.state = 'paused'
		OR s.state = 'broken' AND (timeout IS NOT NULL OR (ruststream_internal.depth(id)).problem IS NOT NULL)
	THEN
		PERFORM ruststream_internal.refuse_wait(subscription, s.state, s.explanation);
	ELSIF timeout IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" has not handled all changes within %s',
				ruststream_internal.unambiguous_name(subscription), timeout),
			DETAIL = concat('Its state is ', coalesce('"' || s.state || '"', 'not shown to this role'),
				': ' || s.explanation, '.',
				(SELECT ' ' || b.failure FROM ruststream_internal.retry_state AS b WHERE b.subscription_id = id)),
			HINT = 'Look for the reason in ruststream.status and ruststream.failure, or wait longer.';
	END IF;
END $$;
