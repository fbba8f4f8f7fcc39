/*
 * Give the trigger of shared/reopening.sql to the attached tables that lack it.  lock.sql has locked them.  Creating
 * the trigger reads no row and evaluates no expression, so it runs no code of the table's owner.
 *
 * Citus runs the update on one server after the other, so the nodes do not have the trigger's function yet.  Each
 * server therefore changes only its own copy of a distributed table, and its own shards.
 */
DO $$
DECLARE
	propagation pg_catalog.text := current_setting('citus.enable_ddl_propagation', true);
	queue ruststream_internal.queue;
	command pg_catalog.text;
BEGIN
	FOR queue IN SELECT q.* FROM ruststream_internal.queue AS q
		WHERE ruststream_internal.wants_reopening_trigger(q) AND NOT EXISTS (
			SELECT FROM pg_trigger AS t WHERE t.tgrelid = q.relation AND t.tgname = 'ruststream_reopened')
		ORDER BY q.relation::oid
	LOOP
		IF ruststream_internal.citus_kind(queue.relation) IS NULL THEN
			PERFORM ruststream_internal.try_reopening_command(queue);
		ELSIF ruststream_internal.citus_kind(queue.relation) = 'distributed table'
			AND to_regclass('ruststream_internal.node_definition') IS NOT NULL -- only the extension serves it
			AND ruststream_internal.reopening_command(queue) IS NOT NULL
		THEN
			PERFORM set_config('citus.enable_ddl_propagation', 'off', true);
			PERFORM ruststream_internal.try_reopening_command(queue);
			FOR command IN
				SELECT ruststream_internal.reopening_trigger(queue, 'ruststream_reopened_' || s.shardid,
					format('%s.%I', c.relnamespace::regnamespace, n.parts[cardinality(n.parts)])::regclass)
				FROM pg_dist_shard AS s JOIN pg_dist_placement USING (shardid) JOIN pg_dist_local_group USING (groupid)
					JOIN pg_class AS c ON c.oid = s.logicalrelid,
					parse_ident(shard_name(queue.relation, s.shardid)) AS n (parts) -- it omits the schema public
				WHERE s.logicalrelid = queue.relation ORDER BY s.shardid
			LOOP
				EXECUTE command;
			END LOOP;
			PERFORM set_config('citus.enable_ddl_propagation', propagation, true);
		END IF;
	END LOOP;
END $$;
