/*
 * Raise 0A000 unless each shard of a distributed queue has a shard of the dead-letter table beside it, in which its
 * rows belong.  A dead letter then moves within a node, and follows the queue's shard to another one.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_colocated(queue regclass, dead_letter regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	divided_by pg_catalog.text := column_to_column_name(queue, partkey)
		FROM pg_dist_partition WHERE logicalrelid = queue;
BEGIN
	PERFORM FROM pg_dist_partition AS q JOIN pg_dist_partition AS d USING (colocationid)
	WHERE q.logicalrelid = queue AND d.logicalrelid = dead_letter
		AND column_to_column_name(dead_letter, d.partkey) = divided_by;
	IF NOT FOUND THEN
		RAISE feature_not_supported USING
			MESSAGE = format('dead-letter table %s is not distributed like queue %s', dead_letter, queue),
			HINT = format('Run SELECT %s(%L, %L, colocate_with => %L).',
				CASE WHEN ruststream_internal.citus_kind(dead_letter) = 'distributed table'
					THEN 'alter_distributed_table' ELSE 'create_distributed_table' END,
				dead_letter, divided_by, queue);
	END IF;
END $$;
