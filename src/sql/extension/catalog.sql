/*
 * The functions and triggers that keep our tables, and the sessions that cache them, current.
 */

/*
 * After any change of ruststream_internal.queue or ruststream_internal.subscription, other sessions reload their
 * subscriptions, and the supervisor checks which workers are needed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.changed()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_changed';

CREATE OR REPLACE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.queue
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
CREATE OR REPLACE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.subscription
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
ALTER TABLE ruststream_internal.queue ENABLE ALWAYS TRIGGER changed;
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER changed;

/*
 * Move our sequences past the ids that are in use.  Logical replication copies no sequence, and a data-only restore can
 * set one back.  Unlike setval, nextval cannot undo the call of a concurrent session.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.advance_sequences()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	ids pg_catalog.regclass := 'ruststream_internal.subscription_id';
	failures pg_catalog.regclass := pg_get_serial_sequence('ruststream_internal.failure_history', 'id');
BEGIN
	PERFORM nextval(ids) FROM generate_series(coalesce(pg_sequence_last_value(ids), 0) + 1, greatest(
		(SELECT max(u.id) FROM ruststream_internal.subscription AS u),
		(SELECT l.id FROM ruststream_internal.view_last_id AS l)));
	PERFORM nextval(failures) FROM generate_series(coalesce(pg_sequence_last_value(failures), 0) + 1,
		(SELECT max(f.id) FROM ruststream_internal.failure_history AS f));
END $$;

-- Return an unused id for a subscription, a source or a pending row.
CREATE OR REPLACE FUNCTION ruststream_internal.next_id()
RETURNS integer
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.advance_sequences();
	RETURN nextval('ruststream_internal.subscription_id');
END $$;

/*
 * Lock a subscription before its rows in other tables are deleted.  Each definition updates the subscription.  So a
 * snapshot that shows its newest version also shows these rows.  Error: 40001 the snapshot is older.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_for_delete(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM FROM ruststream_internal.subscription AS s WHERE s.id = subscription_id FOR UPDATE;
	IF NOT FOUND THEN
		RAISE serialization_failure USING MESSAGE = 'could not serialize access due to concurrent update';
	END IF;
END $$;

-- Delete the rows of a subscription in ruststream.schedule.
CREATE OR REPLACE FUNCTION ruststream_internal.delete_schedule()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.lock_for_delete(old.id);
	PERFORM ruststream_internal.delete_schedule_rows(old.name);
	RETURN old;
END $$;

CREATE OR REPLACE TRIGGER delete_schedule BEFORE DELETE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (old.kind = 'schedule') EXECUTE FUNCTION ruststream_internal.delete_schedule();
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER delete_schedule;

-- Tell the launcher that this database needs a supervisor, after this transaction has committed.
CREATE OR REPLACE FUNCTION ruststream_internal.announce()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_announce';

/*
 * check_library: raise an error if the loaded library is older than this extension.  Each update script begins with
 * this call, because an update before the restart would stop the application.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_library(extension name)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_check_library';

-- For upgrade/privileges.sql: execute a GRANT or REVOKE so that pg_dump takes it for an administrator's change.
CREATE OR REPLACE FUNCTION ruststream_internal.outside_script(command text)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_outside_script';

/*
 * For upgrade/reopening.sql: execute a CREATE TRIGGER on this relation, whichever name the command has.  Citus does not
 * send it to its nodes.  Return false, and create nothing, if that would run code of the relation's owner.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.create_trigger_in_update(relation regclass, command text)
RETURNS boolean
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_create_trigger_in_update';
