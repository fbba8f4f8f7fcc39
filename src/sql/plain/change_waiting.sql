/*
 * Read and write the log and the set of waiting keys.  The caller has locked the subscription's row in "progress".
 *
 * These tables are often empty when they are analyzed, so the SET clauses force index scans.  No code of a user may
 * run with these settings.
 */

-- Return true if a subscription has entries, and min_interval does not delay them.
CREATE OR REPLACE FUNCTION ruststream_internal.can_take(id integer, is_inline boolean)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.is_bulk >= EXISTS (
		SELECT FROM ruststream_internal.subscription AS s, ruststream_internal.progress AS p
		WHERE s.id = $1 AND p.subscription_id = $1 AND NOT is_inline
			AND clock_timestamp() BETWEEN p.taken_at AND p.taken_at + s.min_interval));
END $$;

-- Return true if a run would find something to do.  "is_inline" ignores min_interval and the times of retries.
CREATE OR REPLACE FUNCTION ruststream_internal.has_work(id integer, is_inline boolean)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN ruststream_internal.can_take(id, is_inline) OR EXISTS (
		SELECT FROM ruststream_internal.waiting AS w
		WHERE w.subscription_id = id AND w.lane IN ('bulk', 'live')) OR EXISTS (
		SELECT FROM ruststream_internal.waiting AS w WHERE w.subscription_id = id AND w.lane IN ('failed', 'split')
			AND w.due <= (SELECT CASE WHEN is_inline THEN 'infinity' ELSE clock_timestamp() END));
END $$;

/*
 * Delete all entries, and return their items in groups that are mapped together.  "items" is NULL for a whole source or
 * partition.  A refresh stands for each whole source.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.take_entries(plan ruststream_internal.plan)
RETURNS TABLE (source_id integer, part regclass, cause xid8, at timestamptz, items text[])
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_hashagg = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN QUERY
	WITH taken AS (
		-- The slice reads a large array only once.
		DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = plan.subscription_id
		RETURNING c.source_id, c.part, c.is_bulk, c.cause, c.at, c.vals[:] AS vals)
	SELECT r.source_id, NULL::regclass, min(r.cause), min(r.at), array_agg(r.item)
	FROM (SELECT t.source_id, t.is_bulk, t.cause, t.at, ARRAY(SELECT unnest(t.vals[i:i]))::text AS item,
			row_number() OVER (ROWS UNBOUNDED PRECEDING) / 50000 AS batch
		FROM taken AS t, generate_series(1, array_length(t.vals, 1)) AS i) AS r
	GROUP BY r.is_bulk, r.source_id, r.batch
	UNION ALL
	SELECT s.id, t.part, min(t.cause), min(t.at), NULL
	FROM taken AS t JOIN unnest(plan.source_ids) AS s (id) ON s.id = coalesce(t.source_id, s.id)
	WHERE t.vals IS NULL GROUP BY s.id, t.part;
END $$;

-- Delete the keys that this transaction has recorded since the given time, and return them as items.
CREATE OR REPLACE FUNCTION ruststream_internal.take_own(id integer, since timestamptz, OUT items text[])
RETURNS text[]
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	WITH taken AS (
		DELETE FROM ruststream_internal.change AS c
		WHERE c.subscription_id = id AND c.is_bulk IN (false, true) AND c.writer = pg_current_xact_id()
			AND c.kind = 'keys' AND c.at >= since
		RETURNING c.vals[:] AS vals)
	SELECT array_agg(ARRAY(SELECT unnest(t.vals[i:i]))::text) INTO items
		FROM taken AS t, generate_subscripts(t.vals, 1) AS i;
END $$;

/*
 * Add distinct items to the set, with the other fields of "model".  An item that waits already keeps its row and its
 * oldest cause.  A live change moves it out of the bulk lane.  If it has failed, it is due now, because the change may
 * have removed the reason.
 *
 * If the set "was_empty", no item is looked up.  Pass the result on to the calls for further, different items.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.add_waiting(model ruststream_internal.waiting, items text[],
	INOUT was_empty boolean DEFAULT NULL)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET enable_hashjoin = off
SET enable_mergejoin = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	was_empty := coalesce(was_empty,
		NOT EXISTS (SELECT FROM ruststream_internal.waiting AS w WHERE w.subscription_id = model.subscription_id));
	WITH item AS (
		SELECT i::text[] AS vals, h.hash, t.*
		FROM unnest(items) AS i CROSS JOIN LATERAL (SELECT coalesce(hashtext(i), 0)) AS h (hash) LEFT JOIN LATERAL (
			-- The order selects the index on the hash.
			SELECT w.ctid AS twin, w.lane = 'bulk' AND model.lane = 'live' AS is_faster
			FROM ruststream_internal.waiting AS w
			WHERE NOT was_empty AND w.subscription_id = model.subscription_id AND w.hash BETWEEN h.hash AND h.hash
				AND (w.source_id, w.part, w.vals::text) IS NOT DISTINCT FROM (model.source_id, model.part, i)
			ORDER BY w.hash LIMIT 1) AS t ON true),
	merged AS (
		UPDATE ruststream_internal.waiting AS w
		SET cause = least(w.cause, model.cause), lane = CASE WHEN i.is_faster THEN 'live' ELSE w.lane END,
			due = CASE WHEN i.is_faster THEN model.due ELSE least(w.due, clock_timestamp()) END
		FROM item AS i
		WHERE w.ctid = i.twin AND (i.is_faster OR w.lane = 'failed' OR w.cause > model.cause)
		RETURNING i.is_faster),
	added AS (
		INSERT INTO ruststream_internal.waiting (subscription_id, lane, due, hash, cause, source_id, part, vals, since)
		SELECT model.subscription_id, model.lane, model.due, i.hash, model.cause, model.source_id, model.part, i.vals,
			model.since
		FROM item AS i WHERE i.twin IS NULL
		RETURNING lane)
	UPDATE ruststream_internal.progress AS p
		SET added = p.added + n.added, handled = p.handled + n.handled,
			added_since = CASE p.added WHEN 0 THEN clock_timestamp() ELSE p.added_since END
		FROM (SELECT (SELECT count(*) FROM added AS a WHERE a.lane = 'bulk'),
			(SELECT count(*) FROM merged AS m WHERE m.is_faster)) AS n (added, handled)
		WHERE p.subscription_id = model.subscription_id AND n.added + n.handled > 0;
END $$;

-- Return the first row of a lane, or NULL.  Ignore rows whose retry is later than "now".
CREATE OR REPLACE FUNCTION ruststream_internal.first_waiting(id integer, lane text, now timestamptz)
RETURNS ruststream_internal.waiting
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_sort = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN (SELECT w FROM ruststream_internal.waiting AS w
		WHERE w.subscription_id = id AND w.lane = $2
			AND w.due <= CASE WHEN $2 IN ('live', 'bulk') THEN 'infinity' ELSE now END
		ORDER BY w.due LIMIT 1);
END $$;

-- Delete and return at most "size" rows that can be tried together with the first one of their lane.
CREATE OR REPLACE FUNCTION ruststream_internal.pick(first ruststream_internal.waiting, size integer,
	OUT portion ruststream_internal.waiting[])
RETURNS ruststream_internal.waiting[]
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_sort = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	WITH picked AS (
		DELETE FROM ruststream_internal.waiting AS w WHERE w.ctid = ANY (ARRAY(
			SELECT o.ctid FROM ruststream_internal.waiting AS o
			WHERE o.subscription_id = first.subscription_id AND o.lane = first.lane
				AND o.due BETWEEN first.due
					AND CASE WHEN first.lane IN ('live', 'bulk') THEN 'infinity' ELSE first.due END
				AND (o.source_id, o.part, o.vals IS NULL)
					IS NOT DISTINCT FROM (first.source_id, first.part, first.vals IS NULL)
			ORDER BY o.due LIMIT CASE first.lane WHEN 'failed' THEN 1 ELSE size END))
		RETURNING w AS row)
	SELECT array_agg(p.row) INTO portion FROM picked AS p;
END $$;

/*
 * Put back the rows whose work has raised an error: in halves, until the cause is alone.  That row then waits for its
 * next attempt.  Return true if it has failed, and false if its run has only given way.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.put_back(portion ruststream_internal.waiting[], source regclass,
	error ruststream_internal.error, OUT has_failed boolean)
RETURNS boolean
LANGUAGE plpgsql
AS $$
DECLARE
	w ruststream_internal.waiting := portion[1];
	s ruststream_internal.subscription;
	size CONSTANT integer := cardinality(portion);
BEGIN
	has_failed := size = 1 AND error.code <> '55P03' AND NOT (ruststream_internal.is_transient(error) AND w.waits < 10);
	w.lane := CASE WHEN has_failed THEN 'failed' ELSE 'split' END;
	w.due := clock_timestamp();
	IF has_failed THEN
		SELECT o.* INTO s FROM ruststream_internal.subscription AS o WHERE o.id = w.subscription_id;
		IF NOT FOUND THEN
			RETURN;
		END IF;
		w.due := w.due + make_interval(secs => least(
			extract(epoch FROM s.retry_delay) * 2 ^ least(w.failures, 60), extract(epoch FROM s.max_retry_delay)));
		w.failures := w.failures + 1;
		w.waits := 0;
		INSERT INTO ruststream_internal.failure_history
			(at, subscription_id, subscription, queue, row_id, attempt, sqlstate, message, detail, hint, context)
		VALUES (clock_timestamp(), s.id, s.name, s.queue, ruststream_internal.failure_id(source, w.vals), w.failures,
			error.code, ruststream_internal.left(error.message, 2000),
			ruststream_internal.left(nullif(error.detail, ''), 2000),
			ruststream_internal.left(nullif(error.hint, ''), 2000), ruststream_internal.left(error.context, 2000));
		portion[1] := w;
	ELSIF size = 1 THEN
		-- Rest after repeated waits for a lock, so that the session has time for other keys.
		w.due := w.due + least(w.waits, 10) * CASE error.code WHEN '55P03' THEN interval '10 ms' ELSE '0' END;
		w.waits := w.waits + 1;
		portion[1] := w;
	END IF;
	-- The rows of one half have the same time.
	INSERT INTO ruststream_internal.waiting
		(subscription_id, lane, due, hash, cause, failures, waits, source_id, part, vals, since)
	SELECT p.subscription_id, w.lane, w.due - (p.ordinality <= size / 2)::integer * interval '1 us', p.hash, p.cause,
		p.failures, p.waits, p.source_id, p.part, p.vals, p.since
	FROM unnest(portion) WITH ORDINALITY AS p;
END $$;
