/*
 * The privileges.  ALTER DEFAULT PRIVILEGES may have granted some while the objects
 * were created.  So first revoke everything from all roles except the owner.
 */
DO $$
DECLARE
	schemas pg_catalog.oid[] := ARRAY['ruststream', 'ruststream_internal']::regnamespace[];
	command pg_catalog.text;
BEGIN
	FOR command IN
		SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', o.object,
			CASE WHEN g.grantee = 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(g.grantee)) END)
		FROM (
			SELECT 'SCHEMA ' || nspname, nspowner, nspacl
			FROM pg_namespace WHERE oid = ANY (schemas)
			UNION ALL
			SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || oid::regclass,
				relowner, relacl
			FROM pg_class WHERE relnamespace = ANY (schemas)
			UNION ALL
			SELECT 'ROUTINE ' || oid::regprocedure, proowner,
				coalesce(proacl, acldefault('f', proowner))
			FROM pg_proc WHERE pronamespace = ANY (schemas)
			UNION ALL
			SELECT 'TYPE ' || oid::regtype, typowner,
				CASE typnamespace WHEN schemas[2] THEN coalesce(typacl, acldefault('T', typowner)) ELSE typacl END
			FROM pg_type WHERE typnamespace = ANY (schemas) AND typelem = 0
		) AS o (object, owner, acl), aclexplode(o.acl) AS g
		WHERE g.grantee <> o.owner
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
