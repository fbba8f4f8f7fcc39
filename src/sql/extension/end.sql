/*
 * Complete the installation.  Every role may use the extension, because its functions check their callers.
 */

GRANT USAGE ON SCHEMA ruststream TO PUBLIC;
GRANT USAGE ON TYPE ruststream.form, ruststream.outcome, ruststream.delivery,
	ruststream.internal_queue, ruststream.internal_plan, ruststream.internal_run, ruststream.internal_mapping TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream TO PUBLIC;
GRANT SELECT ON ruststream.status, ruststream.stat_subscription, ruststream.stat_queue,
	ruststream.stat_worker, ruststream.running_delivery,
	ruststream.failure, ruststream.subscriptions, ruststream.schedules, ruststream.sources,
	ruststream.internal_subscription, ruststream.internal_definition TO PUBLIC;
-- pg_dump reads these.  They contain no secret that would let a role act as another role.
GRANT SELECT ON ruststream.queue, ruststream.subscription, ruststream.subscription_id, ruststream.schedule,
	ruststream.source, ruststream.derived, ruststream.change TO pg_database_owner;

REVOKE ALL ON FUNCTION ruststream.internal_changed(), ruststream.internal_forget_dropped(),
	ruststream.internal_follow_handlers(), ruststream.internal_follow_sources(), ruststream.internal_follow_views(),
	ruststream.internal_refuse_replacement(), ruststream.internal_settle_schedule(), ruststream.internal_announce() FROM PUBLIC;
REVOKE ALL ON FUNCTION ruststream.internal_definitions_for_nodes, ruststream.internal_send_definition, ruststream.internal_tell_nodes,
	ruststream.internal_send_names, ruststream.internal_follow_names, ruststream.internal_store_on_node, ruststream.internal_follow_coordinator,
	ruststream.internal_forget_deaths, ruststream.internal_definition_changed, ruststream.internal_supervise_node,
	ruststream.internal_keep_to_coordinator FROM PUBLIC;

SELECT ruststream.internal_announce();
