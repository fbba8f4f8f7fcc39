/*
 * The rules of both editions for creating a queue, and for changing it while it has subscriptions.
 */

-- Return a table's name for a statement.  The rows of inheritance children are not part of a queue.
CREATE OR REPLACE FUNCTION ruststream_internal.only(relation oid)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT CASE c.relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || c.oid::regclass
		FROM pg_class AS c WHERE c.oid = relation);
END $$;

-- Return 0 if the server does not show its identifier to the caller.
CREATE OR REPLACE FUNCTION ruststream_internal.system_identifier()
RETURNS bigint
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (pg_control_system()).system_identifier;
EXCEPTION
	WHEN insufficient_privilege THEN
		RETURN 0;
END $$;

/*
 * Return the numbers by which we tell a renamed column from a replaced one.  A restore can renumber columns,
 * so the numbers are valid only for their origin.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.column_numbers(queue ruststream_internal.queue)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT jsonb_build_object(
			'origin', ARRAY[ruststream_internal.system_identifier(), queue.relation::bigint],
			'processed_at_column', min(a.attnum) FILTER (WHERE a.attname = queue.processed_at_column),
			'outcome_column', min(a.attnum) FILTER (WHERE a.attname = queue.outcome_column),
			'group_column', min(a.attnum) FILTER (WHERE a.attname = queue.group_column))
		FROM pg_attribute AS a WHERE a.attrelid = queue.relation);
END $$;

/*
 * Raise 40001 unless the transaction's snapshot shows the present columns of a table.  Call this before you attach the
 * table, because our queries of the catalogs would otherwise give the queue wrong column numbers.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.require_current_columns(relation regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	visible pg_catalog.text[] := ARRAY(
		SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attnum > 0 ORDER BY a.attnum);
BEGIN
	-- pg_identify_object_as_address ignores the snapshot.  Ask for one more column, which may have been added.
	IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') AND EXISTS (
		SELECT FROM generate_series(1, cardinality(visible) + 1) AS n,
			pg_identify_object_as_address('pg_class'::regclass, relation, n) AS present
		WHERE present.object_names[3] IS DISTINCT FROM visible[n])
	THEN
		RAISE serialization_failure USING
			MESSAGE = format('table %s was created or altered by a concurrent transaction', relation),
			HINT = 'Repeat the transaction.';
	END IF;
END $$;

/*
 * Refuse to change the columns by which deliveries find and lock their rows.  Otherwise, a delivery with the new
 * description could take a row that a delivery with the old description is handling.  A column that the table no longer
 * has may be replaced, because it was renamed or dropped, and so the old description cannot deliver.
 *
 * Also refuse to change the columns that say which rows are the tasks of a subscription.  A queue that has deleted its
 * finished rows may begin to keep them, because no finished row becomes a task again.  Likewise, a queue may gain an
 * outcome column, but not lose it, because its dead tasks would then be pruned.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_protection(
	old ruststream_internal.queue, new ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	relation pg_catalog.regclass := new.relation;
	piece pg_catalog.text := '[{][{]|[}][}]|[{]([^{}]*)[}]'; -- a literal brace, or a column
	changed pg_catalog.text;
BEGIN
	IF regexp_split_to_array(old.lock_key, piece) IS DISTINCT FROM regexp_split_to_array(new.lock_key, piece)
	OR EXISTS (
		SELECT FROM unnest(
			ARRAY[old.id_column, old.locked_until_column]
				|| ARRAY(SELECT m[1]::name FROM regexp_matches(old.lock_key, piece, 'g') AS m),
			ARRAY[new.id_column, new.locked_until_column]
				|| ARRAY(SELECT m[1]::name FROM regexp_matches(new.lock_key, piece, 'g') AS m)
		) AS c (old_name, new_name)
		WHERE c.old_name IS DISTINCT FROM c.new_name AND (num_nulls(c.old_name, c.new_name) > 0
			OR EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attname = c.old_name)))
	THEN
		RAISE object_in_use USING
			MESSAGE = format('queue %s has subscriptions', relation),
			DETAIL = 'Its id_column, locked_until_column and lock_key cannot change, '
				'because a row that is being handled could be handled twice.',
			HINT = 'Detach the queue first.  That deletes its subscriptions.';
	END IF;
	SELECT c.argument INTO changed
	FROM (VALUES
		('processed_at_column', coalesce(old.processed_at_column, new.processed_at_column), new.processed_at_column),
		('outcome_column', coalesce(old.outcome_column, new.outcome_column), new.outcome_column),
		('group_column', old.group_column, new.group_column)) AS c (argument, old_name, new_name)
		LEFT JOIN pg_attribute AS present ON present.attrelid = relation AND NOT present.attisdropped
			AND present.attnum = (old.column_numbers ->> c.argument)::smallint
	WHERE CASE
		WHEN c.old_name IS NULL OR c.new_name IS NULL THEN c.old_name IS DISTINCT FROM c.new_name
		-- The caller reports that the old name no longer exists.
		WHEN c.new_name = c.old_name AND new.column_numbers ->> c.argument IS NULL THEN false
		WHEN old.column_numbers -> 'origin' = new.column_numbers -> 'origin'
			THEN c.new_name <> coalesce(present.attname, c.old_name)
		-- In a restored copy, assume that a missing column was renamed.
		ELSE c.new_name <> c.old_name
			AND EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attname = c.old_name)
	END;
	IF changed = 'outcome_column' THEN
		RAISE object_in_use USING
			MESSAGE = format('cannot change the outcome_column of queue %s, which has subscriptions', relation),
			DETAIL = 'Its dead tasks would count as completed.',
			HINT = 'Pass the same column again. To replace it, unsubscribe first.';
	ELSIF changed IS NOT NULL THEN
		RAISE object_in_use USING
			MESSAGE = format('cannot change the %s of queue %s, which has subscriptions', changed, relation),
			DETAIL = 'All subscriptions of a table use the same columns, so they would repeat or miss tasks.',
			HINT = 'Give a second job its own queue, as the recipe examples/two-jobs.sql shows. '
				'To replace the column, unsubscribe first.';
	END IF;
END $$;

/*
 * Return a row for each of the two columns whose name is not NULL, with the type and the default that we recommend,
 * and a value for existing rows.  A priority keeps its default, because another would change which tasks are urgent.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.order_columns(relation regclass, priority name, retry_after name)
RETURNS TABLE (role text, column_name name, type text, for_new_rows text, for_old_rows text)
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT 'priority', priority, 'integer', usual, usual
FROM coalesce((
	SELECT pg_get_expr(d.adbin, d.adrelid)
	FROM pg_attribute AS a JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
	WHERE a.attrelid = relation AND a.attname = priority), '0') AS usual
WHERE priority IS NOT NULL
UNION ALL
SELECT 'retry_after', retry_after, 'timestamptz', 'pg_catalog.clock_timestamp()', 'pg_catalog.now()'
WHERE retry_after IS NOT NULL;
$$;

/*
 * Refuse these columns, which allow NULL.  Either name can be NULL.  No command of the hint reads or rewrites the table
 * while it blocks other sessions.  A volatile default for a new column would, and so would SET NOT NULL without the
 * check.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_nullable(relation regclass, priority name, retry_after name)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	c pg_catalog.record;
	names pg_catalog.text;
	hint pg_catalog.text;
BEGIN
	FOR c IN SELECT * FROM ruststream_internal.order_columns(relation, priority, retry_after) LOOP
		names := concat_ws(' and ', names, format('%s column %I', c.role, c.column_name));
		hint := concat_ws(E'\n', hint, format(
			'Make column %2$I NOT NULL. Statements that write an explicit NULL then fail. '
			'Commit each of these commands separately, and on a large table run the UPDATE in batches: '
			'ALTER TABLE %1$s ALTER %2$I SET DEFAULT %3$s; '
			'UPDATE %1$s SET %2$I = %4$s WHERE %2$I IS NULL; '
			'ALTER TABLE %1$s ADD CONSTRAINT ruststream_filled CHECK (%2$I IS NOT NULL) NOT VALID; '
			'ALTER TABLE %1$s VALIDATE CONSTRAINT ruststream_filled; '
			'ALTER TABLE %1$s ALTER %2$I SET NOT NULL; '
			'ALTER TABLE %1$s DROP CONSTRAINT ruststream_filled; '
			'Or add a new column, which rewrites no row, and name it in %5$s_column: '
			'ALTER TABLE %1$s ADD task_%5$s %6$s NOT NULL DEFAULT %4$s;'
			|| CASE c.role WHEN 'retry_after' THEN ' ALTER TABLE %1$s ALTER task_%5$s SET DEFAULT %3$s;' ELSE '' END
			|| ' Workers then ignore the old column, so first copy its values for the waiting tasks.',
			relation, c.column_name, c.for_new_rows, c.for_old_rows, c.role, c.type));
	END LOOP;
	IF FOUND THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('%s of table %s must be NOT NULL', names, relation),
			DETAIL = 'Tasks are ordered by priority and time, so each task needs a value.',
			HINT = hint;
	END IF;
END $$;

-- Return the remedy that ruststream.why offers for the error of refuse_nullable.
CREATE OR REPLACE FUNCTION ruststream_internal.nullable_remedy(relation regclass, priority name, retry_after name)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT string_agg(format('UPDATE %1$s SET %2$I = %3$s WHERE %2$I IS NULL; ALTER TABLE %1$s ALTER %2$I SET NOT NULL',
	relation, c.column_name, c.for_old_rows), '; ' ORDER BY c.role)
FROM ruststream_internal.order_columns(relation, priority, retry_after) AS c;
$$;

-- Return true if the column exists, and would be NULL when an INSERT omits it.  A domain can have a default, too.
CREATE OR REPLACE FUNCTION ruststream_internal.lacks_default(relation regclass, column_name name)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN EXISTS (SELECT FROM pg_attribute AS a JOIN pg_type AS t ON t.oid = a.atttypid
		WHERE a.attrelid = relation AND a.attname = column_name
			AND NOT a.atthasdef AND a.attidentity = '' AND t.typdefault IS NULL);
END $$;

-- Warn if one of these columns has no default.  That is no error, because the application may always give a value.
CREATE OR REPLACE FUNCTION ruststream_internal.warn_of_no_default(relation regclass, priority name, retry_after name)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	c pg_catalog.record;
BEGIN
	FOR c IN SELECT * FROM ruststream_internal.order_columns(relation, priority, retry_after) LOOP
		CONTINUE WHEN NOT ruststream_internal.lacks_default(relation, c.column_name);
		RAISE WARNING USING
			MESSAGE = format('%s column %I of table %s has no default', c.role, c.column_name, relation),
			DETAIL = 'ruststream.publish and INSERT fail if they omit its value.',
			HINT = format('Run ALTER TABLE %s ALTER %I SET DEFAULT %s.', relation, c.column_name, c.for_new_rows);
	END LOOP;
END $$;

/*
 * Return true if the default of a column is a literal.  Evaluating the default instead could run a user's code.
 * Without a table, pg_get_expr waits for no lock.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.has_constant_default(relation regclass, column_name name)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT starts_with(pg_get_expr(d.adbin, 0), '''')
		FROM pg_attribute AS a JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
		WHERE a.attrelid = relation AND a.attname = column_name AND a.attgenerated = '') IS TRUE;
END $$;

-- Warn if the default of a retry_after column is a literal.
CREATE OR REPLACE FUNCTION ruststream_internal.warn_of_constant_time(relation regclass, column_name name)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.has_constant_default(relation, column_name) THEN
		RAISE WARNING USING
			MESSAGE = format('retry_after column %I of table %s has a constant default', column_name, relation),
			DETAIL = 'Retries and delayed tasks wait for as long as there are new tasks.',
			HINT = format('Run ALTER TABLE %s ALTER %I SET DEFAULT clock_timestamp().', relation, column_name);
	END IF;
END $$;

-- Return the type of a column.  For a domain, return its base type.
CREATE OR REPLACE FUNCTION ruststream_internal.column_type(relation regclass, name name)
RETURNS regtype
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	type pg_catalog.regtype := (SELECT a.atttypid FROM pg_attribute AS a
		WHERE a.attrelid = relation AND a.attname = name AND a.attnum > 0 AND NOT a.attisdropped);
	base pg_catalog.regtype;
BEGIN
	-- The base type of a domain can be another domain.
	LOOP
		SELECT t.typbasetype INTO base FROM pg_type AS t WHERE t.oid = type AND t.typtype = 'd';
		EXIT WHEN NOT FOUND;
		type := base;
	END LOOP;
	RETURN type;
END $$;

-- Return true if an index has this column at this place, counted from 0, and compares it as our statements do.
CREATE OR REPLACE FUNCTION ruststream_internal.index_compares(i pg_catalog.pg_index, place integer, column_name name)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
	RETURN EXISTS (SELECT FROM pg_attribute AS a
		WHERE a.attrelid = i.indrelid AND a.attname = column_name AND a.attnum = i.indkey[place]
			AND a.attcollation = i.indcollation[place]
			AND (SELECT o.opcfamily FROM pg_opclass AS o WHERE o.oid = i.indclass[place]) = (
				SELECT o.opcfamily FROM pg_opclass AS o JOIN pg_am AS m ON m.oid = o.opcmethod
				WHERE m.amname = 'btree' AND o.opcdefault
					AND o.opcintype = (SELECT coalesce(
						nullif(ruststream_internal.column_type(a.attrelid, a.attname), 'varchar'::regtype),
						'text'::regtype))));
END $$;

-- Return the CREATE INDEX that we advise.  CONCURRENTLY blocks no writer, but a partitioned table refuses it.
CREATE OR REPLACE FUNCTION ruststream_internal.index_remedy(relation regclass, definition text)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('CREATE INDEX %sON %s %s', CASE WHEN c.relkind <> 'p' THEN 'CONCURRENTLY ' END, relation, definition)
FROM pg_class AS c WHERE c.oid = relation;
$$;

/*
 * Return true for a table of create_queue.  We recognize it by its columns and a storage parameter, because a dump may
 * lack our rows.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_created_queue(relation regclass)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (SELECT FROM pg_class AS c, pg_options_to_table(c.reloptions) AS o
		WHERE c.oid = relation AND o.option_name = 'vacuum_index_cleanup')
	AND '{id, priority, retry_after, attempt, processed_at, outcome, published_at, headers, payload}' <@ ARRAY(
		SELECT a.attname FROM pg_attribute AS a
		WHERE a.attrelid = relation AND (a.attname <> 'id' OR a.attidentity <> ''));
$$;

/*
 * Return the command for the delay index, by which claims jump over the partition keys whose rows all wait.  It sorts
 * delayed rows by their time, and the others by their key.  The table must be one of create_queue, and have keys.
 *
 * The first condition is always true.  It keeps the planner from scanning this index for the rows of one key.
 * Claims also work without this index, so attach_queue does not ask for it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.delay_index(relation regclass)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	present pg_catalog.name[] := ARRAY(SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = relation);
BEGIN
	RETURN format('CREATE INDEX ON %s (%s%s, partition_key) WHERE %3$s IS NOT NULL AND partition_key IS NOT NULL'
			' AND processed_at IS NULL',
		relation, CASE WHEN 'group_name' = ANY (present) THEN 'group_name, ' END,
		'(CASE WHEN retry_after OPERATOR(pg_catalog.>) published_at THEN retry_after ELSE ''-infinity'' END)');
END $$;

/*
 * Keep workers_per_key the same in all subscriptions of a queue.  Call this before the subscription "name" is stored
 * with that setting.  If others differ, raise 22023, or with changes_all change them and return true.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.agree_on_workers_per_key(
	name text, queue regclass, workers_per_key integer, changes_all boolean)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	before integer := (SELECT s.workers_per_key FROM ruststream_internal.subscription AS s WHERE s.name = $1);
	other pg_catalog.record;
BEGIN
	-- Only new subscriptions with the default need not wait for each other.
	IF before = workers_per_key THEN
		RETURN false;
	ELSIF before IS NULL AND workers_per_key = 1 THEN
		PERFORM FROM ruststream_internal.queue AS q WHERE q.relation = $2 FOR KEY SHARE;
	ELSE
		PERFORM FROM ruststream_internal.queue AS q WHERE q.relation = $2 FOR UPDATE;
	END IF;
	SELECT s.name, s.workers_per_key, s.coalescing INTO other FROM ruststream_internal.subscription AS s
		WHERE s.queue = $2 AND s.name <> $1 AND s.workers_per_key <> $3 ORDER BY NOT s.coalescing, s.id LIMIT 1;
	IF NOT FOUND THEN
		RETURN false;
	ELSIF other.coalescing THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'workers_per_key cannot be combined with coalescing',
			DETAIL = format('Subscription "%s" of the same queue has coalescing.', other.name),
			HINT = 'Leave out one of the two, or use two queues.';
	ELSIF NOT changes_all THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('all subscriptions of queue %s must have the same workers_per_key', queue),
			DETAIL = format('Subscription "%s" has %s.', other.name, other.workers_per_key),
			HINT = format('Pass workers_per_key => %s, or first change it for all of them with '
				'ruststream.alter_subscription(%L, workers_per_key => %s).',
				other.workers_per_key, other.name, workers_per_key);
	END IF;
	UPDATE ruststream_internal.subscription AS s SET workers_per_key = $3 WHERE s.queue = $2 AND s.name <> $1;
	RETURN true;
END $$;

-- Return a table and its partitions or inheritance children.  Unlike pg_partition_tree, this takes no locks.
CREATE OR REPLACE FUNCTION ruststream_internal.tree(relation oid)
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tree pg_catalog.oid[] := '{}';
	level pg_catalog.oid[] := ARRAY[relation];
BEGIN
	WHILE level <> '{}' LOOP
		tree := tree || level;
		level := ARRAY(SELECT i.inhrelid FROM pg_inherits AS i WHERE i.inhparent = ANY (level) ORDER BY 1);
	END LOOP;
	RETURN tree;
END $$;

-- Return the present schema and name of a table, whatever the snapshot, or NULL if it was dropped.
CREATE OR REPLACE FUNCTION ruststream_internal.schema_and_name(relation regclass)
RETURNS name[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (pg_identify_object_as_address('pg_class'::regclass, relation, 0)).object_names;
END $$;

/*
 * Store the present name of a renamed queue, so that status notices if another table takes that name later.  Call this
 * when "subscriber" subscribes.  Keep a name that is already taken, if status reports that for other subscriptions.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_queue_name(subscriber text, queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	stored pg_catalog.name[] := (SELECT q.attached_as FROM ruststream_internal.queue AS q WHERE q.relation = $2);
	present pg_catalog.name[] := ruststream_internal.schema_and_name(queue);
BEGIN
	IF stored <> present AND NOT EXISTS (SELECT FROM pg_tables AS t, ruststream_internal.subscription AS s
		WHERE t.schemaname = stored[1] AND t.tablename = stored[2] AND s.queue = $2 AND s.name <> subscriber)
	THEN
		UPDATE ruststream_internal.queue AS q SET attached_as = present WHERE q.relation = $2;
	END IF;
END $$;

/*
 * Report that the rows of a new queue become tasks, unless its files are empty.  Do not search for unfinished rows,
 * because that could read the whole table while its writers wait.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.report_old_rows(queue regclass, processed_at_column name)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF NOT EXISTS (SELECT FROM unnest(ruststream_internal.tree(queue)) AS t WHERE pg_relation_size(t) > 0) THEN
		RETURN;
	ELSIF processed_at_column IS NULL THEN
		RAISE NOTICE 'existing rows of table % become tasks, and are deleted when they are finished', queue USING
			HINT = 'To keep them, attach the table with processed_at_column before you subscribe.';
	ELSE
		RAISE NOTICE 'existing rows of table % become tasks if their "%" is null', queue, processed_at_column USING
			HINT = 'To skip old rows, set that column before you subscribe.';
	END IF;
END $$;
