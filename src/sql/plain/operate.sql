/*
 * Operating a queue.
 */

-- Run the query "finding" of change_rows().  Use an index if there is one, whatever the statistics say.
CREATE OR REPLACE FUNCTION ruststream_internal.lock_rows(
	path text, finding text, OUT tids tid[], OUT tables oid[], OUT destinations text[])
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $$
BEGIN
	finding := format('SELECT pg_catalog.array_agg(f.a), pg_catalog.array_agg(f.b), pg_catalog.array_agg(f.c)
		FROM (%s FOR UPDATE OF q SKIP LOCKED) AS f (a, b, c)', finding);
	PERFORM set_config('search_path', path, true);
	EXECUTE finding INTO tids, tables, destinations;
END $$;

/*
 * Lock rows of a table, change them with one statement, and return their number.  Both statements run with the search
 * path that the table's triggers and policies expect.
 *
 *	finding		returns the ctid, the tableoid and the destination of each row
 *	changing	has {found} in place of a FROM item "f" with these columns and a WHERE clause that joins it to "q"
 *
 * Errors: 55000 a row has no destination, or a trigger or policy has kept a row.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.change_rows(
	path text, relation regclass, finding text, changing text, parts jsonb)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tids pg_catalog.tid[];
	tables pg_catalog.oid[];
	destinations pg_catalog.text[];
	changed bigint;
BEGIN
	parts := parts || jsonb_build_object(
		'table', ruststream_internal.only(relation), 'is_named', ruststream_internal.is_named(relation));
	SELECT * INTO tids, tables, destinations
		FROM ruststream_internal.lock_rows(path, ruststream_internal.fill(finding, parts));
	IF tids IS NULL THEN
		RETURN 0;
	ELSIF array_position(destinations, NULL) IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the headers of a row of %s do not name an origin that uses this dead_letter', relation),
			HINT = 'Choose the subscription that gets such rows: subscription => ..';
	END IF;
	changing := ruststream_internal.fill(replace(changing, '{found}',
		'ROWS FROM (unnest($1), unnest($2), unnest($3)) AS f (tid, relation, destination)
		WHERE {is_named} AND q.ctid = f.tid AND q.tableoid = f.relation'), parts);
	PERFORM set_config('search_path', path, true);
	EXECUTE changing USING tids, tables, destinations;
	GET DIAGNOSTICS changed = ROW_COUNT;
	IF changed OPERATOR(pg_catalog.<>) pg_catalog.cardinality(tids) THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = pg_catalog.format('only %s of %s rows of table %s could be changed',
				changed, pg_catalog.cardinality(tids), relation),
			HINT = 'Check whether a trigger or a row-level security policy keeps you from changing them.';
	END IF;
	RETURN changed;
END $$;

-- Implement purge.
CREATE OR REPLACE FUNCTION ruststream_internal.purge(path text, queue regclass, older_than interval)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	until pg_catalog.timestamptz := clock_timestamp() - ruststream_internal.duration('older_than', older_than);
	q ruststream_internal.queue := ruststream_internal.queue_found(queue);
BEGIN
	PERFORM ruststream_internal.check_queue(q);
	PERFORM ruststream_internal.require_owner(queue);
	PERFORM ruststream_internal.check_caller(ARRAY[queue]);
	IF q.processed_at_column IS NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('queue %s keeps no processed rows', queue),
			HINT = 'Attach the queue with processed_at_column to keep them.';
	END IF;
	RETURN ruststream_internal.change_rows(path, queue,
		$sql$SELECT q.ctid, q.tableoid, ''::text FROM {table} AS q
			WHERE {is_named} AND q.{processed_at} <= '{until}'$sql$,
		'DELETE FROM {table} AS q USING {found}',
		jsonb_build_object('processed_at', quote_ident(q.processed_at_column),
			'until', ruststream_internal.utc_json(until)));
END $$;

CREATE OR REPLACE FUNCTION ruststream.purge(queue regclass, older_than interval)
RETURNS bigint
LANGUAGE sql STRICT
AS $$
SELECT ruststream_internal.purge(pg_catalog.current_setting('search_path'), queue, older_than);
$$;
