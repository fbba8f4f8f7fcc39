/*
 * Replace the plain SQL edition by the extension, after ruststream--plain.sql has made its objects members.
 *
 * This file drops the objects that only the plain edition has.  The files of the install script follow, without
 * the schema and the tables.  They replace the other functions and the views in place, so users' objects that
 * depend on them stay.
 */

\echo Use "ALTER EXTENSION ruststream UPDATE" to load this file. \quit

DO $$
DECLARE
	command text;
BEGIN
	IF ruststream.version() <> '@VERSION@' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the plain SQL edition has version %s, but the extension has version @VERSION@', ruststream.version()),
			HINT = 'Upgrade the older one first.';
	END IF;

	-- The shared files create their triggers on our tables again.  Those of the sources stay, with record_change.
	FOR command IN SELECT format('DROP TRIGGER %I ON %s', t.tgname, t.tgrelid::regclass) FROM pg_trigger AS t JOIN pg_proc AS p ON p.oid = t.tgfoid
		WHERE p.pronamespace = 'ruststream'::regnamespace AND starts_with(p.proname, 'internal_')
	LOOP
		EXECUTE command;
	END LOOP;

	-- Drop the internal routines, except those that our views call.
	EXECUTE (
		SELECT 'DROP ROUTINE ' || string_agg(p.oid::regprocedure::text, ', ')
		FROM pg_proc AS p
		WHERE p.pronamespace = 'ruststream'::regnamespace AND starts_with(p.proname, 'internal_')
			AND NOT EXISTS (
				SELECT FROM pg_depend AS d JOIN pg_rewrite AS r ON r.oid = d.objid JOIN pg_class AS v ON v.oid = r.ev_class
				WHERE d.classid = 'pg_rewrite'::regclass AND d.refclassid = 'pg_proc'::regclass AND d.refobjid = p.oid
					AND v.relnamespace = p.pronamespace));

	-- The extension's writers cannot maintain a partial index (buffer.c).
	DROP INDEX ruststream.internal_old_rows;

	EXECUTE (SELECT 'DROP TABLE ' || string_agg(c.oid::regclass::text, ', ') FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream'::regnamespace AND starts_with(c.relname, 'internal_') AND c.relkind = 'r');
	EXECUTE (SELECT 'DROP TYPE ' || string_agg(c.reltype::regtype::text, ', ') FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream'::regnamespace AND starts_with(c.relname, 'internal_') AND c.relkind = 'c'
			AND c.relname NOT IN ('internal_plan', 'internal_run', 'internal_mapping'));
END $$;
