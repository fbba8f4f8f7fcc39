/*
 * The triggers and event triggers that keep our tables, and the sessions that cache them, current.
 */

/*
 * After any change of ruststream_internal.queue or ruststream_internal.subscription, other sessions reload their
 * subscriptions, and the supervisor checks which workers are needed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.changed()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_changed';

CREATE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.queue
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
CREATE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.subscription
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.source
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
ALTER TABLE ruststream_internal.source ENABLE ALWAYS TRIGGER changed;
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.derived
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
ALTER TABLE ruststream_internal.derived ENABLE ALWAYS TRIGGER changed;
ALTER TABLE ruststream_internal.queue ENABLE ALWAYS TRIGGER changed;
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER changed;

/*
 * When a table is dropped, delete its queue and subscriptions, or its row as a source or a derived table.
 *
 * This function runs at the end of every DROP in the database.  So it must not
 * fail, and does nothing unless such a table was dropped.  It is written in PL/pgSQL,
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
	dropped pg_catalog.oid[] := ARRAY(SELECT o.objid
						   FROM pg_event_trigger_dropped_objects() AS o
						   WHERE o.object_type IN ('table', 'view', 'materialized view')
							 AND o.classid = 'pg_class'::regclass
							 AND NOT o.is_temporary);
	deleted pg_catalog.text;
BEGIN
	IF dropped = '{}' OR to_regclass('ruststream_internal.queue') IS NULL THEN
		RETURN;
	END IF;
	IF EXISTS (SELECT FROM ruststream_internal.queue AS q
		WHERE q.relation = ANY (dropped) AND NOT ruststream_internal.is_from_coordinator(q.relation))
	THEN
		DELETE FROM ruststream_internal.failure_history AS f
			USING ruststream_internal.subscription AS s
			WHERE f.subscription_id = s.id AND s.queue = ANY (dropped);
		FOR deleted IN
			WITH d AS (DELETE FROM ruststream_internal.subscription AS s WHERE s.queue = ANY (dropped) RETURNING s.*)
			SELECT d.name FROM d ORDER BY d.id
		LOOP
			RAISE NOTICE 'subscription "%" was deleted with its queue', deleted;
		END LOOP;
		DELETE FROM ruststream_internal.queue AS q WHERE q.relation = ANY (dropped);
	END IF;
	IF to_regclass('ruststream_internal.derived') IS NOT NULL THEN
		IF EXISTS (SELECT FROM ruststream_internal.source AS s WHERE s.relation = ANY (dropped))
			OR EXISTS (SELECT FROM ruststream_internal.derived AS d
				WHERE d.target = ANY (dropped) OR d.view = ANY (dropped) OR d.target IS NULL)
		THEN
			PERFORM ruststream_internal.forget_targets();
			PERFORM ruststream_internal.forget_sources();
		END IF;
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
CREATE OR REPLACE FUNCTION ruststream_internal.follow_handlers()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	changed pg_catalog.record;
BEGIN
	IF to_regclass('ruststream_internal.subscription') IS NULL THEN
		RETURN;
	ELSIF TG_TAG IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE') THEN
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

CREATE EVENT TRIGGER ruststream_follow_handlers ON ddl_command_end
	WHEN TAG IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE', 'ALTER SCHEMA',
		'DROP FUNCTION', 'DROP PROCEDURE', 'DROP ROUTINE', 'DROP SCHEMA')
	EXECUTE FUNCTION ruststream_internal.follow_handlers();
ALTER EVENT TRIGGER ruststream_follow_handlers ENABLE ALWAYS;

-- Tell the launcher that this database needs a supervisor, after this transaction has committed.
CREATE OR REPLACE FUNCTION ruststream_internal.announce()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_announce';
