/*
 * Set the retention of a queue that has a subscription of the caller, and keep the queue's other settings.  The
 * packages for Python and Node.js need this, because create_queue never shortens a retention.  It runs as the caller.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.set_retention(queue regclass, retention interval)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	stored pg_catalog.jsonb := (SELECT s.queue_settings FROM ruststream.subscriptions AS s WHERE s.queue = $1 LIMIT 1);
BEGIN
	IF stored IS NOT NULL AND (stored ->> 'retention')::interval IS DISTINCT FROM retention THEN
		EXECUTE format('SELECT ruststream.attach_queue($1, retention => $2, cascade => NULL, %s)',
			(SELECT string_agg(format('%I => %L', a.key, a.value), ', ')
			FROM jsonb_each_text(stored - 'retention' - 'cascade') AS a))
		USING queue, retention;
	END IF;
END $$;
