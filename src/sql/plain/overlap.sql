/*
 * workers_per_key above 1: the rows of a partition key overlap.  src/backend/delivery/search/ordering_group.c has the
 * same rules.
 *
 * In the row lock form, a key has that many group locks, whose numbers are the seeds of the hash.  In the lease form, a
 * claim counts the key's leases under its one group lock.  Expired leases count too, because they can still be
 * extended.
 */

/*
 * The function head_N of such a subscription: lock the first row of a key that is not running, if the key has a free
 * permit.  If no row is taken, an error releases the group lock.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.overlap_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	ordering_group {ordering_group_type} := ordering_group_text;
	id {id_type};
	has_permit boolean;
	leases bigint;
	result ruststream_internal.delivery;
BEGIN
	{use_path}
	FOR number IN 0 .. [[row_lock: {workers_per_key} - 1]] [[lease: 0]] LOOP
		has_permit := pg_try_advisory_xact_lock(hashtextextended(concat({group_lock}, ordering_group), number));
		EXIT WHEN has_permit;
	END LOOP;
	IF has_permit [[lease: AND {workers_per_key} > (
		SELECT count(*) FROM {table} AS q WHERE {leased_of_ordering_group} AND q.{locked_until} > now)]]
	THEN
		SELECT * INTO result FROM ruststream_internal.next_{subscription}(
			1, skipped_ids, returns, horizon, quarantined_ids, NULL, ordering_group_text, NULL, false, false, busy,
			path);
	END IF;
	id := result.id;
	[[lease:
	-- If the row needs the permit of an expired lease, lock that lease, so that the stamp can revoke it.
	SELECT count(*) INTO leases FROM {other_leases};
	IF leases >= {workers_per_key} THEN
		SELECT leases - count(*) INTO leases FROM (
			SELECT FROM {other_leases} AND q.{locked_until} <= now {lock_rows}) AS expired;
	END IF;]]
	IF id IS NULL OR leases >= {workers_per_key} THEN
		RAISE SQLSTATE 'RS000';
	END IF;
	RETURN result;
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN NULL;
END$template$::pg_catalog.text;
$$;

-- Return the answer of cause() if a task's key has no free permit, or NULL.  Blame a holder that is not a worker.
CREATE OR REPLACE FUNCTION ruststream_internal.key_cause(
	queue ruststream_internal.queue, task ruststream_internal.task, s ruststream_internal.subscription)
RETURNS text[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	group_lock pg_catalog.text := (ruststream_internal.group_locks(queue))[1] || task.ordering_group;
	group_locks integer := CASE WHEN queue.locked_until_column IS NULL THEN s.workers_per_key ELSE 1 END;
	running bigint;
	non_worker_pid integer;
BEGIN
	SELECT count(*),
			min(l.pid) FILTER (WHERE l.pid <> pg_backend_pid() AND NOT ruststream_internal.is_delivering(l.pid))
		INTO running, non_worker_pid
		FROM pg_locks AS l
		WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 AND l.database = s.database
			AND (l.classid::bigint << 32) | l.objid::bigint IN (
				SELECT hashtextextended(group_lock, n) FROM generate_series(0, group_locks - 1) AS n);
	IF running >= group_locks AND non_worker_pid IS NOT NULL THEN
		RETURN ruststream_internal.locked('partition_key', non_worker_pid, 'the partition key of task ' || task.id);
	ELSIF queue.locked_until_column IS NOT NULL THEN
		EXECUTE format('SELECT count(*) FROM %s AS q WHERE %s AND q.%I = %L AND q.%I > $1%s',
			ruststream_internal.only(queue.relation), ruststream_internal.is_named(queue.relation),
			queue.partition_key_column, task.ordering_group, queue.locked_until_column,
			' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL')
		INTO running USING clock_timestamp();
	END IF;
	RETURN CASE WHEN running >= s.workers_per_key THEN ARRAY['partition_key',
		format('Task %s waits, because its partition key has as many running tasks as workers_per_key allows (%s). '
			'The remedy allows one more.', task.id, s.workers_per_key),
		format('SELECT ruststream.alter_subscription(%L, workers_per_key => %s)', s.name, s.workers_per_key + 1)] END;
END $$;
