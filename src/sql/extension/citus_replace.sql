/*
 * Refuse a command for which Citus replaces a queue, a source or a derived table by another table.  Its subscriptions
 * would stay with the old table, and be deleted with it.
 *
 * Citus does that in two ways, which we recognize by their names.  It makes a table its own shard, by appending the
 * newest shard id.  Or it fills a copy, whose name ends with the hash of the table's name, and drops the table.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_replacement()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	replaced pg_catalog.oid[];
	used pg_catalog.record;
BEGIN
	IF to_regclass('pg_catalog.pg_dist_shardid_seq') IS NULL OR to_regclass('ruststream_internal.derived') IS NULL THEN
		RETURN;
	ELSIF TG_EVENT = 'sql_drop' THEN
		replaced := ARRAY(SELECT o.objid FROM pg_event_trigger_dropped_objects() AS o
			WHERE o.object_type = 'table' AND EXISTS (
				SELECT FROM pg_class AS c WHERE c.relnamespace = to_regnamespace(quote_ident(o.schema_name))
					AND c.relname ~ ('_' || (hashtext(o.object_name COLLATE "C")::bigint & 4294967295) || '$')));
	ELSE
		BEGIN
			-- currval usually fails, so call it only for a name that a shard could have.
			replaced := ARRAY(SELECT o.objid FROM pg_event_trigger_ddl_commands() AS o
				WHERE o.object_type = 'table' AND CASE WHEN o.object_identity ~ '_[0-9]+"?$'
					THEN o.object_identity ~ ('_' || currval('pg_dist_shardid_seq') || '"?$') END);
		EXCEPTION
			WHEN object_not_in_prerequisite_state THEN
				RAISE LOG 'ruststream assumes that Citus is not replacing the altered table: %', SQLERRM
					USING ERRCODE = SQLSTATE;
				RETURN; -- this session has created no shard
		END;
	END IF;
	FOR used IN SELECT 'a queue' AS role, 'Run ruststream.detach_queue' AS remedy
		FROM ruststream_internal.queue AS q WHERE q.relation = ANY (replaced)
		UNION ALL
		SELECT format('a table of subscription "%s"', u.name), 'Run ruststream.unsubscribe'
		FROM ruststream_internal.subscription AS u
		WHERE u.id IN (SELECT s.subscription_id FROM ruststream_internal.source AS s WHERE s.relation = ANY (replaced)
			UNION ALL SELECT d.subscription_id FROM ruststream_internal.derived AS d WHERE d.target = ANY (replaced))
	LOOP
		RAISE feature_not_supported USING MESSAGE = format('Citus cannot replace %s', used.role),
			DETAIL = 'Citus replaces a table if it or its schema changes its distribution, '
				'or if a foreign key connects it to a reference table.',
			HINT = used.remedy
				|| ' first. ruststream.definitions() returns the calls that define the subscriptions again.';
	END LOOP;
END $$;

CREATE EVENT TRIGGER ruststream_citus_renames ON ddl_command_end WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream_internal.refuse_replacement();
-- Event triggers fire in the order of their names, so this one precedes ruststream_forget_dropped.
CREATE EVENT TRIGGER ruststream_citus_drops ON sql_drop EXECUTE FUNCTION ruststream_internal.refuse_replacement();
ALTER EVENT TRIGGER ruststream_citus_renames ENABLE ALWAYS;
ALTER EVENT TRIGGER ruststream_citus_drops ENABLE ALWAYS;
