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
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.schedule
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
ALTER TABLE ruststream.schedule ENABLE ALWAYS TRIGGER changed;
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
						   WHERE o.object_type IN ('table', 'view')
							 AND o.classid = 'pg_class'::regclass
							 AND NOT o.is_temporary);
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
		DELETE FROM ruststream_internal.subscription AS s WHERE s.queue = ANY (dropped);
		DELETE FROM ruststream_internal.queue AS q WHERE q.relation = ANY (dropped);
	END IF;
	IF to_regclass('ruststream_internal.derived') IS NOT NULL THEN
		IF EXISTS (SELECT FROM ruststream_internal.source AS s WHERE s.relation = ANY (dropped))
			OR EXISTS (SELECT FROM ruststream_internal.derived AS d
				WHERE d.target = ANY (dropped) OR d.view = ANY (dropped))
		THEN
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

/*
 * When DDL concerns a source, compare the source with the catalog in the same transaction.  Before ALTER TABLE, note
 * new files, so that an earlier TRUNCATE or VACUUM FULL is not taken for a rewrite by this command.
 *
 * This function must not fail the command, and so must not wait long enough for a deadlock.  If it gives up, or if its
 * snapshot may be too old, an empty UPDATE makes the workers look after the commit.  So does a command that may rename
 * a type or a similar object, because the workers' statements contain such names.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_sources()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '100 ms'
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	is_doubtful boolean := current_setting('transaction_isolation') NOT LIKE 'read %';
	tables pg_catalog.oid[];
	id integer;
BEGIN
	IF to_regclass('ruststream_internal.source') IS NULL
		OR current_setting('ruststream_session.sets_trigger', true) = 'on'
	THEN
		RETURN;
	ELSIF NOT is_doubtful AND NOT EXISTS (SELECT FROM ruststream_internal.source) THEN
		RETURN;
	ELSIF TG_TAG IN ('CREATE VIEW', 'CREATE RULE') THEN
		-- A view below that of a derived table may have been replaced.
		is_doubtful := is_doubtful OR EXISTS (SELECT FROM ruststream_internal.derived);
		tables := ARRAY(SELECT c.objid FROM pg_event_trigger_ddl_commands() AS c
			WHERE c.schema_name IS DISTINCT FROM 'pg_temp');
	ELSIF TG_EVENT = 'ddl_command_start' THEN
		tables := ARRAY(SELECT s.relation FROM ruststream_internal.source AS s, jsonb_each(s.shape -> 'tables') AS t
			WHERE t.value ->> 'file' <> (SELECT c.relfilenode::text FROM pg_class AS c WHERE c.oid = t.key::oid));
	ELSIF TG_EVENT = 'sql_drop' THEN
		tables := ARRAY(
			SELECT CASE o.object_type
				WHEN 'trigger' THEN to_regclass(format('%I.%I', VARIADIC o.address_names))::oid
				ELSE o.objid END
			FROM pg_event_trigger_dropped_objects() AS o
			WHERE o.object_type IN ('table', 'foreign table', 'table column', 'trigger') AND NOT o.is_temporary
				AND TG_TAG <> 'ALTER TABLE');
	ELSE
		-- A command can concern the parents and the children of the table that it names, and the columns of a type.
		WITH RECURSIVE named (id) AS (
			SELECT unnest(ruststream_internal.tree(coalesce(t.tgrelid, c.objid)))
			FROM pg_event_trigger_ddl_commands() AS c
				LEFT JOIN pg_trigger AS t ON c.classid = 'pg_trigger'::regclass AND t.oid = c.objid
			WHERE c.schema_name IS DISTINCT FROM 'pg_temp'
			UNION SELECT i.inhparent FROM named AS n JOIN pg_inherits AS i ON i.inhrelid = n.id)
		SELECT array_agg(n.id) INTO tables FROM named AS n;
	END IF;
	FOR id IN SELECT DISTINCT s.subscription_id FROM ruststream_internal.source AS s
		WHERE TG_TAG = 'ALTER TYPE' OR s.relation = ANY (tables) OR s.shape -> 'tables' ?| tables::text[]
			OR s.shape ? 'gap' AND TG_EVENT <> 'ddl_command_start'
		ORDER BY 1
	LOOP
		BEGIN
			PERFORM ruststream_internal.log_follow(id);
		EXCEPTION
			WHEN OTHERS THEN
				is_doubtful := true;
		END;
	END LOOP;
	IF is_doubtful AND tables <> '{}' OR TG_TAG ~ '^ALTER (TYPE|DOMAIN|COLLATION|OPERATOR|TEXT)'
		OR EXISTS (SELECT FROM pg_class AS c JOIN pg_type AS t ON t.oid = c.reltype -- a row type that is in use
			JOIN pg_depend AS d
				ON d.refclassid = 'pg_type'::regclass AND d.refobjid IN (t.oid, t.typarray) AND d.deptype = 'n'
			WHERE c.oid = ANY (tables))
	THEN
		UPDATE ruststream_internal.source SET shape = shape WHERE false;
	END IF;
EXCEPTION
	WHEN OTHERS THEN
		NULL;
END $$;

CREATE EVENT TRIGGER ruststream_follow_sources_before ON ddl_command_start WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream_internal.follow_sources();
CREATE EVENT TRIGGER ruststream_follow_sources ON ddl_command_end
	WHEN TAG IN ('ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER TYPE', 'ALTER DOMAIN', 'ALTER COLLATION',
		'ALTER OPERATOR', 'ALTER TEXT SEARCH CONFIGURATION', 'ALTER TEXT SEARCH DICTIONARY',
		'ALTER VIEW', 'ALTER MATERIALIZED VIEW',
		'CREATE TABLE', 'CREATE FOREIGN TABLE', 'CREATE SCHEMA', 'CREATE TRIGGER', 'CREATE VIEW', 'CREATE RULE')
	EXECUTE FUNCTION ruststream_internal.follow_sources();
CREATE EVENT TRIGGER ruststream_forget_partitions ON sql_drop EXECUTE FUNCTION ruststream_internal.follow_sources();
ALTER EVENT TRIGGER ruststream_follow_sources_before ENABLE ALWAYS;
ALTER EVENT TRIGGER ruststream_follow_sources ENABLE ALWAYS;
ALTER EVENT TRIGGER ruststream_forget_partitions ENABLE ALWAYS;

/*
 * When the owner of a derived table changes its view, define it again in the same transaction.  The owner then sees the
 * notices, and the next statement can use a new column.  For other roles, and after an error, a worker does it later.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_views()
RETURNS event_trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	views pg_catalog.oid[] := ARRAY(SELECT c.objid FROM pg_event_trigger_ddl_commands() AS c
		WHERE c.schema_name <> 'pg_temp' AND NOT c.in_extension);
	hint pg_catalog.text;
	s pg_catalog.record;
BEGIN
	IF views = '{}' OR current_setting('transaction_isolation') NOT LIKE 'read %' THEN
		RETURN;
	END IF;
	FOR s IN SELECT v.id, v.name FROM ruststream_internal.visible_subscription AS v
		WHERE v.queue = 'ruststream_internal.change'::regclass AND v.is_own AND NOT v.copied ORDER BY v.id
	LOOP
		BEGIN
			CONTINUE WHEN NOT EXISTS (
				SELECT FROM ruststream_internal.view_parts((ruststream_internal.log_derived(s.id)).view) AS p
				WHERE p.id = ANY (views));
			PERFORM ruststream_internal.log_follow(s.id), ruststream_internal.define_derived(s.id);
		EXCEPTION
			WHEN OTHERS THEN
				GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
				RAISE WARNING 'subscription "%" cannot follow its view: %', s.name, SQLERRM
					USING ERRCODE = SQLSTATE,
						HINT = coalesce(nullif(hint, ''), 'Look at its state in ruststream.status.');
		END;
	END LOOP;
EXCEPTION
	WHEN OTHERS THEN
		NULL; -- the role may not use our schema, or our library is missing
END $$;

CREATE EVENT TRIGGER ruststream_follow_views ON ddl_command_end WHEN TAG IN ('CREATE VIEW', 'ALTER VIEW')
	EXECUTE FUNCTION ruststream_internal.follow_views();

-- Tell the launcher that this database needs a supervisor, after this transaction has committed.
CREATE OR REPLACE FUNCTION ruststream_internal.announce()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_announce';
