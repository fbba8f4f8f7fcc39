/*
 * Recognize an attempt whose lease was cleared, or set into the past, while its handler ran.  The twin explains why.
 *
 * Twin: src/backend/delivery/settle/cleared.c
 */

-- Return the time at which a delivery's token was written, unless the setting has changed.
CREATE OR REPLACE FUNCTION ruststream_internal.lease_written_at(
	s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS timestamptz
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT least(d.lease - make_interval(secs => ceil(ruststream_internal.seconds(s.lease))), clock_timestamp());
$$;

-- Return true if the newest failure of a delivery's task has the delivery's attempt.
CREATE OR REPLACE FUNCTION ruststream_internal.is_newest_failure(
	s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN d.attempt IS NOT DISTINCT FROM (
		SELECT f.attempt FROM ruststream_internal.failures_of(s.id, d.id) AS f ORDER BY f.id DESC LIMIT 1);
END $$;

/*
 * Return true if a delivery's attempt has failed since its lease was last written, or a claim has found that lease
 * expired.  Older failures with the same attempt are from before a redrive.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.has_recorded_end(
	s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	written_at pg_catalog.timestamptz := ruststream_internal.lease_written_at(s, d);
BEGIN
	RETURN EXISTS (SELECT FROM ruststream_internal.failures_of(s.id, d.id) AS f
		WHERE f.attempt = d.attempt AND f.at >= written_at OR f.worker IS NULL AND f.at >= d.lease);
END $$;

-- Return false if a delivery has lost its lease for a known other reason.
CREATE OR REPLACE FUNCTION ruststream_internal.may_have_cleared_lease(
	s ruststream_internal.subscription, queue ruststream_internal.queue, d ruststream_internal.delivery)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- Without attempts, only a live token shows that no other claim can have had the row.
	IF queue.attempt_column IS NULL AND d.lease <= clock_timestamp() THEN
		RETURN false;
	END IF;
	RETURN NOT ruststream_internal.has_recorded_end(s, d);
END $$;

-- Put a delivery's token back and return true, if only the lease of its row has changed, and is no longer live.
CREATE OR REPLACE FUNCTION ruststream_internal.restore_lease(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	d ruststream_internal.delivery, knows_attempt boolean)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.operate(state, s, 'unsettled', d) > 0
		OR NOT ruststream_internal.may_have_cleared_lease(s, queue, d)
	THEN
		RETURN false;
	END IF;
	-- Only the due time shows a cancel to a caller that does not know its attempt.
	RETURN ruststream_internal.operate(state, s, 'restore_lease', d,
		CASE WHEN knows_attempt THEN clock_timestamp() ELSE ruststream_internal.lease_written_at(s, d) END) > 0;
END $$;

-- Return the error for a cleared lease.  Its detail quotes the delivery's own error, which lose() may have replaced.
CREATE OR REPLACE FUNCTION ruststream_internal.cleared_lease_error(d ruststream_internal.delivery)
RETURNS ruststream_internal.error
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT '55R01', c.message,
	concat_ws(' ',
		CASE WHEN (d.error).code = '55R01' THEN substring((d.error).detail, 'It had failed before: .*')
			-- Our workers outside the server name this cause themselves.
			WHEN strpos((d.error).message, c.message) = 0 THEN 'It had failed before: ' || (d.error).message END,
		(d.answer).detail),
	'Return an outcome instead, and let the worker update the row.', NULL
FROM (VALUES ('the task''s lease was cleared while its handler ran')) AS c (message);
$$;
