/*
 * Let the owners of subscriptions use the functions log_*, although they have no privilege on our tables.
 *
 * SECURITY DEFINER would hide the caller from the function.  So each function moves to a name that ends in _unchecked,
 * which only the extension's owner can use.  A C function takes its place, checks the caller, and calls it as that role.
 */
DO $$
DECLARE
	f pg_catalog.record;
BEGIN
	FOR f IN SELECT p.oid, p.proname, p.provolatile, p.prorows FROM pg_proc AS p
		WHERE p.pronamespace = 'ruststream_internal'::regnamespace AND p.proname ~ '^log_' AND p.proname !~ '_unchecked$'
	LOOP
		EXECUTE regexp_replace(pg_get_functiondef(f.oid), f.proname, f.proname || '_unchecked');
		EXECUTE format('CREATE OR REPLACE FUNCTION ruststream_internal.%I(%s) RETURNS %s LANGUAGE c %s %s AS %L, %L', f.proname,
			pg_get_function_arguments(f.oid), pg_get_function_result(f.oid), CASE f.provolatile WHEN 's' THEN 'STABLE' END,
			'ROWS ' || nullif(f.prorows, 0), 'MODULE_PATHNAME', 'rs_sql_gate');
	END LOOP;
END $$;

-- Any role may learn the ids and names of subscriptions.
ALTER FUNCTION ruststream_internal.follower SECURITY DEFINER;
ALTER FUNCTION ruststream_internal.name_for SECURITY DEFINER;
ALTER FUNCTION ruststream_internal.upstream SECURITY DEFINER;
-- Its errors name only tables and columns.
ALTER FUNCTION ruststream_internal.check_target_queue SECURITY DEFINER;
