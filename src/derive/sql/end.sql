/*
 * Complete the installation, by the rules of extension/end.sql.  Grant nothing on the objects of ruststream, whose
 * privileges an administrator may have changed.
 */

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

GRANT EXECUTE ON FUNCTION ruststream.derive, ruststream.explain, ruststream.on_change, ruststream.refresh,
	ruststream.run_pending, ruststream.verify TO PUBLIC;
GRANT SELECT ON ruststream.sources, ruststream.stat_view, ruststream_internal.visible_target TO PUBLIC;
-- The bridge reads these as the user.  They show only what that user may see.
GRANT SELECT ON ruststream_internal.change_definition, ruststream_internal.orphan, ruststream_internal.retry_state,
	ruststream_internal.target_name TO PUBLIC;
-- pg_dump reads these.  They contain no secret that would let a role act as another role.
GRANT SELECT ON ruststream_internal.source, ruststream_internal.derived, ruststream_internal.change,
	ruststream_internal.waiting, ruststream_internal.progress, ruststream_internal.loss, ruststream_internal.pending,
	ruststream_internal.dumped_view TO pg_database_owner;

DO $$
DECLARE
	names pg_catalog.text[] :=
		-- The views and the command line read these.  They return only what their caller may see.
		'{advice, state_for_reader, view_metrics}'::text[]

		-- These parts of on_change, derive, unsubscribe, wait_for and their views run as the caller.  A role also needs
		-- record_change to create a trigger or a partition.
		|| '{add_source, check_access, check_table, failure_id, flush_changes, follower, function_of,
			has_tables, may_follow, missing_index, on_change, record_change, redefine, refuse_derived,
			refuse_orphans, refuse_wait, remove_source, setting_names, subscribe_to_changes,
			resolve_name, unambiguous_name, unsubscribe_from, upstream, watched}';
BEGIN
	EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO PUBLIC',
		(SELECT string_agg(format('ruststream_internal.%I', name), ', ') FROM unnest(names) AS name));
END $$;
