/*
 * Refuse a command for which Citus replaces a queue, a source or a derived table by another table.  Its subscriptions
 * would stay with the old table, and be deleted with it.  The event triggers call this function.
 *
 * Citus does that in two ways, which we recognize by their names.  It makes a table its own shard, by appending the
 * newest shard id.  Or it fills a copy, whose name ends with the hash of the table's name, and drops the table.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_replacement(event text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	replaced pg_catalog.oid[];
	used pg_catalog.record;
BEGIN
	IF to_regclass('pg_catalog.pg_dist_shardid_seq') IS NULL THEN
		RETURN;
	ELSIF event = 'sql_drop' THEN
		replaced := ARRAY(SELECT o.objid FROM pg_event_trigger_dropped_objects() AS o
			WHERE o.object_type = 'table' AND EXISTS (
				SELECT FROM pg_class AS c WHERE c.relnamespace = to_regnamespace(quote_ident(o.schema_name))
					AND c.relname ~ ('_' || (hashtext(o.object_name COLLATE "C")::bigint & 4294967295) || '$')));
	ELSE
		BEGIN
			-- currval usually fails, which we must log.  So call it only if a table that we use is named like a shard.
			replaced := ARRAY(SELECT o.objid FROM pg_event_trigger_ddl_commands() AS o
				WHERE o.object_type = 'table' AND CASE WHEN o.object_identity ~ '_[0-9]+"?$'
						AND (o.objid IN (SELECT q.relation FROM ruststream_internal.queue AS q)
							OR o.objid IN (SELECT t.relation FROM ruststream_internal.view_table AS t))
					THEN o.object_identity ~ ('_' || currval('pg_dist_shardid_seq') || '"?$') END);
		EXCEPTION
			WHEN object_not_in_prerequisite_state THEN
				RAISE LOG 'ruststream assumes that Citus is not replacing the altered table: %', SQLERRM
					USING ERRCODE = SQLSTATE;
				RETURN; -- this session has created no shard
		END;
	END IF;
	IF replaced = '{}' THEN
		RETURN;
	END IF;
	FOR used IN SELECT 'a queue' AS role, 'Run ruststream.detach_queue' AS remedy
		FROM ruststream_internal.queue AS q WHERE q.relation = ANY (replaced)
		UNION ALL
		SELECT format('a table of subscription "%s"', u.name), 'Run ruststream.unsubscribe'
		FROM ruststream_internal.subscription AS u
		WHERE u.id IN (SELECT t.subscription_id FROM ruststream_internal.view_table AS t
			WHERE t.relation = ANY (replaced))
	LOOP
		RAISE feature_not_supported USING MESSAGE = format('Citus cannot replace %s', used.role),
			DETAIL = 'Citus replaces a table if it or its schema changes its distribution, '
				'or if a foreign key connects it to a reference table.',
			HINT = used.remedy
				|| ' first. ruststream.definitions() returns the calls that define the subscriptions again.';
	END LOOP;
END $$;

/*
 * Refuse a new version of a distributed queue's handler that depends on a local table or a temporary object.  Citus
 * would replace the function only here, with a warning, and the nodes would keep running the old code.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_local_handler()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	refused pg_catalog.record;
BEGIN
	WITH RECURSIVE needed (subscription, classid, objid) AS (
		-- A handler that was dropped and created again is known only by its name.
		SELECT s.name, c.classid, c.objid
		FROM pg_event_trigger_ddl_commands() AS c
			JOIN ruststream_internal.subscription AS s
				ON s.handler_oid = c.objid OR s.handler = c.object_identity
					AND NOT EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = s.handler_oid)
			JOIN ruststream_internal.sent_definition AS d ON d.name = s.name
		WHERE c.classid = 'pg_proc'::regclass AND NOT c.in_extension
		UNION
		SELECT n.subscription, o.classid, o.objid
		FROM needed AS n, LATERAL (
			SELECT d.refclassid, d.refobjid FROM pg_depend AS d
			WHERE (d.classid, d.objid) = (n.classid, n.objid) AND d.deptype IN ('n', 'i')
			UNION ALL
			-- The dependencies of a view are those of its rule.
			SELECT r.tableoid, r.oid FROM pg_rewrite AS r
			WHERE n.classid = 'pg_class'::regclass AND r.ev_class = n.objid AND r.ev_type = '1') AS o (classid, objid)
		-- The members of an extension come with it.
		WHERE NOT EXISTS (SELECT FROM pg_depend AS e WHERE (e.classid, e.objid, e.deptype) = (o.classid, o.objid, 'e')))
	SELECT n.subscription, pg_describe_object(n.classid, n.objid, 0) AS object INTO refused
	FROM needed AS n LEFT JOIN pg_class AS c ON (c.tableoid, c.oid) = (n.classid, n.objid)
	WHERE c.relkind IN ('r', 'p', 'f', 'm') AND NOT EXISTS (SELECT FROM pg_dist_partition WHERE logicalrelid = c.oid)
		OR n.classid = 'pg_namespace'::regclass AND n.objid = pg_my_temp_schema()
	ORDER BY 1, 2 LIMIT 1;
	IF FOUND THEN
		RAISE feature_not_supported USING
			MESSAGE = format('the handler of subscription "%s" cannot depend on %s',
				refused.subscription, refused.object),
			DETAIL = 'The nodes lack that object, so Citus would not send the new handler to them.',
			HINT = 'Use only distributed tables and reference tables in the handler.';
	END IF;
END $$;
