/*
 * The event triggers that notice DDL for sources and views.
 */

-- Return the relations that the command of the running event trigger may change.
CREATE OR REPLACE FUNCTION ruststream_internal.concerned_tables(event text, tag text)
RETURNS oid[]
LANGUAGE plpgsql
AS $$
BEGIN
	IF event = 'ddl_command_start' THEN
		RETURN ARRAY(SELECT s.relation FROM ruststream_internal.source AS s, jsonb_each(s.fingerprint -> 'tables') AS t
			WHERE t.value ->> 'file' <> (SELECT c.relfilenode::text FROM pg_class AS c WHERE c.oid = t.key::oid));
	ELSIF event = 'sql_drop' THEN
		RETURN ARRAY(
			SELECT CASE o.object_type
				WHEN 'trigger' THEN to_regclass(format('%I.%I', VARIADIC o.address_names))::oid
				ELSE o.objid END
			FROM pg_event_trigger_dropped_objects() AS o
			WHERE o.object_type IN ('table', 'foreign table', 'table column', 'trigger') AND NOT o.is_temporary
				AND tag <> 'ALTER TABLE');
	END IF;
	-- A command can concern the parents and the children of the table that it names, and the columns of a type.
	RETURN ARRAY(
		WITH RECURSIVE named (id) AS (
			SELECT unnest(ruststream_internal.tree(coalesce(t.tgrelid, c.objid)))
			FROM pg_event_trigger_ddl_commands() AS c
				LEFT JOIN pg_trigger AS t ON c.classid = 'pg_trigger'::regclass AND t.oid = c.objid
			WHERE c.schema_name IS DISTINCT FROM 'pg_temp'
			UNION SELECT i.inhparent FROM named AS n JOIN pg_inherits AS i ON i.inhrelid = n.id)
		SELECT n.id FROM named AS n);
END $$;

/*
 * Return true if that command calls for a look at a source.  A look can lock the subscription's rows and tables until
 * the transaction ends.  So if the command may have nothing to do with the source, only a session that could alter the
 * source looks.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.concerns(s ruststream_internal.source, event text, tag text,
	tables oid[])
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	is_listed boolean := s.relation = ANY (tables) OR s.fingerprint -> 'tables' ?| tables::text[];
	has_run boolean := event <> 'ddl_command_start';
BEGIN
	IF has_run AND is_listed THEN
		RETURN true;
	ELSIF is_listed OR has_run AND (tag = 'ALTER TYPE' OR s.fingerprint ? 'gap') THEN
		RETURN EXISTS (
			SELECT FROM pg_class AS c WHERE c.oid = s.relation AND pg_has_role(session_user, c.relowner, 'MEMBER'));
	END IF;
	RETURN false;
END $$;

-- Return true if a command for these relations may rename a type or a similar object.
CREATE OR REPLACE FUNCTION ruststream_internal.may_rename_type(tag text, tables oid[])
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN tag ~ '^ALTER (TYPE|DOMAIN|COLLATION|OPERATOR|TEXT)'
		OR EXISTS (SELECT FROM pg_class AS c JOIN pg_type AS t ON t.oid = c.reltype -- a row type that is in use
			JOIN pg_depend AS d
				ON d.refclassid = 'pg_type'::regclass AND d.refobjid IN (t.oid, t.typarray) AND d.deptype = 'n'
			WHERE c.oid = ANY (tables));
END $$;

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
	follower integer;
BEGIN
	IF to_regclass('ruststream_internal.source') IS NULL
		OR current_setting('ruststream_session.sets_trigger', true) = 'on'
	THEN
		RETURN;
	END IF;
	IF TG_TAG IN ('CREATE MATERIALIZED VIEW', 'REFRESH MATERIALIZED VIEW') THEN
		PERFORM ruststream_internal.bind_matviews(ARRAY(SELECT c.objid FROM pg_event_trigger_ddl_commands() AS c));
	END IF;
	IF TG_TAG = 'CREATE MATERIALIZED VIEW' OR NOT is_doubtful AND NOT EXISTS (TABLE ruststream_internal.source) THEN
		RETURN;
	END IF;
	-- A view below that of a derived table may have been replaced.
	is_doubtful := is_doubtful
		OR TG_TAG IN ('CREATE VIEW', 'CREATE RULE') AND EXISTS (SELECT FROM ruststream_internal.derived);
	tables := ruststream_internal.concerned_tables(TG_EVENT, TG_TAG);
	FOR follower IN SELECT s.subscription_id FROM ruststream_internal.source AS s
		WHERE ruststream_internal.concerns(s, TG_EVENT, TG_TAG, tables)
		UNION SELECT d.subscription_id FROM ruststream_internal.derived AS d
		WHERE TG_TAG = 'REFRESH MATERIALIZED VIEW' AND d.target = ANY (tables)
		ORDER BY 1
	LOOP
		BEGIN
			-- Only a command for a source may leave that source locked.
			PERFORM ruststream_internal.follow(follower, TG_EVENT = 'ddl_command_end' AND EXISTS (
				SELECT FROM ruststream_internal.source AS s
				WHERE s.subscription_id = follower AND s.relation = ANY (tables)));
		EXCEPTION
			WHEN OTHERS THEN
				PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
					format('leaves it to the workers to follow %s', TG_TAG));
				is_doubtful := true;
		END;
	END LOOP;
	IF is_doubtful AND tables <> '{}' OR ruststream_internal.may_rename_type(TG_TAG, tables) THEN
		UPDATE ruststream_internal.source SET fingerprint = fingerprint WHERE false;
	END IF;
EXCEPTION
	WHEN OTHERS THEN
		IF ruststream_internal.has_views() THEN
			PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
				format('could not look for the sources that %s concerns', TG_TAG));
		ELSE
			-- log_error is gone too.
			RAISE LOG 'ruststream_derive was dropped during %', TG_TAG USING ERRCODE = SQLSTATE;
		END IF;
END $$;

CREATE EVENT TRIGGER ruststream_follow_sources_before ON ddl_command_start WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream_internal.follow_sources();
CREATE EVENT TRIGGER ruststream_follow_sources ON ddl_command_end
	WHEN TAG IN ('ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER TYPE', 'ALTER DOMAIN', 'ALTER COLLATION',
		'ALTER OPERATOR', 'ALTER TEXT SEARCH CONFIGURATION', 'ALTER TEXT SEARCH DICTIONARY',
		'ALTER VIEW', 'ALTER MATERIALIZED VIEW', 'CREATE MATERIALIZED VIEW', 'REFRESH MATERIALIZED VIEW',
		'CREATE TABLE', 'CREATE FOREIGN TABLE', 'CREATE SCHEMA', 'CREATE TRIGGER', 'CREATE VIEW', 'CREATE RULE')
	EXECUTE FUNCTION ruststream_internal.follow_sources();
CREATE EVENT TRIGGER ruststream_forget_partitions ON sql_drop EXECUTE FUNCTION ruststream_internal.follow_sources();
ALTER EVENT TRIGGER ruststream_follow_sources_before ENABLE ALWAYS;
ALTER EVENT TRIGGER ruststream_follow_sources ENABLE ALWAYS;
ALTER EVENT TRIGGER ruststream_forget_partitions ENABLE ALWAYS;

-- Define a derived table again, if the caller is its subscription's owner, and its view is or reads one of these.
CREATE OR REPLACE FUNCTION ruststream_internal.redefine(subscription_id integer, views oid[])
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_redefine';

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
	has_library boolean := false;
	s pg_catalog.record;
BEGIN
	IF views = '{}' OR current_setting('transaction_isolation') NOT LIKE 'read %' THEN
		RETURN;
	END IF;
	FOR s IN SELECT v.id, v.name FROM ruststream_internal.visible_subscription AS v
		WHERE v.kind IN ('change', 'view') AND v.is_own AND NOT v.copied ORDER BY v.id
	LOOP
		BEGIN
			IF NOT has_library THEN
				-- No subscription has the id 0, so this call only loads our library.
				PERFORM ruststream_internal.redefine(0, views);
				has_library := true;
			END IF;
			PERFORM ruststream_internal.redefine(s.id, views);
		EXCEPTION
			WHEN OTHERS THEN
				GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
				IF NOT has_library THEN
					RAISE WARNING 'subscriptions cannot follow their views: %', SQLERRM
						USING ERRCODE = SQLSTATE, HINT = 'Look at their state in ruststream.status.';
					RETURN;
				END IF;
				RAISE WARNING 'subscription "%" cannot follow its view: %', s.name, SQLERRM
					USING ERRCODE = SQLSTATE,
						HINT = coalesce(nullif(hint, ''), 'Look at its state in ruststream.status.');
		END;
	END LOOP;
EXCEPTION
	WHEN OTHERS THEN
		-- The role may not use our schema, or the queue's library is missing.
		RAISE LOG 'ruststream could not look for derived views after %: %', TG_TAG, SQLERRM USING ERRCODE = SQLSTATE;
END $$;

CREATE EVENT TRIGGER ruststream_follow_views ON ddl_command_end
	WHEN TAG IN ('CREATE VIEW', 'ALTER VIEW', 'ALTER MATERIALIZED VIEW')
	EXECUTE FUNCTION ruststream_internal.follow_views();

-- When a source, a target or its view is dropped, delete our rows for it.
CREATE OR REPLACE FUNCTION ruststream_internal.forget_followed()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dropped pg_catalog.oid[] := ARRAY(SELECT o.objid FROM pg_event_trigger_dropped_objects() AS o
		WHERE o.object_type IN ('table', 'view', 'materialized view') AND NOT o.is_temporary);
BEGIN
	IF dropped = '{}' THEN
		RETURN;
	ELSIF EXISTS (SELECT FROM ruststream_internal.source AS s WHERE s.relation = ANY (dropped))
		OR EXISTS (SELECT FROM ruststream_internal.derived AS d
			WHERE d.target = ANY (dropped) OR d.view = ANY (dropped))
	THEN
		PERFORM ruststream_internal.forget_targets();
		PERFORM ruststream_internal.forget_sources();
	END IF;
END $$;

-- Event triggers fire in the order of their names.  ruststream_forget_dropped needs these rows to refuse a command of
-- Citus, and ruststream_forget_partitions must not see them.
CREATE EVENT TRIGGER ruststream_forget_followed ON sql_drop EXECUTE FUNCTION ruststream_internal.forget_followed();
ALTER EVENT TRIGGER ruststream_forget_followed ENABLE ALWAYS;
