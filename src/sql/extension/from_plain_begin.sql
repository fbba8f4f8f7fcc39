/*
 * Replace the plain SQL edition by the extension, after ruststream--plain.sql has made its objects members.
 *
 * This file drops the objects that only the plain edition has.  The files of the install script follow, without
 * the schema and the tables.  They replace the other functions and the views in place, so users' objects that
 * depend on them stay.
 */

\echo Use "ALTER EXTENSION ruststream UPDATE" to load this file. \quit

-- ../shared/schedule.sql creates this trigger again.
DROP TRIGGER settle ON ruststream.schedule;

DO $$
DECLARE
	routine text;
BEGIN
	IF ruststream.version() <> '@VERSION@' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the plain SQL edition has version %s, but the extension has version @VERSION@', ruststream.version()),
			HINT = 'Upgrade the older one first.';
	END IF;

	-- Drop the functions that record changes, with their triggers.
	FOR routine IN SELECT p.oid::regprocedure FROM pg_proc AS p JOIN ruststream.subscription AS s ON p.proname = 'ruststream_record_' || s.id
		WHERE s.source IS NOT NULL AND p.prorettype = 'trigger'::regtype
	LOOP
		EXECUTE 'DROP FUNCTION ' || routine || ' CASCADE';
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

	EXECUTE (SELECT 'DROP TABLE ' || string_agg(c.oid::regclass::text, ', ') FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream'::regnamespace AND starts_with(c.relname, 'internal_') AND c.relkind = 'r');
	EXECUTE (SELECT 'DROP TYPE ' || string_agg(c.reltype::regtype::text, ', ') FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream'::regnamespace AND starts_with(c.relname, 'internal_') AND c.relkind = 'c');
END $$;
