/*
 * Finish the prepared transactions that Citus cannot recover after a crash of this server.
 *
 * Citus numbers its transactions from 1 after each start.  It does not recover a prepared transaction while a running
 * one has the same number.  If that one waits for a lock of the prepared transaction, both wait forever.  This is
 * likely for a task that runs again, because it writes the same rows.
 *
 * The supervisor calls this function regularly, at READ COMMITTED.  It asks the nodes only if a distributed transaction
 * is slow.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.recover_prepared()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	numbers pg_catalog.text;
	prepared pg_catalog.record;
BEGIN
	-- Citus sets worker_query for the transactions of other nodes, but also for those of background processes.
	SELECT string_agg(t.transaction_number::text, '|') INTO numbers
	FROM get_all_active_transactions() AS t JOIN pg_stat_activity AS a ON a.pid = t.process_id
	WHERE a.datname = current_database() AND (NOT t.worker_query OR a.backend_type <> 'client backend')
		AND t.transaction_number <> 0 AND t.transaction_stamp < clock_timestamp() - interval '5 s';
	IF numbers IS NULL THEN
		RETURN;
	END IF;
	-- The name of a prepared transaction is citus_GROUP_PID_NUMBER_CONNECTION.
	FOR prepared IN SELECT n.nodename, n.nodeport, e.value ->> 'gid' AS gid
		FROM ruststream_internal.ask(
				ARRAY(SELECT o.nodename || ':' || o.nodeport FROM pg_dist_node AS o
					WHERE o.isactive AND o.noderole = 'primary'),
				format('SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND gid ~ %L',
					format('^citus_%s_[0-9]+_(%s)_[0-9]+$', (SELECT groupid FROM pg_dist_local_group), numbers))) AS a
			JOIN pg_dist_node AS n ON n.nodename || ':' || n.nodeport = a.node
			CROSS JOIN LATERAL jsonb_array_elements(a.entries) AS e
	LOOP
		IF ruststream_internal.is_decided(prepared.gid) THEN
			PERFORM ruststream_internal.finish_prepared(prepared.nodename, prepared.nodeport, prepared.gid);
		END IF;
	END LOOP;
EXCEPTION
	-- For example, Citus refuses all calls while it waits for its own update.  The supervisor must go on.
	WHEN OTHERS THEN
		RAISE LOG 'ruststream could not look for lost transactions of Citus: %', SQLERRM USING ERRCODE = SQLSTATE;
END $$;
