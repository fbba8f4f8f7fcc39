/*
 * Complete the installation.  Every role may use the extension, because its functions check their callers.
 */

GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO PUBLIC;
GRANT USAGE ON TYPE ruststream.form TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream TO PUBLIC;
GRANT SELECT ON ruststream.status, ruststream.stat_subscription, ruststream.stat_queue,
	ruststream.stat_worker, ruststream.running_delivery,
	ruststream.failure, ruststream.subscriptions, ruststream.schedules, ruststream.sources,
	ruststream_internal.visible_subscription, ruststream_internal.definition TO PUBLIC;
-- pg_dump reads these.  They contain no secret that would let a role act as another role.
GRANT SELECT ON ruststream_internal.queue, ruststream_internal.subscription, ruststream_internal.subscription_id,
	ruststream.schedule, ruststream_internal.source, ruststream_internal.derived, ruststream_internal.change
	TO pg_database_owner;

DO $$
BEGIN
	-- Every role may use the row types of the interface.
	EXECUTE (SELECT format('GRANT USAGE ON TYPE %s TO PUBLIC', string_agg(c.reltype::regtype::text, ', '))
		FROM pg_class AS c WHERE c.relnamespace = 'ruststream'::regnamespace AND c.relkind IN ('r', 'v', 'c'));
END $$;

-- pg_dump would warn about each of these entries, because it cannot dump the privileges on a table's row type.
DELETE FROM pg_init_privs AS i USING pg_class AS c
	WHERE i.classoid = 'pg_type'::regclass AND i.objoid = c.reltype AND c.relkind <> 'c'
		AND c.relnamespace IN ('ruststream'::regnamespace, 'ruststream_internal'::regnamespace);

/*
 * Grant an internal function only if a statement calls it with the privileges of a user.  Triggers and rs_call_own need
 * no privilege for the function that they start.  test/t/interface.pl compares these lists with the calls.
 */
DO $$
DECLARE
	name pg_catalog.text;
BEGIN
	FOREACH name IN ARRAY
		-- The views, why and the command line read these.  They return only what their caller may see.
		'{call, citus_kind, counters, depth, is_here, left, no_workers, percentiles, policy_remedy, workers}'::text[]

		-- The statements of claims, settlements and redrive run as the owner of the subscription.
		|| '{change_headers, header, is_waiting}'

		-- The views and some functions ask the nodes of Citus, which answer with the privileges of the same role.
		|| '{adds_up_nodes, answer, ask, call_on_nodes, counters_of_nodes, digests, has_shards, is_asked, nodes_of,
			rows_of_nodes, status_of_nodes, urgency}'

		-- on_change defines a subscription with the privileges of its caller, and runs have those of its owner.  A role
		-- also needs record_change to create a trigger or a partition.  change_gate.sql guards the functions log_*.
		|| '{advise, alter_table, apply_settings, base_type, call_function, check_comparable, check_fit,
			check_key_query, check_plan, check_table, check_types, drop_own_changes, drop_triggers, failure_id,
			find_key, find_source_columns, flush_changes, follow, follower, function_of, is_overloaded, is_readable,
			keeps_orphans, key_types_of, keys_of, lacking_triggers, list, log_check, log_configure, log_define,
			log_derived, log_fail, log_failure, log_follow, log_forgive, log_lost, log_peek, log_put, log_refresh,
			log_release, log_remove, log_settings, log_sources, log_take_inline, log_take_own, logged_keys, make_plan,
			map, marked_rows, merge, missing_index, names_of, objects_of, on_change, open_mapping, parse, plan_call,
			portable_text, portions, probe, put_apart, put_portion, queried_keys, read_columns, rebind, record_change,
			refresh, refuse_citus, refuse_derived, refuse_superuser, refuse_wait, repair_triggers, resize, retry,
			rival_of_key, run_keys, session_settings, set_trigger, setting_names, subscribe_to_log, tree, trigger,
			type_names, typed, typed_key, unpack, unsubscribe, upstream, watched, with_inner_types, wrap_query}'

		-- derive, verify and the runs of derived tables work in the same way.
		|| '{advise_derived, aliases, all_keys, check_plans, check_target, check_view, check_writable, columns_of,
			comparison, comparisons, create_target, define_derived, derive, derive_as, derived_fields, derived_table,
			differences, differing_rows, estimate_rows, fields, find_table, fit_target, give_target, identify,
			index_column, is_refuted, joins, key_matches, log_count_rows, log_derive, log_entries, log_lock_derived,
			log_old_rows, log_take_all, lookup_plan, lookups, map_derived, name_for, owner_for, plan_old_rows,
			plan_recompute, plan_verify, prefers_any, present_keys, query_plan, query_tree, recompute, refuse_duplicate,
			refuse_verify, replace_sources, rows_of_keys, start_derived, trace, tree_of_part, view_key_types,
			view_parts, view_problems, view_reads, view_sources, view_tables, view_types, waiting_keys, wants_all,
			whole_reads, widen, with_old_rows}'
	LOOP
		EXECUTE format('GRANT EXECUTE ON FUNCTION ruststream_internal.%I TO PUBLIC', name);
	END LOOP;
END $$;

SELECT ruststream_internal.announce();
