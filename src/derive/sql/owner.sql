/*
 * Settle to whom the new objects belong.  This file must follow all files that create one.
 */

-- Another superuser may have created ruststream.  The library expects one owner of all our relations and routines.
DO $$
DECLARE
	owner pg_catalog.name := (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c
		WHERE c.oid = 'ruststream_internal.subscription'::regclass);
	command pg_catalog.text;
BEGIN
	FOR command IN SELECT format('ALTER %s %s OWNER TO %I', o.type, o.identity, owner)
		FROM pg_extension AS e JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid),
			pg_identify_object(d.classid, d.objid, 0) AS o
		WHERE e.extname = 'ruststream_derive' AND d.deptype = 'e' AND owner <> current_user
			AND d.classid IN ('pg_class'::regclass, 'pg_proc'::regclass)
	LOOP
		EXECUTE command;
	END LOOP;
END $$;

-- A trigger cannot be a member of an extension.  Let DROP EXTENSION drop ours on the queue's tables without CASCADE.
DO $$
DECLARE
	command pg_catalog.text;
BEGIN
	FOR command IN
		SELECT format('ALTER TRIGGER %I ON %s DEPENDS ON EXTENSION ruststream_derive', t.tgname, t.tgrelid::regclass)
		FROM pg_extension AS e JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid)
			JOIN pg_trigger AS t ON d.classid = 'pg_proc'::regclass AND t.tgfoid = d.objid
		WHERE e.extname = 'ruststream_derive' AND t.tgrelid = 'ruststream_internal.subscription'::regclass
	LOOP
		EXECUTE command;
	END LOOP;
END $$;
