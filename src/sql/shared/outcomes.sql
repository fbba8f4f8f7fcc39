/*
 * The outcomes that a handler returns.  The view ruststream.failure shows their reasons.
 *
 *	ack			commit the handler's writes together with the end of the task
 *	retry		undo the handler's writes, and deliver the task again immediately
 *	retry_after	undo them, and deliver again after the delay; NULL: after the
 *				subscription's backoff; zero or negative: immediately
 *	snooze		like retry_after, but the delivery is no attempt and no failure
 *	discard		undo them, and end the task without another delivery
 *	dead_letter	undo them, and end the task as dead, or move it to the dead-letter group
 */

CREATE OR REPLACE FUNCTION ruststream.ack()
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('ack', NULL, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.retry(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('retry', NULL, reason)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.retry_after(delay interval, reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('retry_after', delay, reason)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.snooze(delay interval)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('snooze', delay, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.discard(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('discard', NULL, reason)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.dead_letter(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('dead_letter', NULL, reason)::ruststream.outcome $$;

/*
 * For workers outside the server: the handler raised an error.  The field "action" also carries the SQLSTATE, and the
 * detail after a line break.  A long detail keeps its end, because a traceback names the error there.
 * If on_error delays the row, "delay" replaces the backoff.  A code that is no SQLSTATE counts as none, because an
 * error here would keep the worker from recording its failure.
 */
CREATE OR REPLACE FUNCTION ruststream.failed(
	message text, sqlstate text DEFAULT NULL, detail text DEFAULT NULL, delay interval DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ROW(concat_ws(E'\n', concat_ws(' ', 'failed', substring(sqlstate COLLATE "C", '^[0-9A-Z]{5}$')), (
	SELECT right(detail, n) FROM generate_series(8000, 2000, -100) AS n
	WHERE detail <> '' AND octet_length(right(detail, n)) <= 8000
	ORDER BY n DESC LIMIT 1
)), delay, coalesce(message, ''))::ruststream.outcome
$$;
