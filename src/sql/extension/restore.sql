/*
 * Dump and restore our rows.
 *
 * A dump may leave out tables and types that our rows name, and a data-only restore may find the same subscription in
 * its database.  Either would fail a COPY into our tables, and so lose the rows of all roles.  So a dump has only the
 * table "dumped".  Each queue and each subscription is one of its rows, which a trigger stores if possible.
 *
 * The waiting work of on_change follows in further rows, because it can be large.  That of derive is not dumped.  A
 * refresh replaces it, because the restore may have loaded other rows than the original had.
 *
 * The owner of the database may read the tables (end.sql).  They must not have row-level security, because pg_dump
 * would fail for that role.
 */

-- This table stays empty.  Only its dump has rows.
CREATE TABLE ruststream_internal.dumped (
	rows jsonb NOT NULL -- rows that are restored together: an array for each name of one of our tables
);
ALTER TABLE ruststream_internal.dumped REPLICA IDENTITY FULL;
COMMENT ON TABLE ruststream_internal.dumped IS 'carries the rows of the other tables through a dump';

/*
 * pg_dump appends this text to its SELECT, which may read only system views.
 *
 * If the query of a materialized view relies on a primary key, as GROUP BY may, a restore creates it only after all
 * rows have been loaded.  So the dump has only the name of such a target, and leaves out such sources.  resume_matview
 * finds both.
 *
 * Of the pending rows, it has those for unwanted triggers.  resume_sources notices missing triggers by itself.
 */
SELECT pg_extension_config_dump('ruststream_internal.dumped', $filter$
	WHERE false
	UNION ALL (SELECT o.rows FROM (
		SELECT 1, q.relation::bigint, jsonb_build_object('queue', ARRAY[q]) FROM ruststream_internal.queue AS q
		UNION ALL
		SELECT 2, u.id, jsonb_build_object(
			'subscription', ARRAY[to_jsonb(u) || jsonb_build_object(
				'owner', (SELECT r.rolname FROM pg_roles AS r WHERE r.oid = u.owner),
				'handler_owner', (SELECT r.rolname FROM pg_roles AS r, pg_control_system() AS c
					WHERE r.oid = u.handler_owner AND c.system_identifier = u.system_identifier))],
			'schedule', ARRAY(SELECT r FROM ruststream.schedule AS r WHERE r.name = u.name),
			'derived', ARRAY(SELECT to_jsonb(d) || CASE WHEN d.target = d.view
				THEN jsonb_build_object('target', NULL, 'view', NULL, 'dumped_name', d.target::text) ELSE '{}' END
				WHERE d.subscription_id IS NOT NULL),
			'source', ARRAY(SELECT s FROM ruststream_internal.source AS s JOIN pg_class AS c ON c.oid = s.relation
				WHERE s.subscription_id = u.id AND (c.relkind <> 'm' OR NOT s.is_traced) ORDER BY s.id))
		FROM ruststream_internal.subscription AS u
			LEFT JOIN ruststream_internal.derived AS d ON d.subscription_id = u.id
		UNION ALL
		SELECT 3, u.id, jsonb_build_object('work_of', jsonb_build_object('id', u.id, 'name', u.name), w.name, w.rows)
		FROM ruststream_internal.subscription AS u JOIN (
			SELECT c.subscription_id, 'change', jsonb_build_array(c) FROM ruststream_internal.change AS c
			UNION ALL SELECT p.subscription_id, 'progress', jsonb_build_array(p) FROM ruststream_internal.progress AS p
			UNION ALL SELECT l.subscription_id, 'loss', jsonb_build_array(l) FROM ruststream_internal.loss AS l
			UNION ALL SELECT k.subscription_id, 'waiting', jsonb_agg(k) FROM ruststream_internal.waiting AS k
				GROUP BY k.subscription_id, k.part, k.hash % 4096
		) AS w (id, name, rows) ON w.id = u.id
		WHERE u.id NOT IN (SELECT d.subscription_id FROM ruststream_internal.derived AS d)
		UNION ALL
		SELECT 4, p.id, jsonb_build_object('pending',
			ARRAY[to_jsonb(p) || '{"subscription_id": 0, "is_restored": true, "old_writers": null}'])
		FROM ruststream_internal.pending AS p JOIN pg_class AS c ON c.oid = p.relation
		WHERE c.relkind <> 'm' AND NOT EXISTS (SELECT FROM ruststream_internal.source AS s
			WHERE s.subscription_id = p.subscription_id AND s.relation = p.relation)
	) AS o (step, id, rows) ORDER BY o.step, o.id) $filter$);
SELECT pg_extension_config_dump('ruststream_internal.subscription_id', '');

/*
 * Return a dumped subscription with the roles of this server.  Look them up now, as the restore does for the owners of
 * tables, so that a role gains nothing by taking a name later.
 *
 * The OID of a handler or of a dropped table could mean another object here.  Replace it by 1, which no object has.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.localize(subscription jsonb)
RETURNS jsonb
LANGUAGE sql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $1 || jsonb_build_object(
	'database', 0,
	'system_identifier', (pg_control_system()).system_identifier,
	'owner', coalesce(to_regrole(quote_ident($1 ->> 'owner'))::oid, 0),
	'handler_owner', to_regrole(quote_ident($1 ->> 'handler_owner'))::oid,
	'handler_oid', CASE $1 ->> 'handler' WHEN '' THEN 0 ELSE 1 END,
	'dead_letter_table', regexp_replace($1 ->> 'dead_letter_table', '^[0-9]+$', '1'));
$$;

-- Store all of these rows, or none.  Warn if the database then lacks their queue or subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_rows(rows jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	subscription pg_catalog.jsonb := ruststream_internal.localize(rows -> 'subscription' -> 0);
	work_of integer := rows -> 'work_of' ->> 'id';
	relation pg_catalog.text;
BEGIN
	-- If the restore has skipped a subscription, its id may belong to another one.
	IF work_of IS NOT NULL AND NOT EXISTS (SELECT FROM ruststream_internal.subscription AS u
		WHERE u.id = work_of AND u.name = rows -> 'work_of' ->> 'name' AND u.database = 0)
	THEN
		RETURN;
	END IF;
	FOREACH relation IN ARRAY
		'{queue, subscription, schedule, derived, source, pending, change, waiting, progress, loss}'::text[]
	LOOP
		CONTINUE WHEN rows -> relation -> 0 IS NULL;
		EXECUTE format('INSERT INTO %1$I.%2$I '
			'SELECT * FROM jsonb_populate_recordset(NULL::%1$I.%2$I, $1)',
			CASE relation WHEN 'schedule' THEN 'ruststream' ELSE 'ruststream_internal' END, relation)
		USING CASE relation WHEN 'subscription' THEN jsonb_build_array(subscription) ELSE rows -> relation END;
	END LOOP;
	IF rows -> 'derived' <> '[]' THEN
		PERFORM ruststream_internal.request_refresh((subscription ->> 'id')::integer, NULL);
	END IF;
	IF subscription ->> 'owner' = '0' THEN
		RAISE WARNING 'the owner of subscription "%" does not exist', subscription ->> 'name'
			USING ERRCODE = 'undefined_object', HINT = 'Define it again as the role that should own it.';
	END IF;
EXCEPTION
	WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR data_exception OR unique_violation THEN
		IF work_of IS NOT NULL AND SQLSTATE <> '23505' THEN
			RAISE WARNING 'some changes of subscription "%" were not restored: %', rows -> 'work_of' ->> 'name', SQLERRM
				USING ERRCODE = SQLSTATE, HINT = 'Resume it, then follow the advice in ruststream.status.';
			PERFORM ruststream_internal.request_refresh(work_of, 'some changes were not restored: ' || SQLERRM);
		ELSIF rows ? 'queue' AND SQLSTATE <> '23505' THEN
			RAISE WARNING 'queue % was not restored: %', rows -> 'queue' -> 0 ->> 'relation', SQLERRM
				USING ERRCODE = SQLSTATE, HINT = 'Create it again if you need it here.';
		ELSIF subscription IS NOT NULL AND NOT EXISTS (SELECT FROM ruststream_internal.subscription AS u
			WHERE u.name = subscription ->> 'name' AND u.owner = (subscription ->> 'owner')::oid)
		THEN
			RAISE WARNING 'subscription "%" was not restored: %', subscription ->> 'name', SQLERRM
				USING ERRCODE = SQLSTATE, HINT = 'Define it again if you need it here.';
		ELSE
			RAISE LOG 'ruststream skipped some rows of a dump: %', SQLERRM USING ERRCODE = SQLSTATE;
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
		PERFORM ruststream_internal.restore_rows(d.rows) FROM ruststream_internal.dumped AS d
		ORDER BY d.rows ? 'work_of';
		DELETE FROM ruststream_internal.dumped;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_restore_remaining ON ddl_command_end WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream_internal.restore_remaining();
ALTER EVENT TRIGGER ruststream_restore_remaining ENABLE ALWAYS;
