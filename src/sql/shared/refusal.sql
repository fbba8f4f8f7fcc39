/*
 * The rows that a claim has failed on, for example because a constraint or a trigger refuses their lease.
 *
 * Such a row may refuse every write, so its backoff is stored in the table refused_row.  An entry also shows that the
 * error belongs to the row, and not to the whole queue.  So it outlasts its wait.  It is deleted when a claim takes the
 * row, or when the row is no longer due.  Each edition finds the rows with its own statements.
 */

-- Return the entries of a subscription.  Each change of the subscription, such as a resume, ends their waits.
CREATE OR REPLACE FUNCTION ruststream_internal.refusals(subscription_id integer)
RETURNS TABLE (row_id text, failures integer, until timestamptz, is_waiting boolean)
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT r.row_id, r.failures, r.until, r.subscription_version = s.xmin AND r.until > clock_timestamp()
FROM ruststream_internal.refused_row AS r JOIN ruststream_internal.subscription AS s ON s.id = r.subscription_id
WHERE r.subscription_id = $1;
$$;

/*
 * Return true if the subscription's newest failure is the refusal of another row for the same cause, and it came after
 * progress_at, the last completion or resume.  That row counts as a second one that fails alike.  Otherwise, each task
 * of a quiet queue would be blamed for a cause that hits all rows.  A refusal has no duration, as no handler has run.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.repeats_refusal(
	subscription_id integer, row_id text, sqlstate text, constraint_name text, progress_at timestamptz)
RETURNS boolean
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (
	SELECT FROM (
		SELECT * FROM ruststream_internal.failure_history AS h WHERE h.subscription_id = $1 ORDER BY h.id DESC LIMIT 1
	) AS f
	WHERE f.row_id <> $2 AND f.sqlstate = $3 AND strpos(f.message, $4) > 0 AND f.duration IS NULL AND f.at > $5);
$$;

-- Count a refusal, and begin the row's wait.  The caller has locked the row.  A minimum keeps workers from spinning.
CREATE OR REPLACE FUNCTION ruststream_internal.record_refusal(
	subscription_id integer, row_id text, delay interval, sqlstate text, message text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.refused_row AS r
		(subscription_id, row_id, failures, until, subscription_version, sqlstate, message)
	SELECT s.id, $2, 1, clock_timestamp() + greatest(delay, '100 ms'), s.xmin, $4,
		ruststream_internal.left(split_part(btrim(coalesce($5, ''), E'\r\n'), E'\n', 1), 1024)
	FROM ruststream_internal.subscription AS s WHERE s.id = $1
	ON CONFLICT ON CONSTRAINT refused_row_pkey DO UPDATE SET
		failures = least(r.failures, 1000000) + 1, until = excluded.until,
		subscription_version = excluded.subscription_version, sqlstate = excluded.sqlstate, message = excluded.message;
END $$;

/*
 * Let rows that this transaction has recorded wait at least for "rest".  Recording thousands of rows can take longer
 * than their backoff, and the next claim would then fail on the first of them again.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.prolong_refusals(subscription_id integer, row_ids text[], rest interval)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
UPDATE ruststream_internal.refused_row AS r SET until = (SELECT clock_timestamp() + rest)
WHERE r.subscription_id = $1 AND r.row_id = ANY ($2) AND r.until < (SELECT clock_timestamp() + rest);
$$;

-- Delete the entries of these rows, unless another session is changing them.
CREATE OR REPLACE FUNCTION ruststream_internal.forget_refusals(subscription_id integer, row_ids text[])
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
DELETE FROM ruststream_internal.refused_row AS r WHERE r.ctid = ANY (ARRAY(
	SELECT o.ctid FROM ruststream_internal.refused_row AS o
	WHERE o.subscription_id = $1 AND o.row_id = ANY ($2) FOR UPDATE SKIP LOCKED));
$$;

/*
 * Return the explanation and the remedy of the cause "refused" for ruststream.why, or NULL.  A resume does not end a
 * delay that is written in the row, so after the wait, such a row has the cause "not_due".
 */
CREATE OR REPLACE FUNCTION ruststream_internal.explain_refusal(subscription_id integer, row_id text, is_delayed boolean)
RETURNS text[]
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY[
	format('Task %s cannot be claimed: %s (SQLSTATE %s). Correct the row or the table. The task is tried again %s.',
		r.row_id, r.message, r.sqlstate,
		CASE WHEN r.subscription_version = s.xmin AND r.until > clock_timestamp()
			THEN 'at ' || date_trunc('second', r.until) ELSE 'by one of the next claims' END),
	format('SELECT ruststream.resume(%L)', s.name)]
FROM ruststream_internal.refused_row AS r JOIN ruststream_internal.subscription AS s ON s.id = r.subscription_id
WHERE r.subscription_id = $1 AND r.row_id = $2
	AND (is_delayed IS NOT TRUE OR r.subscription_version = s.xmin AND r.until > clock_timestamp());
$$;

CREATE OR REPLACE FUNCTION ruststream_internal.delete_refusals()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	DELETE FROM ruststream_internal.refused_row AS r WHERE r.subscription_id = old.id;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER delete_refusals AFTER DELETE ON ruststream_internal.subscription
	FOR EACH ROW EXECUTE FUNCTION ruststream_internal.delete_refusals();
