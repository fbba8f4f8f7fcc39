/*
 * Find the subscription that a name means.
 *
 * A subscription's own name is unique in the database, and never changes, because its triggers contain it.  But users
 * name a target as they do in a query, so the name depends on their search path and on renames.  Each function of the
 * interface that accepts a subscription of derive therefore calls resolve_name first.
 */

-- Return the qualified name of a target, or its last one if it was dropped or awaits resume.
CREATE OR REPLACE FUNCTION ruststream_internal.target_name(d ruststream_internal.derived)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(d.target::text, d.names[cardinality(d.names)]);
$$;

/*
 * Return true if a relation with a former name of a derived materialized view can be its successor.  While that view
 * exists, the relation's owner must be a member of the view's owner, as a role that renames the view must be.
 *
 * A restored subscription has only the last name of its view until resume, and no columns if the view was dropped.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.can_succeed(d ruststream_internal.derived, relation oid)
RETURNS boolean
LANGUAGE sql STABLE
AS $$
SELECT d.columns = '{}' OR NOT EXISTS (
	SELECT FROM pg_class AS c, pg_class AS former
	WHERE c.oid = $2 AND former.oid = coalesce(d.target, to_regclass(ruststream_internal.target_name(d)))
		AND NOT pg_has_role(c.relowner, former.relowner, 'MEMBER'));
$$;

/*
 * Find the first of these schemas that has a table or a materialized view with a name, or a subscription that has lost
 * such a view.  Return NULLs if there is none.  subscription_id is NULL for a relation that is not derived.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.find_target(name text, schemas name[], OUT schema oid,
	OUT qualified text, OUT subscription_id integer)
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	parts pg_catalog.name[];
BEGIN
	BEGIN
		parts := parse_ident(name);
	EXCEPTION
		WHEN invalid_parameter_value THEN
			NULL; -- a subscription can have any name
	END;
	IF cardinality(parts) = 3 AND parts[1] = current_database() THEN
		parts := parts[2:];
	END IF;
	SELECT n.oid, q.name, d.subscription_id INTO schema, qualified, subscription_id
	FROM (SELECT parts[1], parts[2], 0, 0 WHERE cardinality(parts) = 2
			UNION ALL
			SELECT p.name, parts[1], 1, p.place FROM unnest(schemas) WITH ORDINALITY AS p (name, place)
			WHERE cardinality(parts) = 1
			UNION ALL -- ruststream.status shows a name without its quotes
			SELECT p.name, $1::name, 2, p.place FROM unnest(schemas) WITH ORDINALITY AS p (name, place))
			AS w (nspname, relname, spelling, place)
		JOIN pg_namespace AS n ON n.nspname = w.nspname
		CROSS JOIN LATERAL format('%I.%I', w.nspname, w.relname) AS q (name)
		LEFT JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = w.relname AND c.relkind IN ('r', 'p', 'm')
		LEFT JOIN ruststream_internal.derived AS d
			ON d.target = c.oid OR q.name = ANY (d.names) AND (d.target IS NULL OR c.relkind = 'm')
				AND ruststream_internal.can_succeed(d, c.oid)
	WHERE c.oid IS NOT NULL OR d.subscription_id IS NOT NULL
	ORDER BY w.spelling, w.place, (d.target = c.oid) IS NOT TRUE, d.subscription_id LIMIT 1;
END $$;

/*
 * Return the own name of the subscription that a caller with these schemas in its path means.  Return an unknown name
 * unchanged.  Any role may ask, because pg_trigger shows these names too.
 *
 * A target comes first.  The exceptions keep each subscription within reach of its owner, and keep other roles from
 * attracting a call by their choice of a name.
 *
 * Our own functions and the console have no path, and pass names from the catalog.  So those come first without a path,
 * unless another role could thus attract the call of a script that names a target.
 *
 * Errors: 42704 the relation is not derived, 42P09 ambiguous.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resolve_name(name text, schemas name[], caller name)
RETURNS text
LANGUAGE plpgsql STABLE STRICT SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	hit pg_catalog.record;
	by_path ruststream_internal.subscription;
	by_name ruststream_internal.subscription;
	path_owner pg_catalog.oid;
	name_owner pg_catalog.oid;
	other_target pg_catalog.text; -- that of by_name
BEGIN
	IF NOT EXISTS (SELECT FROM ruststream_internal.derived) THEN
		RETURN name;
	END IF;
	schemas := ARRAY(SELECT s FROM unnest(schemas) AS s WHERE NOT starts_with(s, 'pg_'));
	hit := ruststream_internal.find_target(name, schemas);
	SELECT s.* INTO by_path FROM ruststream_internal.subscription AS s WHERE s.id = hit.subscription_id;
	SELECT s.* INTO by_name FROM ruststream_internal.subscription AS s WHERE s.name = $1;
	IF hit.schema IS NULL OR by_name.id IS NULL OR by_name.id = by_path.id THEN
		RETURN coalesce(by_path.name, name);
	END IF;

	path_owner := by_path.owner;
	name_owner := by_name.owner;
	SELECT ruststream_internal.target_name(d) INTO other_target FROM ruststream_internal.derived AS d
	WHERE d.subscription_id = by_name.id;
	IF schemas = '{}' AND pg_has_role(caller, name_owner, 'USAGE') THEN
		IF by_path.id IS NULL OR name_owner = path_owner OR pg_get_userbyid(name_owner) = caller
			OR NOT pg_has_role(caller, path_owner, 'USAGE')
		THEN
			RETURN name;
		END IF;
	ELSIF by_path.id IS NULL AND other_target IS NULL THEN
		RETURN name;
	ELSIF by_path.id IS NULL THEN
		RAISE undefined_object USING MESSAGE = format('%s is not derived', hit.qualified),
			HINT = format('Call ruststream.derive for it, or write %L if you mean that target.', other_target);
	ELSIF NOT pg_has_role(caller, name_owner, 'USAGE') THEN
		RETURN by_path.name;
	ELSIF other_target IS NULL THEN
		-- Unlike the target, this subscription has no second name.
		IF name_owner = path_owner OR NOT pg_has_role(caller, path_owner, 'USAGE') THEN
			RETURN name;
		END IF;
	ELSIF other_target = hit.qualified AND NOT pg_has_role(caller, path_owner, 'USAGE') THEN
		RETURN name; -- another role's target has the name of the caller's dropped view
	ELSIF name_owner = path_owner
		OR (SELECT pg_has_role(path_owner, n.nspowner, 'USAGE') FROM pg_namespace AS n WHERE n.oid = hit.schema)
	THEN
		RETURN by_path.name; -- the caller has chosen the schema, and so trusts its owner
	END IF;
	RAISE ambiguous_alias USING MESSAGE = format('subscription name "%s" is ambiguous', name),
		DETAIL = format('It can mean target %s of role %s, or a subscription of role %s.',
			hit.qualified, pg_get_userbyid(by_path.owner), pg_get_userbyid(by_name.owner)),
		HINT = 'Write a target with its schema, or use SET ROLE to become the owner of the one that you mean.';
END $$;

-- Return a name for a hint that means a subscription under any search path.  Prefer the subscription's own name.
CREATE OR REPLACE FUNCTION ruststream_internal.unambiguous_name(subscription text)
RETURNS text
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce((
		SELECT ruststream_internal.target_name(d)
		FROM ruststream_internal.derived AS d JOIN ruststream_internal.subscription AS s ON s.id = d.subscription_id
		WHERE s.name = $1 AND (quote_ident($1) <> $1
			OR EXISTS (SELECT FROM pg_class AS c WHERE c.relname = $1::name AND c.oid IS DISTINCT FROM d.target)
			OR EXISTS (SELECT FROM ruststream_internal.derived AS o, unnest(o.names) AS n
				WHERE o.subscription_id <> s.id AND (parse_ident(n))[2] = $1))), subscription);
END $$;
