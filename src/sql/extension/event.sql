/*
 * The event triggers that follow the DDL of users.  privileges.sql and schemas.sql have those that protect us.
 */

-- Delete subscriptions and their failures, because an object that they need was dropped.
CREATE OR REPLACE FUNCTION ruststream_internal.delete_subscriptions(ids integer[], dropped text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	deleted pg_catalog.text;
BEGIN
	DELETE FROM ruststream_internal.failure_history AS f WHERE f.subscription_id = ANY (ids);
	FOR deleted IN
		WITH d AS (DELETE FROM ruststream_internal.subscription AS s WHERE s.id = ANY (ids) RETURNING s.*)
		SELECT d.name FROM d ORDER BY d.id
	LOOP
		RAISE NOTICE 'subscription "%" was deleted with %', deleted, dropped;
	END LOOP;
END $$;

/*
 * When a table is dropped, delete its queue and subscriptions.  When ruststream_derive is dropped, delete its
 * subscriptions, because its own event triggers no longer exist.
 *
 * This function runs at the end of every DROP in the database.  So it must not
 * fail, and does nothing unless such an object was dropped.  It is written in PL/pgSQL,
 * so that DROP also works if our library is missing or broken.
 *
 * Tables directly manipulated: ruststream_internal.queue, subscription, failure_history.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_dropped()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dropped pg_catalog.oid[] := ARRAY(SELECT o.objid FROM pg_event_trigger_dropped_objects() AS o
		WHERE o.object_type = 'table' AND NOT o.is_temporary);
BEGIN
	IF to_regclass('ruststream_internal.queue') IS NULL THEN
		RETURN;
	ELSIF EXISTS (SELECT FROM pg_event_trigger_dropped_objects() AS o
		WHERE o.object_type = 'extension' AND o.object_name = 'ruststream_derive')
	THEN
		PERFORM ruststream_internal.delete_subscriptions(array_agg(s.id), 'extension ruststream_derive')
		FROM ruststream_internal.subscription AS s WHERE s.kind IN ('change', 'view');
	ELSIF dropped = '{}' THEN
		RETURN;
	ELSIF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL THEN
		PERFORM ruststream_internal.refuse_replacement(TG_EVENT);
	END IF;
	IF EXISTS (SELECT FROM ruststream_internal.queue AS q
		WHERE q.relation = ANY (dropped) AND NOT ruststream_internal.is_from_coordinator(q.relation))
	THEN
		PERFORM ruststream_internal.delete_subscriptions(array_agg(s.id), 'its queue')
		FROM ruststream_internal.subscription AS s WHERE s.queue = ANY (dropped);
		DELETE FROM ruststream_internal.queue AS q WHERE q.relation = ANY (dropped);
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_forget_dropped ON sql_drop
	EXECUTE FUNCTION ruststream_internal.forget_dropped();
ALTER EVENT TRIGGER ruststream_forget_dropped ENABLE ALWAYS;

/*
 * When a handler gets a new owner, store that owner.  If the handler is later dropped
 * and created again, the subscription accepts the new function only if it belongs to the
 * stored owner, to the subscription's owner, or to a role that can become a superuser.
 *
 * Also store the new name of a handler for copies of the database, and delete that name when the handler is dropped.
 *
 * Tables directly manipulated: ruststream_internal.subscription.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_handlers(tag text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	changed pg_catalog.record;
BEGIN
	IF tag IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE') THEN
		UPDATE ruststream_internal.subscription AS s SET handler_owner = p.proowner
		FROM pg_event_trigger_ddl_commands() AS c JOIN pg_proc AS p ON p.oid = c.objid
		WHERE c.classid = 'pg_proc'::regclass AND s.handler_oid = p.oid AND s.handler_owner <> p.proowner;
	END IF;
	-- Even an UPDATE of no rows would make the workers load their subscriptions again.
	FOR changed IN SELECT s.id, s.handler_oid, n.name
		FROM ruststream_internal.subscription AS s LEFT JOIN pg_proc AS p ON p.oid = s.handler_oid,
			LATERAL (SELECT nullif((pg_identify_object(p.tableoid, p.oid, 0)).identity, s.handler)) AS n (name),
			pg_database AS d
		WHERE s.renamed_handler IS DISTINCT FROM n.name AND d.datname = current_database()
			AND (s.database, s.catalog) = (d.oid, s.tableoid)
			AND s.system_identifier = (SELECT c.system_identifier FROM pg_control_system() AS c)
			AND (p.oid IS NULL
				OR EXISTS (SELECT FROM pg_event_trigger_ddl_commands() AS c WHERE c.objid IN (p.oid, p.pronamespace)))
		ORDER BY s.id
	LOOP
		UPDATE ruststream_internal.subscription AS s SET renamed_handler = changed.name
			WHERE s.id = changed.id AND s.handler_oid = changed.handler_oid
				AND NOT ruststream_internal.is_from_coordinator(s.queue);
	END LOOP;
END $$;

/*
 * Follow the commands that can rename a table, a handler or the type of its argument.  For roles, see
 * process/database.c.  A DROP can change the name too, because the successor of a renamed handler has the name from
 * subscribe.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_ddl()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('ruststream_internal.subscription') IS NULL THEN
		RETURN;
	ELSIF TG_TAG = 'ALTER TABLE' THEN
		PERFORM ruststream_internal.restore_remaining();
	ELSIF TG_TAG NOT IN ('ALTER TYPE', 'ALTER DOMAIN', 'DROP OWNED') THEN
		PERFORM ruststream_internal.follow_handlers(TG_TAG);
	END IF;
	IF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL THEN
		IF TG_TAG = 'ALTER TABLE' THEN
			PERFORM ruststream_internal.refuse_replacement(TG_EVENT);
		END IF;
		PERFORM ruststream_internal.send_names();
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_follow_ddl ON ddl_command_end
	WHEN TAG IN ('ALTER TABLE', 'ALTER SCHEMA', 'ALTER TYPE', 'ALTER DOMAIN',
		'ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE',
		'DROP FUNCTION', 'DROP PROCEDURE', 'DROP ROUTINE', 'DROP SCHEMA', 'DROP OWNED')
	EXECUTE FUNCTION ruststream_internal.follow_ddl();
ALTER EVENT TRIGGER ruststream_follow_ddl ENABLE ALWAYS;
