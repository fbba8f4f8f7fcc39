/*
 * Publishing: an INSERT with the caller's privileges.
 *
 * Twin: src/backend/api/manage/publish.c
 */

/*
 * Return the clauses that keep an INSERT .. SELECT from adding a duplicate.  ON CONFLICT alone would wait for a worker
 * that has changed the other row, or raise 40001 at repeatable read.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unless_taken(
	q ruststream_internal.queue, unique_key text, group_name text, partition_key text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	scope pg_catalog.name[] := ruststream_internal.unique_key_scope(q.relation, q.unique_key_column, ARRAY[
		CASE WHEN group_name IS NOT NULL THEN q.group_column END,
		CASE WHEN partition_key IS NOT NULL THEN q.partition_key_column END]);
BEGIN
	RETURN (
		SELECT format(
			'WHERE NOT EXISTS (SELECT FROM %s AS t WHERE %s) ON CONFLICT (%s) WHERE %I IS NOT NULL DO NOTHING',
			ruststream_internal.only(q.relation),
			string_agg(format('t.%I OPERATOR(pg_catalog.=) %L', v.column_name, v.value), ' AND '),
			string_agg(quote_ident(v.column_name), ', '), q.unique_key_column)
		FROM (VALUES (q.unique_key_column, unique_key), (q.group_column, group_name),
			(q.partition_key_column, partition_key)) AS v (column_name, value)
		WHERE v.column_name = ANY (scope || q.unique_key_column));
END $$;

-- Return the first argument of publish for which the queue has no column, or NULL.  The planner inlines this function.
CREATE OR REPLACE FUNCTION ruststream_internal.argument_without_column(
	q ruststream_internal.queue, payload text, group_name text, priority bigint, delay interval, headers jsonb,
	partition_key text, run_at timestamptz, unique_key text)
RETURNS text
LANGUAGE sql IMMUTABLE
RETURN CASE
	WHEN group_name IS NOT NULL AND q.group_column IS NULL THEN 'group_name'
	WHEN priority IS NOT NULL AND q.priority_column IS NULL THEN 'priority'
	WHEN delay IS NOT NULL AND q.retry_after_column IS NULL THEN 'delay'
	WHEN run_at IS NOT NULL AND q.retry_after_column IS NULL THEN 'run_at'
	WHEN unique_key IS NOT NULL AND q.unique_key_column IS NULL THEN 'unique_key'
	WHEN headers IS NOT NULL AND q.headers_column IS NULL THEN 'headers'
	WHEN partition_key IS NOT NULL AND q.partition_key_column IS NULL THEN 'partition_key'
	WHEN payload IS NOT NULL AND q.payload_column IS NULL THEN 'payload' END;

/*
 * Check the arguments of publish, and return its statement.  That returns the task's id and the OID of its table.
 *
 * Each query and each call costs about a tenth of the INSERT.  So an ordinary task needs only two queries here.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.publishing(
	queue regclass, payload text, group_name text, priority bigint, delay interval, headers jsonb, partition_key text,
	run_at timestamptz, unique_key text)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	-- Wait for a migration, which may rename the table.  LOCK would need the name, and more privileges.
	ignored bigint := pg_relation_size(queue);
	q ruststream_internal.queue;
	attribute pg_catalog.record;
	payload_type pg_catalog.regtype;
	missing pg_catalog.text;
	columns pg_catalog.text;
BEGIN
	SELECT o.* INTO q FROM ruststream_internal.queue AS o WHERE o.relation = queue;
	IF NOT FOUND THEN
		PERFORM ruststream_internal.require('queue', queue);
		q := ruststream_internal.queue_found(queue);
	END IF;
	-- A domain has a base type, and can have a default.  No type with an OID below 10000 is a domain.
	FOR attribute IN
		SELECT a.attname AS name, a.atttypid AS type, a.atthasdef AS has_default, a.atttypid >= 10000 AS may_be_domain
		FROM pg_attribute AS a
		WHERE a.attrelid = queue AND a.attname = ANY (ARRAY[q.payload_column, q.processed_at_column, q.headers_column])
	LOOP
		IF attribute.name = q.payload_column THEN
			payload_type := CASE WHEN attribute.may_be_domain
				THEN ruststream_internal.column_type(queue, attribute.name) ELSE attribute.type::regtype END;
		ELSIF attribute.name = q.processed_at_column AND (attribute.has_default OR attribute.may_be_domain) THEN
			PERFORM ruststream_internal.check_processed_default(queue, attribute.name);
		-- A task without headers gets the column's default, or else an empty object.
		ELSIF attribute.name = q.headers_column AND headers IS NULL AND NOT attribute.has_default THEN
			headers := CASE WHEN NOT attribute.may_be_domain
				OR ruststream_internal.lacks_default(queue, attribute.name) THEN '{}' END;
		END IF;
	END LOOP;
	-- Spare an ordinary task the calls.  These numbers must not exceed the limits of check_size.
	IF greatest(octet_length(payload), octet_length(headers::text)) > 65536
		OR greatest(octet_length(group_name), octet_length(partition_key), octet_length(unique_key)) > 2500
	THEN
		PERFORM ruststream_internal.check_size(v.kind, v.value)
		FROM (VALUES ('payload', payload), ('headers', headers::text), ('group', group_name),
			('partition_key', partition_key), ('unique_key', unique_key)) AS v (kind, value);
	END IF;
	missing := ruststream_internal.argument_without_column(
		q, payload, group_name, priority, delay, headers, partition_key, run_at, unique_key);
	IF missing IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('queue %s has no column for %s', queue, missing),
			HINT = format('Leave out %s, or add the column and repeat create_queue or attach_queue with its option.',
				missing);
	ELSIF q.group_column IS NOT NULL AND group_name IS NULL
		AND ruststream_internal.lacks_default(queue, q.group_column)
	THEN
		RAISE null_value_not_allowed USING
			MESSAGE = format('queue %s has groups, so group_name is needed', queue),
			HINT = 'Name the group that the task is for.';
	ELSIF delay IS NOT NULL AND run_at IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'delay and run_at cannot both be given', HINT = 'Leave out one of them.';
	ELSIF NOT isfinite(run_at) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'run_at must be finite', HINT = 'Pass the time at which the task is due.';
	ELSIF jsonb_typeof(headers) <> 'object' OR headers @? 'strict $.* ? (@.type() != "string")' THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'headers must be an object of strings', HINT = 'Write them as {"name": "value"}.';
	ELSIF payload IS NOT NULL AND payload_type <> ALL ('{jsonb,json,text,varchar,bytea}'::regtype[]) THEN
		RAISE datatype_mismatch USING
			MESSAGE = format('the payload column of queue %s is of type %s', queue, payload_type),
			HINT = 'Use INSERT for payloads of this type.';
	END IF;
	run_at := coalesce(run_at, clock_timestamp() + ruststream_internal.task_delay(delay));
	IF payload_type = 'bytea'::regtype THEN
		payload := convert_to(payload, 'UTF8');
	END IF;
	columns := concat_ws(', ',
		CASE WHEN group_name IS NOT NULL THEN quote_ident(q.group_column) END,
		CASE WHEN priority IS NOT NULL THEN quote_ident(q.priority_column) END,
		CASE WHEN run_at IS NOT NULL THEN quote_ident(q.retry_after_column) END,
		CASE WHEN unique_key IS NOT NULL THEN quote_ident(q.unique_key_column) END,
		CASE WHEN headers IS NOT NULL THEN quote_ident(q.headers_column) END,
		CASE WHEN partition_key IS NOT NULL THEN quote_ident(q.partition_key_column) END,
		CASE WHEN payload IS NOT NULL THEN quote_ident(q.payload_column) END);
	-- VALUES is cheaper to plan than SELECT.
	RETURN format('INSERT INTO %s AS q '
			|| CASE WHEN columns = '' THEN 'DEFAULT VALUES'
				WHEN unique_key IS NULL THEN '(%2$s) VALUES (%3$s)'
				ELSE '(%2$s) SELECT %3$s %4$s' END
			|| ' RETURNING q.%5$I::pg_catalog.text, %1$L::pg_catalog.regclass',
		queue, columns,
		concat_ws(', ', quote_literal(group_name), quote_literal(priority::text),
			quote_literal(ruststream_internal.utc_json(run_at) #>> '{}'), quote_literal(unique_key),
			quote_literal(headers::text), quote_literal(partition_key), quote_literal(payload)),
		CASE WHEN unique_key IS NOT NULL
			THEN ruststream_internal.unless_taken(q, unique_key, group_name, partition_key) END,
		q.id_column);
END $$;

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue regclass,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE plpgsql
AS $$
DECLARE
	id pg_catalog.text;
	target pg_catalog.regclass;
BEGIN
	-- The queue's triggers run with the caller's search path.
	EXECUTE ruststream_internal.publishing(queue, payload::pg_catalog.text, group_name, priority, delay, headers,
		CASE WHEN partition_key IS NOT NULL THEN pg_catalog.concat(partition_key) END, run_at, unique_key)
		INTO id, target;
	-- Renaming a schema takes no lock on the table.
	IF target OPERATOR(pg_catalog.<>) queue THEN
		RAISE serialization_failure USING
			MESSAGE = 'another table has taken the name of the queue',
			HINT = 'Repeat the transaction.';
	END IF;
	PERFORM ruststream_internal.citus_fence();
	RETURN id;
END $$;

-- For publish_many: execute the statement of insertion().  Return NULL if there is none.
CREATE OR REPLACE FUNCTION ruststream_internal.insert_tasks(queue regclass, tasks ruststream_internal.new_task[])
RETURNS text[]
LANGUAGE plpgsql
AS $$
DECLARE
	command pg_catalog.text := ruststream_internal.insertion(queue, tasks);
	ids pg_catalog.text[];
BEGIN
	IF command IS NOT NULL THEN
		EXECUTE command INTO ids USING tasks;
	END IF;
	RETURN ids;
END $$;
