/*
 * What both editions ask of a table with an outcome, a retention or unique keys.  create_queue, attach_queue and
 * publish call these functions with columns that they have checked.  None of them runs a user's code.
 */

-- Return the columns that decide a row's partition or shard, with NULL for an expression.
CREATE OR REPLACE FUNCTION ruststream_internal.dividing_columns(relation regclass)
RETURNS name[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.citus_kind(relation) = 'distributed table' THEN
		RETURN ARRAY(SELECT column_to_column_name(p.logicalrelid, p.partkey)::name
			FROM pg_dist_partition AS p WHERE p.logicalrelid = relation);
	END IF;
	RETURN ARRAY(SELECT DISTINCT a.attname
		FROM pg_partitioned_table AS p CROSS JOIN unnest(p.partattrs) AS k (number)
			LEFT JOIN pg_attribute AS a ON a.attrelid = p.partrelid AND a.attnum = k.number
		WHERE p.partrelid = ANY (ruststream_internal.tree(relation)) ORDER BY 1);
END $$;

/*
 * Return the indexes for ended rows and unique keys that a table lacks.  "purpose" is prune, dead or unique, and
 * "definition" follows the table's name in CREATE INDEX.
 *
 * The first two are recognized by the columns that they use, because a mistake would only cost time.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.missing_history_indexes(queue ruststream_internal.queue)
RETURNS TABLE (purpose text, definition text)
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	is_ended pg_catalog.text := quote_ident(queue.processed_at_column) || ' IS NOT NULL';
	has_key pg_catalog.text := quote_ident(queue.unique_key_column) || ' IS NOT NULL';
	dead_columns pg_catalog.name[] := array_remove(ARRAY[queue.group_column, queue.id_column], NULL);
	key_columns pg_catalog.name[] := queue.unique_key_column
		|| array_remove(ruststream_internal.dividing_columns(queue.relation), queue.unique_key_column);
BEGIN
	-- At repeatable read, the snapshot shows neither the table nor the indexes of a concurrent create_queue.
	IF NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = queue.relation) THEN
		RETURN;
	END IF;
	RETURN QUERY
	WITH present AS (
		SELECT pg_get_expr(i.indpred, i.indrelid) AS predicate,
			i.indisunique AND i.indimmediate AND NOT i.indnullsnotdistinct AS is_unique,
			ARRAY(SELECT a.attname FROM generate_series(0, i.indnkeyatts - 1) AS n
				LEFT JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[n]
					AND a.attcollation = i.indcollation[n]
				ORDER BY n) AS columns,
			EXISTS (SELECT FROM pg_depend AS d
				JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = d.refobjsubid
				WHERE d.classid = c.tableoid AND d.objid = c.oid AND a.attname = queue.outcome_column) AS uses_outcome
		FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid JOIN pg_am AS m ON m.oid = c.relam
		WHERE i.indrelid = queue.relation AND i.indisvalid AND m.amname = 'btree'
	), missing (purpose, columns, predicate) AS (
		SELECT 'prune', ARRAY[queue.processed_at_column],
			-- Pruning cannot say IS DISTINCT FROM, which would find its operator through the user's search path.
			concat(is_ended, ' AND (' || quote_ident(queue.outcome_column) || ' IS NULL OR '
				|| quote_ident(queue.outcome_column) || ' <> ''dead'')')
		WHERE queue.retention IS NOT NULL AND NOT EXISTS (SELECT FROM present AS p
			WHERE p.columns[1] = queue.processed_at_column
				AND (p.predicate IS NULL OR p.predicate = '(' || is_ended || ')' OR p.uses_outcome))
		UNION ALL
		SELECT 'dead', dead_columns, is_ended || ' AND ' || quote_ident(queue.outcome_column) || ' = ''dead'''
		WHERE queue.outcome_column IS NOT NULL AND NOT EXISTS (SELECT FROM present AS p
			WHERE p.columns = dead_columns AND p.predicate IS NOT NULL AND p.uses_outcome)
		UNION ALL
		SELECT 'unique', key_columns, has_key
		WHERE queue.unique_key_column IS NOT NULL AND NOT EXISTS (SELECT FROM present AS p
			WHERE p.is_unique AND p.columns[1] = queue.unique_key_column AND p.columns <@ key_columns
				AND (p.predicate IS NULL OR p.predicate = '(' || has_key || ')')))
	SELECT m.purpose,
		format('(%s) WHERE %s', (SELECT string_agg(quote_ident(c), ', ') FROM unnest(m.columns) AS c), m.predicate)
	FROM missing AS m;
END $$;

/*
 * Return the commands that add these indexes to a table of create_queue, or NULL if it has them.  It gets the index for
 * pruning even without a retention, so that setting one later needs no index build on a large table.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.history_index_commands(queue ruststream_internal.queue)
RETURNS text[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	queue.retention := '0';
	RETURN (SELECT array_agg(format('CREATE %sINDEX ON %s %s',
			CASE m.purpose WHEN 'unique' THEN 'UNIQUE ' END, queue.relation, m.definition))
		FROM ruststream_internal.missing_history_indexes(queue) AS m);
END $$;

/*
 * Return the storage parameters of a table of create_queue.  By default, autovacuum waits until a fifth of all rows
 * have changed, and may skip the indexes.  Beside a long history, claims would then step over many obsolete entries.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.storage_parameters()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT 'autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 1000, vacuum_index_cleanup = on';
$$;

-- Refuse a retention that cannot be applied.  Subtracting it from the present time must not overflow.
CREATE OR REPLACE FUNCTION ruststream_internal.check_retention(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue.retention NOT BETWEEN '0' AND '1000 years' THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'retention must be between 0 and 1000 years',
			HINT = 'Use ''0'' to delete ended tasks immediately, or NULL to keep them.';
	ELSIF queue.retention IS NOT NULL AND queue.processed_at_column IS NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'retention needs a processed_at column',
			HINT = 'Pass processed_at_column instead of delete_finished, or leave out retention.';
	END IF;
END $$;

/*
 * Return a list of the tables that refer to a table or its partitions with ON DELETE CASCADE, or NULL.  The table
 * itself counts, because it could lose open tasks.  Unlike pg_constraint, pg_trigger has an index for this search.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.cascading_tables(relation regclass)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off -- status calls this for each subscription, and would read all of pg_trigger
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	tree pg_catalog.oid[] := ruststream_internal.tree(relation);
BEGIN
	RETURN (SELECT string_agg(DISTINCT t.tgconstrrelid::regclass::text, ', ') FROM pg_trigger AS t
		WHERE t.tgrelid = ANY (tree) AND t.tgfoid = '"RI_FKey_cascade_del"'::regproc);
END $$;

/*
 * Return true if deleting a task may cascade.  Before version 0.4, a queue that deletes its finished rows needed no
 * consent.  Such a queue keeps running, so the foreign keys that it has count as confirmed.  A restore creates those
 * keys after our rows, so it stores NULL, and decide_cascade replaces that later.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.may_cascade(queue ruststream_internal.queue)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(queue.cascade, ruststream_internal.cascading_tables(queue.relation) IS NOT NULL);
$$;

CREATE OR REPLACE FUNCTION ruststream_internal.decide_cascade(relation regclass)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
UPDATE ruststream_internal.queue AS q SET cascade = ruststream_internal.may_cascade(q)
WHERE q.relation = $1 AND q.cascade IS NULL;
$$;

-- Raise the error for a queue that deletes its finished rows, if that would delete rows of the "referring" tables.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_cascade(relation regclass, referring text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE object_not_in_prerequisite_state USING
		MESSAGE = format('finishing a task of %s would also delete rows of %s', relation, referring),
		DETAIL = 'The queue deletes its finished rows, and a foreign key has ON DELETE CASCADE.',
		HINT = 'Keep the finished rows, or change the foreign key. '
			'To delete the referring rows with their tasks, pass cascade => true to attach_queue.';
END $$;

-- Raise that error if a queue deletes its finished rows, and that would cascade without the owner's consent.
CREATE OR REPLACE FUNCTION ruststream_internal.check_cascade(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	referring pg_catalog.text;
BEGIN
	IF (queue.processed_at_column IS NULL OR queue.retention = '0') AND NOT queue.cascade THEN
		referring := ruststream_internal.cascading_tables(queue.relation);
	END IF;
	IF referring IS NOT NULL THEN
		PERFORM ruststream_internal.refuse_cascade(queue.relation, referring);
	END IF;
END $$;

-- Return the reason and the remedy if pruning would cascade without the owner's consent, or else NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.cascade_refusal(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue.retention IS NOT NULL AND NOT queue.cascade THEN
		RETURN 'ON DELETE CASCADE would also delete rows of ' || ruststream_internal.cascading_tables(queue.relation)
			|| ' (change the foreign key, or pass cascade => true to attach_queue)';
	END IF;
	RETURN NULL;
END $$;

/*
 * Refuse to prune if that would cascade without consent.  The caller has locked the table in ROW EXCLUSIVE mode, so no
 * session can add a foreign key before the DELETE.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_prunable(relation regclass)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := (SELECT q FROM ruststream_internal.queue AS q WHERE q.relation = $1);
	refusal pg_catalog.text := ruststream_internal.cascade_refusal(queue);
BEGIN
	IF refusal IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING MESSAGE = refusal;
	END IF;
END $$;

/*
 * Return the retention that create_queue stores: the requested or the present one, whichever is longer.  Otherwise, a
 * deployment that repeats the call would delete the history that an operator has decided to keep.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.longer_retention(
	old ruststream_internal.queue, new ruststream_internal.queue)
RETURNS interval
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.check_retention(new);
	IF old.relation IS NULL OR new.retention IS NULL OR new.retention >= old.retention THEN
		RETURN new.retention;
	END IF;
	RAISE NOTICE 'queue % keeps its longer retention', new.relation USING
		HINT = 'To shorten it, copy its call of attach_queue from ruststream.definitions(), and set retention there.';
	RETURN old.retention;
END $$;

/*
 * Refuse unique keys if two tasks with one key would get into different partitions or shards, because each of these has
 * its own index.  So only a value that the publisher repeats, such as a tenant, may divide the table.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_unique_key(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	divider pg_catalog.text;
BEGIN
	SELECT coalesce('column ' || quote_ident(c.name), 'an expression') INTO divider
	FROM unnest(ruststream_internal.dividing_columns(queue.relation)) AS c (name)
		LEFT JOIN pg_attribute AS a ON a.attrelid = queue.relation AND a.attname = c.name
		LEFT JOIN pg_type AS t ON t.oid = a.atttypid
	WHERE c.name IS NULL OR t.typcategory = 'D' -- dates and times
		OR c.name IN (queue.id_column, queue.attempt_column, queue.outcome_column, queue.headers_column);
	IF FOUND THEN
		RAISE feature_not_supported USING
			MESSAGE = format('table %s cannot have unique keys, because it is divided by %s', queue.relation, divider),
			DETAIL = 'A unique index cannot find a duplicate in another partition or shard.',
			HINT = 'Divide the table by the unique key or by a tenant, or leave out the unique key.';
	END IF;
END $$;

-- Warn if a foreign key cascades without consent, because that stops pruning.
CREATE OR REPLACE FUNCTION ruststream_internal.warn_of_cascade(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	referring pg_catalog.text := ruststream_internal.cascading_tables(queue.relation);
BEGIN
	IF queue.retention IS NOT NULL AND NOT queue.cascade AND referring IS NOT NULL THEN
		RAISE WARNING 'queue % keeps its expired rows', queue.relation USING
			DETAIL = format('ON DELETE CASCADE would also delete rows of %s.', referring),
			HINT = 'Change the foreign key, or pass cascade => true to attach_queue.';
	END IF;
END $$;

-- Make all checks of this file for a table that is being attached.  Only the unique index is required.
CREATE OR REPLACE FUNCTION ruststream_internal.check_history(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	-- A partitioned table refuses CONCURRENTLY.
	on_table pg_catalog.text := (SELECT concat(CASE c.relkind WHEN 'r' THEN 'CONCURRENTLY ' END, 'ON ', queue.relation)
		FROM pg_class AS c WHERE c.oid = queue.relation);
	missing pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.check_retention(queue);
	PERFORM ruststream_internal.check_cascade(queue);
	IF num_nonnulls(queue.outcome_column, queue.unique_key_column, queue.retention) = 0 THEN
		RETURN;
	END IF;
	PERFORM ruststream_internal.warn_of_cascade(queue);
	IF queue.unique_key_column IS NOT NULL THEN
		PERFORM ruststream_internal.check_unique_key(queue);
	END IF;
	FOR missing IN SELECT * FROM ruststream_internal.missing_history_indexes(queue) LOOP
		IF missing.purpose = 'unique' THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = format('unique_key column %I of table %s is not unique',
					queue.unique_key_column, queue.relation),
				HINT = format('Run CREATE UNIQUE INDEX %s %s.', on_table, missing.definition);
		END IF;
		RAISE WARNING USING
			MESSAGE = format('queue %s has no index that finds its %s tasks',
				queue.relation, CASE missing.purpose WHEN 'prune' THEN 'expired' ELSE 'dead' END),
			DETAIL = 'Without it, each search for them reads the whole table.',
			HINT = format('Run CREATE INDEX %s %s.', on_table, missing.definition);
	END LOOP;
END $$;

/*
 * Record a failure to prune, so that status shows it as last_error.  It replaces the previous such record, because one
 * per minute would push the errors of tasks out of the history.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.record_prune_failure(subscription_id integer, cause text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	DELETE FROM ruststream_internal.failure_history AS f WHERE f.id = ANY (ARRAY(
		SELECT o.id FROM ruststream_internal.failure_history AS o
		WHERE o.subscription_id = $1 AND o.row_id IS NULL AND o.context = 'pruning' FOR UPDATE SKIP LOCKED));
	INSERT INTO ruststream_internal.failure_history (
		at, subscription_id, subscription, queue, sqlstate, message, hint, context)
	SELECT clock_timestamp(), s.id, s.name, s.queue, '01000',
		'could not delete expired rows: ' || ruststream_internal.left(cause, 1024),
		'Fix that cause, or attach the queue without a retention. '
			'Copy the whole call of attach_queue from ruststream.definitions().', 'pruning'
	FROM ruststream_internal.subscription AS s WHERE s.id = $1;
EXCEPTION
	WHEN serialization_failure THEN
		NULL; -- at repeatable read, another session has replaced the record
END $$;

/*
 * Return the other columns of the unique key's index, as on a partitioned table.  A key is unique among the rows that
 * agree in them.  "given" has the group and partition key columns for which publish has a value.
 *
 * Errors: 55000 the table has no such index.  0A000 each index has a column without such a value, so publish could not
 * look for the key.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unique_key_scope(queue regclass, unique_key name, given name[])
RETURNS name[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	scope pg_catalog.name[];
BEGIN
	SELECT array_remove(c.names, unique_key) INTO scope
		FROM pg_index AS i CROSS JOIN LATERAL (
			SELECT array_agg(a.attname ORDER BY a.attnum) FROM pg_attribute AS a
			WHERE a.attrelid = queue AND a.attnum = ANY (i.indkey[:i.indnkeyatts - 1])) AS c (names)
		WHERE i.indrelid = queue AND i.indisunique AND i.indimmediate AND i.indisvalid AND i.indexprs IS NULL
			AND unique_key = ANY (c.names)
			AND (i.indpred IS NULL OR pg_get_expr(i.indpred, i.indrelid) = format('(%I IS NOT NULL)', unique_key))
		ORDER BY c.names <@ (given || unique_key) DESC, i.indnkeyatts LIMIT 1;
	-- At repeatable read, the snapshot shows neither the column nor the index of a concurrent create_queue.
	IF NOT FOUND AND EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = queue AND a.attname = unique_key) THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('unique_key column %I of table %s is not unique', unique_key, queue),
			HINT = 'Repeat create_queue, which creates the unique index, or attach_queue, which prints its command.';
	ELSIF NOT scope <@ given THEN
		RAISE feature_not_supported USING
			MESSAGE = format('a unique key of queue %s needs a value for %s', queue, array_to_string(scope, ', ')),
			DETAIL = 'The unique index has these columns, too.',
			HINT = 'Pass them as group_name or partition_key, or use INSERT .. ON CONFLICT DO NOTHING.';
	END IF;
	RETURN coalesce(scope, '{}');
END $$;
