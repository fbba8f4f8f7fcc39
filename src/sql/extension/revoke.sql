/*
 * Revoke all privileges but the owner's, because ALTER DEFAULT PRIVILEGES may have granted some while the objects were
 * created.  The scripts of both extensions include this file, and each changes only its own objects.  In an update,
 * upgrade/privileges.sql repeats the administrator's grants afterwards.
 */
DO $$
DECLARE
	command pg_catalog.text;
BEGIN
	FOR command IN
		WITH member (class, id) AS MATERIALIZED (
			SELECT d.classid, d.objid
			FROM pg_extension AS e JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid)
			WHERE e.extname = '@EXTENSION@' AND d.deptype = 'e')
		SELECT format('REVOKE ALL ON %s %s FROM %s CASCADE', o.kind, string_agg(DISTINCT o.name, ', '),
			CASE WHEN g.grantee = 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(g.grantee)) END)
		FROM (
			SELECT 'SCHEMA', nspname::text, nspowner, nspacl
			FROM pg_namespace WHERE (tableoid, oid) IN (TABLE member)
			UNION ALL
			-- REVOKE on a table also applies to its columns.
			SELECT CASE c.relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, c.oid::regclass::text, c.relowner,
				c.relacl || a.attacl
			FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid WHERE (c.tableoid, c.oid) IN (TABLE member)
			UNION ALL
			SELECT 'ROUTINE', oid::regprocedure::text, proowner, coalesce(proacl, acldefault('f', proowner))
			FROM pg_proc WHERE (tableoid, oid) IN (TABLE member)
			UNION ALL
			SELECT 'TYPE', oid::regtype::text, typowner, CASE WHEN typnamespace = 'ruststream_internal'::regnamespace
				THEN coalesce(typacl, acldefault('T', typowner)) ELSE typacl END
			FROM pg_type WHERE (tableoid, oid) IN (TABLE member) AND typelem = 0
				-- Skip the row types of relations.  They get no default privileges, and pg_dump warns if they have any.
				AND NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = typrelid AND c.relkind <> 'c')
		) AS o (kind, name, owner, acl), aclexplode(o.acl) AS g
		WHERE g.grantee <> o.owner
		GROUP BY o.kind, g.grantee -- each command fires the event triggers
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
