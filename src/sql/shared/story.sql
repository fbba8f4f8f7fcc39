/*
 * The answer of "why" for a task that has ended, in both editions.
 *
 * The function runs as its caller, so the views that it reads hide the details that the caller may not see.
 */

/*
 * Return the cause, the explanation and the remedy for a task that has ended.  The arguments from "outcome" to
 * "headers" are its columns, or NULL.  "reopening" is the statement that makes the row a task again.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.story(
	queue regclass, id text, outcome text, published_at timestamptz, retry_after timestamptz, processed_at timestamptz,
	attempt bigint, headers text, locks_rows boolean, reopening text)
RETURNS text[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	reason pg_catalog.text :=
		ruststream_internal.readable(ruststream_internal.header(headers::json, 'ruststream-reason'), 8192);
	attempts bigint := attempt;
	failure pg_catalog.record;
	story pg_catalog.text;
BEGIN
	-- Other programs set only processed_at.  An ack leaves the headers unchanged, so a reason is of an earlier end.
	IF (outcome IN ('discarded', 'cancelled', 'dead')) IS NOT TRUE THEN
		outcome := 'completed';
		reason := NULL;
	END IF;
	-- The column has the number of the next attempt, unless a delivery with a row lock has ended the task.
	IF attempt > 0
		AND (NOT locks_rows OR outcome = 'cancelled' OR outcome = 'discarded' AND reason LIKE 'replaced by task %')
	THEN
		attempts := attempt - 1;
	END IF;
	SELECT f.at, f.message, f.attempt INTO failure
	FROM ruststream.failure AS f WHERE f.queue = $1 AND f.id = ruststream_internal.readable($2)
	ORDER BY f.at DESC LIMIT 1;
	-- Such a delivery may have left the task dead before its cancel.  A redrive sets retry_after, and counts anew.
	IF locks_rows AND failure.at >= greatest(published_at, retry_after) AND failure.attempt = attempt THEN
		attempts := attempt;
	END IF;

	story := concat('Task ', id, ' was published at ' || date_trunc('second', published_at) || ', and',
		CASE outcome WHEN 'dead' THEN ' has been dead since ' ELSE ' was ' || outcome || ' at ' END,
		date_trunc('second', processed_at),
		', after ' || attempts || CASE attempts WHEN 1 THEN ' attempt' ELSE ' attempts' END, '.',
		' Reason: ' || rtrim(nullif(reason, failure.message), '.') || '.',
		' Last error, at ' || date_trunc('second', failure.at) || ': ' || rtrim(failure.message, '.') || '.');
	IF outcome = 'dead' THEN
		RETURN ARRAY[outcome, story || ' Fix the cause and run the remedy, or dismiss the task with ruststream.cancel.',
			format('SELECT ruststream.redrive(%L, %L)', queue, id)];
	ELSIF outcome = 'completed' THEN
		RETURN ARRAY[outcome, story, NULL];
	END IF;
	-- Tell the trigger of reopening.sql our intent.  SET LOCAL would work only in a transaction block.  Citus refuses
	-- a volatile function in an UPDATE, so there the caller's statement shows the intent by a new due time.
	IF EXISTS (SELECT FROM pg_trigger AS t WHERE t.tgrelid = queue AND t.tgname = 'ruststream_reopened')
		AND ruststream_internal.citus_kind(queue) IS NULL
	THEN
		reopening := reopening || ' AND pg_catalog.set_config(''ruststream_session.reopen'', ''on'', true) IS NOT NULL';
	END IF;
	RETURN ARRAY[outcome, story || ' The remedy runs it again.', reopening];
END $$;
