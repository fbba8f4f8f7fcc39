/*
 * The privileges on our objects.  end.sql grants those that users need.
 */

/*
 * Failures can quote rows that a policy hides from a member of pg_read_all_data.  The tables that pg_dump reads cannot
 * have this protection (restore.sql).
 */
ALTER TABLE ruststream_internal.failure_history ENABLE ROW LEVEL SECURITY;
ALTER TABLE ruststream_internal.schedule_run ENABLE ROW LEVEL SECURITY;
ALTER TABLE ruststream_internal.refused_row ENABLE ROW LEVEL SECURITY;
-- Heartbeats have the ids of such rows.
ALTER TABLE ruststream_internal.external_worker ENABLE ROW LEVEL SECURITY;

/*
 * After a GRANT, revoke the privileges to write our tables, or to attach code to them.  With TRIGGER or REFERENCES, a
 * role could make its triggers run as our owner.  REVOKE on a table also applies to its columns.
 *
 * Also revoke CREATE on our schemas.  schemas.sql says why.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.revoke_writing()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	unsafe pg_catalog.record;
BEGIN
	FOR unsafe IN SELECT string_agg(DISTINCT c.oid::regclass::text, ', ') AS tables,
			CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END AS role
		FROM pg_extension AS e
			JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid) AND d.deptype = 'e'
			JOIN pg_class AS c ON (c.tableoid, c.oid) = (d.classid, d.objid)
			JOIN pg_attribute AS a ON a.attrelid = c.oid, aclexplode(c.relacl || a.attacl) AS g
		WHERE e.extname IN ('ruststream', 'ruststream_derive') AND c.relkind = 'r' AND g.grantee <> c.relowner
			AND g.privilege_type IN ('INSERT', 'UPDATE', 'DELETE', 'TRUNCATE', 'REFERENCES', 'TRIGGER')
		GROUP BY g.grantee ORDER BY g.grantee
	LOOP
		EXECUTE format('REVOKE INSERT, UPDATE, DELETE, TRUNCATE, REFERENCES, TRIGGER ON %s FROM %s CASCADE',
			unsafe.tables, unsafe.role);
		RAISE WARNING 'privileges to write % were not granted to %', unsafe.tables, unsafe.role
			USING ERRCODE = '01007',
				DETAIL = 'Such privileges would let a role run code as other roles. No call of ruststream needs them.';
	END LOOP;
	FOR unsafe IN SELECT n.nspname AS schema,
			CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END AS role
		FROM pg_namespace AS n, aclexplode(n.nspacl) AS g
		WHERE n.nspname IN ('ruststream', 'ruststream_internal') AND g.grantee <> n.nspowner
			AND g.privilege_type = 'CREATE'
		ORDER BY n.nspname, g.grantee
	LOOP
		EXECUTE format('REVOKE CREATE ON SCHEMA %I FROM %s CASCADE', unsafe.schema, unsafe.role);
		RAISE WARNING 'CREATE on schema % was not granted to %', unsafe.schema, unsafe.role
			USING ERRCODE = '01007',
				DETAIL = 'That privilege would let a role run code as a superuser. No call of ruststream needs it.';
	END LOOP;
END $$;

-- CREATE SCHEMA can contain a GRANT on any object.
CREATE EVENT TRIGGER ruststream_revoke_writing ON ddl_command_end WHEN TAG IN ('GRANT', 'CREATE SCHEMA')
	EXECUTE FUNCTION ruststream_internal.revoke_writing();
ALTER EVENT TRIGGER ruststream_revoke_writing ENABLE ALWAYS;
