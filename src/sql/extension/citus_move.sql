/*
 * Refuse the moves of shards that would repeat tasks.  backend/catalog/citus_move.c calls these functions before Citus
 * moves or splits a shard.  It does not know that shard, so they look at all distributed queues with a subscription.
 */

-- Return the transactions that have written the current shards and colocation groups of these queues.
CREATE OR REPLACE FUNCTION ruststream_internal.shard_writers()
RETURNS xid[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queues pg_catalog.oid[] := ARRAY(SELECT d.queue FROM ruststream_internal.sent_definition AS d WHERE d.name <> '');
BEGIN
	RETURN ARRAY(SELECT s.xmin FROM pg_dist_shard AS s WHERE s.logicalrelid = ANY (queues)
		UNION ALL
		SELECT p.xmin FROM pg_dist_partition AS p WHERE p.logicalrelid = ANY (queues));
END $$;

/*
 * Raise an error unless Citus will lock the shard on its node, with the tag that the workers there use.  The tag
 * contains the colocation group and the shard's position, and the workers see a change of these only after its commit.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_move(has_changed_shards boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	missed pg_catalog.record;
BEGIN
	IF has_changed_shards THEN
		RAISE active_sql_transaction USING
			MESSAGE = 'cannot move or split a shard in a transaction that has changed the shards of a queue',
			DETAIL = 'The nodes do not see the earlier split or the new colocation yet, so they could repeat tasks.',
			HINT = 'Commit that change first, and then use a separate transaction.';
	END IF;
	SELECT s.logicalrelid AS queue, n.nodename, n.nodeport INTO missed
	FROM ruststream_internal.sent_definition AS d
		JOIN pg_dist_shard AS s ON s.logicalrelid = d.queue
		JOIN pg_dist_placement AS p USING (shardid)
		JOIN pg_dist_node AS n ON n.groupid = p.groupid AND n.noderole = 'primary'
	WHERE d.name <> '' AND n.groupid <> 0 AND NOT n.hasmetadata
	ORDER BY n.nodeid, d.queue LIMIT 1;
	IF FOUND THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('cannot move or split a shard while node %s:%s gets no metadata',
				missed.nodename, missed.nodeport),
			DETAIL = format('The node would not notice that it has lost a shard of queue %s, and would repeat tasks.',
				missed.queue),
			HINT = format('Run SELECT start_metadata_sync_to_node(%L, %s) first.', missed.nodename, missed.nodeport);
	END IF;
END $$;

/*
 * Raise an error if a node may still deliver from a distributed queue.  While Citus promotes a clone, it locks the
 * shards only on the coordinator.  Ask the nodes, because they see neither a pause that is not committed, nor one that
 * came during a delivery.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_promotion()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	names pg_catalog.text[] := ARRAY(SELECT d.name FROM ruststream_internal.sent_definition AS d WHERE d.name <> '');
	answer pg_catalog.record;
BEGIN
	FOR answer IN SELECT * FROM ruststream_internal.ask(
		(SELECT array_agg(n.nodename || ':' || n.nodeport) FROM pg_dist_node AS n
			WHERE n.isactive AND n.noderole = 'primary' AND names <> '{}'),
		format('SELECT name FROM ruststream_internal.subscription WHERE name = ANY (%L) '
			'AND (NOT paused OR name IN (SELECT subscription FROM ruststream.running_delivery)) ORDER BY name', names))
	LOOP
		IF answer.entries IS NULL THEN
			RAISE USING ERRCODE = answer.code, MESSAGE = format('node %s: %s', answer.node, answer.message),
				DETAIL = 'Before a clone is promoted, each node must confirm that it runs no tasks.',
				HINT = coalesce(answer.hint, 'Check the log of the node.');
		ELSIF answer.entries <> '[]' THEN
			RAISE object_in_use USING
				MESSAGE = format('cannot promote a clone while subscription "%s" can run tasks',
					answer.entries -> 0 ->> 'name'),
				DETAIL = 'The clone and its primary would both run the tasks of their shards.',
				HINT = 'Pause the subscriptions of distributed queues, commit, and wait until '
					'ruststream.running_delivery no longer shows them. Resume them after the promotion.';
		END IF;
	END LOOP;
END $$;
