/*
 * Keep the lease of a SQL handler that runs for longer than that lease.
 *
 * A session cannot commit a renewal while its handler runs.  So the handler's transaction "holds" the lease with an
 * advisory lock, and our claims treat a held lease as live.  The row itself stays unlocked, so ruststream.cancel does
 * not have to wait.  Other programs, such as ruststream-sqlx, do not know this lock.
 */

-- Return the key of the advisory lock that holds a lease.  The rows of one claim can share it.
CREATE OR REPLACE FUNCTION ruststream_internal.lease_lock(queue oid, lease timestamptz)
RETURNS bigint
LANGUAGE sql IMMUTABLE
AS $$
SELECT pg_catalog.timestamp_hash_extended(pg_catalog.timezone(interval '0', lease), queue::bigint);
$$;

-- Hold the leases of some deliveries until the transaction ends.
CREATE OR REPLACE FUNCTION ruststream_internal.hold_leases(queue oid, deliveries ruststream_internal.delivery[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- Only a test by lease_is_held() can conflict, and then the lease has expired already.
	PERFORM pg_try_advisory_xact_lock_shared(ruststream_internal.lease_lock(queue, d.lease))
	FROM unnest(deliveries) AS d;
END $$;

-- Return true if another session holds a lease.  Queries call this only for expired leases, hence the low cost.
CREATE OR REPLACE FUNCTION ruststream_internal.lease_is_held(queue oid, lease timestamptz)
RETURNS boolean
LANGUAGE plpgsql STRICT COST 1
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF pg_try_advisory_xact_lock(ruststream_internal.lease_lock(queue, lease)) THEN
		RAISE SQLSTATE 'RS000'; -- release the lock
	END IF;
	RETURN true;
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN false;
END $$;

-- Return the expression for the time at which the lease of row "q" expires, or NULL if the queue has no leases.
CREATE OR REPLACE FUNCTION ruststream_internal.lease_expiry(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue.locked_until_column IS NULL THEN
		RETURN NULL;
	END IF;
	RETURN format('CASE WHEN q.%1$I OPERATOR(pg_catalog.<=) pg_catalog.clock_timestamp() '
		'AND ruststream_internal.lease_is_held(%2$s, q.%1$I) THEN ''infinity'' ELSE q.%1$I END',
		queue.locked_until_column, queue.relation::oid);
END $$;
