/*
 * Publishing: an INSERT with the caller's privileges.
 */

-- Check the arguments of publish, and return its statement.
CREATE OR REPLACE FUNCTION ruststream_internal.publishing(
	queue regclass, payload text, group_name text, priority bigint, delay interval, headers jsonb, partition_key text)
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
	payload_type := ruststream_internal.column_type(queue, q.payload_column);
	SELECT a.argument INTO missing
		FROM (VALUES
				('group_name', group_name, q.group_column),
				('priority', priority::text, q.priority_column),
				('delay', delay::text, q.retry_after_column),
				('headers', headers::text, q.headers_column),
				('partition_key', partition_key, q.partition_key_column),
				('payload', payload, q.payload_column)) AS a (argument, value, column_name)
		WHERE a.value IS NOT NULL AND a.column_name IS NULL;
	IF FOUND THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('queue %s has no column for %s', queue, missing),
			HINT = format('Leave out %s, or attach the queue with such a column.', missing);
	ELSIF q.group_column IS NOT NULL AND group_name IS NULL
		AND ruststream_internal.lacks_default(queue, q.group_column)
	THEN
		RAISE null_value_not_allowed USING
			MESSAGE = format('queue %s has groups, so group_name is needed', queue),
			HINT = 'Name the group that the task is for.';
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
	-- A task without headers gets the column's default, or else an empty object.
	IF headers IS NULL AND ruststream_internal.lacks_default(queue, q.headers_column) THEN
		headers := '{}';
	END IF;
	RETURN (
		SELECT format('INSERT INTO %s AS q %s RETURNING q.%I::pg_catalog.text, %s', queue,
			coalesce('(' || string_agg(quote_ident(v.column_name), ', ')
				|| ') VALUES (' || string_agg(quote_literal(v.value), ', ') || ')', 'DEFAULT VALUES'),
			q.id_column, ruststream_internal.is_named(queue))
		FROM (VALUES
				(q.group_column, group_name),
				(q.priority_column, priority::text),
				(q.retry_after_column,
					ruststream_internal.utc_json(
						clock_timestamp() + ruststream_internal.duration('delay', delay)) #>> '{}'),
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
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE plpgsql
AS $$
DECLARE
	id pg_catalog.text;
	is_queue boolean;
BEGIN
	-- The queue's triggers run with the caller's search path.
	EXECUTE ruststream_internal.publishing(queue, payload::pg_catalog.text, group_name, priority, delay, headers,
		CASE WHEN partition_key IS NOT NULL THEN pg_catalog.concat(partition_key) END) INTO id, is_queue;
	IF NOT is_queue THEN
		RAISE serialization_failure USING
			MESSAGE = 'another table has taken the name of the queue',
			HINT = 'Repeat the transaction.';
	END IF;
	PERFORM ruststream_internal.citus_fence();
	RETURN id;
END $$;
