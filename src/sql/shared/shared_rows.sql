/*
 * Subscriptions that share rows.  Each row goes to only one handler, so a second handler must confirm with the option
 * shares_rows that it takes rows from the first.
 *
 * The column shares_rows is NULL only in a row of version 0.3, until mark_shared_rows has seen it.
 *
 * Twin: src/client/catalog/shared_rows.c
 */

/*
 * Return true if two subscriptions of overlapping tables can get the same row, but have different handlers.  Pass each
 * with the group column of its queue.  Two subscriptions without handlers count too, because the workers of one program
 * need only one subscription.
 *
 * A queue with many groups has many pairs, so the planner must be able to inline this function.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.share_rows(
	a ruststream_internal.subscription, a_column name, b ruststream_internal.subscription, b_column name)
RETURNS boolean
LANGUAGE sql IMMUTABLE
RETURN a.kind = 'queue' AND a.name <> b.name
	-- Groups separate the rows only if both queues have them in the same column.
	AND ((a_column = b_column) IS NOT TRUE OR coalesce(a.group_name, a.name) = coalesce(b.group_name, b.name)
		OR coalesce(a.group_name, a.name) = '*' AND coalesce(b.group_name, b.name) IS DISTINCT FROM a.dead_letter_group
		OR coalesce(b.group_name, b.name) = '*' AND coalesce(a.group_name, a.name) IS DISTINCT FROM b.dead_letter_group)
	AND (a.handler = '' OR coalesce(a.renamed_handler, a.handler) <> coalesce(b.renamed_handler, b.handler))
	-- The stored name of a renamed handler can be outdated.  The OIDs 0 to 2 name no function (tables.sql).
	AND (a.handler_oid <= 2 OR a.handler_oid <> b.handler_oid OR a.database <> b.database OR a.catalog <> b.catalog);

-- Return the tables that can have rows of a queue: the queue itself, its partitions, and the tables above it.
CREATE OR REPLACE FUNCTION ruststream_internal.overlapping_tables(queue regclass)
RETURNS oid[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.tree(queue) || ARRAY(SELECT pg_partition_ancestors(queue)::oid);
$$;

/*
 * Raise 55000 if a subscription would share rows without shares_rows.  Call this before it is stored.
 *
 * The subscription that joins another one needs the option.  The other one may be repeated as it was, so its owner's
 * deployments keep working.  But a pair cannot lose its last confirmation.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_shared_rows(s ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	stored ruststream_internal.subscription;
	own_column pg_catalog.name;
	tables pg_catalog.oid[];
	other pg_catalog.text;
BEGIN
	SELECT u.* INTO stored FROM ruststream_internal.subscription AS u WHERE u.name = s.name;
	IF s.kind <> 'queue' OR (s.handler, s.group_name, s.dead_letter_group, s.shares_rows)
		IS NOT DISTINCT FROM (stored.handler, stored.group_name, stored.dead_letter_group, stored.shares_rows)
	THEN
		RETURN;
	END IF;
	-- Wait for other transactions that change the readers of these rows, so that the search below sees them.
	tables := ruststream_internal.overlapping_tables(s.queue);
	PERFORM FROM ruststream_internal.queue AS q WHERE q.relation = ANY (tables) ORDER BY q.relation FOR NO KEY UPDATE;
	IF s.shares_rows THEN
		RETURN;
	END IF;

	own_column := (SELECT q.group_column FROM ruststream_internal.queue AS q WHERE q.relation = s.queue);
	SELECT o.name INTO other
	FROM ruststream_internal.subscription AS o JOIN ruststream_internal.queue AS q ON q.relation = o.queue
	WHERE o.queue = ANY (tables) AND ruststream_internal.share_rows(s, own_column, o, q.group_column)
		AND (stored.id IS NULL OR NOT ruststream_internal.share_rows(stored, own_column, o, q.group_column)
			OR stored.shares_rows AND NOT o.shares_rows)
	ORDER BY o.id LIMIT 1;
	IF FOUND THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscriptions "%s" and "%s" would share the rows of queue %s', other, s.name, s.queue),
			DETAIL = 'Each row would go to only one of their handlers.',
			HINT = 'Give each job its own queue or group, as the recipe examples/two-jobs.sql shows. '
				'If either handler may take any row, pass shares_rows => true (command line: --shares-rows).';
	END IF;
END $$;

-- Give shares_rows a value in the rows that lack one, after an update or a restore.  Each of their pairs is confirmed.
CREATE OR REPLACE FUNCTION ruststream_internal.mark_shared_rows()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	UPDATE ruststream_internal.subscription AS s SET shares_rows = true
	WHERE s.id IN (
		SELECT unnest(ARRAY[a.id, b.id])
		FROM ruststream_internal.subscription AS a JOIN ruststream_internal.queue AS p ON p.relation = a.queue
			CROSS JOIN unnest(ruststream_internal.overlapping_tables(a.queue)) AS t (relation)
			JOIN ruststream_internal.queue AS q ON q.relation = t.relation
			JOIN ruststream_internal.subscription AS b ON b.queue = q.relation
		WHERE a.shares_rows IS NULL AND ruststream_internal.share_rows(a, p.group_column, b, q.group_column));
	UPDATE ruststream_internal.subscription AS s SET shares_rows = false WHERE s.shares_rows IS NULL;
END $$;
