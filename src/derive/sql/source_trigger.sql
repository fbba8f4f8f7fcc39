/*
 * Find, create, repair and drop the triggers of sources.
 */

-- Return a subscription's trigger for rows or for TRUNCATE on a table.  Without a SET clause, the planner inlines this.
CREATE OR REPLACE FUNCTION ruststream_internal.trigger(subscription text, relation oid, for_rows boolean)
RETURNS TABLE (name name, is_on boolean, enabled "char", version text)
LANGUAGE sql STABLE
AS $$
SELECT t.tgname, t.tgenabled = 'A' AND t.tgqual IS NULL AND t.tgattr = '', t.tgenabled, t.xmin::text
FROM pg_trigger AS t
WHERE t.tgrelid = relation AND t.tgfoid = (SELECT to_regprocedure('ruststream_internal.record_change()'))
	AND t.tgargs = (SELECT convert_to(subscription, getdatabaseencoding()) || decode('00', 'hex'))
	AND t.tgtype = CASE WHEN for_rows THEN 29 ELSE 34 END -- AFTER INSERT OR UPDATE OR DELETE, or BEFORE TRUNCATE
LIMIT 1;
$$;

-- Execute DDL for our triggers.  The event triggers skip it, because they would take the state in between for a gap.
CREATE OR REPLACE FUNCTION ruststream_internal.alter_trigger(relation regclass, statement text)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT set_config('ruststream_session.sets_trigger', 'on', true);
SELECT ruststream_internal.alter_table(relation, statement);
SELECT set_config('ruststream_session.sets_trigger', '', true);
$$;

-- Create or repair a subscription's trigger for rows or for TRUNCATE.
CREATE OR REPLACE FUNCTION ruststream_internal.set_trigger(subscription text, relation regclass, for_rows boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	existing pg_catalog.name := (SELECT t.name FROM ruststream_internal.trigger(subscription, relation, for_rows) AS t);
	name pg_catalog.name := coalesce(existing, format('ruststream_%s_%s',
		CASE WHEN octet_length(subscription) <= 43 THEN subscription
			ELSE left(encode(sha256(convert_to(subscription, 'UTF8')), 'hex'), 32) END,
		CASE WHEN for_rows THEN 'changes' ELSE 'truncate' END));
BEGIN
	PERFORM ruststream_internal.create_trigger(relation, name, subscription, for_rows, existing IS NOT NULL);
END $$;

/*
 * Return the triggers that a source lacks.  A partition needs no TRUNCATE trigger, because a new file shows a TRUNCATE.
 * A materialized view can have none.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lacking_triggers(subscription text, source oid)
RETURNS TABLE (relation regclass, for_rows boolean, is_needed boolean)
LANGUAGE plpgsql STABLE ROWS 1
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN QUERY SELECT c.oid::regclass, k.for_rows, k.for_rows OR c.oid = source
	FROM pg_class AS c, unnest('{t, f}'::boolean[]) AS k (for_rows)
	WHERE c.oid = ANY ((SELECT ruststream_internal.tree(source))::oid[]) AND c.relkind <> 'm'
		AND (k.for_rows OR c.oid = source OR c.relkind = 'r')
		AND (SELECT t.is_on FROM ruststream_internal.trigger(subscription, c.oid, k.for_rows) AS t) IS NOT TRUE;
END $$;

/*
 * Return true if a subscription of "owner" may have a trigger on a source or on one of its partitions.  A GRANT on the
 * source also counts for the partitions of the source's owner, as it does for a SELECT.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.may_set_trigger(owner oid, source oid, relation oid)
RETURNS boolean
LANGUAGE sql STABLE
AS $$
SELECT pg_has_role(owner, c.relowner, 'USAGE')
	OR has_table_privilege(owner, source, 'TRIGGER') AND c.relowner = s.relowner
FROM pg_class AS s, pg_class AS c WHERE s.oid = source AND c.oid = relation;
$$;

-- Give a source the triggers that it lacks, as far as "owner" may.
CREATE OR REPLACE FUNCTION ruststream_internal.repair_triggers(subscription text, owner oid, source oid)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	t pg_catalog.record;
BEGIN
	-- Partitions inherit the row trigger.
	FOR t IN SELECT DISTINCT CASE WHEN l.for_rows THEN source ELSE l.relation END AS relation, l.for_rows
		FROM ruststream_internal.lacking_triggers(subscription, source) AS l ORDER BY 1, 2 DESC
	LOOP
		IF ruststream_internal.may_set_trigger(owner, source, t.relation) THEN
			PERFORM ruststream_internal.set_trigger(subscription, t.relation, t.for_rows);
		END IF;
	END LOOP;
END $$;

/*
 * Make the triggers of a source fire always again, after ENABLE TRIGGER has limited them to ordinary sessions.  Return
 * true if one has changed.  A trigger that is still disabled stays so.  Give up if writers keep a table locked.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.restore_triggers(subscription text, owner oid, source oid)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '50 ms'
AS $$
BEGIN
	PERFORM ruststream_internal.alter_trigger(l.relation,
		format('ALTER TABLE ONLY %s ENABLE ALWAYS TRIGGER %I', l.relation, t.name))
	FROM ruststream_internal.lacking_triggers(subscription, source) AS l,
		ruststream_internal.trigger(subscription, l.relation, l.for_rows) AS t
	WHERE t.enabled = 'O' AND ruststream_internal.may_set_trigger(owner, source, l.relation);
	RETURN FOUND;
EXCEPTION
	WHEN lock_not_available OR object_in_use OR insufficient_privilege OR undefined_table THEN
		PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
			format('could not enable the triggers of subscription "%s"', subscription));
		RETURN false;
END $$;

/*
 * Return true if a subscription of this role may follow the tables of "owner", as in check_table.  Any role can put a
 * trigger with the name of another's subscription on its own table, and that trigger must not affect the subscription.
 * So grants do not count here, because that role could also give them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.may_follow(role name, owner oid)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (
	SELECT FROM pg_roles AS r
	WHERE r.rolname = role AND pg_has_role(r.oid, owner, 'USAGE') AND (
		SELECT bool_or(pg_has_role(owner, s.oid, 'MEMBER')) OR NOT bool_or(pg_has_role(r.oid, s.oid, 'MEMBER'))
		FROM pg_roles AS s WHERE s.rolsuper));
$$;

-- Return the triggers with a subscription's name on a table and its partitions that none of its sources needs.
CREATE OR REPLACE FUNCTION ruststream_internal.unwanted_triggers(subscription text, root oid)
RETURNS TABLE (relation oid, trigger oid)
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	tables pg_catalog.oid[] := ruststream_internal.tree(root);
	sources pg_catalog.oid[] := ARRAY(
		SELECT s.relation FROM ruststream_internal.source AS s
			JOIN ruststream_internal.subscription AS u ON u.id = s.subscription_id
		WHERE u.name = subscription);
	followed pg_catalog.oid[] := ARRAY(SELECT unnest(ruststream_internal.tree(s)) FROM unnest(sources) AS s);
BEGIN
	-- Partitions inherit the row trigger, but have their own for TRUNCATE.
	RETURN QUERY SELECT t.tgrelid, t.oid FROM pg_trigger AS t
	WHERE t.tgrelid = ANY (tables) AND t.tgparentid = 0 AND t.tgfoid = 'ruststream_internal.record_change'::regproc
		AND t.tgargs = convert_to(subscription, getdatabaseencoding()) || decode('00', 'hex')
		AND t.tgrelid <> ALL (CASE WHEN t.tgtype & 1 = 1 THEN sources ELSE followed END);
END $$;

-- Drop these triggers.  Unless the caller has locked the table, this waits for it as any statement does.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_unwanted_triggers(subscription text, root oid)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	IF EXISTS (SELECT FROM ruststream_internal.unwanted_triggers(subscription, root)) THEN
		PERFORM ruststream_internal.lock_tree(root, 'AccessExclusiveLock', NULL);
		PERFORM ruststream_internal.drop_trigger(t.relation, t.trigger)
		FROM ruststream_internal.unwanted_triggers(subscription, root) AS t;
	END IF;
END $$;

-- The row triggers that record for no subscription, as after a schema-only restore.
CREATE OR REPLACE VIEW ruststream_internal.orphan WITH (security_barrier) AS
SELECT a.name AS subscription, s.id AS subscription_id, t.tgrelid::regclass AS relation, c.relowner AS owner
FROM pg_trigger AS t
	JOIN pg_class AS c ON c.oid = t.tgrelid
	CROSS JOIN LATERAL (
		SELECT convert_from(substr(t.tgargs, 1, greatest(position(decode('00', 'hex') IN t.tgargs) - 1, 0)),
			getdatabaseencoding()) COLLATE "default") AS a (name)
	LEFT JOIN ruststream_internal.subscription AS s ON s.name = a.name
WHERE t.tgfoid = (SELECT to_regprocedure('ruststream_internal.record_change()')) AND t.tgparentid = 0
	AND t.tgtype & 1 = 1 -- FOR EACH ROW
	AND c.relpersistence <> 't' -- any role can create such a table, but it was never a source
	AND NOT EXISTS (SELECT FROM ruststream_internal.pending AS p WHERE p.name = a.name AND p.relation = t.tgrelid)
	AND (pg_has_role(c.relowner, 'USAGE') OR pg_has_role('pg_monitor', 'USAGE'))
	AND NOT EXISTS (
		SELECT FROM ruststream_internal.source AS o WHERE o.subscription_id = s.id AND o.relation = t.tgrelid);

-- Raise an error if a table of the caller has such a trigger: for this subscription, or for any if it is NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_orphans(subscription text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.record;
BEGIN
	FOR bad IN SELECT o.* FROM ruststream_internal.orphan AS o
			LEFT JOIN ruststream_internal.visible_subscription AS v ON v.id = o.subscription_id
		WHERE pg_has_role(o.owner, 'USAGE') AND ($1 IS NULL OR o.subscription = $1)
			AND (v.id IS NULL OR ruststream_internal.may_follow(v.owner, o.owner))
		ORDER BY o.subscription, o.relation
	LOOP
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('changes of table %s are not recorded for subscription "%s"',
				bad.relation, bad.subscription),
			DETAIL = 'Only the trigger exists, as after a schema-only restore.',
			HINT = 'Call ruststream.derive or ruststream.on_change again, or drop the trigger. '
				'In the original database, ruststream.definitions() returns the calls.';
	END LOOP;
END $$;
