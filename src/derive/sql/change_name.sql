/*
 * The names by which users address subscriptions.
 *
 * A subscription of derive has the name of its target, as a query would write it.  So that name depends on the search
 * path, and follows renames.  Its column "name" is only a label for its triggers and for messages, and addresses
 * nothing.  Any other subscription has the name in that column.
 *
 * "#" and an id also address a subscription.  No other name has this form, so our own calls use it.  rs_resolve_name
 * handles it.
 */

/*
 * The target of each subscription of derive.  A restored materialized view is at first known only by its name.  If
 * a target does not exist, its subscription has no row here, and so has its label as a name.
 *
 * Any role may create a view with that name.  So it counts only if its owner has the privileges of the subscription's
 * owner, as a restoring superuser does.
 */
CREATE OR REPLACE VIEW ruststream_internal.target WITH (security_barrier) AS
SELECT d.subscription_id, d.target AS relation FROM ruststream_internal.derived AS d
WHERE pg_table_is_visible(d.target) IS NOT NULL -- the relation exists
UNION ALL
SELECT d.subscription_id, c.oid::regclass
FROM ruststream_internal.derived AS d
	JOIN ruststream_internal.subscription AS s ON s.id = d.subscription_id
	JOIN pg_namespace AS n ON n.nspname = (parse_ident(d.dumped_name))[1]::name
	JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = (parse_ident(d.dumped_name))[2]::name
WHERE d.target IS NULL AND c.relkind = 'm' AND pg_has_role(c.relowner, s.owner, 'USAGE')
	AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS o WHERE o.target = c.oid);

/*
 * The name of each target whose subscription the caller sees, if the target is in the search path and if it is not.
 * That is the shortest name that none of the caller's other subscriptions has.
 */
CREATE OR REPLACE VIEW ruststream_internal.target_name WITH (security_barrier) AS
WITH visible AS MATERIALIZED (
	SELECT s.id, s.name, t.relation
	FROM ruststream_internal.subscription AS s LEFT JOIN ruststream_internal.target AS t ON t.subscription_id = s.id
	WHERE pg_has_role(s.owner, 'USAGE') OR pg_has_role('pg_monitor', 'USAGE')),
taken AS (SELECT v.name FROM visible AS v WHERE v.relation IS NULL)
SELECT v.id AS subscription_id, v.relation,
	CASE WHEN o.name IN (TABLE taken) THEN e.name ELSE o.name END AS in_path, e.name AS elsewhere
FROM visible AS v,
	pg_identify_object('pg_class'::regclass, v.relation, 0) AS o,
	LATERAL (SELECT CASE WHEN o.identity IN (TABLE taken) THEN '#' || v.id ELSE o.identity END) AS e (name)
WHERE v.relation IS NOT NULL;

-- Return the id of a target's subscription, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.subscription_of_target(target regclass)
RETURNS integer
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT min(t.subscription_id) FROM ruststream_internal.target AS t WHERE t.relation = $1);
END $$;

-- Return the relation that a name means in a query with these schemas in its path, or NULL.  The name may be any text.
CREATE OR REPLACE FUNCTION ruststream_internal.find_relation(name text, schemas name[])
RETURNS regclass
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	IF cardinality(parse_ident(name)) > 1 THEN
		RETURN to_regclass(name);
	END IF;
	RETURN (
		SELECT r FROM unnest(schemas) WITH ORDINALITY AS p (schema, place),
			to_regclass(format('%I.%s', p.schema, name)) AS r
		WHERE r IS NOT NULL ORDER BY p.place LIMIT 1);
EXCEPTION
	WHEN invalid_parameter_value OR invalid_name OR syntax_error OR feature_not_supported THEN
		RETURN NULL;
END $$;

/*
 * Return the column "name" of the subscription that a caller with these schemas in its path means.  Return an unknown
 * name unchanged.  Any role may ask for a target's label, because pg_trigger shows it too.
 *
 * A name can mean both a target and another subscription.  The latter counts only for members of its owner, so a role
 * cannot affect a stranger's calls.  It then comes first, because the target has other names.  But a role must not
 * attract the calls of an administrator either, so a member of two different owners has to choose.
 *
 * Errors: 42704 it is only a label, 42P09 ambiguous.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resolve_name(name text, schemas name[], caller name)
RETURNS text
LANGUAGE plpgsql STABLE STRICT SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	relation pg_catalog.regclass;
	labelled pg_catalog.regclass; -- the target of by_name
	by_path ruststream_internal.subscription;
	by_name ruststream_internal.subscription;
BEGIN
	IF NOT EXISTS (SELECT FROM ruststream_internal.derived) THEN
		RETURN name;
	END IF;
	relation := ruststream_internal.find_relation(name, schemas);
	SELECT s.* INTO by_path FROM ruststream_internal.subscription AS s
	WHERE s.id = (SELECT ruststream_internal.subscription_of_target(relation));
	SELECT s.* INTO by_name FROM ruststream_internal.subscription AS s WHERE s.name = $1;
	SELECT t.relation INTO labelled FROM ruststream_internal.target AS t WHERE t.subscription_id = by_name.id;

	IF by_path.id IS NULL AND labelled IS NOT NULL THEN
		RAISE undefined_object USING MESSAGE = format('"%s" is not a target in the search path', name),
			HINT = format('Call ruststream.derive for it, or write %L if you mean that target.', labelled);
	ELSIF by_path.id IS NULL THEN
		RETURN name;
	ELSIF by_name.id IS NULL OR labelled IS NOT NULL OR NOT pg_has_role(caller, by_name.owner, 'USAGE') THEN
		RETURN by_path.name;
	ELSIF pg_has_role(caller, by_path.owner, 'USAGE') AND NOT pg_has_role(by_name.owner, by_path.owner, 'USAGE') THEN
		RAISE ambiguous_alias USING MESSAGE = format('subscription name "%s" is ambiguous', name),
			DETAIL = format('It can mean target %s of role %s, or a subscription of role %s.',
				relation, pg_get_userbyid(by_path.owner), pg_get_userbyid(by_name.owner)),
			HINT = format('Write ''#%s'' for the target, or ''#%s'' for the other one.', by_path.id, by_name.id);
	END IF;
	RETURN name;
END $$;

-- Given the column "name" of a subscription, return a name for a hint, which means it under any search path.
CREATE OR REPLACE FUNCTION ruststream_internal.unambiguous_name(subscription text)
RETURNS text
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce((SELECT v.name FROM ruststream_internal.visible_subscription AS v WHERE v.label = $1), $1);
END $$;
