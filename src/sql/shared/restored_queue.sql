/*
 * Adopt the table of a queue after a restore: close it to an HTTP gateway again, and store its new column numbers.
 */

/*
 * The caller's queues, and whether a restore or pg_upgrade has created the table since it was attached or resumed.  A
 * server may hide its identifier from some roles.  The 0 that they get instead is no sign of a restore.
 */
CREATE OR REPLACE VIEW ruststream_internal.visible_queue WITH (security_barrier) AS
SELECT q.relation,
	(o.relation <> c.oid OR nullif(o.server, 0) <> nullif(ruststream_internal.system_identifier(), 0)) IS TRUE
		AS is_restored
FROM ruststream_internal.queue AS q JOIN pg_class AS c ON c.oid = q.relation,
	LATERAL (VALUES ((q.column_numbers #>> '{origin, 0}')::bigint, (q.column_numbers #>> '{origin, 1}')::oid))
		AS o (server, relation)
WHERE pg_has_role(c.relowner, 'USAGE');

-- Return the roles of a gateway that hold all privileges on a table of create_queue, as they do after a restore.
CREATE OR REPLACE FUNCTION ruststream_internal.exposing_roles(queue regclass)
RETURNS SETOF regrole
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT g.grantee::regrole
FROM pg_class AS c, aclexplode(c.relacl) AS g
WHERE c.oid = queue AND g.grantor = c.relowner AND g.grantee <> c.relowner
	AND ruststream_internal.is_created_queue(queue)
GROUP BY g.grantee
HAVING array_agg(g.privilege_type) @> '{SELECT, INSERT, UPDATE, DELETE, TRUNCATE, REFERENCES, TRIGGER}'
	AND ruststream_internal.is_served(queue, g.grantee)
ORDER BY g.grantee;
$$;

/*
 * Return the privileges of a role that show a deliberate grant, in the syntax of GRANT.  Default privileges apply to no
 * column, so these are the privileges on columns, and INSERT for a publisher, which has SELECT (id).  A role that a
 * policy names also keeps its way to read and add tasks.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.deliberate_privileges(queue regclass, role regrole)
RETURNS TABLE (privilege text, is_grantable boolean)
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
WITH on_column AS (
	SELECT format('%s (%I)', g.privilege_type, a.attname) AS privilege, g.is_grantable
	FROM pg_attribute AS a, aclexplode(a.attacl) AS g
	WHERE a.attrelid = queue AND NOT a.attisdropped AND g.grantee = role)
TABLE on_column
UNION SELECT 'INSERT', false FROM on_column WHERE on_column.privilege = 'SELECT (id)'
UNION SELECT command.privilege, false
FROM pg_policy AS p JOIN pg_class AS c ON c.oid = p.polrelid,
	(VALUES ('r', 'SELECT'), ('a', 'INSERT')) AS command (code, privilege)
WHERE c.oid = queue AND c.relrowsecurity AND p.polpermissive AND role::oid = ANY (p.polroles)
	AND p.polcmd::text IN ('*', command.code);
$$;

/*
 * Revoke what a restore has granted to the roles of a gateway.  A dump has only a table's grants, so the default
 * privileges that create_queue has revoked apply again.  Call this before you store the table's origin.  After that,
 * a grant is deliberate.
 *
 * This runs as the caller, because it names the table in commands.  It does nothing unless the caller has the
 * privileges of the table's owner.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.close_restored_queue(queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	role pg_catalog.regrole;
	grants pg_catalog.text;
BEGIN
	IF NOT EXISTS (SELECT FROM pg_class AS c
		WHERE c.oid = queue AND c.relacl IS NOT NULL AND pg_has_role(c.relowner, 'USAGE'))
	THEN
		RETURN;
	ELSIF NOT EXISTS (SELECT FROM ruststream_internal.exposing_roles(queue))
		OR EXISTS (SELECT FROM ruststream_internal.visible_queue AS q WHERE q.relation = queue AND NOT q.is_restored)
	THEN
		RETURN;
	END IF;
	-- Several instances of an application may deploy at the same time, and concurrent REVOKEs would fail.
	EXECUTE format('LOCK ONLY %s IN SHARE UPDATE EXCLUSIVE MODE', queue);
	FOR role IN SELECT ruststream_internal.exposing_roles(queue) LOOP
		-- The REVOKE also removes the privileges on columns.
		SELECT string_agg(format('GRANT %s ON %s TO %s %s;', p.privilege, queue, role,
				CASE WHEN p.is_grantable THEN 'WITH GRANT OPTION' END), '')
			INTO grants FROM ruststream_internal.deliberate_privileges(queue, role) AS p;
		EXECUTE format('REVOKE ALL ON %s, %s FROM %s CASCADE; %s',
			queue, pg_get_serial_sequence(queue::text, 'id'), role, grants);
		RAISE WARNING 'revoked the default privileges of role % on restored queue %', role, queue USING
			DETAIL = 'A login with NOINHERIT can switch to that role, as a provider''s HTTP gateway does. '
				'The role keeps its privileges on columns, and INSERT if it has SELECT (id).',
			HINT = 'If you had granted other privileges to the role, grant them again.';
	END LOOP;
END $$;

/*
 * Store valid numbers after a restore or pg_upgrade, so that the replacement of a column is noticed there too.  Call
 * this when a subscription starts.  Skip a locked row, because its holder is storing them or deleting the queue.
 * Skip a distributed queue, because the nodes that deliver it store their own numbers.
 *
 * Call close_restored_queue first.  If the caller could not close the table, keep the old origin, so that the table's
 * owner still can.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.renew_column_numbers(queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM FROM ruststream_internal.queue AS q
		WHERE q.relation = $1 AND q.column_numbers -> 'origin' <> ruststream_internal.column_numbers(q) -> 'origin'
		FOR NO KEY UPDATE SKIP LOCKED;
	IF NOT FOUND THEN
		RETURN;
	ELSIF EXISTS (SELECT FROM ruststream_internal.exposing_roles($1)) THEN
		RAISE WARNING 'default privileges have opened restored queue % to the roles of a gateway', $1 USING
			HINT = 'Run SELECT ruststream.resume() as the owner of the table.';
	ELSIF ruststream_internal.citus_kind($1) IS DISTINCT FROM 'distributed table' THEN
		UPDATE ruststream_internal.queue AS q SET column_numbers = ruststream_internal.column_numbers(q)
			WHERE q.relation = $1;
	END IF;
END $$;
