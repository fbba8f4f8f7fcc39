/*
 * The triggers and event triggers that keep our tables, and the sessions that cache them, current.
 */

/*
 * After any change of ruststream.queue or ruststream.subscription, other sessions reload their
 * subscriptions, and the supervisor checks which workers are needed.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_changed()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_changed';

CREATE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.queue
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream.internal_changed();
CREATE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.subscription
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream.internal_changed();
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.source
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream.internal_changed();
ALTER TABLE ruststream.source ENABLE ALWAYS TRIGGER changed;
-- This one fires before the statement, because only then does a cascading DELETE run as the table's owner.
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.schedule
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream.internal_changed();
ALTER TABLE ruststream.schedule ENABLE ALWAYS TRIGGER changed;
ALTER TABLE ruststream.queue ENABLE ALWAYS TRIGGER changed;
ALTER TABLE ruststream.subscription ENABLE ALWAYS TRIGGER changed;

/*
 * When a table is dropped, delete its queue and subscriptions.
 *
 * This function runs at the end of every DROP in the database.  So it must not
 * fail, and does nothing unless a queue was dropped.  It is written in PL/pgSQL,
 * so that DROP also works if our library is missing or broken.
 *
 * Tables directly manipulated: ruststream.queue, subscription, failure_history.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_forget_dropped()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dropped oid[] := ARRAY(SELECT o.objid
						   FROM pg_event_trigger_dropped_objects() AS o
						   WHERE o.object_type = 'table'
							 AND o.classid = 'pg_class'::regclass
							 AND NOT o.is_temporary);
BEGIN
	IF dropped = '{}' OR to_regclass('ruststream.queue') IS NULL THEN
		RETURN;
	END IF;
	IF EXISTS (SELECT FROM ruststream.queue AS q WHERE q.relation = ANY (dropped)) THEN
		DELETE FROM ruststream.failure_history AS f
			USING ruststream.subscription AS s
			WHERE f.subscription_id = s.id AND s.queue = ANY (dropped);
		DELETE FROM ruststream.subscription AS s WHERE s.queue = ANY (dropped);
		DELETE FROM ruststream.queue AS q WHERE q.relation = ANY (dropped);
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_forget_dropped ON sql_drop
	EXECUTE FUNCTION ruststream.internal_forget_dropped();
ALTER EVENT TRIGGER ruststream_forget_dropped ENABLE ALWAYS;

/*
 * When a handler gets a new owner, store that owner.  If the handler is later dropped
 * and created again, the subscription accepts the new function only if it belongs to the
 * stored owner, to the subscription's owner, or to a role that can become a superuser.
 *
 * Tables directly manipulated: ruststream.subscription.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_follow_handlers()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('ruststream.subscription') IS NOT NULL THEN
		UPDATE ruststream.subscription AS s SET handler_owner = p.proowner
		FROM pg_event_trigger_ddl_commands() AS c JOIN pg_proc AS p ON p.oid = c.objid
		WHERE c.classid = 'pg_proc'::regclass AND s.handler_oid = p.oid AND s.handler_owner <> p.proowner;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_follow_handlers ON ddl_command_end
	WHEN TAG IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE')
	EXECUTE FUNCTION ruststream.internal_follow_handlers();
ALTER EVENT TRIGGER ruststream_follow_handlers ENABLE ALWAYS;

-- Tell the launcher that this database needs a supervisor, after this transaction has committed.
CREATE OR REPLACE FUNCTION ruststream.internal_announce()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_announce';
