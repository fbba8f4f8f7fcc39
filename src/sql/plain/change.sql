/*
 * The small functions on which the other files of on_change build.
 */

-- Do nothing, because ruststream.work polls.
CREATE OR REPLACE FUNCTION ruststream_internal.wake_runs(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
END $$;

-- Execute DDL for a table.  Refuse a superuser for an ordinary role's partitioned table, whose key DDL evaluates.
CREATE OR REPLACE FUNCTION ruststream_internal.alter_table(relation regclass, statement text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF statement NOT LIKE 'DROP %' AND EXISTS (SELECT FROM pg_partitioned_table AS p WHERE p.partrelid = relation) THEN
		PERFORM ruststream_internal.check_caller(ARRAY[relation]);
	END IF;
	EXECUTE statement;
END $$;

-- Check a subscription's settings and privileges, and return its function.
CREATE OR REPLACE FUNCTION ruststream_internal.function_of(subscription_id integer)
RETURNS oid
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := (SELECT o FROM ruststream_internal.subscription AS o WHERE o.id = $1);
BEGIN
	IF s.id IS NULL THEN
		RAISE undefined_object USING
			MESSAGE = format('subscription %s of ruststream.on_change does not exist', subscription_id),
			HINT = 'Look up the name in the view ruststream.status.';
	END IF;
	PERFORM ruststream_internal.refuse_copied(s);
	s.handler_oid := ruststream_internal.handler_of(s);
	PERFORM ruststream_internal.check_deliverable(s, NULL);
	RETURN s.handler_oid;
END $$;

-- Lock a subscription's sources, which its function will most likely read.  Error: 55P03 if "waits" is false.
CREATE OR REPLACE FUNCTION ruststream_internal.lock_sources(subscription_id integer, waits boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tables pg_catalog.text := (SELECT string_agg(t.relation::text, ', ' ORDER BY t.n)
		FROM ruststream_internal.subscription AS s,
			unnest(ruststream_internal.tables_of(s)) WITH ORDINALITY AS t (relation, n)
			JOIN pg_class AS c ON c.oid = t.relation
		WHERE s.id = $1);
BEGIN
	IF tables IS NOT NULL THEN
		EXECUTE format('LOCK %s IN ACCESS SHARE MODE%s', tables, CASE WHEN NOT waits THEN ' NOWAIT' END);
	END IF;
EXCEPTION
	WHEN syntax_error_or_access_rule_violation OR invalid_schema_name THEN
		NULL; -- check_sources explains a table that has another owner
END $$;

-- Wait for the run in progress, and keep new ones from starting until the transaction ends.
CREATE OR REPLACE FUNCTION ruststream_internal.stop_runs(id integer)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
INSERT INTO ruststream_internal.progress AS p (subscription_id) VALUES (id)
	ON CONFLICT (subscription_id) DO UPDATE SET added = p.added WHERE false;
$$;
