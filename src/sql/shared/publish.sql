/*
 * The variants of publish that convert their arguments.
 *
 * PostgreSQL does not convert json to jsonb in a function call, so payloads of type json need a function of
 * their own.  The different types of "queue" keep calls unambiguous.  If the queue and the payload are both
 * literals, PostgreSQL chooses the function that takes text.  If the queue is a regclass and the payload is a
 * literal, it chooses the edition's own function, because a domain is not an exact match.
 */

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue ruststream_internal.queue_name,
	payload json,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2::pg_catalog.jsonb, $3, $4, $5, $6, $7, $8, $9)';

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue text,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2, $3, $4, $5, $6, $7, $8, $9)';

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
