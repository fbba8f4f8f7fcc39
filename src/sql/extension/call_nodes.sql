/*
 * Call a function on the other nodes of Citus, for a distributed queue (shared/ask_nodes.sql).  None of this is undone
 * by a rollback.
 */

/*
 * Evaluate an expression on each other node that has shards of these queues, and return the sum.  If a node fails, go
 * on with the others, and then raise its error.  With needs_one, stop at the first result above 0, and then ignore such
 * errors.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.call_on_nodes(queues regclass[], expression text, needs_one boolean)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	other pg_catalog.text;
	answer pg_catalog.record;
	failure pg_catalog.record;
	has_failed boolean := false;
	done bigint := 0;
BEGIN
	FOR other IN SELECT DISTINCT n.node FROM ruststream_internal.nodes_of(queues) AS n
		WHERE n.node IS NOT NULL AND NOT ruststream_internal.is_asked() ORDER BY 1
	LOOP
		EXIT WHEN needs_one AND done > 0;
		SELECT * INTO answer FROM ruststream_internal.ask(ARRAY[other], format('SELECT %s AS done', expression));
		IF answer.entries IS NULL THEN
			failure := answer;
			has_failed := true;
		END IF;
		done := done + coalesce((answer.entries -> 0 -> 'done')::bigint, 0);
	END LOOP;
	IF has_failed AND NOT (needs_one AND done > 0) THEN
		RAISE USING ERRCODE = failure.code, MESSAGE = format('node %s: %s', failure.node, failure.message),
			DETAIL = format('The work of the other nodes stays done. Their result was %s.', done),
			HINT = coalesce(failure.hint, 'Check the log of the node.');
	END IF;
	RETURN done;
END $$;

-- Reset the counters of a subscription on the other nodes; NULL: of all subscriptions whose owner the caller is a
-- member of.
CREATE OR REPLACE FUNCTION ruststream_internal.reset_on_nodes(subscription text)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
	SELECT count(ruststream_internal.call_on_nodes(
		ARRAY[s.queue], format('count(ruststream.reset_stats(%L))', s.name), false))
	FROM ruststream_internal.visible_subscription AS s
	WHERE s.is_member AND s.name = coalesce(subscription, s.name)
$$;

/*
 * Ask the other nodes why a task waits.  Return NULLs if they know nothing of it.  Raise the error of a node that may
 * have it.  A remedy that works only on the task's node, for example because it names a process, becomes part of the
 * explanation.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.why_on_nodes(queue regclass, id text,
	OUT explanation text, OUT cause text, OUT remedy text)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	answer pg_catalog.record;
BEGIN
	SELECT a.*, w.* INTO answer
	FROM ruststream_internal.ask(
			(SELECT array_agg(n.node) FROM ruststream_internal.nodes_of(ARRAY[queue]) AS n
				WHERE n.node IS NOT NULL AND NOT ruststream_internal.is_asked()),
			format('SELECT * FROM ruststream.why(%L, %L)', queue, id)) AS a,
		jsonb_to_record(a.entries -> 0) AS w (explanation text, cause text, remedy text)
	WHERE w.cause IS DISTINCT FROM 'gone' OR w.remedy IS NOT NULL
	-- A node can give these causes without having the task.
	ORDER BY w.cause IS NOT DISTINCT FROM 'gone', w.cause IN ('broken', 'table_locked'), a.node
	LIMIT 1;
	IF NOT FOUND THEN
		RETURN;
	ELSIF answer.entries IS NULL THEN
		RAISE USING ERRCODE = answer.code, MESSAGE = format('node %s: %s', answer.node, answer.message),
			DETAIL = 'No other node has the task.', HINT = coalesce(answer.hint, 'Check the log of the node.');
	END IF;
	explanation := format('On node %s: %s', answer.node, answer.explanation);
	cause := answer.cause;
	IF answer.remedy IS NULL OR starts_with(answer.remedy, 'CALL ruststream.drain') THEN
		RETURN; -- drain does not support a distributed queue
	ELSIF cause IN ('dead', 'discarded', 'cancelled', 'dead_letter', 'gone', 'no_subscription', 'copied', 'paused',
		'hidden', 'quarantined', 'refused', 'not_due', 'failed', 'busy')
	THEN
		remedy := answer.remedy;
	ELSE
		explanation := format('%s The remedy must run on that node: %s', explanation, answer.remedy);
	END IF;
END $$;
