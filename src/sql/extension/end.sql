/*
 * Complete the installation.  Every role may use the extension, because its functions check their callers.
 */

GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO PUBLIC;
GRANT USAGE ON TYPE ruststream.form, ruststream.outcome, ruststream.delivery, ruststream_internal.queue_name,
	ruststream_internal.plan, ruststream_internal.run, ruststream_internal.mapping,
	ruststream_internal.named_objects TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO PUBLIC;
GRANT SELECT ON ruststream.status, ruststream.stat_subscription, ruststream.stat_queue,
	ruststream.stat_worker, ruststream.running_delivery,
	ruststream.failure, ruststream.subscriptions, ruststream.schedules, ruststream.sources,
	ruststream_internal.visible_subscription, ruststream_internal.definition TO PUBLIC;
-- pg_dump reads these.  They contain no secret that would let a role act as another role.
GRANT SELECT ON ruststream_internal.queue, ruststream_internal.subscription, ruststream_internal.subscription_id,
	ruststream.schedule, ruststream_internal.source, ruststream_internal.derived, ruststream_internal.change
	TO pg_database_owner;

REVOKE ALL ON FUNCTION ruststream_internal.changed(), ruststream_internal.forget_dropped(),
	ruststream_internal.follow_handlers(), ruststream_internal.follow_sources(), ruststream_internal.follow_views(),
	ruststream_internal.refuse_replacement(), ruststream_internal.settle_schedule(), ruststream_internal.announce()
	FROM PUBLIC;
REVOKE ALL ON FUNCTION ruststream_internal.definitions_for_nodes, ruststream_internal.send_definition,
	ruststream_internal.tell_nodes, ruststream_internal.send_names, ruststream_internal.follow_names,
	ruststream_internal.store_on_node, ruststream_internal.follow_coordinator,
	ruststream_internal.forget_deaths, ruststream_internal.definition_changed, ruststream_internal.supervise_node,
	ruststream_internal.keep_to_coordinator FROM PUBLIC;

SELECT ruststream_internal.announce();
