/*
 * Say whether "ruststream serve" may list the tasks of subscription $1 and act on it.  Return the OID of its queue, or
 * else the reason for the refusal.
 *
 * Reading or writing a table can run its owner's code.  So only the subscription's owner may do it, as whom deliveries
 * run that code anyway.  It must have logged in itself, because the code can undo a SET ROLE, and the owner of the
 * database can set the role of each session.  The plain SQL edition protects only superusers from that.
 *
 * The owner of the schema could replace the table, and the owner of a type could add a cast.  So a session that can
 * become a superuser uses the table only if such roles own all of these.
 */
WITH RECURSIVE superuser (role) AS (
	SELECT r.oid FROM pg_roles AS r, pg_roles AS s WHERE s.rolsuper AND pg_has_role(r.oid, s.oid, 'MEMBER')),
-- The row types of the queue and of its partitions, which have the owners of their tables, and all types inside them.
used_type (id) AS (
	SELECT c.reltype FROM ruststream.subscriptions AS s, pg_class AS c WHERE s.name = $1 AND c.oid = s.queue
	UNION
	SELECT inside.id
	FROM used_type AS u JOIN pg_type AS t ON t.oid = u.id, LATERAL (
		VALUES (t.typbasetype), (t.typelem)
		UNION ALL SELECT a.atttypid FROM pg_attribute AS a WHERE a.attrelid = t.typrelid
		UNION ALL SELECT r.rngsubtype FROM pg_range AS r WHERE t.oid IN (r.rngtypid, r.rngmultitypid)
		UNION ALL SELECT c.reltype FROM pg_inherits AS i JOIN pg_class AS c ON c.oid = i.inhrelid
			WHERE i.inhparent = t.typrelid AND c.relispartition) AS inside (id)),
-- One thing with which an ordinary role could get its code into the query.
untrusted AS (
	SELECT o.object, o.owner::regrole
	FROM (
		SELECT 'type ' || t.oid::regtype, t.typowner FROM used_type AS u JOIN pg_type AS t ON t.oid = u.id
		UNION ALL
		SELECT 'schema ' || n.oid::regnamespace, coalesce(nullif(n.nspowner, 'pg_database_owner'::regrole), d.datdba)
		FROM ruststream.subscriptions AS s, pg_class AS c, pg_namespace AS n, pg_database AS d
		WHERE s.name = $1 AND c.oid = s.queue AND n.oid = c.relnamespace AND d.datname = current_database()
	) AS o (object, owner)
	WHERE o.owner NOT IN (TABLE superuser)
	LIMIT 1)
SELECT CASE
	WHEN CASE
			WHEN me.is_superuser THEN o.oid NOT IN (TABLE superuser)
			WHEN to_regclass('ruststream_internal.memo') IS NULL -- the extension
				THEN o.rolname <> current_user OR o.rolname <> session_user
			ELSE o.rolname <> current_user END IS NOT false
		THEN jsonb_build_object('refused', true,
			'error', 'only the owner of the subscription can list its tasks or act on it',
			'hint', format('Start ruststream serve with the user %s in its URL.', s.owner))
	WHEN s.is_reassigned
		THEN jsonb_build_object('refused', true, 'error', 'REASSIGN OWNED gave this subscription to a new owner',
			'hint', 'Review its code, then resume it in SQL.')
	WHEN me.is_superuser AND EXISTS (TABLE untrusted)
		THEN (SELECT jsonb_build_object('refused', true,
				'error', format('a superuser cannot list or act on these tasks, because %s belongs to %s',
					u.object, u.owner),
				'hint', 'Make a superuser its owner, or subscribe and connect as an ordinary role.')
			FROM untrusted AS u)
	ELSE jsonb_build_object('allowed', true, 'queue', s.queue::oid::text) END
FROM ruststream_internal.visible_subscription AS s
	LEFT JOIN pg_roles AS o ON o.rolname = s.owner,
	(SELECT quote_ident(session_user)::regrole IN (TABLE superuser)) AS me (is_superuser)
WHERE s.name = $1
