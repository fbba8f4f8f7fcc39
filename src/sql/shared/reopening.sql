/*
 * The trigger ruststream_reopened, which keeps an application from running a finished task again by accident.
 *
 * An ORM that saves a whole object writes back the NULL that processed_at had when the object was loaded.  The
 * trigger's condition lets all other updates pass without a call, so an ack stays cheap.  That condition keeps
 * PostgreSQL from dropping the column, and from changing its type.
 */

/*
 * Refuse an UPDATE that sets the processed_at of a finished row to NULL, unless it is deliberate.  The arguments are
 * the names of the columns for processed_at and retry_after.  The second is empty if the queue has no such column.
 *
 * This runs as the writer, who may have no privileges on our objects.  So it uses none of them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_reopening()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	rounding CONSTANT interval := '1 s'; -- a column or an ORM may round a time to whole seconds
	has_due boolean := TG_ARGV[1] <> '';
	ended pg_catalog.timestamptz;
	old_due pg_catalog.timestamptz;
	due pg_catalog.timestamptz;
BEGIN
	IF lower(current_setting('ruststream_session.reopen', true)) IN ('on', 'true', 'yes', '1') THEN
		RETURN NEW;
	ELSIF has_due THEN
		BEGIN
			EXECUTE format('SELECT ($1).%1$I, ($1).%2$I, ($2).%2$I', TG_ARGV[0], TG_ARGV[1])
				INTO ended, old_due, due USING OLD, NEW;
		EXCEPTION
			WHEN undefined_column OR data_exception THEN
				-- A column was renamed or replaced, and the queue was not attached again yet.
				RAISE LOG 'ruststream could not read the due time of table %: %', TG_RELID::regclass, SQLERRM
					USING ERRCODE = SQLSTATE;
				has_due := false;
		END;
	END IF;
	/*
	 * A new due time after the task's end shows the intent.  But a stale object can have a future time, if retry_now
	 * has shortened its wait.  So accept a future time only from another trigger, which may repeat a task later.
	 */
	IF (due > old_due OR due + rounding <= old_due) AND due >= ended
		AND (due <= clock_timestamp() + rounding OR pg_trigger_depth() > 1)
	THEN
		RETURN NEW;
	END IF;
	RAISE integrity_constraint_violation USING
		MESSAGE = format('this update would run a finished task of table %s again', TG_RELID::regclass),
		DETAIL = format('It sets column %I to NULL, as an ORM does that saves an object that it has loaded earlier.',
			TG_ARGV[0]),
		HINT = concat('Save only the changed columns. To repeat the task, reset any attempt column. Also ',
			CASE WHEN has_due THEN format('set %I to clock_timestamp(), or ', TG_ARGV[1]) END,
			'run SET LOCAL ruststream_session.reopen = on in the same transaction.',
			CASE WHEN to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL
				THEN ' For a distributed table, first run SET LOCAL citus.propagate_set_commands = local.' END);
END $$;

/*
 * Return true if a queue should have the trigger.  That is a queue that marks finished rows, in a table of the
 * application.  The tables of create_queue belong to no model, so their acks need not pay for the trigger.  We
 * recognize them by a storage parameter and the exact sequence of their columns, which survive a dump.  The names alone
 * would not do, because a model may use them too, and the manual advises that parameter for attached tables.
 * upgrade/lock.sql repeats this rule.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.wants_reopening_trigger(queue ruststream_internal.queue)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (SELECT FROM pg_class AS c
	WHERE c.oid = queue.relation AND c.oid <> 'ruststream.schedule'::regclass AND queue.processed_at_column IS NOT NULL
		AND ('vacuum_index_cleanup=on' = ANY (c.reloptions) AND ARRAY[queue.priority_column, queue.retry_after_column,
			queue.processed_at_column, queue.outcome_column, queue.headers_column, queue.payload_column]
			= '{priority, retry_after, processed_at, outcome, headers, payload}'
			AND (SELECT string_agg(a.attname, ' ' ORDER BY a.attnum) FROM pg_attribute AS a
				WHERE a.attrelid = c.oid AND a.attname NOT IN ('locked_until', 'unique_key') AND NOT a.attisdropped)
			~ ' priority retry_after attempt processed_at outcome published_at headers payload') IS NOT TRUE);
$$;

/*
 * Return the command that creates the trigger, under this name and on this table or shard.
 *
 * An AFTER trigger is cheaper, and sees the changes of the user's triggers.  But it would miss an UPDATE that moves a
 * row to another partition.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.reopening_trigger(
	queue ruststream_internal.queue, name text, relation regclass)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('CREATE OR REPLACE TRIGGER %1$I %2$s UPDATE OF %4$I ON %3$s FOR EACH ROW '
		'WHEN (NEW.%4$I IS NULL AND OLD.%4$I IS NOT NULL) '
		'EXECUTE FUNCTION ruststream_internal.refuse_reopening(%4$L, %5$L)',
	$2, CASE WHEN c.relkind = 'p' OR c.relispartition THEN 'BEFORE' ELSE 'AFTER' END, $3,
	queue.processed_at_column, coalesce(queue.retry_after_column, ''))
FROM pg_class AS c WHERE c.oid = queue.relation;
$$;

/*
 * Return the command that creates, replaces or drops the trigger, so that it fits a description.  Return NULL if
 * nothing has to change.  A disabled trigger stays disabled, and a partition keeps the trigger of its parent.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.reopening_command(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	terminator CONSTANT pg_catalog.bytea := decode('00', 'hex');
	arguments pg_catalog.bytea := convert_to(queue.processed_at_column, getdatabaseencoding()) || terminator
		|| convert_to(coalesce(queue.retry_after_column, ''), getdatabaseencoding()) || terminator;
	number smallint := (SELECT a.attnum FROM pg_attribute AS a
		WHERE a.attrelid = queue.relation AND a.attname = queue.processed_at_column);
	present pg_catalog.record;
BEGIN
	SELECT t.tgparentid <> 0 AS is_inherited, t.tgargs = arguments AND t.tgattr[0] = number AS fits INTO present
	FROM pg_trigger AS t
	WHERE t.tgrelid = queue.relation AND t.tgname = 'ruststream_reopened'
		AND t.tgfoid = 'ruststream_internal.refuse_reopening()'::regprocedure;
	IF present.is_inherited THEN
		RETURN NULL;
	ELSIF NOT ruststream_internal.wants_reopening_trigger(queue) THEN
		RETURN CASE WHEN FOUND THEN format('DROP TRIGGER IF EXISTS ruststream_reopened ON %s', queue.relation) END;
	ELSIF present.fits OR number IS NULL THEN -- without the column, the queue is broken until it is attached again
		RETURN NULL;
	END IF;
	RETURN ruststream_internal.reopening_trigger(queue, 'ruststream_reopened', queue.relation);
END $$;

/*
 * Execute the result of reopening_command.  Only warn if the current role lacks the privilege, because the plain
 * edition's owner need not own the table, and one table must not prevent an update.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.try_reopening_command(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	command pg_catalog.text := ruststream_internal.reopening_command(queue);
	creates boolean := starts_with(command, 'CREATE');
BEGIN
	-- CREATE TRIGGER would wait for the table's lock before it checks the privilege.
	IF creates AND NOT has_table_privilege(queue.relation, 'TRIGGER') THEN
		RAISE insufficient_privilege USING MESSAGE = format('role "%s" lacks the privilege TRIGGER', current_user);
	ELSIF command IS NOT NULL THEN
		EXECUTE command;
	END IF;
EXCEPTION
	WHEN insufficient_privilege THEN
		RAISE WARNING USING
			MESSAGE = format('could not %s trigger ruststream_reopened of table %s: %s',
				CASE WHEN creates THEN 'create' ELSE 'drop' END, queue.relation, SQLERRM),
			DETAIL = 'That trigger keeps an ORM that saves a whole object from running a finished task again.',
			HINT = CASE WHEN creates
				THEN 'Grant the privilege TRIGGER on the table and its partitions, and repeat attach_queue.'
				ELSE 'Let the table''s owner drop it.' END;
END $$;
