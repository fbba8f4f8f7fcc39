/*
 * The privileges.  ALTER DEFAULT PRIVILEGES may have granted some while the objects
 * were created.  So first revoke everything from all roles except the owner.
 */
DO $$
DECLARE
	command text;
BEGIN
	FOR command IN
		SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', o.object,
			CASE WHEN g.grantee = 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(g.grantee)) END)
		FROM (
			SELECT 'SCHEMA ruststream', nspowner, nspacl
			FROM pg_namespace WHERE nspname = 'ruststream'
			UNION ALL
			SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || oid::regclass,
				relowner, relacl
			FROM pg_class WHERE relnamespace = 'ruststream'::regnamespace
			UNION ALL
			SELECT 'ROUTINE ' || oid::regprocedure, proowner,
				coalesce(proacl, acldefault('f', proowner))
			FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace
			UNION ALL
			SELECT 'TYPE ' || oid::regtype, typowner, typacl
			FROM pg_type WHERE typnamespace = 'ruststream'::regnamespace
		) AS o (object, owner, acl), aclexplode(o.acl) AS g
		WHERE g.grantee <> o.owner
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
