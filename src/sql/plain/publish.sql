/*
 * Publishing: an INSERT with the caller's privileges.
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

-- Check the arguments of publish, and return its statement.
CREATE OR REPLACE FUNCTION ruststream_internal.publishing(
	queue regclass, payload text, group_name text, priority bigint, delay interval, headers jsonb, partition_key text,
	run_at timestamptz, unique_key text)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	q ruststream_internal.queue;
	payload_type pg_catalog.regtype;
	missing pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.require('queue', queue);
	-- Wait for a migration, which may rename the table.  LOCK would need the name, and more privileges.
	PERFORM pg_relation_size(queue);
	q := ruststream_internal.queue_found(queue);
	PERFORM ruststream_internal.check_processed_default(queue, q.processed_at_column);
	payload_type := ruststream_internal.column_type(queue, q.payload_column);
	SELECT a.argument INTO missing
		FROM (VALUES
				('group_name', group_name, q.group_column),
				('priority', priority::text, q.priority_column),
				('delay', delay::text, q.retry_after_column),
				('run_at', run_at::text, q.retry_after_column),
				('unique_key', unique_key, q.unique_key_column),
				('headers', headers::text, q.headers_column),
				('partition_key', partition_key, q.partition_key_column),
				('payload', payload, q.payload_column)) AS a (argument, value, column_name)
		WHERE a.value IS NOT NULL AND a.column_name IS NULL;
	IF FOUND THEN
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
	ELSIF jsonb_typeof(headers) <> 'object' OR EXISTS (
		SELECT FROM jsonb_each(CASE WHEN jsonb_typeof(headers) = 'object' THEN headers END) AS h
		WHERE jsonb_typeof(h.value) <> 'string')
	THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'headers must be an object of strings', HINT = 'Write them as {"name": "value"}.';
	ELSIF payload IS NOT NULL AND payload_type <> ALL ('{jsonb,json,text,varchar,bytea}'::regtype[]) THEN
		RAISE datatype_mismatch USING
			MESSAGE = format('the payload column of queue %s is of type %s', queue, payload_type),
			HINT = 'Use INSERT for payloads of this type.';
	END IF;
	run_at := coalesce(run_at, clock_timestamp() + ruststream_internal.duration('delay', delay));
	-- A task without headers gets the column's default, or else an empty object.
	IF headers IS NULL AND ruststream_internal.lacks_default(queue, q.headers_column) THEN
		headers := '{}';
	END IF;
	RETURN (
		SELECT format('INSERT INTO %s AS q %s %s RETURNING q.%I::pg_catalog.text, %s', queue,
			coalesce('(' || string_agg(quote_ident(v.column_name), ', ')
				|| ') SELECT ' || string_agg(quote_literal(v.value), ', '), 'DEFAULT VALUES'),
			CASE WHEN unique_key IS NOT NULL
				THEN ruststream_internal.unless_taken(q, unique_key, group_name, partition_key) END,
			q.id_column, ruststream_internal.is_named(queue))
		FROM (VALUES
				(q.group_column, group_name),
				(q.priority_column, priority::text),
				(q.retry_after_column, ruststream_internal.utc_json(run_at) #>> '{}'),
				(q.unique_key_column, unique_key),
				(q.headers_column, headers::text),
				(q.partition_key_column, partition_key),
				(q.payload_column, CASE WHEN payload_type = 'bytea'::regtype THEN convert_to(payload, 'UTF8')::text
					ELSE payload END)) AS v (column_name, value)
		WHERE v.value IS NOT NULL);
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
	is_queue boolean;
BEGIN
	-- The queue's triggers run with the caller's search path.
	EXECUTE ruststream_internal.publishing(queue, payload::pg_catalog.text, group_name, priority, delay, headers,
		CASE WHEN partition_key IS NOT NULL THEN pg_catalog.concat(partition_key) END, run_at, unique_key)
		INTO id, is_queue;
	IF NOT is_queue THEN
		RAISE serialization_failure USING
			MESSAGE = 'another table has taken the name of the queue',
			HINT = 'Repeat the transaction.';
	END IF;
	PERFORM ruststream_internal.citus_fence();
	RETURN id;
END $$;
