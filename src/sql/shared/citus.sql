/*
 * Recognize the tables of Citus.  These functions also work in a database without Citus.
 */

/*
 * Return what Citus has made of a table, or NULL if it is an ordinary one.  Only the kind "distributed table", which has one
 * copy of each of its hash shards, can be a queue.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_citus_kind(relation regclass)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
		RETURN NULL;
	END IF;
	IF relation_is_a_known_shard(relation) THEN
		RETURN 'shard';
	END IF;
	RETURN CASE
			WHEN p.partmethod = 'h' AND p.repmodel = 's' THEN 'distributed table'
			WHEN p.partmethod = 'h' THEN 'table with replicated shards'
			WHEN p.partmethod <> 'n' THEN 'table that is not distributed by hash'
			WHEN p.repmodel = 't' THEN 'reference table'
			WHEN p.colocationid = 0 THEN 'managed local table'
			ELSE 'single-shard table'
		END
	FROM pg_dist_partition AS p
	WHERE p.logicalrelid = relation;
END $$;
