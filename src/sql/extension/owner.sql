/*
 * Give the new objects to the owner of our tables.  Another superuser may update the extension or add the second one,
 * but the library expects one owner of all our objects.  This file must follow all files that create one.
 */
DO $$
DECLARE
	owner pg_catalog.name := (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c
		WHERE c.oid = 'ruststream_internal.subscription'::regclass);
	command pg_catalog.text;
BEGIN
	FOR command IN SELECT format('ALTER %s %s OWNER TO %I', o.type, o.identity, owner)
		FROM pg_extension AS e JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid)
			JOIN (SELECT tableoid, oid, relowner FROM pg_class UNION ALL SELECT tableoid, oid, proowner FROM pg_proc
				UNION ALL SELECT 'pg_type'::regclass, reltype, relowner FROM pg_class WHERE relkind = 'c'
				UNION ALL SELECT tableoid, oid, evtowner FROM pg_event_trigger) AS m (class, id, role)
				ON (m.class, m.id) = (d.classid, d.objid),
			pg_identify_object(d.classid, d.objid, 0) AS o
		WHERE e.extname = '@EXTENSION@' AND d.deptype = 'e' AND owner <> current_user
			AND pg_get_userbyid(m.role) <> owner
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
