/*
 * Let all sessions compile a PL/pgSQL function again if a migration changes the type of one of its variables.
 * shared/declarations.sql says why.
 *
 * The function's new version commits together with the migration.  So no task can begin with the new column and the old
 * function, in any kind of worker, and no worker has to restart.
 *
 * Twin: src/sql/plain/catalog/follow_types.sql
 */

/*
 * Return the types that the command of the running event trigger has created or changed.  The row type of a table
 * stands for its name, and has a further row for each changed column.
 *
 * Applications create temporary tables and partitions all the time, so these must cost no search of the functions.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.changed_types(tag text)
RETURNS TABLE (type oid, type_name name, column_name name)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	command pg_catalog.record;
	named pg_catalog.pg_type;
BEGIN
	FOR command IN SELECT DISTINCT c.classid, c.objid FROM pg_event_trigger_ddl_commands() AS c
		WHERE c.schema_name IS DISTINCT FROM 'pg_temp' AND NOT c.in_extension
	LOOP
		IF tag = 'ALTER SCHEMA' THEN
			RETURN QUERY SELECT t.oid, t.typname, NULL::name FROM pg_type AS t WHERE t.typnamespace = command.objid;
			CONTINUE;
		END IF;
		SELECT t.* INTO named FROM pg_type AS t
		WHERE t.oid = CASE command.classid
			WHEN 'pg_type'::regclass THEN command.objid
			WHEN 'pg_class'::regclass THEN (
				SELECT c.reltype FROM pg_class AS c WHERE c.oid = command.objid AND NOT c.relispartition) END;
		CONTINUE WHEN NOT FOUND;
		-- A row that this transaction has written has no positive age.
		RETURN QUERY SELECT t.oid, t.typname, NULL::name FROM pg_type AS t WHERE t.oid = named.oid AND age(t.xmin) <= 0;
		-- A changed column of a table is also changed in its partitions and children.
		RETURN QUERY SELECT c.reltype, c.relname, a.attname
		FROM pg_attribute AS a, unnest(ruststream_internal.tree(named.typrelid)) AS m (id)
			JOIN pg_class AS c ON c.oid = m.id
		WHERE a.attrelid = named.typrelid AND a.attnum > 0 AND age(a.xmin) <= 0;
	END LOOP;
END $$;

/*
 * Write a function's row in pg_proc again, unchanged, unless the function was dropped.  This fires no event trigger.
 * Errors: 42501 not its owner, XX000 another transaction has written the row meanwhile.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.rewrite_function(function regprocedure)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_rewrite_function';

-- Give a function a new version without changing it.  With Citus, the event trigger of each node does that itself.
CREATE OR REPLACE FUNCTION ruststream_internal.renew_function(function regprocedure)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tries CONSTANT integer := 100;
BEGIN
	FOR try IN 1 .. tries LOOP
		BEGIN
			PERFORM ruststream_internal.rewrite_function(function);
			RETURN;
		EXCEPTION
			WHEN internal_error THEN
				-- We have waited for another transaction's version, which sessions can compile before our commit.
				IF try = tries THEN
					RAISE;
				END IF;
			WHEN undefined_file OR undefined_function OR object_not_in_prerequisite_state THEN
				-- Our library is missing or does not fit, so there are no workers.
				RAISE LOG 'ruststream could not renew function %: %', function, SQLERRM USING ERRCODE = SQLSTATE;
				RETURN;
		END;
	END LOOP;
END $$;

/*
 * Give a new version to each function that declares a variable by such a name or column.  A variable of a row type
 * follows its table by itself, except for its plans, which the workers discard (backend/catalog/stale_plans.c).
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_types()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	changes pg_catalog.jsonb;
	names pg_catalog.text[];
	function pg_catalog.record;
	-- A trigger or a variable of type record can have a table's fields without naming the table.
	concerns_plans boolean := TG_TAG LIKE 'ALTER %';
BEGIN
	SELECT jsonb_agg(c), array_agg(DISTINCT lower(replace(c.type_name, '"', '""') COLLATE "C")) INTO changes, names
	FROM ruststream_internal.changed_types(TG_TAG) AS c;
	IF changes IS NULL OR to_regclass('ruststream_internal.subscription') IS NULL THEN
		RETURN;
	-- No handler has ever run here.  This keeps a restore fast, which creates all tables before it loads our rows.
	ELSIF NOT (SELECT s.is_called FROM ruststream_internal.subscription_id AS s)
		AND NOT EXISTS (SELECT FROM ruststream_internal.subscription)
	THEN
		RETURN;
	END IF;
	-- The order keeps two commands from deadlocking.
	FOR function IN
		WITH suspect AS MATERIALIZED (
			SELECT f.id, f.source FROM ruststream_internal.compiled_functions() AS f
			WHERE EXISTS (SELECT FROM unnest(names) AS n WHERE strpos(lower(f.source COLLATE "C"), n) > 0))
		SELECT f.id, bool_or(d.column_name IS NOT NULL OR t.typrelid = 0) AS needs_version
		FROM suspect AS f, ruststream_internal.declarations(f.source) AS d
			JOIN jsonb_to_recordset(changes) AS c (type oid, type_name name, column_name name)
				ON c.type_name = d.type_name AND (c.column_name IS NULL OR c.column_name = d.column_name)
			JOIN pg_type AS t ON t.oid = c.type
		WHERE c.type = ANY (ruststream_internal.declared_types(f.id, d.qualifier, d.type_name))
		GROUP BY f.id ORDER BY f.id
	LOOP
		IF function.needs_version THEN
			PERFORM ruststream_internal.renew_function(function.id);
		END IF;
		concerns_plans := true;
	END LOOP;
	IF concerns_plans THEN
		BEGIN
			-- Even an UPDATE of no rows makes the workers load their subscriptions again.
			UPDATE ruststream_internal.queue SET fifo = fifo WHERE false;
		EXCEPTION
			WHEN undefined_file OR undefined_function OR object_not_in_prerequisite_state THEN
				-- Our library is missing or does not fit, so there are no workers.
				RAISE LOG 'ruststream could not announce % to its workers: %', TG_TAG, SQLERRM USING ERRCODE = SQLSTATE;
		END;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_follow_types ON ddl_command_end
	WHEN TAG IN ('ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER VIEW', 'ALTER MATERIALIZED VIEW', 'ALTER TYPE',
		'ALTER DOMAIN', 'ALTER SCHEMA', 'CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE FOREIGN TABLE',
		'CREATE VIEW', 'CREATE MATERIALIZED VIEW', 'CREATE TYPE', 'CREATE DOMAIN', 'CREATE SCHEMA')
	EXECUTE FUNCTION ruststream_internal.follow_types();
ALTER EVENT TRIGGER ruststream_follow_types ENABLE ALWAYS;
