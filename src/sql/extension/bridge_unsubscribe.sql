/*
 * The upper part of the bridge to ruststream_derive (bridge.sql).  It needs visible_subscription, which uses the lower.
 */

/*
 * unsubscribe: delete a subscription, its failure history, and the triggers and waiting changes of on_change.  The rows
 * of a queue remain.  The triggers are dropped at the commit, or later if their table is in use.
 *
 *	source	only stop following this table.  The last source takes the subscription with it
 *
 * Only members of the owner may call it.  Errors: 42704 no such subscription or source, 42809 it does not follow
 * tables, 42501.
 */
CREATE OR REPLACE FUNCTION ruststream.unsubscribe(name text, source regclass DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql -- without SET, because the caller's search path finds a target
AS $$
DECLARE
	-- This query also takes the lock of rs_hold_derive, so ruststream_derive cannot be dropped after the test below.
	addressed pg_catalog.text := (
		SELECT v.label FROM ruststream_internal.visible_subscription AS v WHERE v.address OPERATOR(pg_catalog.=) $1);
BEGIN
	IF ruststream_internal.has_views() THEN
		PERFORM ruststream_internal.unsubscribe_from(
			ruststream_internal.resolve_name(name, pg_catalog.current_schemas(false), CURRENT_USER), source);
	ELSIF source IS NULL THEN
		PERFORM ruststream_internal.unsubscribe(coalesce(addressed, name));
	ELSE
		RAISE wrong_object_type USING
			MESSAGE = pg_catalog.format('subscription "%s" does not follow the changes of a table', name),
			HINT = 'Leave out the argument "source".';
	END IF;
END $$;
