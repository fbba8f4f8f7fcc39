/*
 * Dump and restore our rows.
 *
 * A dump may leave out tables and types that our rows name, and a data-only restore may find the same subscription in
 * its database.  Either would fail a COPY into our tables, and so lose the rows of all roles.  So a dump has only the
 * table "dumped".  Each queue and each subscription is one of its rows, which a trigger stores if possible.
 *
 * The restore finds a table by its name.  So each row has the table's columns, by which we notice an unrelated table.
 * A schedule has none, because a later version may change the columns of our own table.
 *
 * ruststream_derive has such a table too, for its own subscriptions.  A restore can load the two in any order.
 *
 * The owner of the database may read the tables (end.sql).  They must not have row-level security, because pg_dump
 * would fail for that role.
 */

-- pg_dump appends this text to its SELECT, which may read only system views.
SELECT pg_extension_config_dump('ruststream_internal.dumped', $filter$
	WHERE false
	UNION ALL (SELECT o.rows || jsonb_build_object('columns', ARRAY(
		SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = o.queue AND a.attnum > 0 AND NOT a.attisdropped))
	FROM (
		SELECT 1, q.relation::bigint, q.relation, jsonb_build_object('queue', ARRAY[q], 'checks_cascade', true)
		FROM ruststream_internal.queue AS q
		UNION ALL
		SELECT 2, u.id, CASE u.kind WHEN 'queue' THEN u.queue END, jsonb_build_object(
			'subscription', ARRAY[to_jsonb(u) || jsonb_build_object(
				'owner', (SELECT r.rolname FROM pg_roles AS r WHERE r.oid = u.owner),
				'handler_owner', (SELECT r.rolname FROM pg_roles AS r, pg_control_system() AS c
					WHERE r.oid = u.handler_owner AND c.system_identifier = u.system_identifier))],
			'schedule', ARRAY(SELECT r FROM ruststream.schedule AS r WHERE r.name = u.name))
		FROM ruststream_internal.subscription AS u WHERE u.kind IN ('queue', 'schedule')
	) AS o (step, id, queue, rows) ORDER BY o.step, o.id) $filter$);
SELECT pg_extension_config_dump('ruststream_internal.subscription_id', '');

/*
 * Return a dumped subscription with the roles of this server.  Look them up now, as the restore does for the owners of
 * tables, so that a role gains nothing by taking a name later.
 *
 * The OID of a handler could mean another object here.  Replace it by 1, which no object has.  Keep 2, which
 * marks a dropped handler (tables.sql).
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
	'handler_oid', CASE WHEN $1 ->> 'handler' = '' THEN 0 WHEN $1 ->> 'handler_oid' = '2' THEN 2 ELSE 1 END);
$$;

/*
 * Store all of these rows in the given tables, and return true.  Or store none, and warn if the database then lacks
 * their queue or subscription.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.restore_rows(rows jsonb, tables text[])
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	subscription pg_catalog.jsonb := ruststream_internal.localize(rows -> 'subscription' -> 0);
	relation pg_catalog.text;
	queue pg_catalog.regclass;
	missing pg_catalog.text;
BEGIN
	-- An earlier version has deleted finished rows without asking for consent.  See may_cascade.
	IF NOT rows ? 'checks_cascade' AND rows #>> '{queue, 0, cascade}' = 'false'
		AND (rows #>> '{queue, 0, processed_at_column}' IS NULL OR (rows #>> '{queue, 0, retention}')::interval = '0')
	THEN
		rows := jsonb_set(rows, '{queue, 0, cascade}', 'null');
	END IF;
	FOREACH relation IN ARRAY tables LOOP
		CONTINUE WHEN rows -> relation -> 0 IS NULL;
		IF relation = 'schedule' THEN -- see delete_schedule_rows
			DELETE FROM ruststream.schedule AS r WHERE r.name = subscription ->> 'name';
		END IF;
		EXECUTE format('INSERT INTO %1$I.%2$I '
			'SELECT * FROM jsonb_populate_recordset(NULL::%1$I.%2$I, $1)',
			CASE relation WHEN 'schedule' THEN 'ruststream' ELSE 'ruststream_internal' END, relation)
		USING CASE relation WHEN 'subscription' THEN jsonb_build_array(subscription) ELSE rows -> relation END;
	END LOOP;
	queue := coalesce(rows #>> '{queue, 0, relation}', subscription ->> 'queue');
	SELECT c.name INTO missing FROM jsonb_array_elements_text(rows -> 'columns') AS c (name)
	WHERE NOT EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = queue AND a.attname = c.name::name);
	IF FOUND THEN
		RAISE undefined_column USING
			MESSAGE = format('table %s is not the dumped one, which had a column %I', queue, missing);
	END IF;
	IF NOT subscription ? 'shares_rows' THEN
		PERFORM ruststream_internal.mark_shared_rows();
	END IF;
	IF subscription ->> 'owner' = '0' THEN
		RAISE WARNING 'the owner of subscription "%" does not exist', subscription ->> 'name'
			USING ERRCODE = 'undefined_object', HINT = 'Define it again as the role that should own it.';
	END IF;
	RETURN true;
EXCEPTION
	WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR data_exception OR unique_violation THEN
		IF rows ? 'queue' AND SQLSTATE <> '23505' THEN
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
		RETURN false;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.restore_dumped()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.restore_rows(new.rows, '{queue, subscription, schedule}');
	RETURN NULL;
END $$;

-- The trigger runs as the restoring role, so that role must be allowed to write the other tables.
CREATE OR REPLACE TRIGGER restore_dumped BEFORE INSERT ON ruststream_internal.dumped FOR EACH ROW
	EXECUTE FUNCTION ruststream_internal.restore_dumped();
ALTER TABLE ruststream_internal.dumped ENABLE ALWAYS TRIGGER restore_dumped;

/*
 * pg_restore --disable-triggers leaves the rows in the table.  Insert them again when ALTER TABLE enables the trigger.
 * Other rows may refer to a subscription, so they come last.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.restore_remaining()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET session_replication_role = origin -- ENABLE TRIGGER limits the trigger to this value
AS $$
DECLARE
	dumped pg_catalog.regclass;
BEGIN
	FOR dumped IN SELECT c.objid FROM pg_event_trigger_ddl_commands() AS c
			JOIN pg_extension AS e ON c.objid = ANY (e.extconfig)
		WHERE e.extname IN ('ruststream', 'ruststream_derive') AND c.object_type = 'table'
	LOOP
		EXECUTE format('WITH gone AS (DELETE FROM %1$s RETURNING rows) INSERT INTO %1$s (rows) '
			'SELECT g.rows FROM gone AS g ORDER BY g.rows ?| ''{queue, subscription}'' DESC', dumped);
	END LOOP;
END $$;
