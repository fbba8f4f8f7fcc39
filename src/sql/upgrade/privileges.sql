
/*
 * Repeat the administrator's GRANT and REVOKE on our objects, which now have the privileges of a new installation.  A
 * routine with new arguments gets the changes of the routine that had its name, whether or not that one remains.
 */
DO $$
DECLARE
	command pg_catalog.text;
BEGIN
	FOR command IN
		WITH member AS MATERIALIZED (SELECT * FROM ruststream_internal.upgraded_member WHERE column_name IS NULL),
		old AS MATERIALIZED (SELECT * FROM ruststream_internal.old_member),
		successor AS (
			-- aclexplode refuses an empty array that has come from text.
			SELECT m.kind, m.identity, m.owner, m.acl, o.column_name,
				CASE WHEN cardinality(o.acl) > 0 THEN o.acl END AS old_acl,
				CASE WHEN cardinality(o.initial_acl) > 0 THEN o.initial_acl END AS initial_acl
			FROM member AS m JOIN old AS o USING (kind, name)
			WHERE o.identity = m.identity OR m.identity NOT IN (SELECT p.identity FROM old AS p))
		SELECT c.command
		FROM successor AS s, LATERAL (
			SELECT 0, format('REVOKE %s ON %s %s FROM %s', g.privilege_type, s.kind, s.identity,
				coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'))
			FROM (SELECT grantee, privilege_type FROM aclexplode(s.acl)
				INTERSECT SELECT grantee, privilege_type FROM aclexplode(s.initial_acl)
				EXCEPT SELECT grantee, privilege_type FROM aclexplode(s.old_acl)) AS g
			WHERE g.grantee <> s.owner
			UNION ALL
			-- A role's grant option precedes its own grants in the list, so keep that order.
			SELECT g.ordinality, format('SET LOCAL ROLE %s; GRANT %s %s ON %s %s TO %s %s; SET LOCAL ROLE %I',
				g.grantor::regrole, g.privilege_type, '(' || quote_ident(s.column_name) || ')', s.kind, s.identity,
				coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'),
				CASE WHEN g.is_grantable THEN 'WITH GRANT OPTION' END, current_setting('role'))
			FROM aclexplode(s.old_acl) WITH ORDINALITY AS g
			WHERE g.grantee <> s.owner AND (g.grantee, g.privilege_type, g.is_grantable) NOT IN (
				SELECT grantee, privilege_type, is_grantable FROM aclexplode(s.initial_acl))
		) AS c (place, command)
		-- A grantor needs its own privileges on the schema and on the whole table first.
		ORDER BY s.kind <> 'SCHEMA', s.column_name NULLS FIRST, c.place
	LOOP
		PERFORM ruststream_internal.outside_script(command);
	END LOOP;
END $$;

DROP VIEW ruststream_internal.old_member, ruststream_internal.upgraded_member;
