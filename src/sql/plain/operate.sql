/*
 * Operating a queue.
 */

-- Check the arguments of purge, and return its statement.
CREATE OR REPLACE FUNCTION ruststream.internal_purging(queue regclass, older_than interval)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	q ruststream.queue := ruststream.internal_queue_found(queue);
BEGIN
	IF NOT ruststream.internal_owns_table(queue) THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be owner of table %s', queue);
	ELSIF q.processed_at_column IS NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('queue %s keeps no processed rows', ruststream.internal_label(queue)),
			HINT = 'Attach the queue with processed_at_column to keep them.';
	END IF;
	RETURN format('DELETE FROM %s AS q WHERE q.%I OPERATOR(pg_catalog.=) ANY (ARRAY(
			SELECT p.%2$I FROM %1$s AS p WHERE p.%3$I OPERATOR(pg_catalog.<=) %4$L FOR UPDATE SKIP LOCKED))',
		ruststream.internal_label(queue), q.id_column, q.processed_at_column, to_json(clock_timestamp() - older_than) #>> '{}');
END $$;

CREATE OR REPLACE FUNCTION ruststream.purge(queue regclass, older_than interval)
RETURNS bigint
LANGUAGE sql STRICT
AS $$
SELECT ruststream.internal_execute(pg_catalog.current_setting('search_path'), ruststream.internal_purging(queue, older_than));
$$;
