/*
 * Set shares_rows in the subscriptions of version 0.3.  This step follows shared/shared_rows.sql, whose routines it
 * needs.
 */

DO $$
DECLARE
	name pg_catalog.name;
BEGIN
	-- With Citus, each node updates its own rows.  extension/nodes.sql creates these triggers again.
	FOR name IN SELECT t.tgname FROM pg_trigger AS t
		WHERE t.tgrelid = 'ruststream_internal.subscription'::regclass
			AND t.tgname IN ('tell_nodes', 'keep_to_coordinator')
	LOOP
		EXECUTE format('DROP TRIGGER %I ON ruststream_internal.subscription', name);
	END LOOP;
	PERFORM ruststream_internal.mark_shared_rows();
END $$;
