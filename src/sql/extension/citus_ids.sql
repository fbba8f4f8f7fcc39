/*
 * Advance the nodes' sequences beyond the ids that a distributed queue already has.
 *
 * Each node draws ids from its own range, which begins after its group id times 2^48.  A dump has only the
 * coordinator's sequence, so after a restore, the nodes would draw the ids of the restored tasks again.
 *
 * attach_queue calls this as the table's owner, before the nodes get to know the queue.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.advance_node_ids(queue regclass, id_column name)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	ids pg_catalog.regclass;
	used pg_catalog.record;
	answer pg_catalog.record;
BEGIN
	-- A default can use a sequence that the column does not own.
	SELECT coalesce(pg_get_serial_sequence(queue::text, id_column)::regclass, (
			SELECT min(s.seqrelid)::regclass FROM pg_attrdef AS f
				JOIN pg_depend AS d ON (d.classid, d.objid) = (f.tableoid, f.oid)
					AND d.refclassid = 'pg_class'::regclass
				JOIN pg_sequence AS s ON s.seqrelid = d.refobjid
			WHERE (f.adrelid, f.adnum) = (a.attrelid, a.attnum)))
		INTO ids
	FROM pg_attribute AS a WHERE a.attrelid = queue AND a.attname = id_column AND a.atttypid = 'int8'::regtype;
	IF ids IS NULL THEN
		RETURN;
	END IF;
	FOR used IN EXECUTE format(
		'SELECT (%1$I - 1) >> 48 AS groupid, max(%1$I) AS id FROM %2$s WHERE %1$I > 1::bigint << 48 GROUP BY 1',
		id_column, queue)
	LOOP
		SELECT * INTO answer FROM ruststream_internal.ask(
			(SELECT array_agg(n.nodename || ':' || n.nodeport) FROM pg_dist_node AS n
				WHERE n.groupid = used.groupid AND n.isactive AND n.noderole = 'primary'),
			format('SELECT setval(%1$L, %2$s) FROM %1$s WHERE last_value <= %2$s', ids, used.id));
		IF FOUND AND answer.entries IS NULL THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = format('could not advance sequence %s on node %s: %s', ids, answer.node, answer.message),
				DETAIL = format('The node would repeat the ids of tasks in queue %s.', queue),
				HINT = 'Commit create_distributed_table before you attach the queue. '
					'Check that the node is up, and that you may update the sequence.';
		END IF;
	END LOOP;
END $$;
