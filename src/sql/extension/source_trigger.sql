/*
 * Find, create, repair and drop the triggers of sources.  These functions read only the catalog and public views, so
 * any role can use them for its own tables.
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
CREATE OR REPLACE FUNCTION ruststream_internal.alter_trigger(relation regclass, VARIADIC statements text[])
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT set_config('ruststream_session.sets_trigger', 'on', true);
SELECT ruststream_internal.alter_table(relation, s) FROM unnest(statements) AS s;
SELECT set_config('ruststream_session.sets_trigger', '', true);
$$;

-- Create or repair such a trigger, or drop it if "is_wanted" is false.
CREATE OR REPLACE FUNCTION ruststream_internal.set_trigger(subscription text, relation regclass, for_rows boolean,
	is_wanted boolean)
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
	IF is_wanted THEN
		PERFORM ruststream_internal.alter_trigger(relation,
			format('CREATE %s TRIGGER %I %s ON %s FOR EACH %s EXECUTE FUNCTION ruststream_internal.record_change(%L)',
				CASE WHEN existing IS NOT NULL THEN 'OR REPLACE' END, name,
				CASE WHEN for_rows THEN 'AFTER INSERT OR UPDATE OR DELETE' ELSE 'BEFORE TRUNCATE' END,
				relation, CASE WHEN for_rows THEN 'ROW' ELSE 'STATEMENT' END, subscription),
			format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', relation, name));
	ELSIF existing IS NOT NULL THEN
		PERFORM ruststream_internal.alter_trigger(relation, format('DROP TRIGGER %I ON %s', name, relation));
	END IF;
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

-- Give a source the triggers that it lacks, as far as "owner" may.  Return true if changes may have been missed.
CREATE OR REPLACE FUNCTION ruststream_internal.repair_triggers(subscription text, owner oid, source oid)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	was_needed boolean := false;
	t pg_catalog.record;
BEGIN
	-- Partitions inherit the row trigger.
	FOR t IN SELECT DISTINCT CASE WHEN l.for_rows THEN source ELSE l.relation END AS relation, l.for_rows, l.is_needed
		FROM ruststream_internal.lacking_triggers(subscription, source) AS l ORDER BY 1, 2 DESC
	LOOP
		PERFORM ruststream_internal.set_trigger(subscription, c.oid, t.for_rows, true)
			FROM pg_class AS c WHERE c.oid = t.relation AND pg_has_role(owner, c.relowner, 'USAGE');
		was_needed := was_needed OR t.is_needed;
	END LOOP;
	RETURN was_needed;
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
	FROM ruststream_internal.lacking_triggers(subscription, source) AS l JOIN pg_class AS c ON c.oid = l.relation,
		ruststream_internal.trigger(subscription, l.relation, l.for_rows) AS t
	WHERE t.enabled = 'O' AND pg_has_role(owner, c.relowner, 'USAGE');
	RETURN FOUND;
EXCEPTION
	WHEN lock_not_available OR object_in_use OR insufficient_privilege OR undefined_table THEN
		RETURN false;
END $$;

/*
 * Return true if a subscription of this role may follow the tables of "owner", as in check_table.  Any role can put a
 * trigger with the name of another's subscription on its own table, and that trigger must not affect the subscription.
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

/*
 * Drop a subscription's triggers on a source, or on all tables, as far as "role" may.  That waits for the writers, so
 * none of them adds an entry later.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.drop_triggers(name text, role name, source regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	owner pg_catalog.name := (SELECT v.owner FROM ruststream_internal.visible_subscription AS v WHERE v.name = $1);
	t pg_catalog.record;
BEGIN
	FOR t IN SELECT g.tgname, g.tgrelid::regclass AS relation, g.tgtype & 1 = 1 AS for_rows, c.relowner
		FROM pg_trigger AS g JOIN pg_class AS c ON c.oid = g.tgrelid
		WHERE g.tgfoid = 'ruststream_internal.record_change'::regproc AND g.tgparentid = 0 AND c.relpersistence <> 't'
			AND g.tgargs = convert_to(name, getdatabaseencoding()) || decode('00', 'hex')
			AND (source IS NULL OR g.tgrelid = ANY (ruststream_internal.tree(source)))
		ORDER BY c.relispartition, g.tgrelid, g.tgname
	LOOP
		IF NOT ruststream_internal.may_follow(owner, t.relowner) THEN
			-- The trigger is forged, unless a source or its partition has got another owner.
			CONTINUE WHEN NOT EXISTS (SELECT FROM ruststream.sources AS s
				WHERE s.subscription = name AND t.relation = ANY (ruststream_internal.tree(s.source)));
		END IF;
		IF pg_has_role(role, t.relowner, 'USAGE') THEN
			PERFORM ruststream_internal.set_trigger(name, t.relation, t.for_rows, false);
		ELSE
			RAISE WARNING 'trigger "%" remains on table %, which belongs to another role', t.tgname, t.relation
				USING HINT = format('Run DROP TRIGGER %I ON %s as that role.', t.tgname, t.relation);
		END IF;
	END LOOP;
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
