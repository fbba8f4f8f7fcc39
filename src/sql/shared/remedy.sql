/*
 * The remedy that both editions suggest if row-level security hides rows of a queue.
 */

/*
 * Return a statement that opens all rows of a queue to one role.  The policies test current_user, because
 * a policy for a role also applies to its members.
 *
 * The statement sets the search path for which pg_get_expr has printed the conditions.  Otherwise a policy could adopt
 * another role's function of the same name.  It then restores the session's path, because the default may be unsafe.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.policy_remedy(queue regclass, owner name)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT 'DO ' || quote_literal(
	E'DECLARE old_path pg_catalog.text := pg_catalog.current_setting(''search_path'');\n'
	|| E'BEGIN\nSET LOCAL search_path = pg_catalog, pg_temp;\n'
	|| string_agg(s.statement, E';\n' ORDER BY s.statement)
	|| E';\nPERFORM set_config(''search_path'', old_path, true);\nEND')
FROM format('current_user = %L', owner) AS is_owner, CAST('ruststream_' || owner AS name) AS new_name, LATERAL (
	SELECT format('CREATE POLICY %I ON %s TO %I USING (%s)', new_name, queue, owner, is_owner)
	WHERE NOT EXISTS (SELECT FROM pg_policy AS p WHERE p.polrelid = queue AND p.polname = new_name)
	UNION ALL
	SELECT format('ALTER POLICY %I ON %s%s%s', p.polname, queue,
		' USING (' || is_owner || ' OR ' || pg_get_expr(p.polqual, queue) || ')',
		' WITH CHECK (' || is_owner || ' OR ' || pg_get_expr(p.polwithcheck, queue) || ')')
	FROM pg_policy AS p
	WHERE p.polrelid = queue AND NOT p.polpermissive AND p.polcmd <> 'a'
		AND EXISTS (SELECT FROM unnest(p.polroles) AS r WHERE r = 0 OR pg_has_role(owner, r, 'USAGE'))
) AS s (statement);
$$;
