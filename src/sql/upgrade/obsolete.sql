
/*
 * Drop the views and routines that this version has not replaced, before comments.sql finds routines by their names.
 * This fails if an object of a user depends on one of them, and the error names that object.
 */
DO $$
DECLARE
	command pg_catalog.text;
BEGIN
	FOR command IN
		SELECT format('DROP %s %s', CASE m.kind WHEN 'TABLE' THEN 'VIEW' ELSE m.kind END, string_agg(m.identity, ', '))
		-- A join could evaluate one of these views again for each row of the other.
		FROM (SELECT kind, identity, version FROM ruststream_internal.upgraded_member WHERE version IS NOT NULL
			INTERSECT SELECT kind, identity, version FROM ruststream_internal.old_member) AS m
		GROUP BY m.kind ORDER BY m.kind = 'ROUTINE'
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
