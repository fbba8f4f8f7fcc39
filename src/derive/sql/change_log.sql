/*
 * Add to the log of changes, and convert or delete the work that waits for a subscription.
 *
 * Unless a comment says otherwise, the functions of the files change_* and source_* run as the owner of our tables.
 * That is a superuser, so they run no code of a user.  The C code checks its caller and calls them.
 */

-- Return the id of a subscription of on_change or derive, which any role may ask for.  Errors: 42704, 42809.
CREATE OR REPLACE FUNCTION ruststream_internal.follower(subscription text, OUT id integer)
RETURNS integer
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	kind pg_catalog.text;
BEGIN
	SELECT s.id, s.kind INTO id, kind FROM ruststream_internal.subscription AS s WHERE s.name = subscription;
	IF id IS NULL THEN
		RAISE undefined_object USING MESSAGE = format('subscription "%s" does not exist', subscription),
			HINT = 'Look up the name in the view ruststream.status. After a schema-only restore, '
				'run the calls that ruststream.definitions() returns in the original database.';
	ELSIF kind NOT IN ('change', 'view') THEN
		RAISE wrong_object_type USING
			MESSAGE = format('subscription "%s" does not follow the changes of a table', subscription),
			HINT = 'Name a subscription of ruststream.derive or ruststream.on_change.';
	END IF;
END $$;

-- Return the subscriptions of the derived tables from which a subscription gets its changes, directly or indirectly.
CREATE OR REPLACE FUNCTION ruststream_internal.upstream(subscription_id integer)
RETURNS integer[]
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN ARRAY(
		WITH RECURSIVE chain (id, is_start) AS (
			SELECT $1, true
			UNION
			SELECT d.subscription_id, false
			FROM chain AS c JOIN ruststream_internal.source AS s ON s.subscription_id = c.id,
				ruststream_internal.tree(s.relation) AS t (tables), ruststream_internal.derived AS d
			WHERE d.target = ANY (t.tables) OR d.target IN (SELECT pg_partition_ancestors(s.relation)))
		SELECT c.id FROM chain AS c WHERE NOT c.is_start ORDER BY c.id);
END $$;

-- Return the id in ruststream.failure of a key, or of a row of this source.
CREATE OR REPLACE FUNCTION ruststream_internal.failure_id(source regclass, vals text[])
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.left(concat_ws(' ', source, CASE
	WHEN cardinality(vals) = 1 AND (vals[1] IS NOT NULL OR source IS NOT NULL) THEN vals[1]
	ELSE nullif(vals, '{}')::text END), 2000);
$$;

/*
 * Ask for all keys.  If "lost" is not NULL, keys may also have vanished for that reason.  That does not matter to a
 * derived table, whose target has them.  "reason" is a word for stat_view (see change_tables.sql).
 *
 * The refresh may replace waiting work, so it gets the oldest origin_xid.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.request_refresh(subscription_id integer, lost text,
	reason text DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.loss (subscription_id, reason)
		SELECT $1, lost
		WHERE lost IS NOT NULL
			AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1)
			AND NOT EXISTS (SELECT FROM ruststream_internal.loss AS l WHERE l.subscription_id = $1 AND l.reason = lost);
	INSERT INTO ruststream_internal.change (subscription_id, kind, vals, origin_xid)
		VALUES ($1, 'refresh', nullif(ARRAY[$3], ARRAY[NULL]), least(pg_current_xact_id(),
			(SELECT min(c.origin_xid) FROM ruststream_internal.change AS c WHERE c.subscription_id = $1),
			(SELECT min(w.origin_xid) FROM ruststream_internal.waiting AS w WHERE w.subscription_id = $1)));
	PERFORM ruststream_internal.wake_runs($1);
END $$;

-- Do that for the user.  Also delete the losses, and the rows for which key_query has failed, unless a run holds them.
CREATE OR REPLACE FUNCTION ruststream_internal.refresh_all(subscription_id integer)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.request_refresh($1, NULL, 'request');
DELETE FROM ruststream_internal.loss AS l WHERE l.subscription_id = $1;
DELETE FROM ruststream_internal.waiting AS w WHERE w.ctid = ANY (ARRAY(
	SELECT o.ctid FROM ruststream_internal.waiting AS o
	WHERE o.subscription_id = $1 AND o.source_id IS NOT NULL FOR UPDATE SKIP LOCKED));
$$;

-- For resume: let the work that has failed be due now.  Wait for the runs in progress only if there is such work.
CREATE OR REPLACE FUNCTION ruststream_internal.end_backoffs(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF EXISTS (SELECT FROM ruststream_internal.waiting AS w WHERE w.subscription_id = $1 AND w.lane = 'failed')
		OR EXISTS (SELECT FROM ruststream_internal.progress AS p
			WHERE p.subscription_id = $1 AND (p.failures > 0 OR p.split_cooldown > clock_timestamp()))
	THEN
		PERFORM ruststream_internal.stop_runs($1);
		UPDATE ruststream_internal.waiting AS w SET due = now()
		WHERE w.subscription_id = $1 AND w.lane = 'failed' AND w.due > now();
		UPDATE ruststream_internal.progress AS p
		SET retry_at = DEFAULT, live_cooldown = DEFAULT, bulk_cooldown = DEFAULT, split_cooldown = DEFAULT
		WHERE p.subscription_id = $1;
	END IF;
END $$;

-- Return the oldest reason why keys may have vanished unrecorded, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.first_loss(subscription_id integer)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT l.reason FROM ruststream_internal.loss AS l WHERE l.subscription_id = $1 ORDER BY l.at LIMIT 1;
$$;

/*
 * Turn all waiting work into entries of this transaction.  Hashes and transaction ids mean nothing in a copy of the
 * database.  No run of the subscription may be in progress.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.renew_log(subscription_id integer)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
UPDATE ruststream_internal.change AS c SET writer = DEFAULT, origin_xid = DEFAULT WHERE c.subscription_id = $1;

WITH gone AS (DELETE FROM ruststream_internal.waiting AS w WHERE w.subscription_id = $1 RETURNING w.*)
INSERT INTO ruststream_internal.change (subscription_id, kind, source_id, part, rows, vals, at)
SELECT $1, CASE WHEN g.source_id IS NULL THEN 'keys' WHEN g.vals IS NULL THEN 'table' ELSE 'rows' END, g.source_id,
	g.part, num_nonnulls(g.vals), CASE WHEN g.vals IS NOT NULL THEN ARRAY[g.vals] END, g.since
FROM gone AS g;

WITH gone AS (DELETE FROM ruststream_internal.progress AS p WHERE p.subscription_id = $1 RETURNING p.refresh_origin_xid)
INSERT INTO ruststream_internal.change (subscription_id, kind)
SELECT $1, 'refresh' FROM gone AS g WHERE g.refresh_origin_xid IS NOT NULL;
$$;

-- Delete the rows of a subscription in derived and source.
CREATE OR REPLACE FUNCTION ruststream_internal.delete_parts()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.lock_for_delete(old.id);
	-- A worker that follows a changed view locks this row while it adds sources, so wait for it first.
	DELETE FROM ruststream_internal.derived AS d WHERE d.subscription_id = old.id;
	DELETE FROM ruststream_internal.source AS s WHERE s.subscription_id = old.id;
	RETURN old;
END $$;

CREATE OR REPLACE TRIGGER delete_parts BEFORE DELETE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (old.kind IN ('change', 'view'))
	EXECUTE FUNCTION ruststream_internal.delete_parts();
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER delete_parts;

/*
 * Delete the work of subscriptions that no longer exist.  Do not wait for a run, which may itself wait for a table that
 * this transaction drops.  The next call deletes the rows that such a run leaves.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_changes()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	name pg_catalog.text;
BEGIN
	FOREACH name IN ARRAY '{change, waiting, progress, loss}'::text[] LOOP
		EXECUTE format($delete$
			DELETE FROM ruststream_internal.%1$I WHERE ctid = ANY (ARRAY(
				SELECT o.ctid FROM ruststream_internal.%1$I AS o
				WHERE NOT EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.id = o.subscription_id)
				FOR UPDATE SKIP LOCKED)) $delete$, name);
	END LOOP;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER forget_changes AFTER DELETE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (old.kind IN ('change', 'view')) EXECUTE FUNCTION ruststream_internal.forget_changes();
