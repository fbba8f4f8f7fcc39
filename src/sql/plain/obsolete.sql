
/*
 * Drop the routines that this version has not replaced, before comments.sql finds routines by their names.
 * Keep those of users, because a role named ruststream creates its functions in this schema.
 */
command := (SELECT 'DROP ROUTINE ' || string_agg(p.oid::regprocedure::text, ', ') FROM pg_proc AS p
	WHERE p.ctid = ANY (old_routines) AND p.oid = ANY (old_objects) AND (p.pronamespace = internal
		OR p.proname IN (SELECT o.proname FROM pg_proc AS o
			WHERE o.pronamespace = p.pronamespace AND o.ctid <> ALL (old_routines))));
IF command IS NOT NULL THEN
	EXECUTE command;
END IF;

