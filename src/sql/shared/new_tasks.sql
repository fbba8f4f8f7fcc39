/*
 * The INSERT of publish_many, which is in publish.sql.  Each edition executes it in its function insert_tasks.
 *
 * unnest is always in a select list, because in FROM it would first copy all tasks to a temporary file.
 */

-- The arguments of publish for one task.  An update runs this file too.
DO $$
BEGIN
	IF to_regtype('ruststream_internal.new_task') IS NULL THEN
		CREATE TYPE ruststream_internal.new_task AS (payload jsonb, group_name text, priority integer, delay interval,
			headers jsonb, partition_key text, run_at timestamptz, unique_key text);
	END IF;
END $$;

/*
 * Combine the arguments of publish_many.  Errors: 22023 the options do not fit the payloads, or have an unknown name.
 * 54000 the result would be too large.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.new_tasks(
	payloads jsonb[], common ruststream_internal.new_task, options jsonb[])
RETURNS ruststream_internal.new_task[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	names CONSTANT pg_catalog.text[] := '{group_name, priority, delay, headers, partition_key, run_at, unique_key}';
BEGIN
	IF cardinality(options) <> coalesce(cardinality(payloads), 0) OR EXISTS (
		SELECT FROM (SELECT unnest(options)) AS o (own)
		WHERE CASE jsonb_typeof(o.own) WHEN 'object' THEN o.own - names <> '{}' ELSE o.own IS NOT NULL END)
	THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'options must have one object of options per payload',
			HINT = format('Use only these names in each object: %s.', array_to_string(names, ', '));
	-- Each task copies the common arguments, and the server checks an array's size only after making all copies.
	ELSIF pg_column_size(common)::bigint * cardinality(payloads) > 1000000000 THEN
		RAISE program_limit_exceeded USING
			MESSAGE = 'the tasks of one call must not exceed 1000000000 bytes', HINT = 'Publish fewer tasks per call.';
	END IF;
	RETURN ARRAY(
		SELECT jsonb_populate_record(ROW(t.payload, common.group_name, common.priority, common.delay, common.headers,
			common.partition_key, common.run_at, common.unique_key)::ruststream_internal.new_task, t.own)
		FROM (SELECT unnest(payloads), unnest(options)) AS t (payload, own));
END $$;

/*
 * Return true if publish would accept each task if it accepts the first, and would name the same columns for each.
 * The numbers must not exceed the limits of check_size and of a delay.  Only publish knows the length of a month.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.are_alike(tasks ruststream_internal.new_task[])
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
	RETURN (
		SELECT ARRAY[count(t.payload), count(t.group_name), count(t.priority), count(t.delay), count(t.headers),
				count(t.partition_key), count(t.run_at), count(t.unique_key)] <@ ARRAY[0, count(*)]
			-- The text of a smaller payload fits, even if it consists of numbers such as 1e100000.
			AND bool_or((pg_column_size(t.payload) > 8000 AND octet_length(t.payload::text) > 100000000)
				OR octet_length(t.headers::text) > 65536 OR octet_length(t.group_name) > 2500
				OR octet_length(t.partition_key) > 2500 OR octet_length(t.unique_key) > 2500
				OR jsonb_typeof(t.headers) <> 'object' OR t.headers @? 'strict $.* ? (@.type() != "string")'
				OR t.delay NOT BETWEEN '0' AND '36500 days' OR date_trunc('month', t.delay) <> '0'
				OR NOT isfinite(t.run_at)) IS NOT TRUE
		FROM (SELECT (u.task).* FROM (SELECT unnest(tasks)) AS u (task)) AS t);
END $$;

/*
 * Return true if one INSERT into this table has the effect of many.  A rule or a BEFORE INSERT trigger (type 7) can
 * skip a row, and the ids would then not fit the tasks.  A policy with a subquery or a user's function, whose OID has
 * at least five digits, may limit the rows of a tenant, but would not see the rows of its own statement.  Citus
 * restricts INSERT .. SELECT.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.takes_many_rows(queue regclass)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN to_regclass('pg_catalog.pg_dist_partition') IS NULL AND NOT EXISTS (
		SELECT FROM pg_class AS c
		WHERE c.oid = ANY (queue::oid || ARRAY(SELECT p.relid::oid FROM pg_partition_tree(queue) AS p))
			AND (c.relkind NOT IN ('r', 'p') OR c.relhasrules
				OR EXISTS (SELECT FROM pg_policy AS p WHERE p.polrelid = c.oid
					AND concat(p.polqual, p.polwithcheck) ~ 'SUBLINK|funcid [0-9]{5}')
				OR EXISTS (SELECT FROM pg_trigger AS t WHERE t.tgrelid = c.oid AND t.tgtype & 7 = 7)));
END $$;

/*
 * Return a statement that adds all tasks of $1 but the first, and returns the array of their ids.  Return NULL if only
 * publish can add them.  The statement names the same columns as publish, so the same defaults and privileges apply.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.insertion(queue regclass, tasks ruststream_internal.new_task[])
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	q ruststream_internal.queue := (SELECT o FROM ruststream_internal.queue AS o WHERE o.relation = queue);
	task ruststream_internal.new_task := tasks[1];
	keys pg_catalog.name[] := '{}'; -- the columns of the unique key's index
	parts pg_catalog.record;
BEGIN
	IF q.relation IS NULL OR NOT ruststream_internal.takes_many_rows(queue) OR NOT ruststream_internal.are_alike(tasks)
	THEN
		RETURN NULL;
	ELSIF task.unique_key IS NOT NULL THEN
		keys := q.unique_key_column || ruststream_internal.unique_key_scope(queue, q.unique_key_column, ARRAY[
			CASE WHEN task.group_name IS NOT NULL THEN q.group_column END,
			CASE WHEN task.partition_key IS NOT NULL THEN q.partition_key_column END]);
	END IF;
	SELECT string_agg(quote_ident(a.attname), ', ') AS columns, string_agg(value, ', ') AS "values",
			string_agg(quote_ident(a.attname), ', ') FILTER (WHERE is_key) AS key_columns,
			-- Sorting by bytes is much faster.
			string_agg(value || CASE WHEN a.attcollation <> 0 THEN ' COLLATE pg_catalog."C"' ELSE '' END, ', ')
				FILTER (WHERE is_key) AS key_values,
			string_agg(format('q.%I OPERATOR(pg_catalog.=) %s', a.attname, value), ' AND ')
				FILTER (WHERE is_key) AS has_key,
			-- We find a task's id by its key, so the column must neither shorten a key nor equate different ones.
			bool_and(y.typnamespace = 'pg_catalog'::regnamespace AND NOT (is_key AND (a.atttypmod >= 0
				OR EXISTS (SELECT FROM pg_collation AS l WHERE l.oid = a.attcollation AND NOT l.collisdeterministic))))
				AS is_ordinary
		INTO parts
		FROM (VALUES (q.group_column, task.group_name IS NOT NULL, 't.group_name'),
			(q.priority_column, task.priority IS NOT NULL, 't.priority'),
			(q.retry_after_column, task.run_at IS NOT NULL, 't.run_at'),
			-- In UTC, each day has 24 hours.
			(q.retry_after_column, task.delay IS NOT NULL, '((pg_catalog.clock_timestamp() AT TIME ZONE ''UTC'''
				' OPERATOR(pg_catalog.+) t.delay) AT TIME ZONE ''UTC'')'),
			(q.partition_key_column, task.partition_key IS NOT NULL, 't.partition_key'),
			(q.unique_key_column, task.unique_key IS NOT NULL, 't.unique_key'),
			(q.headers_column, task.headers IS NOT NULL OR ruststream_internal.lacks_default(queue, q.headers_column),
				'coalesce(t.headers, ''{}'')'),
			(q.payload_column, task.payload IS NOT NULL, 't.payload')) AS v (name, is_given, source)
			JOIN pg_attribute AS a ON a.attrelid = queue AND a.attname = v.name AND v.is_given
			JOIN pg_type AS y ON y.oid = ruststream_internal.column_type(queue, v.name),
			format(CASE y.typname WHEN 'bytea' THEN 'pg_catalog.convert_to(%s::pg_catalog.text, ''UTF8'')'
				ELSE '%s::pg_catalog.%I' END, v.source, y.typname) AS value,
			LATERAL (SELECT v.name = ANY (keys)) AS k (is_key);
	IF parts.is_ordinary IS NOT TRUE THEN
		RETURN NULL;
	END IF;
	/*
	 * The result is empty if another table has taken the name.  ON CONFLICT alone would wait for a worker that has
	 * changed the row with the key.  An anti join or a LEFT JOIN could get a quadratic plan from old statistics.
	 */
	RETURN format(CASE WHEN task.unique_key IS NULL THEN $sql$
		WITH added (id) AS (
			INSERT INTO %1$s AS q (%4$s) SELECT %5$s
			FROM (SELECT (u.task).* FROM (SELECT pg_catalog.unnest($1) OFFSET 1) AS u (task)) AS t
			RETURNING q.%3$I::pg_catalog.text)
		SELECT ARRAY(SELECT id FROM added WHERE %1$L::pg_catalog.regclass OPERATOR(pg_catalog.=) %2$L)
		$sql$ ELSE $sql$
		WITH keyed AS (
			SELECT t.n, t.unique_key, t.group_name, t.partition_key, t.n OPERATOR(pg_catalog.>) 1
				AND t.n OPERATOR(pg_catalog.=) pg_catalog.min(t.n) OVER (PARTITION BY %7$s)
				AND NOT EXISTS (SELECT FROM %9$s AS q WHERE %8$s) AS is_new
			FROM (SELECT (u.task).*, u.n
				FROM (SELECT pg_catalog.unnest($1), pg_catalog.generate_subscripts($1, 1)) AS u (task, n)) AS t),
		added AS (
			INSERT INTO %1$s AS q (%4$s) SELECT %5$s
			FROM (SELECT (u.task).*
				FROM (SELECT pg_catalog.unnest($1), pg_catalog.unnest(ARRAY(SELECT is_new FROM keyed ORDER BY n)))
					AS u (task, is_new) WHERE u.is_new) AS t
			ON CONFLICT (%6$s) WHERE %10$I IS NOT NULL DO NOTHING
			RETURNING q.%3$I::pg_catalog.text AS ruststream_id, %6$s)
		SELECT (ARRAY(SELECT q.ruststream_id FROM keyed AS t FULL JOIN added AS q ON t.is_new AND %8$s
			WHERE %1$L::pg_catalog.regclass OPERATOR(pg_catalog.=) %2$L ORDER BY t.n))[2:]
		$sql$ END, queue, queue::oid, q.id_column, parts.columns, parts."values", parts.key_columns, parts.key_values,
		parts.has_key, ruststream_internal.only(queue), q.unique_key_column);
END $$;
