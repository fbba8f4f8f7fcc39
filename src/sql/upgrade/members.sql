/*
 * Prepare the members of the extension @EXTENSION@ for their replacement.
 */

-- An event trigger cannot be replaced, and the old ones must not run on a half-updated schema.
DO $$
DECLARE
	name pg_catalog.name;
BEGIN
	FOR name IN SELECT t.evtname
		FROM pg_extension AS e JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid)
			JOIN pg_event_trigger AS t ON (t.tableoid, t.oid) = (d.classid, d.objid)
		WHERE e.extname = '@EXTENSION@' AND d.deptype = 'e'
	LOOP
		EXECUTE format('DROP EVENT TRIGGER %I', name);
	END LOOP;
END $$;

/*
 * One row for each member of the extension that can have privileges, and one for each column that has some.  This view
 * exists only while the script runs.
 *
 *	name		without the arguments of a routine
 *	version		changes when a routine or a view is replaced; NULL for other objects, such as partial aggregates
 *	initial_acl	the privileges that our scripts have granted
 */
CREATE VIEW ruststream_internal.upgraded_member AS
SELECT o.kind, (pg_identify_object(d.classid, d.objid, 0)).identity, o.name, o.column_name, o.version, o.owner,
	coalesce(o.acl, acldefault(o.acl_type, o.owner)) AS acl,
	-- pg_init_privs can still name a former owner that was dropped, and such an item cannot be read back from text.
	ARRAY(SELECT makeaclitem(g.grantee, o.owner, g.privilege_type, g.is_grantable)
		FROM aclexplode(coalesce(i.initprivs, acldefault(o.acl_type, o.owner))) AS g
		WHERE g.grantee = 0 OR g.grantee IN (SELECT r.oid FROM pg_roles AS r)) AS initial_acl
FROM pg_extension AS e
	JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid) AND d.deptype = 'e'
	JOIN (
		SELECT n.tableoid, n.oid, 0, 'SCHEMA', n.nspname::text, NULL::name, NULL::text, n.nspowner, n.nspacl,
			'n'::"char"
		FROM pg_namespace AS n
		UNION ALL
		SELECT c.tableoid, c.oid, 0, CASE c.relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, c.oid::regclass::text,
			NULL, r.ctid::text, c.relowner, c.relacl, CASE c.relkind WHEN 'S' THEN 's' ELSE 'r' END::"char"
		FROM pg_class AS c LEFT JOIN pg_rewrite AS r ON (r.ev_class, r.rulename, c.relkind) = (c.oid, '_RETURN', 'v')
		UNION ALL
		SELECT c.tableoid, c.oid, a.attnum, 'TABLE', c.oid::regclass::text, a.attname, NULL, c.relowner, a.attacl, 'c'
		FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid
		WHERE a.attacl IS NOT NULL AND NOT a.attisdropped
		UNION ALL
		SELECT p.tableoid, p.oid, 0, 'ROUTINE', concat(p.pronamespace::regnamespace, '.', p.proname), NULL,
			p.ctid::text, p.proowner, p.proacl, 'f'
		FROM pg_proc AS p
		UNION ALL
		SELECT t.tableoid, t.oid, 0, 'TYPE', t.oid::regtype::text, NULL, NULL, t.typowner, t.typacl, 'T'
		FROM pg_type AS t WHERE t.typelem = 0
	) AS o (class, id, number, kind, name, column_name, version, owner, acl, acl_type)
		ON (o.class, o.id) = (d.classid, d.objid)
	LEFT JOIN pg_init_privs AS i ON (i.classoid, i.objoid, i.objsubid) = (o.class, o.id, o.number)
-- The names follow quote_all_identifiers, and so does format.
WHERE e.extname = '@EXTENSION@' AND o.name <> format('%I.%I', 'ruststream_internal', 'upgraded_member');

-- Remember the old members in a setting, because a temporary table would prevent the two-phase commit of Citus.
SELECT set_config('ruststream_upgrade.old_members', array_agg(m)::text, true)
FROM ruststream_internal.upgraded_member AS m;

CREATE VIEW ruststream_internal.old_member AS
SELECT * FROM unnest(current_setting('ruststream_upgrade.old_members')::ruststream_internal.upgraded_member[]);
