/*
 * Drop the temporary objects that a handler has created, so that the next handler can use the same names.
 *
 * Twin: src/backend/api/drain/drain_session.c
 */

-- Return the OIDs of the objects in this session's temporary schema.
CREATE OR REPLACE FUNCTION ruststream_internal.temporary_objects()
RETURNS oid[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ARRAY(SELECT d.objid FROM pg_depend AS d
		WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = pg_my_temp_schema());
END $$;

-- Drop this session's temporary objects except for those in "kept", which belong to the caller of drain or work.
-- Close the handler's cursors first, because a table cannot be dropped while a cursor reads it.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_temporary_objects(kept oid[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning
AS $$
DECLARE
	commands pg_catalog.text[];
	command pg_catalog.text;
BEGIN
	IF ruststream_internal.temporary_objects() <@ kept THEN
		RETURN;
	END IF;
	IF kept = '{}' THEN
		-- Unlike DROP, this also removes the tables of a SECURITY DEFINER function.
		commands := ARRAY['DISCARD TEMP'];
	ELSE
		commands := ARRAY(
			SELECT format('DROP %s %s CASCADE', o.type, o.identity)
			FROM pg_depend AS d CROSS JOIN pg_identify_object(d.classid, d.objid, 0) AS o
			WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = pg_my_temp_schema()
				AND d.objid <> ALL (kept));
	END IF;
	FOREACH command IN ARRAY commands LOOP
		BEGIN
			EXECUTE command;
		EXCEPTION
			WHEN OTHERS THEN
				NULL; -- the object was dropped with another one
		END;
	END LOOP;
	-- The handler's plans may refer to a dropped table's row type, which PostgreSQL does not notice.
	DISCARD PLANS;
END $$;
