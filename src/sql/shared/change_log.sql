/*
 * The functions that read and write the log of changes and its slices.
 *
 * A function whose name begins with log_ takes a subscription's id first, touches only the rows of that
 * subscription, and runs no code of a user.  In the extension, it checks that its caller is a member of that
 * subscription's owner, and then runs as the extension's owner: see extension/change_gate.sql.
 */

-- Return the part of a subscription's plan that comes from its row.
CREATE OR REPLACE FUNCTION ruststream_internal.log_settings(subscription_id integer)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	plan ruststream_internal.plan;
BEGIN
	SELECT s.id, s.settings, ARRAY(SELECT jsonb_object_keys(s.settings - 'search_path')), s.timeout
		INTO plan.subscription_id, plan.settings, plan.setting_names, plan.timeout FROM ruststream_internal.subscription AS s WHERE s.id = $1;
	-- The owner may have become a superuser since the call of derive.
	IF EXISTS (SELECT FROM ruststream_internal.subscription AS s, ruststream_internal.derived AS d, pg_roles AS r
		WHERE s.id = $1 AND d.subscription_id = $1 AND r.rolsuper AND pg_has_role(s.owner, r.oid, 'MEMBER'))
	THEN
		plan.settings := plan.settings || '{"search_path": "pg_catalog, pg_temp"}';
	END IF;
	RETURN plan;
END $$;

-- Return the definition of a derived table, or NULL for another subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.log_derived(subscription_id integer)
RETURNS ruststream_internal.derived
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT d FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1);
END $$;

/*
 * Return the subscriptions of the derived tables from which a subscription gets its changes, directly or indirectly.
 * This must run as the owner of our tables.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.upstream(subscription_id integer)
RETURNS integer[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN ARRAY(WITH RECURSIVE chain (id, is_start) AS (
			SELECT $1, true
			UNION
			SELECT d.subscription_id, false FROM chain AS c JOIN ruststream_internal.source AS s ON s.subscription_id = c.id, ruststream_internal.tree(s.relation) AS t (tables),
				ruststream_internal.derived AS d
			WHERE d.target = ANY (t.tables) OR d.target IN (SELECT pg_partition_ancestors(s.relation)))
		SELECT c.id FROM chain AS c WHERE NOT c.is_start ORDER BY c.id);
END $$;

-- Add entries.  Their writer is not kept, because no trigger has recorded them.
CREATE OR REPLACE FUNCTION ruststream_internal.log_put(subscription_id integer, entries ruststream_internal.change[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.change
		SELECT $1, e.lane, e.slice, e.due, NULL, e.cause, e.attempt, e.source_id, e.part, e.total, e.rows, e.vals, e.has_old FROM unnest(entries) AS e;
	PERFORM ruststream_internal.wake_runs($1);
END $$;

/*
 * Ask for all keys of all sources.  If "lost" is not NULL, keys may also have vanished for that reason.  That does
 * not matter to a derived table, whose target has them.
 *
 * The new entries may replace older ones, so they get the oldest cause.  Every wait_for, also a running one, sees a loss.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_refresh(subscription_id integer, lost text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.change (subscription_id, lane, cause, vals) SELECT $1, 'lost', '0', ARRAY[lost]
		WHERE lost IS NOT NULL AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1);
	INSERT INTO ruststream_internal.change (subscription_id, lane, cause, source_id)
		SELECT $1, 'bulk', least(pg_current_xact_id(), (SELECT min(c.cause) FROM ruststream_internal.change AS c WHERE c.subscription_id = $1)), s.id
		FROM ruststream_internal.source AS s WHERE s.subscription_id = $1;
	PERFORM ruststream_internal.wake_runs($1);
END $$;

-- Return the oldest reason why keys may have vanished unrecorded, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.log_lost(subscription_id integer)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT c.vals[1] FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane = 'lost' ORDER BY c.slice, c.due LIMIT 1);
END $$;

-- Before a refresh that the user has asked for: forget these reasons, and the rows for which key_query has failed.
CREATE OR REPLACE FUNCTION ruststream_internal.log_forgive(subscription_id integer)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND (c.lane = 'lost' OR c.lane = 'failed' AND c.source_id IS NOT NULL);
$$;

/*
 * Give a subscription this many slices.  Return false if a run holds one of the old ones.  So all concurrent runs agree
 * on the number of slices.  Slice 0 always remains, so that a concurrent call finds it locked.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.reslice(id integer, wanted integer)
RETURNS boolean
LANGUAGE plpgsql
AS $$
BEGIN
	INSERT INTO ruststream_internal.slice (subscription_id, number, slices) VALUES (id, 0, 1) ON CONFLICT DO NOTHING;
	IF (SELECT count(*) = max(l.slices) FROM (SELECT s.slices FROM ruststream_internal.slice AS s WHERE s.subscription_id = id FOR UPDATE SKIP LOCKED) AS l) IS NOT TRUE THEN
		RETURN false;
	END IF;
	DELETE FROM ruststream_internal.slice AS s WHERE s.subscription_id = id AND s.number > 0;
	UPDATE ruststream_internal.slice AS s SET slices = wanted WHERE s.subscription_id = id;
	INSERT INTO ruststream_internal.slice (subscription_id, number, slices) SELECT id, n, wanted FROM generate_series(1, wanted - 1) AS n;
	WITH moved AS (DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = id AND c.slice >= wanted RETURNING c AS entry)
	INSERT INTO ruststream_internal.change
		SELECT id, e.lane, 0, e.due, e.writer, e.cause, e.attempt, e.source_id, e.part, e.total, e.rows, e.vals, e.has_old
		FROM moved AS m, LATERAL (SELECT (m.entry).*) AS e;
	RETURN true;
END $$;

/*
 * Delete the first entries of a lane, about 1,000 rows, and return them.  The slice's own entries come first.
 *
 * A run makes no call if it finds keys of other slices.  So it adds no new entries to its own, or a steady writer would
 * prevent every call.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.take_entries(slice ruststream_internal.slice, lane text)
RETURNS ruststream_internal.change[]
LANGUAGE plpgsql
AS $$
DECLARE
	head CURSOR (number integer) FOR
		SELECT c.ctid, c.rows, c.attempt FROM ruststream_internal.change AS c
		WHERE c.subscription_id = ($1).subscription_id AND c.lane = $2 AND c.slice = number
			AND c.due <= (SELECT CASE $2 WHEN 'failed' THEN clock_timestamp() ELSE 'infinity' END)
		ORDER BY c.due FOR UPDATE SKIP LOCKED;
	places pg_catalog.tid[];
	rows bigint := 0;
	number integer;
	entries ruststream_internal.change[];
BEGIN
	<<taking>>
	FOREACH number IN ARRAY ARRAY[slice.number, -1] LOOP
		FOR entry IN head(number) LOOP
			EXIT taking WHEN entry.attempt > 0 AND places IS NOT NULL;
			places := places || entry.ctid;
			rows := rows + entry.rows;
			EXIT taking WHEN entry.attempt > 0 OR rows >= 1000;
		END LOOP;
		EXIT WHEN places IS NOT NULL AND slice.slices > 1;
	END LOOP;
	WITH taken AS (DELETE FROM ruststream_internal.change AS c WHERE c.ctid = ANY (places) RETURNING c AS entry)
	SELECT array_agg(t.entry) INTO entries FROM taken AS t;
	RETURN entries;
END $$;

/*
 * Begin a run: lock a slice, and take entries for it.  Wait for no other run.
 *
 * A round has six turns: live, rest, live, bulk, live, failed.  So live changes wait for one run of another lane at most,
 * and starve no lane.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_take(subscription_id integer)
RETURNS ruststream_internal.run
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	wanted integer;
	slices integer;
	candidate pg_catalog.record;
	slice ruststream_internal.slice;
	run ruststream_internal.run;
BEGIN
	FOR candidate IN
		SELECT s.number, s.slices, l.lane, t.turn
		FROM ruststream_internal.subscription AS o JOIN ruststream_internal.slice AS s ON s.subscription_id = o.id AND s.slices = least(greatest(o.workers, 1), 64)
			CROSS JOIN (VALUES ('live', NULL), ('rest', 1), ('bulk', 3), ('failed', 5)) AS l (lane, turn)
			CROSS JOIN LATERAL (SELECT coalesce(l.turn, s.turn + s.turn % 2)) AS t (turn)
			CROSS JOIN LATERAL (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = o.id AND c.lane = l.lane AND c.slice IN (-1, s.number)
				AND c.due <= (SELECT CASE l.lane WHEN 'failed' THEN clock_timestamp() ELSE 'infinity' END) LIMIT 1) AS e
		WHERE o.id = $1 AND (l.lane = 'live' AND o.min_interval > '0' AND clock_timestamp() BETWEEN s.live_at AND s.live_at + o.min_interval) IS NOT TRUE
		ORDER BY s.ran_at, s.number, (t.turn - s.turn + 6) % 6
	LOOP
		run.is_blocked := true;
		SELECT s.* INTO slice FROM ruststream_internal.slice AS s
			WHERE s.subscription_id = $1 AND s.number = candidate.number AND s.slices = candidate.slices FOR UPDATE SKIP LOCKED;
		CONTINUE WHEN NOT FOUND;
		run.entries := ruststream_internal.take_entries(slice, candidate.lane);
		CONTINUE WHEN run.entries IS NULL;
		slice.turn := (candidate.turn + 1) % 6;
		run.slice := slice;
		run.is_inline := false;
		run.version := (SELECT d.version FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1);
		RETURN run;
	END LOOP;

	SELECT least(greatest(max(o.workers), 1), 64), max(s.slices), min(least(
			CASE WHEN s.live_at + o.min_interval > transaction_timestamp() THEN s.live_at + o.min_interval END,
			(SELECT min(c.due) FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane = 'failed' AND c.slice = s.number)))
		INTO wanted, slices, run.next_due
		FROM ruststream_internal.subscription AS o LEFT JOIN ruststream_internal.slice AS s ON s.subscription_id = o.id WHERE o.id = $1 HAVING count(*) > 0;
	IF slices IS DISTINCT FROM wanted THEN
		run.is_resliced := ruststream_internal.reslice($1, wanted);
		run.is_blocked := NOT run.is_resliced;
	END IF;
	-- A failed entry that is due already belongs to a locked slice.
	IF run.is_blocked THEN
		run.next_due := NULL;
	END IF;
	RETURN run;
END $$;

/*
 * Begin a run inside the caller's transaction: wait for all slices, and take entries of any lane, due or not.
 *
 * What this transaction has recorded stays in the log, because only a mapping after the commit is complete.  It gets a
 * slice, which tells the next call that it has been handled here.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_take_inline(subscription_id integer)
RETURNS ruststream_internal.run
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	run ruststream_internal.run;
	slice ruststream_internal.slice;
BEGIN
	INSERT INTO ruststream_internal.slice (subscription_id, number, slices) VALUES ($1, 0, 1) ON CONFLICT DO NOTHING;
	-- With the lock on slice 0, the number of slices cannot change before the second statement.
	SELECT s.* INTO slice FROM ruststream_internal.slice AS s WHERE s.subscription_id = $1 AND s.number = 0 FOR UPDATE;
	PERFORM FROM ruststream_internal.slice AS s WHERE s.subscription_id = $1 ORDER BY s.number FOR UPDATE;
	WITH head AS (
		SELECT c.ctid AS place, sum(c.rows) OVER (ROWS UNBOUNDED PRECEDING) - c.rows AS before
		FROM (SELECT o.ctid, o.rows FROM ruststream_internal.change AS o
			WHERE o.subscription_id = $1 AND o.lane <> 'lost' AND (o.slice >= 0 AND o.writer = pg_current_xact_id()) IS NOT TRUE LIMIT 1000) AS c),
	taken AS (
		DELETE FROM ruststream_internal.change AS c WHERE c.ctid = ANY (ARRAY(SELECT h.place FROM head AS h WHERE h.before < 1000)) RETURNING c.*),
	kept AS (
		INSERT INTO ruststream_internal.change
		SELECT $1, t.lane, 0, t.due, t.writer, t.cause, t.attempt, t.source_id, t.part, t.total, t.rows, t.vals, t.has_old
		FROM taken AS t WHERE t.writer = pg_current_xact_id())
	SELECT array_agg(ROW(t.*)::ruststream_internal.change) INTO run.entries FROM taken AS t;
	slice.slices := 1;
	slice.size := 1000;
	run.slice := slice;
	run.is_inline := true;
	run.version := (SELECT d.version FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1);
	RETURN run;
END $$;

-- Delete and return some of the keys that this transaction has recorded since the given time.
CREATE OR REPLACE FUNCTION ruststream_internal.log_take_own(subscription_id integer, since timestamptz)
RETURNS ruststream_internal.change[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	entries ruststream_internal.change[];
BEGIN
	WITH taken AS (
		DELETE FROM ruststream_internal.change AS c WHERE c.ctid = ANY (ARRAY(SELECT o.ctid FROM ruststream_internal.change AS o
			WHERE o.subscription_id = $1 AND o.lane IN ('bulk', 'live') AND o.slice = -1 AND o.due >= since
				AND o.writer = pg_current_xact_id() AND o.source_id IS NULL LIMIT 100))
		RETURNING c AS entry)
	SELECT array_agg(t.entry) INTO entries FROM taken AS t;
	RETURN entries;
END $$;

/*
 * Delete the failed entries of the slice whose key is one of these, and return the oldest cause and the highest attempt
 * among them.  The caller holds the slice, so its run has seen the changes that they stand for.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.take_failed(slice ruststream_internal.slice, keys text[], OUT cause xid8, OUT attempt integer)
RETURNS record
LANGUAGE plpgsql
AS $$
BEGIN
	WITH taken AS (
		DELETE FROM ruststream_internal.change AS c WHERE c.ctid = ANY (ARRAY(
			SELECT o.ctid
			FROM (SELECT f.ctid, f.* FROM ruststream_internal.change AS f
				WHERE f.subscription_id = ($1).subscription_id AND f.lane = 'failed' AND f.slice = ($1).number ORDER BY f.due DESC LIMIT 1000) AS o
			WHERE o.source_id IS NULL AND o.vals IN (SELECT keys[i:i] FROM generate_subscripts(keys, 1) AS i)))
		RETURNING c.cause, c.attempt)
	SELECT min(t.cause), max(t.attempt) INTO cause, attempt FROM taken AS t;
END $$;

/*
 * End a run: store what it has learned about its slice.  "done" are the keys for which the function has succeeded, or NULL.
 * Return true if entries were recorded since the given time, so that the function may have changed its own sources.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_release(subscription_id integer, slice ruststream_internal.slice, done text[], since timestamptz)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	has_failed boolean;
	has_new boolean;
BEGIN
	-- min_interval begins again only when the changes of the last one are done.  Otherwise their number could grow for ever.
	UPDATE ruststream_internal.slice AS s
		SET turn = ($2).turn, size = ($2).size, shortest = ($2).shortest, ran_at = clock_timestamp(),
			live_at = CASE WHEN EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane = 'live' AND c.slice IN (-1, s.number)
				AND c.due < s.live_at + (SELECT o.min_interval FROM ruststream_internal.subscription AS o WHERE o.id = $1)) THEN s.live_at ELSE ($2).live_at END
		WHERE s.subscription_id = $1 AND s.number = ($2).number
		RETURNING EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane = 'failed' AND c.slice = s.number),
			EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane IN ('bulk', 'live') AND c.slice = -1 AND c.due >= since)
		INTO has_failed, has_new;
	IF has_failed AND done IS NOT NULL THEN
		slice.subscription_id := $1;
		PERFORM ruststream_internal.take_failed(slice, done);
	END IF;
	RETURN has_new;
END $$;

-- Return the id in ruststream.failure of a key, or of a row of this source.
CREATE OR REPLACE FUNCTION ruststream_internal.failure_id(source regclass, vals text[])
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT ruststream_internal.left(concat_ws(' ', source, CASE WHEN cardinality(vals) = 1 THEN vals[1][1] ELSE nullif(ARRAY(SELECT unnest(vals)), '{}')::text END), 2000);
$$;

-- Return a sentence about one failed entry, or NULL.  The entry of a running attempt is visible until that run commits.
CREATE OR REPLACE FUNCTION ruststream_internal.log_failure(subscription_id integer)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('Key %s has failed%s', k.id,
	coalesce((SELECT ': ' || h.message FROM ruststream_internal.failure_history AS h WHERE h.subscription_id = $1 AND h.row_id = k.id ORDER BY h.id DESC LIMIT 1), '.'))
FROM (SELECT * FROM ruststream_internal.change AS o WHERE o.subscription_id = $1 AND o.lane = 'failed' ORDER BY o.slice, o.due LIMIT 1) AS c
	LEFT JOIN ruststream_internal.source AS s ON s.id = c.source_id, ruststream_internal.failure_id(s.relation, c.vals) AS k (id);
$$;

-- Record the failure of an entry that cannot be divided, and let the entry wait for its next attempt.
CREATE OR REPLACE FUNCTION ruststream_internal.log_fail(subscription_id integer, slice ruststream_internal.slice, entry ruststream_internal.change,
	error ruststream_internal.failure_history)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription;
	earlier pg_catalog.record;
BEGIN
	SELECT o.* INTO s FROM ruststream_internal.subscription AS o WHERE o.id = $1;
	slice.subscription_id := $1;
	-- A key that changes often and always fails keeps one entry.
	SELECT * INTO earlier FROM ruststream_internal.take_failed(slice, CASE WHEN entry.source_id IS NULL THEN entry.vals END);
	entry.attempt := greatest(entry.attempt, earlier.attempt, 1);
	INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, row_id, attempt, sqlstate, message, detail, hint, context)
		SELECT clock_timestamp(), s.id, s.name, s.queue, ruststream_internal.left(error.row_id, 2000), entry.attempt, error.sqlstate,
			ruststream_internal.left(error.message, 2000), ruststream_internal.left(nullif(error.detail, ''), 2000),
			ruststream_internal.left(nullif(error.hint, ''), 2000), ruststream_internal.left(error.context, 2000)
		WHERE s.id IS NOT NULL;
	INSERT INTO ruststream_internal.change
		SELECT s.id, 'failed', slice.number,
			clock_timestamp() + make_interval(secs => least(extract(epoch FROM s.retry_delay) * 2 ^ least(entry.attempt - 1, 60), extract(epoch FROM s.max_retry_delay))),
			NULL, least(entry.cause, earlier.cause), entry.attempt + 1, entry.source_id, entry.part, NULL, entry.rows, entry.vals, entry.has_old
		WHERE s.id IS NOT NULL;
END $$;

-- Delete the rows of a subscription in schedule, derived and source.
CREATE OR REPLACE FUNCTION ruststream_internal.delete_parts()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- Each definition updates the subscription.  So a snapshot that shows its newest version also shows these rows.
	PERFORM FROM ruststream_internal.subscription AS s WHERE s.id = old.id FOR UPDATE;
	IF NOT FOUND THEN
		RAISE serialization_failure USING MESSAGE = 'could not serialize access due to concurrent update';
	END IF;
	DELETE FROM ruststream.schedule AS r WHERE r.name = old.name;
	-- A worker that follows a changed view locks this row while it adds sources, so wait for it first.
	DELETE FROM ruststream_internal.derived AS d WHERE d.subscription_id = old.id;
	DELETE FROM ruststream_internal.source AS s WHERE s.subscription_id = old.id;
	RETURN old;
END $$;

CREATE OR REPLACE TRIGGER delete_parts BEFORE DELETE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (old.queue = 'ruststream_internal.change'::regclass OR old.queue = 'ruststream.schedule'::regclass)
	EXECUTE FUNCTION ruststream_internal.delete_parts();
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER delete_parts;

/*
 * Delete the entries and slices of subscriptions that no longer exist.  Do not wait for a run, which may itself wait for
 * a table that this transaction drops.  The next call deletes what that run leaves.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_changes()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	DELETE FROM ruststream_internal.change AS c WHERE c.ctid = ANY (ARRAY(SELECT o.ctid FROM ruststream_internal.change AS o
		WHERE NOT EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.id = o.subscription_id) FOR UPDATE SKIP LOCKED));
	DELETE FROM ruststream_internal.slice AS c WHERE c.ctid = ANY (ARRAY(SELECT o.ctid FROM ruststream_internal.slice AS o
		WHERE NOT EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.id = o.subscription_id) FOR UPDATE SKIP LOCKED));
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER forget_changes AFTER DELETE ON ruststream_internal.subscription
	FOR EACH ROW WHEN (old.queue = 'ruststream_internal.change'::regclass) EXECUTE FUNCTION ruststream_internal.forget_changes();
