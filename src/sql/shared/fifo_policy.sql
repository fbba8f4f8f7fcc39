/*
 * A subscription to a FIFO queue must name on_error, because the default would let later tasks overtake a failed one.
 * Version 0.3 has stored subscriptions without it.  They keep that default.
 *
 * Twin: src/client/catalog/fifo_policy.c
 */

-- Raise 22023 for a subscription that lacks on_error.  The hint begins with "remedy".
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_default_policy(name text, queue regclass, remedy text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE invalid_parameter_value USING
		MESSAGE = format('subscription "%s" to FIFO queue %s needs on_error', name, queue),
		DETAIL = 'After an error, a FIFO group must either wait or lose its order.',
		HINT = remedy || ' With ''retry'', a failed task keeps its place, and its group waits. '
			'With ''retry_after'', later tasks overtake it.';
END $$;

-- Refuse a subscription to a FIFO queue that omits on_error, unless it is stored so.  Call this before it is stored.
CREATE OR REPLACE FUNCTION ruststream_internal.check_fifo_policy(s ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_fifo boolean;
BEGIN
	IF s.kind <> 'queue' OR s.on_error IS NOT NULL
		OR EXISTS (SELECT FROM ruststream_internal.subscription AS u WHERE u.name = s.name AND u.on_error IS NULL)
	THEN
		RETURN;
	END IF;
	-- The lock keeps the queue from becoming FIFO until the trigger below can see this subscription.
	SELECT q.fifo INTO is_fifo FROM ruststream_internal.queue AS q WHERE q.relation = s.queue FOR NO KEY UPDATE;
	IF is_fifo THEN
		PERFORM ruststream_internal.refuse_default_policy(s.name, s.queue, 'Pass on_error (command line: --on-error).');
	END IF;
END $$;

-- Refuse to make a queue FIFO while one of its subscriptions lacks on_error.
CREATE OR REPLACE FUNCTION ruststream_internal.check_new_fifo()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	name pg_catalog.text := (SELECT min(s.name) FROM ruststream_internal.subscription AS s
		WHERE s.queue = new.relation AND s.on_error IS NULL);
BEGIN
	IF name IS NOT NULL THEN
		PERFORM ruststream_internal.refuse_default_policy(name, new.relation,
			format('First run SELECT ruststream.alter_subscription(%L, on_error => ..).', name));
	END IF;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER check_new_fifo AFTER UPDATE ON ruststream_internal.queue
	FOR EACH ROW WHEN (new.fifo AND NOT old.fifo) EXECUTE FUNCTION ruststream_internal.check_new_fifo();
ALTER TABLE ruststream_internal.queue ENABLE ALWAYS TRIGGER check_new_fifo;
