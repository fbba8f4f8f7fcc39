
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
		FROM ruststream_internal.upgraded_member AS m
			JOIN ruststream_internal.old_member AS o USING (kind, identity, version)
		GROUP BY m.kind ORDER BY m.kind = 'ROUTINE'
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
