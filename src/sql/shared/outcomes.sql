/*
 * The outcomes that a handler returns.  The view ruststream.failure shows the reasons of failures.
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
AS $$ SELECT ROW('ack', NULL, NULL, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.retry(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('retry', NULL, reason, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.retry_after(delay interval, reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('retry_after', delay, reason, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.snooze(delay interval)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('snooze', delay, NULL, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.discard(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('discard', NULL, reason, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome $$;

CREATE OR REPLACE FUNCTION ruststream.dead_letter(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS $$ SELECT ROW('dead_letter', NULL, reason, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome $$;

/*
 * For workers outside the server: the handler raised an error, and on_error decides what happens to the task.
 * If on_error delays the task, "delay" replaces the backoff.  The other arguments become the columns of
 * ruststream.failure.  A long detail keeps its end, because a traceback names the error there.
 */
CREATE OR REPLACE FUNCTION ruststream.failed(
	message text, sqlstate text DEFAULT NULL, detail text DEFAULT NULL, delay interval DEFAULT NULL,
	worker text DEFAULT NULL, duration interval DEFAULT NULL, function text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	kept integer := 8000;
BEGIN
	-- The limit is in bytes, so characters of up to 4 bytes need a further cut.  The margin saves most third ones.
	WHILE octet_length(detail) > 8000 LOOP
		detail := right(detail, kept);
		kept := length(detail) - (octet_length(detail) - 8000) / 4 - 100;
	END LOOP;
	RETURN ROW('failed', delay, message, sqlstate, nullif(detail, ''), worker, duration, function)::ruststream.outcome;
END $$;
