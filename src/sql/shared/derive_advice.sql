/*
 * Check the plans of a derived table, choose its statements, and tell the user what is slow.
 */

-- Return the definition with its choice of statements, and the sources with their missing_index and advice.
CREATE OR REPLACE FUNCTION ruststream.internal_check_plans(INOUT d ruststream.derived, INOUT sources ruststream.source[])
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	d.reads_whole := false;
END $$;

-- Report what may surprise the user of a new definition.
CREATE OR REPLACE FUNCTION ruststream.internal_advise_derived(d ruststream.derived, sources ruststream.source[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	function regprocedure;
	s ruststream.source;
BEGIN
	FOR function IN SELECT f.oid FROM ruststream.internal_view_parts(d.view) AS p JOIN pg_proc AS f ON f.oid = p.id
		WHERE p.catalog = 'pg_proc'::regclass AND p.is_direct AND f.oid >= 16384 AND f.prokind <> 'a'
			AND NOT EXISTS (SELECT FROM pg_depend AS e WHERE e.classid = p.catalog AND e.objid = f.oid AND e.deptype = 'e')
	LOOP
		RAISE WARNING 'table % is only right if function % is really immutable', d.target, function USING
			DETAIL = 'Changes of the tables that a function reads are not followed.', HINT = 'If it reads a table, move that query into the view.';
	END LOOP;
	FOREACH s IN ARRAY sources LOOP
		CONTINUE WHEN s.key_query <> '' OR NOT s.is_traced;
		RAISE NOTICE 'each change of table % refreshes all of table %', s.relation, d.target USING
			DETAIL = format('Its rows cannot be traced to the key, because %s.', s.reason),
			HINT = 'If that is too slow, set min_interval, give a query in key_queries, or move that part into a second view on top of the derived table.';
	END LOOP;
END $$;
