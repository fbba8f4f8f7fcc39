/*
 * Give the trigger of shared/reopening.sql to the attached tables that lack it.  lock.sql has locked them.
 *
 * Citus runs the update on one server after the other, so the nodes do not have the trigger's function yet.  Each
 * server therefore changes only its own copy of a distributed table, and its own shards.
 */
DO $$
DECLARE
	queue ruststream_internal.queue;
	kind pg_catalog.text;
	target pg_catalog.record;
BEGIN
	FOR queue IN SELECT q.* FROM ruststream_internal.queue AS q
		WHERE ruststream_internal.wants_reopening_trigger(q) AND NOT EXISTS (
			SELECT FROM pg_trigger AS t WHERE t.tgrelid = q.relation AND t.tgname = 'ruststream_reopened')
		ORDER BY q.relation::oid
	LOOP
		kind := ruststream_internal.citus_kind(queue.relation);
		-- The plain edition serves no table of Citus.
		IF to_regclass('ruststream_internal.node_definition') IS NULL THEN
			IF kind IS NULL THEN
				PERFORM ruststream_internal.try_reopening_command(queue);
			END IF;
		ELSIF kind <> 'distributed table' OR ruststream_internal.reopening_command(queue) IS NULL THEN
			CONTINUE;
		ELSIF NOT ruststream_internal.create_trigger_in_update(queue.relation,
			ruststream_internal.reopening_command(queue))
		THEN
			RAISE WARNING 'could not create trigger ruststream_reopened of table %', queue.relation USING
				DETAIL = 'A partition key has an expression, which would run with the privileges of a superuser.',
				HINT = 'Repeat attach_queue as the table''s owner.';
		ELSIF kind = 'distributed table' THEN
			FOR target IN
				SELECT 'ruststream_reopened_' || s.shardid AS name,
					format('%s.%I', c.relnamespace::regnamespace, n.parts[cardinality(n.parts)])::regclass AS shard
				FROM pg_dist_shard AS s JOIN pg_dist_placement USING (shardid) JOIN pg_dist_local_group USING (groupid)
					JOIN pg_class AS c ON c.oid = s.logicalrelid,
					parse_ident(shard_name(queue.relation, s.shardid)) AS n (parts) -- it omits the schema public
				WHERE s.logicalrelid = queue.relation ORDER BY s.shardid
			LOOP
				PERFORM ruststream_internal.create_trigger_in_update(target.shard,
					ruststream_internal.reopening_trigger(queue, target.name, target.shard));
			END LOOP;
		END IF;
	END LOOP;
END $$;
