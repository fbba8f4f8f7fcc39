/*
 * The event triggers that follow the DDL of users.  privileges.sql and schemas.sql have those that protect us.
 */

-- Report a deleted subscription.  A restore with --clean hides notices.  We recognize it by one of its settings.
CREATE OR REPLACE FUNCTION ruststream_internal.report_deleted(subscription text, dropped text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF current_setting('check_function_bodies')::boolean THEN
		RAISE NOTICE 'subscription "%" was deleted with %', subscription, dropped;
	ELSE
		RAISE WARNING 'subscription "%" was deleted with %', subscription, dropped
			USING HINT = 'If you are restoring only some schemas or tables, repeat your definitions afterwards.';
	END IF;
END $$;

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
		PERFORM ruststream_internal.report_deleted(deleted, dropped);
	END LOOP;
END $$;

-- Delete the queues of dropped tables, and their subscriptions.
CREATE OR REPLACE FUNCTION ruststream_internal.forget_queues(dropped oid[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF EXISTS (SELECT FROM ruststream_internal.queue AS q
		WHERE q.relation = ANY (dropped) AND NOT ruststream_internal.is_from_coordinator(q.relation))
	THEN
		PERFORM ruststream_internal.delete_subscriptions(array_agg(s.id), 'its queue')
		FROM ruststream_internal.subscription AS s WHERE s.queue = ANY (dropped);
		DELETE FROM ruststream_internal.queue AS q WHERE q.relation = ANY (dropped);
	END IF;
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
	PERFORM ruststream_internal.forget_queues(dropped);
END $$;

CREATE EVENT TRIGGER ruststream_forget_dropped ON sql_drop
	EXECUTE FUNCTION ruststream_internal.forget_dropped();
ALTER EVENT TRIGGER ruststream_forget_dropped ENABLE ALWAYS;

/*
 * When a handler gets a new owner, store that owner.  If the handler is later dropped
 * and created again, the subscription accepts the new function only if it belongs to the
 * stored owner, to the subscription's owner, or to a role that can become a superuser.
 *
 * Also store the new name of a handler, and mark a renamed handler when it is dropped: see tables.sql.
 *
 * Tables directly manipulated: ruststream_internal.subscription.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_handlers(tag text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dropped_oid CONSTANT pg_catalog.oid := 2;
	changed pg_catalog.record;
BEGIN
	IF tag IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE') THEN
		UPDATE ruststream_internal.subscription AS s SET handler_owner = p.proowner
		FROM pg_event_trigger_ddl_commands() AS c JOIN pg_proc AS p ON p.oid = c.objid
		WHERE c.classid = 'pg_proc'::regclass AND s.handler_oid = p.oid AND s.handler_owner <> p.proowner;
	END IF;
	-- Even an UPDATE of no rows would make the workers load their subscriptions again.
	FOR changed IN SELECT s.id, s.handler_oid, n.name, p.oid IS NULL AS is_dropped
		FROM ruststream_internal.subscription AS s LEFT JOIN pg_proc AS p ON p.oid = s.handler_oid,
			LATERAL (SELECT nullif((pg_identify_object(p.tableoid, p.oid, 0)).identity, s.handler)) AS n (name),
			pg_database AS d
		WHERE s.renamed_handler IS DISTINCT FROM n.name AND s.handler_oid <> dropped_oid
			AND d.datname = current_database()
			AND (s.database, s.catalog) = (d.oid, s.tableoid)
			AND s.system_identifier = (SELECT c.system_identifier FROM pg_control_system() AS c)
			AND (p.oid IS NULL
				OR EXISTS (SELECT FROM pg_event_trigger_ddl_commands() AS c WHERE c.objid IN (p.oid, p.pronamespace)))
		ORDER BY s.id
	LOOP
		UPDATE ruststream_internal.subscription AS s
			SET renamed_handler = CASE WHEN changed.is_dropped THEN s.renamed_handler ELSE changed.name END,
				handler_oid = CASE WHEN changed.is_dropped THEN dropped_oid ELSE s.handler_oid END
			WHERE s.id = changed.id AND s.handler_oid = changed.handler_oid
				AND NOT ruststream_internal.is_from_coordinator(s.queue);
	END LOOP;
END $$;

/*
 * Store the OIDs of the successors of dropped handlers.  Workers find a successor by its name, and store nothing.  So
 * call this before a command that can rename one.  The rule for its owner is that of check_successor in handler_find.c.
 *
 * Skip the functions that the session cannot rename, so that it locks no subscription of a stranger.
 *
 * Tables directly manipulated: ruststream_internal.subscription.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.store_successors()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription;
	successor pg_catalog.record;
BEGIN
	FOR s IN SELECT u.* FROM ruststream_internal.subscription AS u, pg_database AS d
		WHERE u.handler <> '' AND NOT EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = u.handler_oid)
			AND d.datname = current_database() AND (u.database, u.catalog) = (d.oid, u.tableoid)
			AND u.system_identifier = (SELECT c.system_identifier FROM pg_control_system() AS c)
		ORDER BY u.id
	LOOP
		SELECT p.oid, p.proowner, n.nspowner, g.signature INTO successor
		FROM unnest(ARRAY[s.handler, s.renamed_handler]) WITH ORDINALITY AS g (signature, place)
			JOIN pg_proc AS p ON p.proname = (parse_ident(g.signature, false))[2]::name
			JOIN pg_namespace AS n ON n.oid = p.pronamespace
		WHERE (pg_identify_object(p.tableoid, p.oid, 0)).identity = g.signature
		ORDER BY g.place LIMIT 1;
		CONTINUE WHEN NOT FOUND OR ruststream_internal.is_from_coordinator(s.queue);
		CONTINUE WHEN NOT pg_has_role(session_user, successor.proowner, 'MEMBER')
			AND NOT pg_has_role(session_user, successor.nspowner, 'MEMBER');
		IF successor.proowner IN (s.handler_owner, s.owner)
			OR EXISTS (SELECT FROM pg_roles AS r WHERE r.rolsuper AND pg_has_role(successor.proowner, r.oid, 'MEMBER'))
		THEN
			UPDATE ruststream_internal.subscription AS u
				SET handler_oid = successor.oid, renamed_handler = nullif(successor.signature, s.handler)
				WHERE u.id = s.id AND u.handler_oid = s.handler_oid;
		END IF;
	END LOOP;
END $$;

/*
 * Follow the commands that can rename a table, a handler or the type of its argument.  For roles, see
 * process/database.c.  A DROP can change the name too, because the successor of a renamed handler can have the name
 * from subscribe.  With Citus, also check a handler that is replaced.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_ddl()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- A script has given this function to an ordinary role, and check_schemas() is just taking it back.
	IF TG_EVENT = 'ddl_command_start'
		AND NOT EXISTS (SELECT FROM pg_roles AS r WHERE r.rolname = current_user AND r.rolsuper)
	THEN
		RETURN;
	ELSIF to_regclass('ruststream_internal.subscription') IS NULL THEN
		RETURN;
	ELSIF TG_EVENT = 'ddl_command_start' THEN
		PERFORM ruststream_internal.store_successors();
		RETURN;
	ELSIF TG_TAG = 'CREATE FUNCTION' THEN
		IF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL THEN
			PERFORM ruststream_internal.refuse_local_handler();
		END IF;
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
		'CREATE FUNCTION', 'ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE',
		'DROP FUNCTION', 'DROP PROCEDURE', 'DROP ROUTINE', 'DROP SCHEMA', 'DROP OWNED')
	EXECUTE FUNCTION ruststream_internal.follow_ddl();
ALTER EVENT TRIGGER ruststream_follow_ddl ENABLE ALWAYS;

CREATE EVENT TRIGGER ruststream_follow_ddl_before ON ddl_command_start
	WHEN TAG IN ('ALTER SCHEMA', 'ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE')
	EXECUTE FUNCTION ruststream_internal.follow_ddl();
ALTER EVENT TRIGGER ruststream_follow_ddl_before ENABLE ALWAYS;
