
/*
 * Complete the installation.
 */

-- Revoke the privileges that new objects have got by default.  Older objects keep the grants of the user.
FOR command IN
	SELECT DISTINCT format('REVOKE ALL ON %s FROM %s',
		o.object, coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'))
	FROM (
		SELECT n.oid, 'SCHEMA ' || n.nspname, n.nspowner, n.nspacl FROM pg_namespace AS n WHERE n.oid = ANY (schemas)
		UNION ALL
		SELECT c.oid, 'TABLE ' || c.oid::regclass, c.relowner, c.relacl
		FROM pg_class AS c WHERE c.relnamespace = ANY (schemas)
		UNION ALL
		SELECT p.oid, 'ROUTINE ' || p.oid::regprocedure, p.proowner, coalesce(p.proacl, acldefault('f', p.proowner))
		FROM pg_proc AS p WHERE p.pronamespace = ANY (schemas)
		UNION ALL
		SELECT t.oid, 'TYPE ' || t.oid::regtype, t.typowner, coalesce(t.typacl, acldefault('T', t.typowner))
		FROM pg_type AS t WHERE t.typnamespace = ANY (schemas) AND t.typelem = 0
			-- Skip the row types of relations, as extension/revoke.sql does.
			AND NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = t.typrelid AND c.relkind <> 'c')
	) AS o (id, object, owner, acl) CROSS JOIN aclexplode(o.acl) AS g
	WHERE g.grantee <> o.owner AND o.id <> ALL (old_objects)
LOOP
	EXECUTE command;
END LOOP;

-- Our routines call each other with the caller's privileges.  So a role that could execute them all gets the new ones.
FOR command IN SELECT format('GRANT EXECUTE ON ROUTINE %s TO %s', p.oid::regprocedure, executors) FROM pg_proc AS p
	WHERE p.pronamespace = ANY (schemas) AND p.oid <> ALL (old_objects) AND executors IS NOT NULL
LOOP
	EXECUTE command;
END LOOP;
END $install$;

	IF owner IS NOT NULL THEN
		EXECUTE pg_catalog.format('ALTER FUNCTION ruststream_internal.install(boolean) OWNER TO %s', owner);
	END IF;
	PERFORM ruststream_internal.install(is_new => owner IS NULL);
	DROP FUNCTION ruststream_internal.install(boolean);
END $file$;
