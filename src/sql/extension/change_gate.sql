/*
 * Let the owners of subscriptions use the functions internal_log_*, although they have no privilege on our tables.
 *
 * SECURITY DEFINER would hide the caller from the function.  So each function moves to a name that ends in _unchecked,
 * which only the extension's owner can use.  A C function takes its place, checks the caller, and calls it as that role.
 */
DO $$
DECLARE
	f record;
BEGIN
	FOR f IN SELECT p.oid, p.proname, p.provolatile, p.prorows FROM pg_proc AS p
		WHERE p.pronamespace = 'ruststream'::regnamespace AND p.proname ~ '^internal_log_' AND p.proname !~ '_unchecked$'
	LOOP
		EXECUTE regexp_replace(pg_get_functiondef(f.oid), f.proname, f.proname || '_unchecked');
		EXECUTE format('CREATE OR REPLACE FUNCTION ruststream.%I(%s) RETURNS %s LANGUAGE c %s %s AS %L, %L', f.proname,
			pg_get_function_arguments(f.oid), pg_get_function_result(f.oid), CASE f.provolatile WHEN 's' THEN 'STABLE' END,
			'ROWS ' || nullif(f.prorows, 0), 'MODULE_PATHNAME', 'rs_sql_gate');
	END LOOP;
END $$;

-- Any role may learn the ids and names of subscriptions.
ALTER FUNCTION ruststream.internal_follower SECURITY DEFINER;
ALTER FUNCTION ruststream.internal_name_for SECURITY DEFINER;
ALTER FUNCTION ruststream.internal_upstream SECURITY DEFINER;
-- Its errors name only tables and columns.
ALTER FUNCTION ruststream.internal_check_target_queue SECURITY DEFINER;
