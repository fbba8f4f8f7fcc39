/*
 * Dump and restore the rows of on_change and derive.
 *
 * A call of derive must not make a restore fail.  But a dump may leave out tables that our rows name, and a data-only
 * restore may find the same subscription in its database.  Either would fail a COPY into our tables.  So a dump has
 * each subscription of derive as one row of the table "dumped", whose trigger stores it if possible.
 *
 * The waiting work of such a subscription is not dumped.  A refresh replaces it, because the restore may have loaded
 * other rows than the original had.
 */

-- This table stays empty.  Only its dump has rows.
CREATE TABLE ruststream_internal.dumped (
	rows jsonb NOT NULL -- rows that are restored together: an array for each name of one of our tables
);
ALTER TABLE ruststream_internal.dumped REPLICA IDENTITY FULL;
COMMENT ON TABLE ruststream_internal.dumped IS 'carries the definitions of derived tables through a dump';

/*
 * pg_dump appends this text to its SELECT, which may read no view.
 *
 * If the query of a materialized view relies on a primary key, as GROUP BY may, a restore creates it only after all
 * rows have been loaded.  So the dump has only the name of such a target, and leaves out such sources.  resume_matview
 * finds both.
 *
 * Of the pending rows, it has those for unwanted triggers.  resume_sources notices missing triggers by itself.
 */
SELECT pg_extension_config_dump('ruststream_internal.dumped', $filter$
	WHERE false
	UNION ALL
	SELECT jsonb_build_object('queue', jsonb_build_array(q))
	FROM ruststream_internal.queue AS q WHERE q.relation = 'ruststream_internal.change'::regclass
	UNION ALL
	SELECT jsonb_build_object(
		'subscription', jsonb_build_array(u),
		'derived', jsonb_build_array(to_jsonb(d) || CASE WHEN d.target = d.view
			THEN jsonb_build_object('target', NULL, 'view', NULL, 'names', d.names || d.target::text) ELSE '{}' END),
		'source', ARRAY(SELECT s FROM ruststream_internal.source AS s JOIN pg_class AS c ON c.oid = s.relation
			WHERE s.subscription_id = u.id AND c.relkind <> 'm' ORDER BY s.id))
	FROM ruststream_internal.subscription AS u JOIN ruststream_internal.derived AS d ON d.subscription_id = u.id
	UNION ALL
	SELECT jsonb_build_object('pending',
		jsonb_build_array(to_jsonb(p) || '{"subscription_id": 0, "is_restored": true, "old_writers": null}'))
	FROM ruststream_internal.pending AS p JOIN pg_class AS c ON c.oid = p.relation
	WHERE c.relkind <> 'm' AND NOT EXISTS (SELECT FROM ruststream_internal.source AS s
		WHERE s.subscription_id = p.subscription_id AND s.relation = p.relation) $filter$);

-- The other rows are dumped as they are.  The first two calls replace those of shared/dump.sql.
SELECT pg_extension_config_dump('ruststream_internal.queue',
	$filter$WHERE relation <> 'ruststream_internal.change'::regclass$filter$);
SELECT pg_extension_config_dump('ruststream_internal.subscription',
	'WHERE id NOT IN (SELECT d.subscription_id FROM ruststream_internal.derived AS d)');
DO $$
DECLARE
	name pg_catalog.text;
BEGIN
	FOREACH name IN ARRAY '{source, change, waiting, progress, loss}'::text[] LOOP
		PERFORM pg_extension_config_dump(('ruststream_internal.' || name)::regclass, 'WHERE subscription_id IN '
			'(SELECT s.subscription_id FROM ruststream_internal.source AS s WHERE NOT s.is_traced)');
	END LOOP;
END $$;

-- Store all of these rows, or none.  Warn if the database then lacks their subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_rows(rows jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	subscription pg_catalog.jsonb := rows -> 'subscription' -> 0;
	relation pg_catalog.text;
BEGIN
	FOREACH relation IN ARRAY '{queue, subscription, derived, source, pending}'::text[] LOOP
		CONTINUE WHEN NOT rows ? relation;
		EXECUTE format('INSERT INTO ruststream_internal.%1$I '
			'SELECT * FROM jsonb_populate_recordset(NULL::ruststream_internal.%1$I, $1)', relation)
		USING rows -> relation;
	END LOOP;
	IF subscription IS NOT NULL THEN
		PERFORM ruststream_internal.request_refresh((subscription ->> 'id')::integer, NULL);
	END IF;
EXCEPTION
	WHEN undefined_table OR undefined_object OR invalid_schema_name OR unique_violation THEN
		IF subscription IS NOT NULL
			AND NOT EXISTS (SELECT FROM ruststream_internal.subscription AS u WHERE u.name = subscription ->> 'name')
		THEN
			RAISE WARNING 'subscription "%" was not restored: %', subscription ->> 'name', SQLERRM
				USING ERRCODE = SQLSTATE, HINT = 'Repeat the call of ruststream.derive if you need it here.';
		END IF;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.restore_dumped()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.restore_rows(new.rows);
	RETURN NULL;
END $$;

-- The trigger runs as the restoring role, so that role must be allowed to write the other tables.
CREATE TRIGGER restore_dumped BEFORE INSERT ON ruststream_internal.dumped FOR EACH ROW
	EXECUTE FUNCTION ruststream_internal.restore_dumped();
ALTER TABLE ruststream_internal.dumped ENABLE ALWAYS TRIGGER restore_dumped;

-- pg_restore --disable-triggers leaves the rows in the table.  Restore them when it enables the trigger again.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_remaining()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF EXISTS (SELECT FROM pg_event_trigger_ddl_commands() AS c WHERE c.object_identity = 'ruststream_internal.dumped')
	THEN
		PERFORM ruststream_internal.restore_rows(d.rows) FROM ruststream_internal.dumped AS d;
		DELETE FROM ruststream_internal.dumped;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_restore_remaining ON ddl_command_end WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream_internal.restore_remaining();
ALTER EVENT TRIGGER ruststream_restore_remaining ENABLE ALWAYS;
