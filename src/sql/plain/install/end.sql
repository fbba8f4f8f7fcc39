
/*
 * Complete the installation.
 */

-- Revoke the privileges that new objects have got by default.  Older objects keep the grants of the user.
-- In a new installation, the schemas count as new even if an administrator has created them.
FOR command IN
	SELECT format('REVOKE ALL ON %s %s FROM %s CASCADE',
		o.kind, string_agg(DISTINCT o.name, ', '), coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'))
	FROM (
		SELECT n.oid, 'SCHEMA', n.nspname::text, n.nspowner, n.nspacl
		FROM pg_namespace AS n WHERE n.oid = ANY (schemas)
		UNION ALL
		SELECT c.oid, 'TABLE', c.oid::regclass::text, c.relowner, c.relacl
		FROM pg_class AS c WHERE c.relnamespace = ANY (schemas)
		UNION ALL
		SELECT p.oid, 'ROUTINE', p.oid::regprocedure::text, p.proowner, coalesce(p.proacl, acldefault('f', p.proowner))
		FROM pg_proc AS p WHERE p.pronamespace = ANY (schemas)
		UNION ALL
		SELECT t.oid, 'TYPE', t.oid::regtype::text, t.typowner, coalesce(t.typacl, acldefault('T', t.typowner))
		FROM pg_type AS t WHERE t.typnamespace = ANY (schemas) AND t.typelem = 0
			-- Skip the row types of relations, as extension/revoke.sql does.
			AND NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = t.typrelid AND c.relkind <> 'c')
	) AS o (id, kind, name, owner, acl) CROSS JOIN aclexplode(o.acl) AS g
	WHERE g.grantee <> o.owner AND o.id <> ALL (old_objects)
	GROUP BY o.kind, g.grantee
LOOP
	EXECUTE command;
END LOOP;

-- Our routines call each other with the caller's privileges.  So a role that could execute them all gets the new ones.
FOR command IN SELECT format('GRANT EXECUTE ON ROUTINE %s TO %s', p.oid::regprocedure, executors) FROM pg_proc AS p
	WHERE p.pronamespace = ANY (schemas) AND p.oid <> ALL (old_objects) AND executors IS NOT NULL
	UNION ALL SELECT unnest(inherited_grants)
LOOP
	EXECUTE command;
END LOOP;
END $install$;

	-- A tool that replaces placeholders also changes our strings, and the result may still be valid SQL.  Line ends and
	-- indentation may differ.  The message includes the remedy, because Knex does not print hints.
	SELECT p.prosrc INTO body FROM pg_catalog.pg_proc AS p
	WHERE p.oid OPERATOR(pg_catalog.=) 'ruststream_internal.install(boolean)'::pg_catalog.regprocedure;
	FOREACH space IN ARRAY ARRAY[32, 9, 10, 13] LOOP -- translate() would take several times as long
		body := pg_catalog.replace(body, pg_catalog.chr(space), '');
	END LOOP;
	IF pg_catalog.encode(pg_catalog.sha256(pg_catalog.convert_to(body, 'UTF8')), 'hex')
		OPERATOR(pg_catalog.<>) '@CHECKSUM@'
	THEN
		RAISE data_exception USING
			MESSAGE = 'ruststream.sql was rewritten, so use ruststream-base64.sql instead',
			DETAIL = 'Some migration tools replace question marks and other placeholders, even inside strings.',
			HINT = 'Run "make plain", and give ruststream-base64.sql to your migration tool.';
	END IF;
	IF owner IS NOT NULL THEN
		EXECUTE pg_catalog.format('ALTER FUNCTION ruststream_internal.install(boolean) OWNER TO %s', owner);
	END IF;
	PERFORM ruststream_internal.install(is_new);
	DROP FUNCTION ruststream_internal.install(boolean);

	/*
	 * A schema tool can drop our objects.  So if a database has this version already, the command line, Python and Node
	 * take the following query from this comment, and run it with a safe search_path.  They run the file unless
	 * is_whole is true.  The query reads the lists of obsolete.sql.  It calls no function of ours, whose owner could
	 * make it do anything.
	 *
	$state$
		WITH stored AS (
			SELECT max(t.text) FILTER (WHERE p.proname = 'relations')::jsonb AS relations,
				max(t.text) FILTER (WHERE p.proname = 'routines')::text[] AS routines
			FROM pg_proc AS p, split_part(p.prosrc, chr(39), 2) AS t (text)
			WHERE p.pronamespace = to_regnamespace('ruststream_internal') AND p.proname IN ('relations', 'routines'))
		SELECT num_nulls(s.relations, s.routines) = 0
			AND NOT EXISTS (SELECT jsonb_object_keys(s.relations)
				EXCEPT SELECT n.nspname || '.' || c.relname FROM pg_class AS c, pg_namespace AS n
				WHERE n.oid = c.relnamespace AND n.nspname ^@ 'ruststream')
			AND NOT EXISTS (SELECT unnest(s.routines)
				EXCEPT ALL SELECT n.nspname || '.' || p.proname FROM pg_proc AS p, pg_namespace AS n
				WHERE n.oid = p.pronamespace AND n.nspname ^@ 'ruststream') AS is_whole
		FROM stored AS s
	$state$
	 */
END $file$;
