/*
 * Replace the plain SQL edition by the extension, after ruststream--plain.sql has made its objects members.
 *
 * This file drops the objects that only the plain edition has.  The files of the install script follow, without
 * the schema and the shared tables.  They replace the other functions and the views in place, so users' objects that
 * depend on them stay.
 */

\echo Use "ALTER EXTENSION ruststream UPDATE" to load this file. \quit

-- The first step has started a supervisor, which reads the tables in this order.  Another order could deadlock.
LOCK TABLE ruststream_internal.subscription, ruststream_internal.queue;

DO $$
DECLARE
	internal pg_catalog.oid := 'ruststream_internal'::regnamespace;
BEGIN
	IF ruststream.version() <> '@VERSION@' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the plain SQL edition has version %s, but the extension has version @VERSION@',
				ruststream.version()),
			HINT = 'Upgrade the older one first.';
	END IF;

	-- The shared files create these triggers again.
	DROP FUNCTION ruststream_internal.guard() CASCADE;
	DROP TRIGGER settle ON ruststream.schedule;
	DROP TRIGGER record_run_start ON ruststream.schedule;
	DROP TRIGGER delete_runs ON ruststream.schedule;

	-- Drop the triggers that only the plain edition needs.
	DROP FUNCTION ruststream_internal.keep_spare() CASCADE;

	-- Drop the placeholders for the objects of ruststream_derive.
	DROP VIEW ruststream.sources, ruststream.stat_view, ruststream_internal.visible_target;
	DROP FUNCTION ruststream.derive, ruststream.explain, ruststream.on_change, ruststream.refresh,
		ruststream.run_pending, ruststream.verify;

	-- Drop the internal routines, except those that our views call.
	EXECUTE (
		SELECT 'DROP ROUTINE ' || string_agg(p.oid::regprocedure::text, ', ')
		FROM pg_proc AS p
		WHERE p.pronamespace = internal
			AND NOT EXISTS (
				SELECT FROM pg_depend AS d
					JOIN pg_rewrite AS r ON r.oid = d.objid
					JOIN pg_class AS v ON v.oid = r.ev_class
				WHERE d.classid = 'pg_rewrite'::regclass AND d.refclassid = 'pg_proc'::regclass AND d.refobjid = p.oid
					AND v.relnamespace IN (internal, 'ruststream'::regnamespace)));

	DROP TABLE ruststream_internal.memo, ruststream_internal.reservation, ruststream_internal.counter,
		ruststream_internal.backdated, ruststream_internal.claim_record, ruststream_internal.spare;
	DROP TYPE ruststream_internal.task, ruststream_internal.state, ruststream_internal.cursor,
		ruststream_internal.position, ruststream_internal.delivery, ruststream_internal.error,
		ruststream_internal.health, ruststream_internal.floor, ruststream_internal.search_range;
END $$;
