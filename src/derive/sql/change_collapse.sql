/*
 * Bound the log of a target that has no runs.  Writers wake the supervisor for this now and then (change/log.c).
 *
 * on_change keeps its entries, because it has no target in which a refresh could find the deleted keys.
 */

-- Return true if a subscription has so many entries, or such large ones, that a refresh should replace them.
CREATE OR REPLACE FUNCTION ruststream_internal.has_large_backlog(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	-- A short pause or migration should not cost a refresh.  These limits keep the log at a few megabytes.
	most_entries CONSTANT integer := 10000;
	most_bytes CONSTANT integer := 8 * 1024 * 1024;
BEGIN
	RETURN (SELECT count(*) = most_entries OR coalesce(sum(pg_column_size(c.vals)), 0) > most_bytes
		FROM (SELECT o.vals FROM ruststream_internal.change AS o WHERE o.subscription_id = $1 LIMIT most_entries) AS c);
END $$;

-- Return the subscriptions of derive whose log nothing consumes.
CREATE OR REPLACE FUNCTION ruststream_internal.stalled_targets()
RETURNS SETOF integer
LANGUAGE plpgsql
AS $$
BEGIN
	RETURN QUERY SELECT u.id
	FROM ruststream_internal.subscription AS u JOIN ruststream_internal.derived AS d ON d.subscription_id = u.id
	WHERE CASE
		WHEN u.paused OR NOT ruststream_internal.is_here(u.database, u.catalog, u.system_identifier)
			OR u.id IN (SELECT c.subscription_id FROM ruststream_internal.counters() AS c WHERE c.broken IS NOT NULL)
			OR u.id IN (SELECT (ruststream_internal.pending_source(p)).subscription_id
				FROM ruststream_internal.pending AS p)
			OR d.consistent
				AND u.id IN (SELECT p.subscription_id FROM ruststream_internal.progress AS p WHERE p.failures > 0)
		THEN true
		-- A job may call drain from time to time.
		WHEN u.workers = 0 OR NOT current_setting('ruststream.workers')::boolean THEN (
			SELECT c.at < clock_timestamp() - interval '1 hour' FROM ruststream_internal.change AS c
			WHERE c.subscription_id = u.id ORDER BY c.is_bulk, c.writer LIMIT 1) END
	ORDER BY u.id;
END $$;

/*
 * For the supervisor: replace the large backlogs of those subscriptions by one request to refresh each.  The request
 * gets their oldest origin_xid and time, for wait_for and the lag.  Skip a subscription on which another session works.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.collapse_backlogs()
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = 1
AS $$
DECLARE
	id integer;
BEGIN
	FOR id IN SELECT ruststream_internal.stalled_targets() LOOP
		CONTINUE WHEN NOT ruststream_internal.has_large_backlog(id);
		BEGIN
			PERFORM ruststream_internal.stop_runs(id);
			WITH gone AS (
				DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = id RETURNING c.origin_xid, c.at)
			INSERT INTO ruststream_internal.change (subscription_id, kind, vals, origin_xid, at)
			SELECT id, 'refresh', '{backlog}', min(g.origin_xid), min(g.at) FROM gone AS g HAVING count(*) > 0;
		EXCEPTION
			WHEN lock_not_available THEN
				NULL;
		END;
	END LOOP;
EXCEPTION
	WHEN lock_not_available THEN
		NULL; -- one of our tables is locked, as by VACUUM FULL
END $$;
