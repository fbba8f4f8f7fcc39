/*
 * Keep default privileges from opening a new table of create_queue to an HTTP gateway.
 */

/*
 * Return true if a gateway may serve a table as this role.  Providers such as Supabase serve the schema public over
 * HTTP.  Their gateway logs in with NOINHERIT, and switches to the role of each request.  An ordinary group role has no
 * such member.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_served(relation regclass, grantee oid)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = relation AND c.relnamespace = to_regnamespace('public'))
	AND EXISTS (SELECT FROM pg_auth_members AS m JOIN pg_roles AS gateway ON gateway.oid = m.member
		WHERE m.roleid = grantee AND gateway.rolcanlogin AND NOT gateway.rolinherit);
$$;

/*
 * Review the default privileges of a table that create_queue has just created.  Revoke those of a gateway's roles.
 * Name the roles that remain in the primary message, because many clients show nothing else.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.review_default_grants(queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_served boolean;
	roles pg_catalog.text;
BEGIN
	FOR is_served, roles IN
		SELECT ruststream_internal.is_served(queue, g.grantee),
			string_agg(DISTINCT r.name COLLATE "C", ', ' ORDER BY r.name COLLATE "C")
		FROM pg_class AS c, aclexplode(c.relacl) AS g,
			coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC') AS r (name)
		WHERE c.oid = queue AND g.grantee <> c.relowner
			AND g.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE', 'TRUNCATE', 'TRIGGER')
		GROUP BY 1 ORDER BY 1
	LOOP
		IF is_served THEN
			EXECUTE format('REVOKE ALL ON %s, %s FROM %s', queue, pg_get_serial_sequence(queue::text, 'id'), roles);
			RAISE NOTICE 'revoked the default privileges of these roles on queue %: %', queue, roles USING
				DETAIL = 'A login with NOINHERIT can switch to them, as a provider''s HTTP gateway does.',
				HINT = format('If a role must publish, run GRANT INSERT, SELECT (id) ON %s TO that role.', queue);
		ELSE
			RAISE NOTICE 'default privileges let these roles read or write queue %: %', queue, roles USING
				DETAIL = 'A reader sees all payloads, and a writer can forge or remove tasks.',
				HINT = format('Run REVOKE ALL ON %s FROM %s, unless they need that access.', queue, roles);
		END IF;
	END LOOP;
END $$;
