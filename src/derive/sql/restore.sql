/*
 * Dump and restore the subscriptions of on_change and derive, in the way that extension/restore.sql explains.
 *
 * The waiting work of on_change follows in further rows, because it can be large.  That of derive is not dumped.  A
 * refresh replaces it, because the restore may have loaded other rows than the original had.
 */

/*
 * If the query of a materialized view relies on a primary key, as GROUP BY may, a restore creates it only after all
 * rows have been loaded.  So the dump has only the name of such a target, and leaves out such sources.  matview.sql
 * finds both.
 *
 * A DROP with an old snapshot can leave rows for a target or a view that is gone.  Their OIDs would fail the restore.
 *
 * A jsonb value has at most 256 MB, and a larger one would fail the dump of the whole database.  So a row has the short
 * waiting keys of one page, or a single long key.  Work with more than 128 MB becomes a null, which restore_work turns
 * into a loss.  Even with all its escapes, the text of a row then stays below the limit of 1 GB.
 *
 * Of the pending rows, it has those for unwanted triggers.  resume_sources notices missing triggers by itself.
 */
SELECT pg_extension_config_dump('ruststream_internal.dumped_view', $filter$
	WHERE false
	UNION ALL (SELECT o.rows FROM (
		SELECT 1, u.id, jsonb_build_object(
			'subscription', ARRAY[to_jsonb(u) || jsonb_build_object(
				'owner', (SELECT r.rolname FROM pg_roles AS r WHERE r.oid = u.owner),
				'handler_owner', (SELECT r.rolname FROM pg_roles AS r, pg_control_system() AS c
					WHERE r.oid = u.handler_owner AND c.system_identifier = u.system_identifier))],
			'derived', ARRAY(SELECT to_jsonb(d) || CASE WHEN d.target = d.view
				THEN jsonb_build_object('target', NULL, 'view', NULL, 'dumped_name', d.target::text)
				WHEN NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = d.view) THEN '{"view": null}' ELSE '{}' END
				WHERE d.subscription_id IS NOT NULL),
			'view_owner', (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c WHERE c.oid = d.view),
			'source', ARRAY(SELECT s FROM ruststream_internal.source AS s JOIN pg_class AS c ON c.oid = s.relation
				WHERE s.subscription_id = u.id AND (c.relkind <> 'm' OR NOT s.is_traced) ORDER BY s.id))
		FROM ruststream_internal.subscription AS u
			LEFT JOIN ruststream_internal.derived AS d ON d.subscription_id = u.id
		WHERE u.kind IN ('change', 'view')
			AND (d.target IS NULL OR EXISTS (SELECT FROM pg_class AS c WHERE c.oid = d.target))
		UNION ALL
		SELECT 2, u.id, jsonb_build_object('work_of', jsonb_build_object('id', u.id, 'name', u.name), w.name, w.rows)
		FROM ruststream_internal.subscription AS u JOIN (
			SELECT c.subscription_id, 'change',
				jsonb_build_array(CASE WHEN pg_column_size(c.vals) > 2 ^ 27 THEN NULL ELSE c END)
			FROM ruststream_internal.change AS c
			UNION ALL
			SELECT p.subscription_id, 'progress',
				jsonb_build_array(CASE WHEN octet_length(p.refresh_position) > 2 ^ 27 THEN NULL ELSE p END)
			FROM ruststream_internal.progress AS p
			UNION ALL
			SELECT l.subscription_id, 'loss', jsonb_build_array(l) FROM ruststream_internal.loss AS l
			UNION ALL
			SELECT k.subscription_id, 'waiting', jsonb_agg(k) FROM ruststream_internal.waiting AS k
			WHERE (SELECT coalesce(sum(octet_length(v)), 0) FROM unnest(k.vals) AS v) <= 2 ^ 16
			GROUP BY k.subscription_id, k.part, split_part(k.ctid::text, ',', 1)
			UNION ALL
			SELECT k.subscription_id, 'waiting', jsonb_build_array(
				CASE WHEN (SELECT sum(octet_length(v)) FROM unnest(k.vals) AS v) > 2 ^ 27 THEN NULL ELSE k END)
			FROM ruststream_internal.waiting AS k
			WHERE (SELECT sum(octet_length(v)) FROM unnest(k.vals) AS v) > 2 ^ 16
		) AS w (id, name, rows) ON w.id = u.id
		WHERE u.kind = 'change'
		UNION ALL
		SELECT 3, p.id, jsonb_build_object('pending',
			ARRAY[to_jsonb(p) || '{"subscription_id": 0, "is_restored": true, "old_writers": null}'])
		FROM ruststream_internal.pending AS p JOIN pg_class AS c ON c.oid = p.relation
		WHERE c.relkind <> 'm' AND NOT EXISTS (SELECT FROM ruststream_internal.source AS s
			WHERE s.subscription_id = p.subscription_id AND s.relation = p.relation)
	) AS o (step, id, rows) ORDER BY o.step, o.id) $filter$);

-- Store some waiting work of on_change.  If that fails, warn, and note the loss.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_work(id integer, name text, rows jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	relation pg_catalog.text;
BEGIN
	-- If the restore has skipped a subscription, its id may belong to another one.
	PERFORM FROM ruststream_internal.subscription AS u WHERE u.id = $1 AND u.name = $2 AND u.database = 0;
	IF NOT FOUND THEN
		RETURN;
	END IF;
	FOREACH relation IN ARRAY '{change, waiting, progress, loss}'::text[] LOOP
		CONTINUE WHEN rows -> relation -> 0 IS NULL;
		IF rows -> relation -> 0 = 'null' THEN
			RAISE data_exception USING MESSAGE = 'a value was too large for the dump';
		END IF;
		EXECUTE format('INSERT INTO ruststream_internal.%1$I '
			'SELECT * FROM jsonb_populate_recordset(NULL::ruststream_internal.%1$I, $1) '
			'ON CONFLICT DO NOTHING', relation) -- an earlier restore may have stored the progress
		USING rows -> relation;
	END LOOP;
EXCEPTION
	WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR data_exception THEN
		RAISE WARNING 'some changes of subscription "%" were not restored: %', name, SQLERRM
			USING ERRCODE = SQLSTATE, HINT = 'Resume it, then follow the advice in ruststream.status.';
		PERFORM ruststream_internal.request_refresh(id, 'some changes were not restored: ' || SQLERRM);
END $$;

-- Store the materialized view of a restored subscription, if the restore has already created it.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_target(id integer, view_owner text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.bind_matviews(
		ARRAY(SELECT t.relation::oid FROM ruststream_internal.target AS t WHERE t.subscription_id = $1));
	-- The view may have belonged to another role than its subscription.  Accept the owner that the dump names.  If this
	-- server lacks that role, the restore had to choose another owner.
	UPDATE ruststream_internal.derived AS d SET target = c.oid, view = c.oid, dumped_name = NULL
	FROM pg_class AS c
	WHERE d.subscription_id = $1 AND c.oid = to_regclass(d.dumped_name) AND c.relkind = 'm'
		AND view_owner IS NOT NULL AND c.relowner = coalesce(to_regrole(quote_ident(view_owner))::oid, c.relowner)
		AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS o WHERE o.target = c.oid);
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.restore_dumped_view()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	work_of pg_catalog.jsonb := new.rows -> 'work_of';
BEGIN
	IF work_of IS NOT NULL THEN
		PERFORM ruststream_internal.restore_work((work_of ->> 'id')::integer, work_of ->> 'name', new.rows);
	ELSIF ruststream_internal.restore_rows(new.rows, '{subscription, derived, source, pending}') THEN
		PERFORM ruststream_internal.request_refresh((d ->> 'subscription_id')::integer, NULL),
			ruststream_internal.restore_target((d ->> 'subscription_id')::integer, new.rows ->> 'view_owner')
		FROM jsonb_array_elements(new.rows -> 'derived') AS d;
	END IF;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER restore_dumped BEFORE INSERT ON ruststream_internal.dumped_view FOR EACH ROW
	EXECUTE FUNCTION ruststream_internal.restore_dumped_view();
ALTER TABLE ruststream_internal.dumped_view ENABLE ALWAYS TRIGGER restore_dumped;
