/*
 * Find the types that the variables of a PL/pgSQL function have.
 *
 * A session resolves %TYPE and the name of a type when it compiles a function, and compiles it again only if its row in
 * pg_proc has changed.  So after a migration, a worker would keep rounding to the old type of a column.  Each edition
 * has a file follow_types.sql, which gives such functions a new version of that row.
 *
 * PostgreSQL records no dependencies for a function's text, so we search it.  A type that is found needlessly costs
 * only a compilation.
 */

/*
 * Return the users' PL/pgSQL functions, with the versions of their rows.  This has no SET clause, so that it is
 * inlined.  It is not a view, because a delivery that locks a view after our tables could deadlock with an upgrade.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.compiled_functions()
RETURNS TABLE (id oid, version text, source text)
LANGUAGE sql STABLE
AS $$
SELECT p.oid, pg_catalog.concat(p.xmin, p.ctid), p.prosrc
FROM pg_catalog.pg_proc AS p
WHERE p.oid OPERATOR(pg_catalog.>=) 16384
	AND p.prolang OPERATOR(pg_catalog.=) (
		SELECT l.oid FROM pg_catalog.pg_language AS l WHERE l.lanname OPERATOR(pg_catalog.=) 'plpgsql')
	AND NOT p.pronamespace OPERATOR(pg_catalog.=) ANY (SELECT n.oid FROM pg_catalog.pg_namespace AS n
		WHERE n.nspname OPERATOR(pg_catalog.=) ANY ('{ruststream, ruststream_internal}')
			OR pg_catalog.starts_with(n.nspname, 'pg_temp_'));
$$;

/*
 * Return the names in a function's text that may be the types of variables.  column_name is NULL, except for %TYPE.
 * The pattern for the end of a declaration also matches assignments, so new.amount := 0 has the qualifier "new".
 */
CREATE OR REPLACE FUNCTION ruststream_internal.declarations(source text)
RETURNS TABLE (qualifier name, type_name name, column_name name)
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	word CONSTANT pg_catalog.text := E'(?:(?:"[^"\\n]+")+|(?:[a-z_]|[^\\x01-\\x7f])(?:[a-z0-9_$]|[^\\x01-\\x7f])*)';
	space CONSTANT pg_catalog.text := E'[ \\t\\r\\n]';
	pattern CONSTANT pg_catalog.text := format(
		E'(%1$s(?:%2$s*[.]%2$s*%1$s)*)%2$s*(%%%2$s*(?:row)?type\\M|[:=;[]|--|/[*]|%2$s(?:not|default|collate)\\M)',
		word, space);
BEGIN
	RETURN QUERY
	SELECT DISTINCT n.parts[t.place - 1], n.parts[t.place], n.parts[t.place + 1]
	FROM regexp_matches(source COLLATE "C", pattern, 'gi') AS m (pieces),
		LATERAL (SELECT parse_ident(m.pieces[1])::name[]) AS n (parts),
		LATERAL (SELECT greatest(cardinality(n.parts) - (m.pieces[2] ~* '^%[^r]*type')::integer, 1))
			AS t (place);
END $$;

/*
 * Return the users' types that a name in a function may stand for.
 *
 * A name without a schema depends on the caller's search path, so it can be that of any schema.  But if each tenant's
 * schema has a copy of both the function and the type, a migration of one tenant must not concern all others.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.declared_types(function oid, qualifier name, type_name name)
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	types pg_catalog.oid[];
BEGIN
	IF qualifier IS NOT NULL THEN
		RETURN ARRAY(SELECT t.oid FROM pg_namespace AS n JOIN pg_type AS t ON t.typnamespace = n.oid
			WHERE n.nspname = qualifier AND t.typname = type_name AND t.oid >= 16384);
	END IF;
	types := ARRAY(SELECT t.oid FROM pg_proc AS p JOIN pg_type AS t ON t.typnamespace = p.pronamespace
		WHERE p.oid = function AND t.typname = type_name
			AND EXISTS (SELECT FROM pg_proc AS o WHERE o.proname = p.proname AND o.pronamespace <> p.pronamespace
				AND EXISTS (SELECT FROM pg_type AS c WHERE c.typname = type_name AND c.typnamespace = o.pronamespace)));
	IF types <> '{}' THEN
		RETURN types;
	END IF;
	RETURN ARRAY(SELECT t.oid FROM pg_namespace AS n JOIN pg_type AS t ON t.typnamespace = n.oid
		WHERE t.typname = type_name AND t.oid >= 16384 AND NOT starts_with(n.nspname, 'pg_temp_'));
END $$;
