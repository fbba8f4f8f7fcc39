
/*
 * Complete the installation.
 */

PERFORM ruststream.internal_define_recorder(s.id) FROM ruststream.subscription AS s WHERE ruststream.internal_has_runs(s);

-- Revoke the privileges that new objects have got by default.  Older objects keep the grants of the user.
FOR command IN
	SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', o.object, coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'))
	FROM (
		SELECT n.oid, 'SCHEMA ruststream', n.nspowner, n.nspacl FROM pg_namespace AS n WHERE n.oid = namespace
		UNION ALL
		SELECT c.oid, 'TABLE ' || c.oid::regclass, c.relowner, c.relacl FROM pg_class AS c WHERE c.relnamespace = namespace
		UNION ALL
		SELECT p.oid, 'ROUTINE ' || p.oid::regprocedure, p.proowner, coalesce(p.proacl, acldefault('f', p.proowner))
		FROM pg_proc AS p WHERE p.pronamespace = namespace
		UNION ALL
		SELECT t.oid, 'TYPE ' || t.oid::regtype, t.typowner, coalesce(t.typacl, acldefault('T', t.typowner))
		FROM pg_type AS t WHERE t.typnamespace = namespace AND t.typelem = 0
	) AS o (id, object, owner, acl) CROSS JOIN aclexplode(o.acl) AS g
	WHERE g.grantee <> o.owner AND o.id <> ALL (old_objects)
LOOP
	EXECUTE command;
END LOOP;

-- Our routines call each other with the caller's privileges.  So a role that could execute them all gets the new ones.
FOR command IN SELECT format('GRANT EXECUTE ON ROUTINE %s TO %s', p.oid::regprocedure, executors) FROM pg_proc AS p
	WHERE p.pronamespace = namespace AND p.oid <> ALL (old_objects) AND executors IS NOT NULL
LOOP
	EXECUTE command;
END LOOP;
END $install$;

	IF owner IS NOT NULL THEN
		EXECUTE pg_catalog.format('ALTER FUNCTION ruststream.internal_install(boolean) OWNER TO %s', owner);
	END IF;
	PERFORM ruststream.internal_install(owner IS NULL);
	DROP FUNCTION ruststream.internal_install(boolean);
END $file$;
